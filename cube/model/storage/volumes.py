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

import enum
import re
from typing import NamedTuple

import msgspec

from cube.model.ids import JobId, NodeId
from cube.model.job import DriverName, GroupSpec, JobSpec, MountType


class VolumeKind(enum.Enum):
    """The way in which a job asks for a volume."""

    NAMED = enum.auto()
    ANONYMOUS = enum.auto()  # an image's VOLUME, or a mount without a name
    PROJECT_PATH = enum.auto()  # a compose project's `./data`, whose volume is named JOB.data
    HOST_DIRECTORY = enum.auto()  # the engine creates it, and its path is its name


def is_host_directory(name: str) -> bool:
    return name.startswith("/")


def kind_of(name: str, job: str) -> VolumeKind:
    """Return the kind of the job's volume with this name. For anonymous volumes, see Volume.kind."""
    if is_host_directory(name):
        return VolumeKind.HOST_DIRECTORY
    return VolumeKind.PROJECT_PATH if name.startswith(f"{job}.") else VolumeKind.NAMED


class VolumeKey(NamedTuple):
    """A volume's node and name. A volume set is identified by the key of its first volume."""

    node_id: NodeId
    name: str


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
    volume, which no spec names, and is the path at which the slot mounts it.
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
    had_guests: bool = False  # see cube.data.deploys.database_outsiders
    accounts: tuple[Account, ...] = ()  # those of its database when its job was last removed
    image: str = ""  # the external image that its group ran at that time, with its digest
    rotated: tuple[AccountKind, ...] = ()  # the accounts whose passwords Cube sets

    @property
    def kind(self) -> VolumeKind:
        return VolumeKind.ANONYMOUS if self.is_anonymous else kind_of(self.name, self.job)

    @property
    def is_anonymous(self) -> bool:
        return bool(self.target)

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
        if mount.type in STORAGE_TYPES and not mount.read_only
    ]
    if group.driver is DriverName.PROCESS and group.working_dir:
        sources.append(plain_path(group.working_dir))
    devices = {plain_path(m.source) for m in group.mounts if m.type is MountType.FILESYSTEM}
    return tuple(dict.fromkeys(s for s in sources if s in devices or not is_common_host_path(s)))


STORAGE_TYPES = (MountType.VOLUME, MountType.BIND, MountType.FILESYSTEM)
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


def named_volumes_of(spec: JobSpec) -> set[str]:
    mounts = (mount for group in spec.groups.values() for mount in group.mounts)
    return {mount.source for mount in mounts if mount.type is MountType.VOLUME}
