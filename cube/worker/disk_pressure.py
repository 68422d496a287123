"""Mark a node's drivers as unhealthy when a disk is nearly full, so the node gets no new work."""

from collections.abc import Callable

import msgspec

from cube.images.core.disk import LowSpaceDetector
from cube.model.launch import IMAGE_ROOT_FACT, ROOT_FACT, DriverInfo
from cube.model.resources import DISK_FACT, DISK_SHORT
from cube.model.units import format_size

# A disk is short of inodes if fewer than this share of them are free, as in Kubernetes, and fewer
# than INODES_ENOUGH.
INODES_PERCENT = 5
INODES_ENOUGH = 20_000


class DiskPressure:
    """A monitor of the free space on the disks that drivers need.

    `data_dir` holds the Raft log, as well as the output and files of process tasks. A driver's
    `root` and `image_root` hold the data of that driver's tasks. `free_bytes` returns the free space
    at a path, or None if the path is not on this host (as with Docker Desktop). `inodes` likewise
    returns the free and the total inodes.
    """

    def __init__(
        self,
        data_dir: str,
        free_min_bytes: int,
        free_bytes: Callable[[str], int | None],
        inodes: Callable[[str], tuple[int, int] | None] = lambda _: None,
    ) -> None:
        self._data_dir = data_dir
        self._free_min_bytes = free_min_bytes
        self._free_bytes = free_bytes
        self._inodes = inodes
        self._detectors: dict[str, LowSpaceDetector] = {}
        self._inode_detectors: dict[str, tuple[int, LowSpaceDetector]] = {}

    def set_free_min_bytes(self, free_min_bytes: int) -> None:
        if free_min_bytes != self._free_min_bytes:
            self._free_min_bytes = free_min_bytes
            self._detectors.clear()

    def mark_low_disk(self, info: DriverInfo) -> DriverInfo:
        """Return the driver's info, marked as unhealthy if a disk that it needs is low on space."""
        roots = (info.attributes.get(fact, "") for fact in (ROOT_FACT, IMAGE_ROOT_FACT))
        paths = (self._data_dir, *roots)
        lacks = [
            lack
            for path in filter(None, dict.fromkeys(paths))
            for lack in (self._lack_of_bytes(path), self._lack_of_inodes(path))
            if lack
        ]
        if not lacks or not info.healthy:
            return info
        attributes = {**info.attributes, DISK_FACT: DISK_SHORT}
        return msgspec.structs.replace(info, healthy=False, reason=lacks[0], attributes=attributes)

    def _lack_of_bytes(self, path: str) -> str:
        free_bytes = self._free_bytes(path)
        detector = self._detectors.setdefault(path, LowSpaceDetector(self._free_min_bytes))
        if free_bytes is None or not detector.step(free_bytes):
            return ""
        minimum = format_size(self._free_min_bytes)
        return f"less than {minimum} is free on {path} ([gc] disk_free_min)"

    def _lack_of_inodes(self, path: str) -> str:
        inodes = self._inodes(path) if self._free_min_bytes else None
        if inodes is None:
            return ""
        free, total = inodes
        minimum = min(total * INODES_PERCENT // 100, INODES_ENOUGH)
        if self._inode_detectors.get(path, (None,))[0] != minimum:
            self._inode_detectors[path] = (minimum, LowSpaceDetector(minimum))
        is_low = self._inode_detectors[path][1].step(free)
        return f"{path} is running out of inodes (df -i)" if is_low else ""
