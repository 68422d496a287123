"""Find the data that a job's new version would stop mounting, or would hide."""

from collections.abc import Container, Iterator, Sequence
from typing import NamedTuple

from cube.model.job import GroupSpec, JobSpec, MountSpec, MountType
from cube.model.storage.filesystems import location_options
from cube.model.storage.volumes import (
    STORAGE_TYPES,
    VolumeKind,
    is_common_host_path,
    kind_of,
    plain_path,
)

_TYPE_NAMES = {
    MountType.TMPFS: "a tmpfs",
    MountType.BIND: "the node's directory",
    MountType.FILES: "the project's files",
}


def storage_changes(old: JobSpec, new: JobSpec, unchanged: Container[str] = ()) -> list[str]:
    """Return a message for each mount path where a group would lose access to existing data.

    The `unchanged` volumes hold only the project's files, so a read-only copy may replace them.
    """
    return [
        f"{name} has {_storage(before)} at {before.target}, {consequence}"
        for name, group in old.groups.items()
        if name in new.groups  # the removal of a whole group is reported separately
        for before in group.mounts
        for consequence in _consequences(old.name, before, group, new.groups[name], unchanged)
    ]


def _consequences(
    job: str, before: MountSpec, old: GroupSpec, new: GroupSpec, unchanged: Container[str]
) -> Iterator[str]:
    """Yield a clause for each way in which the new version keeps its tasks from a mount's data."""
    target = plain_path(before.target)
    at_target = (one for one in new.mounts if plain_path(one.target) == target and not one.copy_to)
    after = next(at_target, None)
    if before.source in unchanged and after and not _holds_data(after):
        return
    if _loses_data(before, after, new.mounts):
        instead = _storage(after) if after else "no mount"
        yield f"but would have {instead}{_renaming_hint(job, before, after)}"
    if _holds_data(before):
        for added in _newly_covering(before, old.mounts, new.mounts):
            yield f"and {_storage(added)} would hide its files in {added.target}"


def _renaming_hint(job: str, before: MountSpec, after: MountSpec | None) -> str:
    """Say how a project's directory keeps its data when it becomes a named volume, or return ""."""
    if after is None or not (before.type is after.type is MountType.VOLUME):
        return ""
    was_path, is_path = (
        kind_of(one.source, job) is VolumeKind.PROJECT_PATH for one in (before, after)
    )
    if was_path and not is_path:
        return f"; to keep the data, give the new volume `name: {before.source}`"
    return ""


def _holds_data(mount: MountSpec) -> bool:
    return mount.is_sticky or (mount.type in STORAGE_TYPES and not mount.read_only)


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
        if not _is_part_of(outer, mount, path)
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


class _Storage(NamedTuple):
    """The data that a mount shows. Two mounts show the same data if these are equal."""

    type: MountType
    path: str = ""  # a volume's name or a host's path, with the mount's subpath
    location: tuple[str, ...] = ()  # the options that say where a file system is

    def __str__(self) -> str:
        kind = _TYPE_NAMES.get(self.type, self.type.value)
        return " ".join([kind, self.path, *self.location]).rstrip()


def _storage(mount: MountSpec) -> _Storage:
    if mount.type is MountType.FILES:
        return _Storage(mount.type)
    path = f"{mount.source}/{mount.subpath}" if mount.subpath else mount.source
    return _Storage(mount.type, path, tuple(location_options(mount.options)))


def _is_part_of(outer: MountSpec, mount: MountSpec, path: str) -> bool:
    """Return True if `mount` shows the files that `outer` has at this relative path anyway."""
    whole = _storage(outer)
    return not whole.location and _storage(mount) == _Storage(whole.type, f"{whole.path}/{path}")
