"""Find the data that a job's new version would stop mounting, or would hide."""

from __future__ import annotations

from collections.abc import Container, Sequence

from cube.model.job import GroupSpec, JobSpec, MountSpec, MountType
from cube.model.storage.filesystems import location_options
from cube.model.storage.volumes import STORAGE_TYPES, is_common_host_path, plain_path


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
