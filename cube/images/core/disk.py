"""Decide when a disk is too full for new tasks, and when it has recovered."""

# margin, as a percentage of the minimum free space, that prevents flapping near the limit
CLEAR_PERCENT = 125


class LowSpaceDetector:
    """A low-disk-space detector for one file system.

    Space becomes low when less than `free_min_bytes` is free. It stays low until the free space is
    25% above that minimum. A minimum of 0 disables the check.
    """

    def __init__(self, free_min_bytes: int) -> None:
        self._free_min_bytes = free_min_bytes
        self._is_low = False

    def step(self, free_bytes: int) -> bool:
        """Record the current free space, and return True if it is low."""
        if free_bytes < self._free_min_bytes:
            self._is_low = True
        elif free_bytes * 100 >= self._free_min_bytes * CLEAR_PERCENT:
            self._is_low = False
        return self._is_low
