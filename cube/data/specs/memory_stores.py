"""Find the Redis and Valkey servers whose writes reach the disk too late for the job's `max_loss`.

By default, they save a few changes only after an hour, so a copy of their volume lacks them. See
https://redis.io/docs/latest/operate/oss_and_stack/management/persistence/.
"""

from __future__ import annotations

import posixpath
import re
from collections.abc import Iterable, Sequence

from cube.data.specs.anonymous_volumes import is_within
from cube.data.specs.plan import parts_of
from cube.model.cluster import ClusterState
from cube.model.images.references import canonical, repository
from cube.model.job import GroupSpec, JobSpec, MountType
from cube.model.spelling import Spelling
from cube.model.storage.stored_values import StoredKind, StoredRef
from cube.model.units import whole_number

_IMAGES = ("redis", "valkey", "valkey-bundle", "redis-stack", "redis-stack-server")
_SERVERS = ("redis-server", "valkey-server")
_OPTION_VARIABLES = ("REDIS_ARGS", "REDIS_EXTRA_FLAGS", "VALKEY_EXTRA_FLAGS")
_BITNAMI_VARIABLES = ("REDIS_AOF_ENABLED", "VALKEY_AOF_ENABLED")
_WORD = re.compile(r"""[^\s"';\\]+""")

Directive = list[str]  # a setting's name, followed by its arguments


def unsaved_groups(state: ClusterState, spec: JobSpec) -> list[str]:
    """Return the protected groups that are not known to save their writes in time."""
    return [
        name
        for name, part in sorted(parts_of(spec).items())
        if part.max_loss_ms and _is_unsaved(state, spec.groups[name], part.max_loss_ms)
    ]


def describe_unsaved(
    state: ClusterState, spec: JobSpec, name: str, spelling: Spelling
) -> tuple[str, str]:
    """Return the problem of one of the unsaved groups, and the edit that solves it."""
    group = spec.groups[name]
    program = _program(group).removesuffix("-bundle")
    if group.command or group.entrypoint:
        key = "command" if group.command else "entrypoint"
        edit = f"add --appendonly yes to {spelling.group(name, key)}"
        edit += ", and keep --dir in a volume" if "--dir" in " ".join(group.command) else ""
    elif _is_bitnami(group):
        edit = f"set {program.upper()}_AOF_ENABLED=yes in {spelling.group(name, 'env')}"
    elif program.startswith("redis-stack"):  # a command would leave out its modules
        edit = f"add --appendonly yes to REDIS_ARGS in {spelling.group(name, 'env')}"
    else:
        command = f'["{program}-server", "--appendonly", "yes"]'
        edit = f"set {spelling.setting('command', command, name)}"
    # A server that starts with appendonly ignores its snapshot, and so would start empty.
    client = "valkey-cli" if program == "valkey" else "redis-cli"
    job = state.job_named(spec.name)
    convert = f"{client} config set appendonly yes"
    if job is not None and name in job.spec.groups:
        convert = f"cube exec {spec.name}/{name} -- {convert}"
    elif spelling.is_compose:
        convert = f"docker compose exec {spelling.service(name)} {convert}"
    disposable = spelling.setting("disposable", "true", name)
    return (
        f"{name} may keep its newest writes only in memory",
        f"{edit} (if it has data, first run `{convert}`, or it will start empty); "
        f"for a cache, set {disposable}",
    )


def _is_unsaved(state: ClusterState, group: GroupSpec, max_loss_ms: int) -> bool:
    arguments = _server_arguments(group)
    if arguments is None or group.disposable or group.one_shot or not group.count:
        return False
    for variable in _OPTION_VARIABLES:
        # The official image of Redis reads no options from its environment.
        is_read = _program(group) != "redis" or _is_bitnami(group) or variable in "".join(arguments)
        if is_read and isinstance(value := group.env.get(variable), str):
            arguments += _WORD.findall(value)
    directives: list[Directive] = []
    if _is_bitnami(group) and not group.command:
        is_off = any(group.env.get(variable) == "no" for variable in _BITNAMI_VARIABLES)
        directives.append(["appendonly", "no" if is_off else "yes"])
    if arguments and (config := _config_at(group, arguments[0])):
        stored = state.stored.get(config.key)
        if stored is None or not stored.newest.data:
            return False  # a plan does not have the file's contents yet
        lines = stored.newest.data.decode(errors="replace").lower().splitlines()
        directives += map(_WORD.findall, lines)
    _, *options = " ".join(["", *arguments]).lower().split(" --")
    directives += map(str.split, options)
    kept = [
        "/data",
        "/bitnami",
        *(mount.target.lower() for mount in group.mounts if mount.is_sticky),
    ]
    places = [directive[-1] for directive in directives if directive[:1] == ["dir"]]
    is_kept = not places or is_within(posixpath.join("/data", places[-1]), kept)
    return not (is_kept and _saves_in_time(directives, max_loss_ms))


def _server_arguments(group: GroupSpec) -> list[str] | None:
    """Return the server's arguments, or None if the group is not known to run a server."""
    words = _WORD.findall(" ".join((*group.entrypoint, *group.command)))
    for position, word in enumerate(words):
        if posixpath.basename(word) in _SERVERS:
            return words[position + 1 :]
    words = [word for word in words if posixpath.basename(word) != "docker-entrypoint.sh"]
    # The official images pass such arguments to the server.
    is_default = not words or words[0].startswith("-") or words[0].endswith(".conf")
    return words if is_default and _program(group) in _IMAGES else None


def _program(group: GroupSpec) -> str:
    return posixpath.basename(repository(canonical(group.image)))


def _is_bitnami(group: GroupSpec) -> bool:
    return "bitnami" in group.image


def _config_at(group: GroupSpec, path: str) -> StoredRef | None:
    for mount in group.mounts:
        if mount.type is MountType.CONFIG and mount.target == path:
            return StoredRef(StoredKind.CONFIG, mount.source)
    return None


def _saves_in_time(directives: Iterable[Directive], max_loss_ms: int) -> bool:
    is_logged = False
    has_prompt_snapshots = False
    for directive in directives:
        match directive:
            case ["sentinel" | "replicaof" | "slaveof", *_]:
                return True  # it has no writes of its own
            case ["appendonly", value, *_]:
                is_logged = value == "yes"
            case ["save"]:
                has_prompt_snapshots = False
            case ["save", *points]:
                has_prompt_snapshots |= _is_prompt(points, max_loss_ms)
            case _:
                pass
    return is_logged or has_prompt_snapshots


def _is_prompt(points: Sequence[str], max_loss_ms: int) -> bool:
    """Return True if these pairs of seconds and changes save even a single write in time."""
    pairs = zip(points[::2], points[1::2], strict=False)
    delays_s = (whole_number(seconds) for seconds, changes in pairs if changes in ("0", "1"))
    limit_s = max_loss_ms / 1000 / 2  # the other half is for copying the snapshot
    return any(delay_s is not None and delay_s <= limit_s for delay_s in delays_s)
