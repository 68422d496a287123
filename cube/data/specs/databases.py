"""Recognise the PostgreSQL servers in a job's spec, and decide whether they can be streamed."""

import posixpath
import re

from cube.data.specs.anonymous_volumes import clean_path, is_within
from cube.data.specs.project_files import copied_volumes
from cube.model.derived import once_per_object
from cube.model.job import DriverName, GroupSpec, JobSpec, JobType
from cube.model.storage.volumes import written_by

HOME = "/var/lib/postgresql"  # the official image keeps its data below this directory
_DATA_PATH = re.compile(rf"{HOME}(/data|/\d\d|(/.+)?/docker)?")  # since 18, it is in MAJOR/docker
_POSTGRES_TAG = re.compile(r"(?:(?:^|/)(?:postgres|postgis):|[:-]pg)(\d\d)(?![^-.@])[^/]*$")
_SETTINGS_FILE = re.compile(r"\b(?:config|hba|ident)[_-]file=(/[^\s'\"]+)")
# The server is asked for its settings too. This only lets `cube run` warn of the obvious cases.
_UNSAFE_OPTION = re.compile(
    r"\b(?:(?:fsync|synchronous[_-]commit)=(?:off|false|no|0|local|remote_write)\b"
    r"|wal[_-]level=minimal|synchronous[_-]standby[_-]names)",
    re.IGNORECASE,
)


def postgres_major(image: str) -> str:
    """Return the major version of PostgreSQL that an image's tag names, or "" if it names none."""
    found = _POSTGRES_TAG.search(image)
    return found[1] if found else ""


def is_database_path(group: GroupSpec, path: str) -> bool:
    """Return True if PostgreSQL's official image would keep its data in a volume at this path."""
    directory = group.env.get("PGDATA")
    if isinstance(directory, str):
        return is_within(clean_path(directory), [path])
    return _DATA_PATH.fullmatch(path) is not None


def server_options(group: GroupSpec) -> tuple[str, ...] | None:
    """Return the options that the group's command gives to postgres, or None for another command."""
    words = group.command
    if words and posixpath.basename(words[0]) == "postgres":
        words = words[1:]
    return words if not words or words[0].startswith("-") else None


def likely_databases(group: GroupSpec) -> list[str]:
    """Return the volumes that the group mounts where PostgreSQL keeps its data, innermost first."""
    paths = {
        clean_path(mount.target): mount.source
        for mount in group.mounts
        if mount.is_sticky and not mount.read_only
        if is_database_path(group, clean_path(mount.target))
    }
    return [paths[path] for path in sorted(paths, key=len, reverse=True)]


def servers_of(spec: JobSpec, volume: str) -> list[str]:
    """Return the groups that are likeliest to run the database in a named volume.

    Others may mount it too, for example to back it up or to fix its permissions.
    """
    known = _known_servers(spec)
    if volume not in known:
        known[volume] = _find_servers(spec, volume)
    return known[volume]


@once_per_object
def _known_servers(_spec: JobSpec) -> dict[str, list[str]]:
    """Return the spec's cache for servers_of()."""
    return {}


def _find_servers(spec: JobSpec, volume: str) -> list[str]:
    def evidence(group: GroupSpec) -> tuple[bool, ...]:
        return (
            not (group.one_shot or group.cron),
            volume in likely_databases(group),
            server_options(group) is not None and not group.entrypoint,
            bool(postgres_major(group.image)),
        )

    writers = {
        name: evidence(group) for name, group in spec.groups.items() if volume in written_by(group)
    }
    return sorted(name for name in writers if writers[name] == max(writers.values()))


def stream_obstacle(spec: JobSpec, name: str, volume: str) -> tuple[str, str] | None:
    """Return why the group's database in `volume` cannot be streamed, with a hint.

    The reason follows the words "a streaming standby".
    """
    group = spec.groups[name]
    if len(servers := servers_of(spec, volume)) > 1:
        return (
            f"cannot tell which of {', '.join(servers)} is the server",
            "mount the data read-only (:ro) in the others",
        )
    is_service = spec.type is JobType.SERVICE and not (group.one_shot or group.cron)
    if not is_service or group.driver != DriverName.DOCKER:
        return "needs a server that keeps running in a container", f"make {name} such a service"
    if group.docker.network_mode or group.partner:
        return f"cannot reach {name}, which sets network_mode", "remove network_mode"
    command = " ".join(group.command)
    if unsafe := _UNSAFE_OPTION.search(command):
        return (
            f"cannot guarantee that no commit is lost with {unsafe[0]}",
            f"remove it from the command of {name}",
        )
    for path in _SETTINGS_FILE.findall(command):
        if _volume_with(group, path) not in ("", volume, *copied_volumes(group)):
            return f"cannot read {path} in another volume", "mount it from the project's directory"
    return None


def _volume_with(group: GroupSpec, path: str) -> str:
    """Return the volume that holds this path of the group's container, or ""."""
    above = (mount for mount in group.mounts if is_within(path, [clean_path(mount.target)]))
    innermost = max(above, key=lambda mount: len(mount.target), default=None)
    return innermost.source if innermost and innermost.is_sticky else ""
