"""Stage only those blocks of a large file that the copy lacks, on a disk that cannot clone it.

Nothing says which blocks a task has written, so the whole file must be read. For a database, that
happens during the capture. For a file that seems only to grow, such as a log or an upload, the
capture takes just its end, and the rest is checked afterwards. That would miss only a change that
was exactly undone in between.
"""

import functools
import os
import time
from typing import NamedTuple

from cube.volumes.mirror import files
from cube.volumes.mirror.blocks import Patch, block_bytes, changed_blocks, digest_of
from cube.volumes.mirror.index import Row

HASHED_BYTES_PER_S_MIN = 800e6  # a slower processor copies a file sooner than it compares it
SAMPLE_BYTES = 1 << 20
SAMPLES = 5
TRIAL_BLOCKS = 2_048  # if these are most of the blocks so far, the rest is copied without a look
SPACE_CHECK_BLOCKS = 256


class Base(NamedTuple):
    """The version of a file that the copy has, with the digests of its blocks."""

    row: Row
    digests: bytes
    is_fresh: bool = False  # it was sent just before the capture

    @property
    def whole_blocks(self) -> int:
        return self.row.size_bytes // block_bytes(self.row.size_bytes)

    def is_start_of(self, file: int) -> bool:
        """Return True if the file has all of this version's whole blocks."""
        step = block_bytes(self.row.size_bytes)
        return next(changed_blocks(file, self.digests, step, self.whole_blocks), None) is None


def stage_end(file: int, base: Base, staged: int, spare_bytes: int) -> Patch:
    """Copy what follows the base's whole blocks to the same place in the empty file `staged`."""
    offset = base.whole_blocks * block_bytes(base.row.size_bytes)
    files.copy_from(file, staged, offset, spare_bytes)
    return Patch([], base.whole_blocks, base.digests)


def stage_changes(file: int, base: Base, staged: int, spare_bytes: int) -> Patch:
    """Copy the blocks that differ from the base to the same places in the empty file `staged`."""
    step = block_bytes(base.row.size_bytes)
    rest = min(base.whole_blocks, os.fstat(file).st_size // step) if _hashes_quickly() else 0
    numbers: list[int] = []
    for number in changed_blocks(file, base.digests, step, rest):
        if len(numbers) > max(TRIAL_BLOCKS, number // 2):
            rest = number
            break
        if len(numbers) % SPACE_CHECK_BLOCKS == 0:
            files.require_space(staged, SPACE_CHECK_BLOCKS * step + spare_bytes)
        files.write_at(staged, os.pread(file, step, number * step), number * step)
        numbers.append(number)
    files.copy_from(file, staged, rest * step, spare_bytes)
    return Patch(numbers, rest, base.digests)


@functools.cache
def _hashes_quickly() -> bool:
    """Return True if this processor has instructions for SHA-256, or is as fast without them."""
    sample = os.urandom(SAMPLE_BYTES)
    times_s = []
    for _ in range(SAMPLES):
        began_s = time.thread_time()
        digest_of(sample)
        times_s.append(time.thread_time() - began_s)
    return min(times_s) < SAMPLE_BYTES / HASHED_BYTES_PER_S_MIN
