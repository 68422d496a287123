"""Tests for measuring the disk usage of task directories and enforcing disk limits."""

import asyncio
import os
from pathlib import Path

import pytest

from cube.drivers.process import disk_watch
from cube.drivers.process.attempts import Identity
from cube.drivers.process.disk_watch import DiskWatch, Quota, held_bytes
from cube.host import trees
from cube.model.errors import DriverFailed
from cube.model.ids import TaskId
from tests.fakes.clock import FakeClock

KIB = 1024


def blocks(*paths: Path) -> int:
    return sum(path.lstat().st_blocks * 512 for path in paths)


def file(path: Path, size: int) -> Path:
    path.parent.mkdir(parents=True, exist_ok=True)
    path.write_bytes(b"x" * size)
    return path


def test_disk_usage_counts_allocated_blocks_recursively(tmp_path: Path) -> None:
    assert held_bytes(tmp_path) == 0
    files = [file(tmp_path / f"a/b{n}/c/file-{n}", 10 * KIB + n) for n in range(5)]
    sparse = tmp_path / "sparse"
    with sparse.open("wb") as out:
        out.truncate(1 << 40)
    folders = [path for path in tmp_path.rglob("*") if path.is_dir()]
    assert held_bytes(tmp_path) == blocks(*files, sparse, *folders)
    assert 50 * KIB <= held_bytes(tmp_path) < 200 * KIB


def test_disk_usage_counts_hard_links_once_and_does_not_follow_symlinks(tmp_path: Path) -> None:
    work, elsewhere = tmp_path / "work", tmp_path / "elsewhere"
    original = file(work / "one", 100 * KIB)
    os.link(original, work / "two")
    file(elsewhere / "big", 1000 * KIB)
    (work / "link").symlink_to(elsewhere)
    (work / "file-link").symlink_to(elsewhere / "big")
    assert held_bytes(work) < 200 * KIB
    (tmp_path / "itself").symlink_to(work)
    assert held_bytes(tmp_path / "itself") == 0
    assert held_bytes(tmp_path / "absent") == 0


def test_disk_usage_scan_limits_its_depth_and_number_of_entries(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(trees, "DEPTH_MAX", 4)
    monkeypatch.setattr(disk_watch, "ENTRIES_MAX", 50)
    before = len(os.listdir("/proc/self/fd"))
    file(tmp_path / "1/2/3/4/5/6/deep", 1000 * KIB)
    file(tmp_path / "1/2/shallow", 10 * KIB)
    assert 10 * KIB <= held_bytes(tmp_path) < 500 * KIB
    for number in range(100):
        file(tmp_path / f"many/{number}", 10 * KIB)
    assert 100 * KIB <= held_bytes(tmp_path) <= 900 * KIB
    assert len(os.listdir("/proc/self/fd")) <= before


ONE, OTHER = (TaskId("one"), 1), (TaskId("other"), 1)


class DiskWatchHarness:
    """A `DiskWatch` that monitors two running attempts. They share a directory with 100 KiB of data."""

    def __init__(self, tmp_path: Path, limit_bytes: int) -> None:
        file(tmp_path / "file", 100 * KIB)
        self.clock = FakeClock()
        self.quotas = {ONE: Quota(tmp_path, limit_bytes), OTHER: Quota(tmp_path, 0)}
        self.running = set(self.quotas)
        self.asked: list[Identity] = []
        self.ended: list[tuple[Identity, int]] = []
        self.is_refused = False
        self.watch = DiskWatch(self.clock, 1000, lambda: self.running, self.quota_of, self.end)

    async def quota_of(self, identity: Identity) -> Quota:
        self.asked.append(identity)
        if self.is_refused:
            raise DriverFailed("not_running", "x", transient=False)
        return self.quotas[identity]

    async def end(self, identity: Identity, quota: Quota, held: int) -> None:
        self.ended.append((identity, held))
        if self.is_refused:
            raise DriverFailed("not_killed", "x", transient=True)


def test_task_over_its_disk_limit_is_killed_and_failed_kills_are_retried(tmp_path: Path) -> None:
    async def main() -> None:
        harness = DiskWatchHarness(tmp_path, 50 * KIB)
        harness.is_refused = True
        await harness.watch.check()
        assert (harness.watch.scan_count, harness.ended) == (0, [])
        harness.is_refused = False
        await harness.watch.check()
        await harness.watch.check()  # the next scan is not due yet
        assert [identity for identity, _ in harness.ended] == [ONE]
        assert harness.ended[0][1] >= 100 * KIB
        harness.is_refused = True
        for _ in range(2):
            harness.clock.advance(1000)
            await harness.watch.check()
        assert len(harness.ended) == 3
        assert harness.asked == [ONE, OTHER, ONE, OTHER], "limits are asked for once"
        harness.running.clear()
        harness.clock.advance(1000)
        await harness.watch.check()
        assert len(harness.ended) == 3

    asyncio.run(main())


def test_slow_disk_usage_scan_delays_the_next_scan(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    async def main() -> None:
        harness = DiskWatchHarness(tmp_path, 1 << 30)

        def slow(directory: Path) -> int:
            harness.clock.advance(500)
            return held_bytes(directory)

        monkeypatch.setattr(disk_watch, "held_bytes", slow)
        await harness.watch.check()
        harness.clock.advance(500 * disk_watch.IDLE_RATIO - 1)
        await harness.watch.check()
        assert harness.watch.scan_count == 1
        harness.clock.advance(1)
        await harness.watch.check()
        assert (harness.watch.scan_count, harness.ended) == (2, [])

    asyncio.run(main())
