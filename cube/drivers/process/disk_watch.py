"""Measure the disk usage of each task's directory, and stop tasks that exceed their limit.

This is done by the agent rather than by the supervisors, because scanning a directory is the most
expensive operation performed for a task. A node runs one scan at a time, and waits a long time
before it scans the same directory again.
"""

import asyncio
import contextlib
import itertools
import logging
import os
from collections.abc import Awaitable, Callable, Iterable
from pathlib import Path

import msgspec

from cube.drivers.process.attempts import Identity
from cube.host.trees import DIRECTORY, walk
from cube.model.errors import DriverFailed
from cube.ports.clock import Clock

LOG = logging.getLogger(__name__)

BLOCK_BYTES = 512  # unit of st_blocks, regardless of the file system's block size
ENTRIES_MAX = 1_000_000  # maximum directory entries per scan; further entries are not counted
# The pause after a scan is this multiple of its duration, which caps CPU use at 5% of a core.
IDLE_RATIO = 20


class Quota(msgspec.Struct, frozen=True):
    """The disk limit of one running attempt. A limit of 0 means unlimited."""

    directory: Path
    limit_bytes: int


class DiskWatch:
    """A loop that enforces the disk limits of running attempts.

    `running` returns the running attempts. `quota_of` may raise OSError, and raises DriverFailed if
    the attempt has just exited. `end` is called with the attempt and its usage whenever an attempt
    exceeds its limit. If `end` raises DriverFailed, it is called again after the next scan.
    """

    def __init__(
        self,
        clock: Clock,
        interval_ms: int,
        running: Callable[[], Iterable[Identity]],
        quota_of: Callable[[Identity], Awaitable[Quota]],
        end: Callable[[Identity, Quota, int], Awaitable[None]],
    ) -> None:
        self._clock = clock
        self._interval_ms = interval_ms
        self._running = running
        self._quota_of = quota_of
        self._end = end
        self._quotas: dict[Identity, Quota] = {}
        self._due_ms: dict[Identity, int] = {}
        self.scan_count = 0  # number of directory scans, for tests

    async def run(self) -> None:
        """Check disk usage periodically until cancelled."""
        while True:
            await asyncio.sleep(self._interval_ms / 1000)
            await self.check()

    async def check(self) -> None:
        """Check the disk usage of each attempt that is due for a scan."""
        running = set(self._running())
        for known in (self._quotas, self._due_ms):
            for identity in known.keys() - running:
                del known[identity]
        for identity in sorted(running):
            if self._clock.monotonic_ms() < self._due_ms.get(identity, 0):
                continue
            try:
                await self._check_attempt(identity)
            except (DriverFailed, OSError) as error:
                LOG.info("disk_not_looked_at task=%s attempt=%d %s", *identity, error)

    async def _check_attempt(self, identity: Identity) -> None:
        quota = self._quotas.get(identity)
        if quota is None:
            quota = self._quotas[identity] = await self._quota_of(identity)
        if not quota.limit_bytes:
            return
        started_ms = self._clock.monotonic_ms()
        used_bytes = await asyncio.to_thread(held_bytes, quota.directory)
        now_ms = self._clock.monotonic_ms()
        self._due_ms[identity] = now_ms + max(self._interval_ms, IDLE_RATIO * (now_ms - started_ms))
        self.scan_count += 1
        if used_bytes > quota.limit_bytes:
            LOG.warning(
                "disk_exceeded task=%s attempt=%d bytes=%d limit=%d",
                *identity,
                used_bytes,
                quota.limit_bytes,
            )
            await self._end(identity, quota, used_bytes)


def held_bytes(directory: Path) -> int:
    """Return the disk space that a directory tree uses, in bytes of allocated blocks.

    Hard-linked files count once. Other file systems and unreadable entries are skipped. Symlinks
    are never followed, even if the tree changes during the scan.
    """
    try:
        top = os.open(directory, DIRECTORY)
        device = os.fstat(top).st_dev
    except OSError:
        return 0
    used_bytes = 0
    seen_inodes = set[int]()
    with contextlib.closing(walk(top)) as found:
        for _, entry in itertools.islice(found, ENTRIES_MAX):
            try:
                stat = entry.stat(follow_symlinks=False)
            except OSError:
                continue
            if stat.st_nlink > 1 and not entry.is_dir(follow_symlinks=False):
                if stat.st_ino in seen_inodes:
                    continue
                seen_inodes.add(stat.st_ino)
            if stat.st_dev == device:
                used_bytes += stat.st_blocks * BLOCK_BYTES
    return used_bytes
