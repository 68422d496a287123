"""Mark a node's drivers as unhealthy when a disk is nearly full, so the node gets no new tasks."""

from __future__ import annotations

from collections.abc import Callable

import msgspec

from cube.images.core.disk import LowSpaceDetector
from cube.model.launch import ROOT_FACT, DriverInfo
from cube.model.resources import DISK_FACT, DISK_SHORT
from cube.model.units import format_size


class DiskPressure:
    """A monitor of the free space on the disks that drivers need.

    `data_dir` holds the Raft log, as well as the output and files of process tasks. A driver's
    `root` holds the data of that driver's tasks. `free_bytes` returns the free space at a path, or
    None if the path is not on this host (as with a remote engine).
    """

    def __init__(
        self, data_dir: str, free_min_bytes: int, free_bytes: Callable[[str], int | None]
    ) -> None:
        self._data_dir = data_dir
        self._free_min_bytes = free_min_bytes
        self._free_bytes = free_bytes
        self._detectors: dict[str, LowSpaceDetector] = {}

    def set_free_min_bytes(self, free_min_bytes: int) -> None:
        if free_min_bytes != self._free_min_bytes:
            self._free_min_bytes = free_min_bytes
            self._detectors.clear()

    def mark_low_disk(self, info: DriverInfo) -> DriverInfo:
        """Return the driver's info, marked as unhealthy if a disk that it needs is low on space."""
        paths = (self._data_dir, info.attributes.get(ROOT_FACT, ""))
        low_paths = [path for path in dict.fromkeys(paths) if path and self._is_low(path)]
        if not low_paths or not info.healthy:
            return info
        minimum = format_size(self._free_min_bytes)
        return msgspec.structs.replace(
            info,
            healthy=False,
            reason=f"less than {minimum} is free on {low_paths[0]} ([gc] disk_free_min)",
            attributes={**info.attributes, DISK_FACT: DISK_SHORT},
        )

    def _is_low(self, path: str) -> bool:
        free_bytes = self._free_bytes(path)
        if free_bytes is None:
            return False
        detector = self._detectors.setdefault(path, LowSpaceDetector(self._free_min_bytes))
        return detector.step(free_bytes)
