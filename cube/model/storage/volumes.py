"""Records of which node holds each slot's named volumes.

A volume's data is on one node, so the same name on two nodes means two volumes. The state records
only the location, never the contents. Host directories that the engine creates for a task
(`create`) count as volumes named by their path. A volume shared between groups has an extra record,
without a group, that gives its location for all of them.

A task must never start on an empty volume by accident, so records outlive both job and node. When a
job is removed or stops mounting a volume, the record is *retired*: it is kept under the job's name
until a job of that name mounts the volume again. When a node is removed, its records are marked as
*lost*.
"""

from __future__ import annotations

import enum
import re
from collections.abc import Container, Sequence

import msgspec

from cube.model.ids import JobId, NodeId
from cube.model.job import DriverName, GroupSpec, JobSpec, MountSpec, MountType
from cube.model.storage.filesystems import location_options


class AccountKind(enum.StrEnum):
    POSTGRES = "postgres"
    MYSQL = "mysql"
    MYSQL_ROOT = "mysql_root"
    MONGO = "mongo"


class Account(msgspec.Struct, frozen=True):
    """A login that a database's image creates. The digest of an unset value is empty."""

    kind: AccountKind
    user: str  # for messages
    user_digest: str
    password_digest: str


class Volume(msgspec.Struct, frozen=True, kw_only=True, gc=False):
    """A record of the node that holds one of a slot's volumes.

    The state machine writes it when it places the slot's first task that mounts the volume.
    `lost_with` is the node's name if that node has been removed. `target` is set for an anonymous
    volume, which no spec names, and is the path at which the slot mounts it (see anonymous.py).
    `unmounted_in` is the job version whose task has no use for such a volume, or 0. Once that version
    is stable, the record is retired and `is_dropped`.
    """

    name: str  # the `source` field of the volume's mount
    node_id: NodeId
    job_id: JobId
    job: str
    group: str
    slot: int
    created_at_ms: int = 0
    lost_with: str = ""
    is_external: bool = False  # the job does not own the volume, so a purge keeps it
    target: str = ""
    unmounted_in: int = 0
    is_dropped: bool = False
    is_purged: bool = False  # it is about to be deleted, so no backup may start
    copied_from: tuple[str, ...] = ()  # the first and the last project from which it was restored
    had_guests: bool = False  # see cube.data.database_guests
    accounts: tuple[Account, ...] = ()  # those of its database when its job was last removed

    @property
    def is_retired(self) -> bool:
        return self.job_id == retired_id(self.job)

    @property
    def is_for_all(self) -> bool:
        """Return True for a shared volume's job-wide record, as opposed to a slot's record."""
        return not self.group

    @property
    def key(self) -> str:
        return volume_key(self.group, self.slot, self.name)


class RelocateVolume(msgspec.Struct, frozen=True, tag="relocate_volume"):
    """A command that moves the record of a lost or retired volume to another node.

    The record moves from the node `node_id` to the node `to`. If `to` is empty, the record is
    deleted, and the next task that mounts the volume gets an empty volume. That also works for a
    volume whose data is missing from its node.
    """

    name: str
    node_id: NodeId
    to: NodeId = NodeId("")


def retired_id(job_name: str) -> JobId:
    """Return the ClusterState.volumes key that holds the retired volumes for this job name."""
    return JobId(f"retired/{job_name}")


def volume_key(group: str, slot: int, name: str) -> str:
    """Return a volume's key in ClusterState.volumes[job_id]."""
    return f"{group}/{slot}/{name}"


def volumes_of(group: GroupSpec) -> tuple[str, ...]:
    """Return the distinct names of the volumes that the group's tasks mount."""
    if not group.mounts:
        return ()
    return tuple(dict.fromkeys(mount.source for mount in group.mounts if mount.is_sticky))


def written_by(group: GroupSpec) -> tuple[str, ...]:
    """Return the distinct volume names and host paths that the group's tasks can write to.

    Sockets, devices and the host's root are excluded, because tasks are expected to share them. A
    device whose file system the group mounts is included.
    """
    if not group.mounts and not group.working_dir:
        return ()
    sources = [
        plain_path(mount.source)
        for mount in group.mounts
        if mount.type in _STORAGE and not mount.read_only
    ]
    if group.driver is DriverName.PROCESS and group.working_dir:
        sources.append(plain_path(group.working_dir))
    devices = {plain_path(m.source) for m in group.mounts if m.type is MountType.FILESYSTEM}
    return tuple(dict.fromkeys(s for s in sources if s in devices or not is_common_host_path(s)))


_STORAGE = (MountType.VOLUME, MountType.BIND, MountType.FILESYSTEM)
_COMMON_HOST_PATHS = re.compile(r"/|/(dev|proc|sys)(/.*)?|/.*\.sock")


def is_common_host_path(path: str) -> bool:
    """Return True for a socket, a device or the host's root, none of which holds a task's data."""
    return _COMMON_HOST_PATHS.fullmatch(plain_path(path)) is not None


def plain_path(path: str) -> str:
    """Normalise an absolute path, so that `//srv/./data/` becomes `/srv/data`.

    A name that is not an absolute path is returned unchanged.
    """
    if not path.startswith("/"):
        return path
    return "/" + "/".join(part for part in path.split("/") if part not in ("", "."))


