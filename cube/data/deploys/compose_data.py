"""Decide which of the volumes that Docker Compose has left on the nodes a compose job takes over.

The nodes are asked only about what is new in a job, so an ordinary redeploy asks nobody.
"""

import enum
from collections.abc import Iterator, Mapping, Sequence
from typing import NamedTuple

from cube.data.deploys.similar_names import is_similar
from cube.data.specs.anonymous_volumes import (
    anonymous_name,
    clean_path,
    is_same_name,
    is_scratch,
    keeps_volume_at,
)
from cube.data.specs.project_files import copied_volumes
from cube.data.volumes.claims import all_volumes, records_named, unassigned_copies
from cube.model.cluster import ClusterState, Node
from cube.model.commands.storage import AdoptVolume
from cube.model.ids import NodeId
from cube.model.job import JobSpec, JobType, MountType
from cube.model.parsing.addresses import is_loopback
from cube.model.storage.volumes import VolumeKind, kind_of
from cube.model.views.volumes import ComposeVolume

Listings = Mapping[NodeId, Sequence[ComposeVolume]]


class Search(NamedTuple):
    """The named volumes, and the groups with anonymous ones, that the nodes are asked about."""

    names: frozenset[str]
    groups: frozenset[str]


class Found(NamedTuple):
    """A Docker volume on a node, and its place in the job.

    `name` is the volume that the job mounts. It is empty for an anonymous volume of `group`.
    """

    node: Node
    volume: ComposeVolume
    name: str
    group: str = ""

    @property
    def what(self) -> str:
        """Return a description that is the same for this data on any node."""
        if self.name:
            return f"volume {self.name}"
        return f"{self.volume.target} of {self.group}.{self.volume.slot}"

    def command(self, job: str) -> AdoptVolume:
        return AdoptVolume(
            node_id=self.node.id,
            engine_name=self.volume.name,
            job=job,
            name=self.name,
            group=self.group,
            slot=self.volume.slot,
            target="" if self.name else self.volume.target,
        )


class Trouble(enum.Enum):
    IN_USE = enum.auto()  # containers outside the cluster are using the volumes
    TWICE = enum.auto()  # several hosts have the same volume
    APART = enum.auto()  # one task needs volumes that are on different hosts


class Takeover(NamedTuple):
    """The volumes to take over. If there is `trouble` with the `culprits`, the job must not start.

    `absent` names the external volumes that no node has, which Docker Compose never creates.
    """

    offers: tuple[Found, ...] = ()
    trouble: Trouble | None = None
    culprits: tuple[Found, ...] = ()
    absent: tuple[str, ...] = ()


def search_for(state: ClusterState, spec: JobSpec) -> Search:
    """Return the volumes and groups that the job does not have yet."""
    job = state.job_named(spec.name)
    old = {} if job is None else job.spec.groups
    names = {name for group in spec.groups for name in _mounted(spec, group)}
    if job is not None:
        names -= {name for group in old for name in _mounted(job.spec, group)}
    keeps_data = spec.type in (JobType.SERVICE, JobType.SYSTEM)
    groups = {name for name, group in spec.groups.items() if group.image and keeps_data}
    return Search(frozenset(names), frozenset(groups - old.keys()))


def plan_takeover(
    state: ClusterState, spec: JobSpec, search: Search, listings: Listings
) -> Takeover:
    """Decide what to do with the volumes that the nodes have listed.

    Data that the cluster already has, such as an import, takes precedence over Docker Compose's.
    """
    found = list(_matches(state, spec, search, listings))
    offers = _without_outdated([one for one in found if _is_new(state, spec, one)])
    listed = {volume.name for volumes in listings.values() for volume in volumes}
    absent = tuple(
        name
        for name, options in sorted(spec.volumes.items())
        if options.external and name in search.names - listed and not _places(state, name)
    )
    # After a failed deploy, Docker Compose may have been started again on the adopted volumes.
    in_use = [one for one in found if one in offers or _is_current(state, one)]
    for trouble, culprits in (
        (Trouble.IN_USE, [one for one in in_use if one.volume.used_by]),
        (Trouble.TWICE, _twice(spec, offers)),
        (Trouble.APART, _apart(spec, offers)),
    ):
        if culprits:
            return Takeover(tuple(offers), trouble, tuple(culprits), absent)
    return Takeover(tuple(offers), absent=absent)


def new_volumes(state: ClusterState, search: Search, takeover: Takeover) -> tuple[str, ...]:
    """Return the named volumes for which neither the cluster nor Docker Compose has any data."""
    names = search.names - {one.name for one in takeover.offers}
    return tuple(sorted(name for name in names if not _places(state, name)))


def path_volumes(spec: JobSpec) -> set[str]:
    """Return the volumes that stand for the project's files, for which Docker Compose has none."""
    copied = {name for group in spec.groups.values() for name in copied_volumes(group)}
    return {name for name in copied if kind_of(name, spec.name) is VolumeKind.PROJECT_PATH}


def similar_unused(
    state: ClusterState, spec: JobSpec, search: Search, takeover: Takeover
) -> list[tuple[str, str]]:
    """Pair each volume that would start empty with the unused volumes that have a similar name.

    Such a volume was probably imported or restored for this job, under a mistyped name.
    """
    unused = _unused(state, spec) if search.names else set()
    if not unused:
        return []
    external = {name for name, options in spec.volumes.items() if options.external}
    return [
        (name, other)
        for name in new_volumes(state, search, takeover)
        if name not in external
        for other in sorted(unused)
        if is_similar(spec.name, name, other)
    ]


