"""Decide which standby options a job and the cluster's `volume_standby` may have together."""

from __future__ import annotations

import re
from collections.abc import Callable, Iterable

import msgspec

from cube.model.cluster import Node
from cube.model.job import DriverName, GroupSpec, JobSpec, JobType, VolumeOptions
from cube.model.lifecycle import NodeStatus
from cube.model.storage.anonymous import clean_path, is_within
from cube.model.storage.standbys import INTERVAL_MS_MIN
from cube.model.storage.volumes import volumes_of

INTERVAL_MS_MAX = 24 * 3_600_000
MAX_LOSS_MS_MAX = 7 * 24 * 3_600_000
FAILOVER_AFTER_MS_MIN = 10_000
FAILOVER_AFTER_MS_MAX = 24 * 3_600_000
POSTGRES_FAILOVER_AFTER_MS = 5_000  # the default and the minimum; nothing is lost by failing over
ROUNDS_PER_LOSS = 6  # by default; a few slow or failed rounds then still allow a failover
PROJECT_LOSS_MS_MIN = 30_000
HOME = "/var/lib/postgresql"  # the official image keeps its data below this directory
FAILOVER_NODES_MIN = 3  # the nodes that remain after a failure must be a quorum
_POSTGRES_TAG = re.compile(r"(?:(?:^|/)(?:postgres|postgis):|[:-]pg)(\d\d)(?![^-.@])[^/]*$")
# The server is asked for its settings too. This only lets `cube run` refuse the obvious cases.
_UNSAFE_OPTION = re.compile(
    r"\b(?:(?:fsync|synchronous[_-]commit)=(?:off|false|no|0|local|remote_write)\b"
    r"|wal[_-]level=minimal|synchronous[_-]standby[_-]names)",
    re.IGNORECASE,
)


class DeclaredSet(msgspec.Struct, frozen=True, kw_only=True):
    """The volumes and groups of one job that can end up in the same volume set.

    `volumes` includes host directories, like VolumeSet.names. Both fields are sorted by name.
    """

    volumes: dict[str, VolumeOptions]
    groups: tuple[str, ...]

    @property
    def automatic(self) -> dict[str, VolumeOptions]:
        """Return the volumes that have `max_loss`."""
        return {name: one for name, one in self.volumes.items() if one.max_loss_ms}

    @property
    def databases(self) -> list[str]:
        """Return the volumes that have `standby = "postgres"`."""
        return [name for name, one in self.volumes.items() if one.is_postgres]

    @property
    def requested(self) -> list[str]:
        """Return the volumes whose own options need a standby."""
        return [name for name, one in self.volumes.items() if one.standby_ms or one.max_loss_ms]

    def interval_ms(self, default_ms: int) -> int:
        return standby_interval_ms(self.volumes.values(), default_ms)


def postgres_major(image: str) -> str:
    """Return the major version of PostgreSQL that an image's tag names, or "" if it names none."""
    found = _POSTGRES_TAG.search(image)
    return found[1] if found else ""


def is_database_path(group: GroupSpec, path: str) -> bool:
    """Return True if PostgreSQL's official image would keep its data in a volume at this path."""
    directory = group.env.get("PGDATA")
    if isinstance(directory, str):
        return is_within(clean_path(directory), [path])
    return path in (HOME, f"{HOME}/data") or (is_within(path, [HOME]) and path.endswith("/docker"))


def database_problem(
    job: JobSpec, declared: DeclaredSet, volume: str, name_of: Callable[[str], str] = str
) -> tuple[str, str] | None:
    """Return why PostgreSQL, with its data in `volume`, could not replicate the set, with a hint."""
    name = declared.groups[0]
    group = job.groups[declared.groups[0]]
    if len(declared.groups) > 1:
        others = ", ".join(declared.groups)
        return (
            f"supports only one group, but {others} share volumes or a network",
            "give each group its own volumes and network",
        )
    if others := ", ".join(name_of(one) for one in declared.volumes if one != volume):
        hint = "mount the project's files read-only (:ro), and keep other data in another service"
        return f"would not copy {others}, which group {name} also writes to", hint
    if job.type is not JobType.SERVICE or group.one_shot or group.driver != DriverName.DOCKER:
        return (
            f"requires {name} to be a service that runs in a container",
            "set standby to an interval instead",
        )
    if group.docker.network_mode:
        return f"cannot reach group {name}, which sets network_mode", "remove network_mode"
    if unsafe := _UNSAFE_OPTION.search(" ".join(group.command)):
        return (
            f"cannot guarantee that no commit is lost with {unsafe[0]}",
            f"remove it from the command of {name}",
        )
    return None


def interval_for_ms(max_loss_ms: int) -> int:
    """Return the time between rounds that Cube chooses in a job with its own `max_loss`."""
    return max(INTERVAL_MS_MIN, min(max_loss_ms // ROUNDS_PER_LOSS, INTERVAL_MS_MAX))


def standby_interval_ms(volumes: Iterable[VolumeOptions], default_ms: int) -> int:
    """Return the shortest standby interval of the volumes, or 0 if it is off for all of them.

    `default_ms` is the cluster's `volume_standby` setting.
    """
    intervals = (default_ms if one.standby_ms is None else one.standby_ms for one in volumes)
    return min(filter(None, intervals), default=0)


def standby_sets(spec: JobSpec) -> list[DeclaredSet]:
    """Return the job's sets in which a volume has `standby` or `max_loss`."""
    if not any(one.standby_ms or one.max_loss_ms for one in spec.volumes.values()):
        return []
    return [one for one in declared_sets(spec) if one.requested]


def declared_sets(spec: JobSpec) -> list[DeclaredSet]:
    """Divide the job into sets of groups that mount the same volume or share a network."""
    linked: list[tuple[set[str], set[str]]] = []
    for name, group in spec.groups.items():
        volumes = set(volumes_of(group))
        groups = {name, group.partner or name}
        for other in [one for one in linked if one[0] & volumes or one[1] & groups]:
            linked.remove(other)
            volumes |= other[0]
            groups |= other[1]
        linked.append((volumes, groups))
    return [
        DeclaredSet(
            volumes={name: spec.volumes.get(name, VolumeOptions()) for name in sorted(volumes)},
            groups=tuple(sorted(groups & spec.groups.keys())),
        )
        for volumes, groups in linked
    ]


def groups_needing_lease(spec: JobSpec) -> set[str]:
    """Return the groups whose tasks must have stopped before an automatic failover."""
    return {name for one in standby_sets(spec) if one.automatic for name in one.groups}


def unmet_max_loss(spec: JobSpec, default_ms: int) -> tuple[str, int] | None:
    """Return a volume whose standby is off or slower than its `max_loss`, with that interval."""
    default_ms = INTERVAL_MS_MIN if spec.max_loss_ms else default_ms  # Cube chooses one that fits
    for declared in standby_sets(spec):
        interval_ms = declared.interval_ms(default_ms)
        for name, options in declared.automatic.items():
            if not 0 < interval_ms <= options.max_loss_ms:
                return name, interval_ms
    return None


def has_two_hosts(nodes: Iterable[Node]) -> bool:
    """Return True if at least two of the nodes' hosts run Docker. Hosts that are down count."""
    hosts = (
        node.facts.advertise
        for node in nodes
        if DriverName.DOCKER in node.facts.drivers and node.status is not NodeStatus.LEFT
    )
    first = next(hosts, None)
    return any(host != first for host in hosts)
