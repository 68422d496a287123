"""Decide which standby options a job and the cluster's `volume_standby` may have together."""

from __future__ import annotations

import re
from collections.abc import Iterable

import msgspec

from cube.model.cluster import Node
from cube.model.job import DriverName, JobSpec, VolumeOptions
from cube.model.lifecycle import NodeStatus
from cube.model.storage.volumes import volumes_of

INTERVAL_MS_MAX = 24 * 3_600_000
MAX_LOSS_MS_MAX = 7 * 24 * 3_600_000
FAILOVER_AFTER_MS_MIN = 10_000
FAILOVER_AFTER_MS_MAX = 24 * 3_600_000
POSTGRES_FAILOVER_AFTER_MS = 5_000  # the default and the minimum; nothing is lost by failing over
POSTGRES_NODES_MIN = 3  # the nodes that remain after a failure must be a quorum
_POSTGRES_TAG = re.compile(r"(?:(?:^|/)(?:postgres|postgis):|[:-]pg)(\d\d)(?![^-.@])[^/]*$")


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


def standby_interval_ms(volumes: Iterable[VolumeOptions], default_ms: int) -> int:
    """Return the shortest standby interval of the volumes, or 0 if it is off for all of them.

    `default_ms` is the cluster's `volume_standby` setting.
    """
    intervals = (default_ms if one.standby_ms is None else one.standby_ms for one in volumes)
    return min(filter(None, intervals), default=0)


def standby_sets(spec: JobSpec) -> list[DeclaredSet]:
    """Return the job's sets in which a volume has `standby` or `max_loss`.

    Groups are in one set if they mount the same volume or share a network.
    """
    if not any(one.standby_ms or one.max_loss_ms for one in spec.volumes.values()):
        return []
    linked: list[tuple[set[str], set[str]]] = []
    for name, group in spec.groups.items():
        volumes = set(volumes_of(group))
        groups = {name, group.partner or name}
        for other in [one for one in linked if one[0] & volumes or one[1] & groups]:
            linked.remove(other)
            volumes |= other[0]
            groups |= other[1]
        linked.append((volumes, groups))
    sets = (
        DeclaredSet(
            volumes={name: spec.volumes.get(name, VolumeOptions()) for name in sorted(volumes)},
            groups=tuple(sorted(groups & spec.groups.keys())),
        )
        for volumes, groups in linked
    )
    return [one for one in sets if one.requested]


def groups_needing_lease(spec: JobSpec) -> set[str]:
    """Return the groups whose tasks must have stopped before an automatic failover."""
    return {name for one in standby_sets(spec) if one.automatic for name in one.groups}


def unmet_max_loss(spec: JobSpec, default_ms: int) -> tuple[str, int] | None:
    """Return a volume whose standby is off or slower than its `max_loss`, with that interval."""
    for declared in standby_sets(spec):
        interval_ms = declared.interval_ms(default_ms)
        for name, options in declared.automatic.items():
            if not 0 < interval_ms <= options.max_loss_ms:
                return name, interval_ms
    return None


def has_two_hosts(nodes: Iterable[Node]) -> bool:
    """Return True if at least two of the nodes' hosts run Docker. Hosts that are down count."""
    hosts = {
        node.facts.advertise
        for node in nodes
        if DriverName.DOCKER in node.facts.drivers and node.status is not NodeStatus.LEFT
    }
    return len(hosts) > 1