def unused_anonymous(state: ClusterState, spec: JobSpec, search: Search) -> dict[str, str]:
    """Return {volume: group} for imported volumes that a new group would leave unmounted.

    A name such as `shop_db-var-lib-mysql` suggests that the volume was an anonymous volume of
    `db` in another cluster. It is not mounted automatically, because an image must not be able to
    reach a volume by choosing a path.
    """
    return {
        name: group
        for name in sorted(_unused(state, spec) if search.groups else ())
        for group in sorted(search.groups)
        if name.startswith(f"{anonymous_name(spec.name, group, 0, '')}-")
    }


def _unused(state: ClusterState, spec: JobSpec) -> set[str]:
    """Return the imported or restored volumes that neither `spec` nor any job mounts."""
    unused = {copy.name for copy in unassigned_copies(state)}
    for other in (spec, *(job.spec for job in state.jobs.values())) if unused else ():
        unused -= {name for group in other.groups for name in _mounted(other, group)}
    return unused


def _mounted(spec: JobSpec, group: str) -> set[str]:
    return {one.source for one in spec.groups[group].mounts if one.type is MountType.VOLUME}


def _matches(
    state: ClusterState, spec: JobSpec, search: Search, listings: Listings
) -> Iterator[Found]:
    """Yield the job's volumes. Nodes at one address share an engine, so each volume counts once."""
    seen = set()
    nodes = (state.nodes[node_id] for node_id in listings if node_id in state.nodes)
    for node in sorted(nodes, key=lambda node: (not node.eligible, node.name)):
        host = is_loopback(node.facts.advertise) or node.facts.advertise
        for volume in listings[node.id]:
            if volume.can_be_adopted and (host, volume.name) not in seen:
                for one in _places_in_job(spec, search, node, volume):
                    seen.add((host, volume.name))
                    yield one


def _places_in_job(spec: JobSpec, search: Search, node: Node, volume: ComposeVolume) -> list[Found]:
    if not volume.target:
        return [Found(node, volume, volume.name)] if volume.name in search.names else []
    for name in sorted(one for one in search.groups if is_same_name(one, volume.service)):
        if keeps_volume_at(spec.groups[name], volume.target):
            is_data = not is_scratch(spec.groups[name], volume.target)
            return [Found(node, volume, "", name)] if is_data else []
        # An anonymous volume that has options, or is shared, gets a name when the file is read.
        for mount in spec.groups[name].mounts if not volume.slot else ():
            is_made_up = is_same_name(mount.source, f"{spec.name}_{name}{volume.target}")
            if is_made_up and clean_path(mount.target) == volume.target:
                return [Found(node, volume, mount.source)]
    return []


def _places(state: ClusterState, name: str) -> set[NodeId]:
    """Return the nodes on which the cluster has, or had, a volume of this name."""
    copies = (one for one in state.storage.data.values() if one.name == name and one.must_exist)
    return {one.node_id for one in records_named(state, name)} | {one.node_id for one in copies}


def _is_new(state: ClusterState, spec: JobSpec, found: Found) -> bool:
    """Return True if the cluster has no data of its own in the place of this volume."""
    node_id = found.node.id
    volume = found.volume
    if state.storage.is_adopted(volume.name, node_id):
        return False
    if not found.name:
        place = spec.name, found.group, volume.slot, volume.target
        records = (*all_volumes(state), *all_volumes(state, retired=True))
        return all((one.job, one.group, one.slot, one.target) != place for one in records)
    # A record on this node may stand for this very volume, on which a task has failed to start.
    is_this_one = state.storage.data_of(node_id, found.name).engine_name == volume.name
    return _places(state, found.name) <= ({node_id} if is_this_one else set())


def _is_current(state: ClusterState, found: Found) -> bool:
    copies = state.storage.data.values()
    return any(
        (one.node_id, one.engine_name) == (found.node.id, found.volume.name) for one in copies
    )


def _without_outdated(offers: list[Found]) -> list[Found]:
    """Pass over a volume on a cordoned node if a node that takes tasks has it too."""
    usable = {one.what for one in offers if one.node.eligible}
    return [one for one in offers if one.node.eligible or one.what not in usable]


def _by_task(spec: JobSpec, offers: list[Found]) -> Iterator[list[Found]]:
    """Yield the volumes of each task, except in groups that have their own on every node."""
    for name, group in sorted(spec.groups.items()):
        mounted = _mounted(spec, name)
        slots = {0, *(one.volume.slot for one in offers)}
        for slot in () if spec.is_everywhere(group) else sorted(slots):
            yield [
                one
                for one in offers
                if one.name in mounted or (one.group, one.volume.slot) == (name, slot)
            ]


def _twice(spec: JobSpec, offers: list[Found]) -> list[Found]:
    for needed in _by_task(spec, offers):
        for one in needed:
            if len(same := [other for other in needed if other.what == one.what]) > 1:
                return same
    return []


def _apart(spec: JobSpec, offers: list[Found]) -> list[Found]:
    for needed in _by_task(spec, offers):
        if len({one.node.id for one in needed}) > 1:
            return needed
    return []
