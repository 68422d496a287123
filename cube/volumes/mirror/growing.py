"""Copy most of a large, growing file before a freeze, so that the freeze copies only its end.

Uploads and logs only grow, but no event says so. The early part is therefore compared with the
original again after the freeze. That would miss only a change that was exactly undone in between.
"""

from __future__ import annotations

import os

from cube.volumes.mirror import files
from cube.volumes.mirror.stream import blocks_of


class EarlyCopy:
    """A copy of an open file, at the new path `contents`. The caller must close() it."""

    def __init__(self, file: int, contents: str) -> None:
        self._copy = os.open(contents, os.O_RDWR | os.O_CREAT | os.O_EXCL)
        self._original = os.dup(file)
        self._before = os.fstat(file)
        self._contents = contents
        self._is_used = False

    def fill(self, spare_bytes: int) -> bool:
        """Copy what the file has now. Return False if a clone during the freeze would be as quick."""
        if files.try_to_clone(self._original, self._copy):
            return False
        files.copy_contents(self._original, self._copy, spare_bytes)
        os.ftruncate(self._copy, self._before.st_size)
        return True

    def complete(self, now: os.stat_result, link: str) -> bool:
        """Add the file's new end, and link to the copy. Return False if it has changed otherwise."""
        before = self._before
        may_be_appended = now.st_size > before.st_size or now.st_ctime_ns == before.st_ctime_ns
        self._is_used = os.path.samestat(now, before) and may_be_appended
        if self._is_used:
            files.copy_from(self._original, self._copy, before.st_size)
            os.link(self._contents, link)
        return self._is_used

    def is_wrong(self) -> bool:
        """Return True if the copy was completed, but the original's early part has changed."""
        both = (blocks_of(file, self._before.st_size) for file in (self._original, self._copy))
        return self._is_used and any(original != copy for original, copy in zip(*both, strict=True))

    def close(self) -> None:
        os.close(self._original)
        os.close(self._copy)
        os.unlink(self._contents)
