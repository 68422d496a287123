"""Recognise a Redis or Valkey server, and read its settings from its group's spec.

Settings in the image's own files or command are not visible here, so the result may be incomplete.
See https://redis.io/docs/latest/operate/oss_and_stack/management/config/.
"""

import posixpath
import re
import shlex
from collections.abc import Iterable, Iterator, Mapping, Sequence
from typing import NamedTuple

from cube.data.specs.anonymous_volumes import clean_path, is_within
from cube.model.cluster import ClusterState
from cube.model.images.references import canonical, repository
from cube.model.job import GroupSpec, MountSpec, MountType
from cube.model.storage.memory_stores import SERVERS
from cube.model.storage.stored_values import StoredKind, StoredRef

_IMAGES = ("redis", "valkey", "valkey-bundle", "redis-stack", "redis-stack-server")
_OPTION_VARIABLES = ("REDIS_ARGS", "REDIS_EXTRA_FLAGS", "VALKEY_EXTRA_FLAGS")
_BITNAMI_VARIABLES = ("REDIS_AOF_ENABLED", "VALKEY_AOF_ENABLED")
_SCRIPT_OPTION = re.compile(r"-[a-z]*c")  # of a shell
_END_OF_COMMAND = frozenset({";", "&", "&&", "|", "||"})

Directive = list[str]  # a setting's name in lower case, followed by its arguments


class RedisSettings(NamedTuple):
    """A server's directives, in the order in which it reads them.

    They are not `is_complete` if some may come from a file or a variable that Cube cannot read.
    """

    directives: list[Directive]
    config_path: str
    default_directory: str
    is_complete: bool

    def value(self, name: str, default: str = "") -> str:
        """Return the last argument of the last directive with this name."""
        values = (one[-1] for one in reversed(self.directives) if one[0] == name and one[1:])
        return next(values, default)

    @property
    def directory(self) -> str:
        return clean_path(posixpath.join(self.default_directory, self.value("dir", ".")))

    def data_mount(self, mounts: Iterable[MountSpec]) -> MountSpec | None:
        around = (mount for mount in mounts if is_within(self.directory, [mount.target]))
        return max(around, key=lambda mount: len(clean_path(mount.target)), default=None)

    @property
    def has_log(self) -> bool:
        """Return True if the server keeps an append-only file, and so ignores its snapshot."""
        return self.value("appendonly").lower() == "yes"

    @property
    def is_cache(self) -> bool:
        return self.save_points == [] and not self.has_log

    @property
    def has_own_writes(self) -> bool:
        return not any(one[0] in ("sentinel", "replicaof", "slaveof") for one in self.directives)

    @property
    def save_points(self) -> list[str] | None:
        """Return the pairs of seconds and changes that cause a snapshot, or None for the default."""
        points: list[str] | None = None
        for name, *arguments in self.directives:
            if name == "save":
                words = " ".join(arguments).split()
                points = [*(points or ()), *words] if words else []
        return points


def redis_settings(
    state: ClusterState, group: GroupSpec, uses: Mapping[str, int] | None = None
) -> RedisSettings | None:
    """Return the settings of the group's server, or None if it is not known to run one.

    `uses` has the versions of its configs (see JobVersion.uses); the default is the newest.
    """
    arguments = _server_arguments(group)
    if arguments is None:
        return None
    is_bitnami = "bitnami" in group.image
    directives: list[Directive] = []
    if is_bitnami and not group.command:
        is_off = any(group.env.get(variable) == "no" for variable in _BITNAMI_VARIABLES)
        directives.append(["appendonly", "no" if is_off else "yes"])
    # The official image of Redis reads no options from its environment.
    reads_variables = program_of(group) != "redis" or is_bitnami
    for variable in _OPTION_VARIABLES:
        is_read = reads_variables or variable in "".join(arguments)
        if is_read and isinstance(value := group.env.get(variable), str):
            arguments = [*(word for word in arguments if variable not in word), *_split(value)]
    has_config = bool(arguments) and not arguments[0].startswith("-")
    config_path = arguments[0] if has_config else ""
    config = _config_text(state, group, config_path, uses or {})
    lines = (line for line in (config or "").splitlines() if not line.lstrip().startswith("#"))
    directives += ([name.lower(), *values] for name, *values in filter(None, map(_split, lines)))
    directives += _option_directives(arguments)
    directory = f"/bitnami/{program_of(group)}/data" if is_bitnami else group.working_dir or "/data"
    has_hidden = any(map(_is_hidden, directives)) or any(
        word.startswith("$") for word in arguments[:1]
    )
    is_complete = not has_hidden and (bool(config) or not has_config)
    return RedisSettings(directives, config_path, directory, is_complete)


