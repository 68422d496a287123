"""Where the named volumes of slots are. A volume's data is on one node; the same name on two nodes is
two volumes. The state remembers which node each slot's volumes are on, never what is in them.
Directories of a node that the engine makes for a task (`create`) count as volumes called by their path.

Of a volume that groups share there is a record more, under no group: where it is for all of them.

A task must never start on an empty volume by accident, so records outlive both job and node. When a job is
removed or stops mounting a volume, the record is *retired*: it is kept under the job's name until a job
of that name mounts the volume again. When a node is removed, its records are marked as *lost*.
"""

from __future__ import annotations

import re
from collections.abc import Sequence

import msgspec

from cube.model.ids import JobId, NodeId
from cube.model.job import DriverName, GroupSpec, JobSpec, MountSpec, MountType


class Volume(msgspec.Struct, frozen=True, kw_only=True, gc=False):
    """The volume `name` of a slot is on this node. Writer: apply, when the slot's first task that
    mounts it is placed. `lost_with` is the name of the node if that node has been removed."""

    name: str  # a mount's source
    node_id: NodeId
    job_id: JobId
    job: str
    group: str
    slot: int
    created_at_ms: int = 0
    lost_with: str = ""

    @property
    def is_retired(self) -> bool:
        return self.job_id == retired_id(self.job)

    @property
    def is_for_all(self) -> bool:
        """It says where a shared volume is, beside the records of those slots that have it."""
        return not self.group

    @property
    def key(self) -> str:
        return volume_key(self.group, self.slot, self.name)


class RelocateVolume(msgspec.Struct, frozen=True, tag="relocate_volume"):
    """Record that a lost or retired volume is no longer on `node_id`, but on `to`. If `to` is empty the
    volume is forgotten, and the next task that mounts it gets an empty one."""

    name: str
    node_id: NodeId
    to: NodeId = NodeId("")


def retired_id(job_name: str) -> JobId:
    """Return the key in ClusterState.volumes of the retired volumes of jobs with this name."""
    return JobId(f"retired/{job_name}")


def volume_key(group: str, slot: int, name: str) -> str:
    """The key of ClusterState.volumes[job_id]."""
    return f"{group}/{slot}/{name}"


def volumes_of(group: GroupSpec) -> tuple[str, ...]:
    """The names of the volumes that tasks of the group mount, each once."""
    if not group.mounts:
        return ()
    return tuple(dict.fromkeys(mount.source for mount in group.mounts if mount.is_sticky))


def written_by(group: GroupSpec) -> tuple[str, ...]:
    """What tasks of the group may write on their host, each once: volumes by name, directories by path.
    Sockets, devices and the whole host are there for everybody."""
    if not group.mounts and not group.working_dir:
        return ()
    found = [
        plain_path(mount.source)
        for mount in group.mounts
        if mount.type in (MountType.VOLUME, MountType.BIND) and not mount.read_only
    ]
    if group.driver is DriverName.PROCESS and group.working_dir:
        found.append(plain_path(group.working_dir))
    return tuple(dict.fromkeys(source for source in found if not _FOR_EVERYBODY.fullmatch(source)))


_FOR_EVERYBODY = re.compile(r"/|/(dev|proc|sys)(/.*)?|/.*\.sock")


def plain_path(path: str) -> str:
    """`//srv/./data/` is `/srv/data`. A name stays as it is."""
    if not path.startswith("/"):
        return path
    return "/" + "/".join(part for part in path.split("/") if part not in ("", "."))


def shared_by(group: GroupSpec) -> tuple[str, ...]:
    """Those of them that all tasks of the job have on one node."""
    if not group.mounts:
        return ()
    found = (mount.source for mount in group.mounts if mount.is_sticky and mount.shared)
    return tuple(dict.fromkeys(found))


def shared_with(spec: JobSpec, group: GroupSpec) -> list[str]:
    """Return the shared volumes that must be on one node with those of the group, including its own.

    If one group mounts A and B, and another mounts B and C, all three must be together.
    """
    found = dict.fromkeys(shared_by(group))
    others = [
        shared_by(one) for one in spec.groups.values() if found and not spec.is_everywhere(one)
    ]
    while linked := [names for names in others if not found.keys().isdisjoint(names)]:
        others = [names for names in others if names not in linked]
        found |= dict.fromkeys(name for names in linked for name in names)
    return list(found)


def records_of(name: str, slot: int, group: GroupSpec) -> tuple[tuple[str, int, str], ...]:
    """Group, slot and volume of each record that says where tasks of this slot have to be."""
    own = tuple((name, slot, source) for source in volumes_of(group))
    return own + tuple(("", 0, source) for source in shared_by(group))


def storage_changes(old: JobSpec, new: JobSpec) -> list[str]:
    """Return a sentence for each path at which a group would no longer find the data that it has."""
    found = []
    for name, group in old.groups.items():
        mounts = new.groups[name].mounts if name in new.groups else None
        if mounts is None:
            continue  # the removal of a whole group is reported separately
        for before in group.mounts:
            at = [
                m
                for m in mounts
                if plain_path(m.target) == plain_path(before.target) and not m.copy_to
            ]
            after = at[0] if at else None
            if _loses_data(before, after, mounts):
                found.append(
                    f"{name} has {_storage(before)} at {before.target}, and would have {_storage(after)}"
                )
    return found


def _loses_data(before: MountSpec, after: MountSpec | None, mounts: Sequence[MountSpec]) -> bool:
    if before.type is MountType.TMPFS:
        return after is not None and after.is_sticky  # its contents are not carried over
    if not before.is_sticky and (before.type is not MountType.BIND or before.read_only):
        return False
    if after is not None:
        return (after.type, after.source) != (before.type, before.source)
    is_moved = any((one.type, one.source) == (before.type, before.source) for one in mounts)
    return before.is_sticky and not before.read_only and not is_moved


def _storage(mount: MountSpec | None) -> str:
    if mount is None:
        return "no mount"
    kinds = {MountType.TMPFS: "a tmpfs", MountType.BIND: "the node's directory"}
    return f"{kinds.get(mount.type, mount.type.value)} {mount.source}".rstrip()