def shared_by(group: GroupSpec) -> tuple[str, ...]:
    """Return the group's shared volumes, which all tasks of the job use on a single node."""
    if not group.mounts:
        return ()
    if group.shares_volumes:
        return volumes_of(group)
    sources = (mount.source for mount in group.mounts if mount.is_sticky and mount.shared)
    return tuple(dict.fromkeys(sources))


def shared_with(spec: JobSpec, group: GroupSpec) -> list[str]:
    """Return the group's shared volumes, plus any other volumes that must be on the same node.

    If one group mounts A and B, and another mounts B and C, all three volumes must be on one node.
    """
    volumes = dict.fromkeys(shared_by(group))
    others = [
        shared_by(other)
        for other in spec.groups.values()
        if volumes and not spec.is_everywhere(other)
    ]
    while linked := [names for names in others if not volumes.keys().isdisjoint(names)]:
        others = [names for names in others if names not in linked]
        volumes |= dict.fromkeys(name for names in linked for name in names)
    return list(volumes)


def records_of(name: str, slot: int, group: GroupSpec) -> tuple[tuple[str, int, str], ...]:
    """Return (group, slot, volume) for each record that pins this slot's tasks to a node."""
    own = tuple((name, slot, source) for source in volumes_of(group))
    return own + tuple(("", 0, source) for source in shared_by(group))


def storage_changes(old: JobSpec, new: JobSpec, unchanged: Container[str] = ()) -> list[str]:
    """Return a message for each mount path where a group would lose access to existing data.

    The `unchanged` volumes hold only the project's files, so a read-only copy may replace them.
    """
    changes = []
    for name, group in old.groups.items():
        mounts = new.groups[name].mounts if name in new.groups else None
        if mounts is None:
            continue  # the removal of a whole group is reported separately
        for before in group.mounts:
            same_target = [
                m
                for m in mounts
                if plain_path(m.target) == plain_path(before.target) and not m.copy_to
            ]
            after = same_target[0] if same_target else None
            if before.source in unchanged and after and not _holds_data(after):
                continue
            if _loses_data(before, after, mounts):
                changes.append(
                    f"{name} has {_storage(before)} at {before.target}, but would have {_storage(after)}"
                    + _renaming_hint(old.name, before, after)
                )
            if _holds_data(before):
                changes += [
                    f"{name} has {_storage(before)} at {before.target}, and {_storage(added)} "
                    f"would hide its files in {added.target}"
                    for added in _newly_covering(before, group.mounts, mounts)
                ]
    return changes


def _renaming_hint(job: str, before: MountSpec, after: MountSpec | None) -> str:
    """Say how a project's directory keeps its data when it becomes a named volume, or return ""."""
    if after is None or not (before.type is after.type is MountType.VOLUME):
        return ""
    if before.source.startswith(f"{job}.") and not after.source.startswith(f"{job}."):
        return f"; to keep the data, give the new volume `name: {before.source}`"
    return ""


def _holds_data(mount: MountSpec) -> bool:
    return mount.is_sticky or (mount.type in _STORAGE and not mount.read_only)


def _newly_covering(
    before: MountSpec, old: Sequence[MountSpec], new: Sequence[MountSpec]
) -> list[MountSpec]:
    """Return the new mounts that cover a part of `before` which tasks could see until now."""
    same = [mount for mount in new if _storage(mount) == _storage(before)]
    if not same or (before.type is MountType.BIND and is_common_host_path(before.source)):
        return []
    # The storage may have moved to another target.
    after = next((m for m in same if plain_path(m.target) == plain_path(before.target)), same[0])
    covered, covering = _inside(before, old), _inside(after, new)
    return [
        mount
        for path, mount in covering.items()
        if path not in covered and not any(path.startswith(f"{top}/") for top in covered | covering)
    ]


def _inside(outer: MountSpec, mounts: Sequence[MountSpec]) -> dict[str, MountSpec]:
    """Return the mounts that show other files inside `outer`, keyed by their relative paths."""
    top = f"{plain_path(outer.target)}/"
    return {
        path: mount
        for mount in mounts
        if not mount.copy_to and plain_path(mount.target).startswith(top)
        for path in [plain_path(mount.target).removeprefix(top)]
        if _storage(mount) != f"{_storage(outer)}/{path}"
    }


def nests_volumes(group: GroupSpec) -> bool:
    """Return True if the group mounts a volume inside another volume."""
    volumes = [mount for mount in group.mounts if mount.is_engine_volume]
    return any(_inside(outer, volumes) for outer in volumes)


def _loses_data(before: MountSpec, after: MountSpec | None, mounts: Sequence[MountSpec]) -> bool:
    if before.type is MountType.TMPFS:
        return after is not None and after.is_sticky  # its contents are not carried over
    if not _holds_data(before):
        return False
    if after is not None:
        return _storage(after) != _storage(before)
    is_moved = any(_storage(other) == _storage(before) for other in mounts)
    return (before.is_sticky or before.is_network) and not before.read_only and not is_moved


def _storage(mount: MountSpec | None) -> str:
    if mount is None:
        return "no mount"
    kinds = {MountType.TMPFS: "a tmpfs", MountType.BIND: "the node's directory"}
    if mount.type is MountType.FILES:
        return "the project's files"
    location = location_options(mount.options)
    source = f"{mount.source}/{mount.subpath}" if mount.subpath else mount.source
    return " ".join([kinds.get(mount.type, mount.type.value), source, *location]).rstrip()