def unknown_settings(group: GroupSpec) -> RedisSettings:
    """Return the settings of a server that the group's spec does not show, as in an own image."""
    return RedisSettings([], "", group.working_dir or "/data", is_complete=False)


def _is_hidden(directive: Directive) -> bool:
    """Return True if the directive may change how the server saves, in a way that is not visible."""
    name, *values = directive
    has_variable = any("$" in value for value in (values if name == "appendonly" else values[1:]))
    return name == "include" or has_variable


def is_convertible(mount: MountSpec) -> bool:
    """Return True if a helper container may mount this, and would get no more than the task has."""
    return mount.type is MountType.VOLUME and not (mount.read_only or mount.subpath)


def program_of(group: GroupSpec) -> str:
    return posixpath.basename(repository(canonical(group.image))) if group.image else ""


def is_usual_image(group: GroupSpec) -> bool:
    return program_of(group) in _IMAGES


def _server_arguments(group: GroupSpec) -> list[str] | None:
    """Return the server's arguments, or None if the group is not known to run a server."""
    if not group.image:
        return None
    words = list(_words_of((*group.entrypoint, *group.command)))
    for position, word in enumerate(words):
        if posixpath.basename(word) in SERVERS:
            rest = words[position + 1 :]
            ends = (at for at, later in enumerate(rest) if later in _END_OF_COMMAND)
            return rest[: next(ends, len(rest))]
    words = [word for word in words if posixpath.basename(word) != "docker-entrypoint.sh"]
    # The official images pass such arguments to the server.
    is_default = not words or words[0].startswith("-") or words[0].endswith(".conf")
    return words if is_default and program_of(group) in _IMAGES else None


def _words_of(command: Sequence[str]) -> Iterator[str]:
    """Yield a command's arguments, with a shell's script split into words."""
    for previous, argument in zip(("", *command), command, strict=False):
        if _SCRIPT_OPTION.fullmatch(previous) and any(name in argument for name in SERVERS):
            yield from _split(argument)
            return  # any further arguments are the script's, and not the server's
        yield argument


def _split(text: str) -> list[str]:
    lexer = shlex.shlex(text.replace("\\\n", " "), posix=True, punctuation_chars=";&|")
    lexer.whitespace_split = True
    lexer.commenters = ""
    try:
        return list(lexer)
    except ValueError:  # a quotation is not closed
        return text.split()


def _option_directives(arguments: Sequence[str]) -> list[Directive]:
    """Return a directive for each `--name value`, which may be one argument or several."""
    directives: list[Directive] = []
    for argument in arguments:
        if argument.startswith("--"):
            name, *values = _split(argument)
            directives.append([name.removeprefix("--").lower(), *values])
        elif directives:
            directives[-1].append(argument)
    return directives


def _config_text(
    state: ClusterState, group: GroupSpec, path: str, uses: Mapping[str, int]
) -> str | None:
    for mount in group.mounts:
        ref = StoredRef(StoredKind.CONFIG, mount.source)
        is_config = mount.type is MountType.CONFIG and mount.target == path
        if is_config and (stored := state.stored.get(ref.key)):
            version = stored.at(uses.get(ref.key, 0)) or stored.newest
            return version.data.decode(errors="replace")
    return None
