"""Anonymous volumes: the VOLUMEs of an image, and the paths in a group's `docker.volumes`.

The engine creates such a volume with each container. It belongs to that task alone until the task
writes to it, so a stateless service stays free to move and to overlap in a rollout. The node then
reports it (ReportVolumes), and the slot *adopts* the Docker volume under a name of its own. From
then on, it is like any other volume, until nothing declares it any more (see dropped_volumes.py).

An image's VOLUME for temporary files, caches or logs is *scratch* space, and is never adopted.
"""

import posixpath
import re
from collections.abc import Iterable

from cube.model.job import DriverName, GroupSpec, JobSpec

STEM_CHARS_MAX = 100  # leaves room in a volume's name for the slot and a suffix
TARGET_CHARS_MAX = 1024
SCRATCH_PATHS = ("/tmp", "/var/tmp", "/run", "/var/run", "/var/cache", "/var/log")


def clean_path(path: str) -> str:
    """Return a mount point as the engine resolves it, if no links are involved."""
    return posixpath.normpath(f"/{path.lstrip('/')}")


def anonymous_name(job: str, group: str, slot: int, target: str) -> str:
    """Return a name such as `shop_db-var-lib-mysql`, followed by `.SLOT` except for slot 0."""
    stem = re.sub(r"[^A-Za-z0-9_-]", "-", f"{job}_{group}{target}")[:STEM_CHARS_MAX].rstrip("-")
    return f"{stem}.{slot}" if slot else stem


def keeps_volume_at(group: GroupSpec, target: str) -> bool:
    """Return True if the group's tasks mount their slot's anonymous volume for this path."""
    if group.disposable or group.driver is DriverName.PROCESS:
        return False
    return all(clean_path(mount.target) != target for mount in group.mounts)


def is_within(path: str, tops: Iterable[str]) -> bool:
    """Return True if a clean path is one of `tops`, or is below one."""
    return any(f"{path}/".startswith(f"{clean_path(top)}/") for top in tops)


def is_scratch(group: GroupSpec, target: str) -> bool:
    """Return True if a volume at this path holds no data, because only the image asks for it."""
    declared = (*group.docker.volumes, *_storage_paths(group))
    return is_within(target, SCRATCH_PATHS) and not is_within(target, declared)


def is_same_name(one: str, other: str) -> bool:
    """Compare names without regard to case and separators, in which Compose and Cube differ."""
    return re.findall(r"[a-z0-9]+", one.lower()) == re.findall(r"[a-z0-9]+", other.lower())


def abandoned_data(
    old: JobSpec, spec: JobSpec, volumes: Iterable[tuple[str, str, str]]
) -> list[str]:
    """Describe the anonymous volumes that `old` mounts and `spec` drops or partly hides.

    `volumes` holds the group, the path and the name of each.
    """
    found = []
    for name, target, volume in sorted(volumes):
        before = old.groups.get(name)
        group = spec.groups.get(name)
        if before is None or group is None or not keeps_volume_at(before, target):
            continue
        keeps = f"{name} keeps {target} in volume {volume}"
        if keeps_volume_at(group, target):
            added = _storage_paths(group) - _storage_paths(before)
            found += [
                f"{keeps}, and a new mount would hide its files in {path}"
                for path in sorted(added)
                if path.startswith(f"{target}/")
            ]
        elif all(mount.source != volume for mount in group.mounts):
            hint = "" if group.disposable else "; to keep it, mount that volume at the same path"
            found.append(f"{keeps}, but would start without that data{hint}")
    return found


def _storage_paths(group: GroupSpec) -> set[str]:
    return {clean_path(mount.target) for mount in group.mounts if mount.is_sticky}


def holds_data_at(group: GroupSpec, path: str) -> bool:
    """Return True if an anonymous volume at this path is kept, and is not mere scratch space."""
    return keeps_volume_at(group, path) and not is_scratch(group, path)
