"""Cuts the power to a Raft cluster under load and checks that no data was lost.

Each member is a process with its own disk. The tests run each kind of power cut once, whereas
scripts/campaigns/powercut repeats them many times. The parent process records each acknowledged
entry as soon as it is reported, and reads terms and votes from each member's status.
"""

import asyncio
import random
from pathlib import Path
from typing import Any

from tests.raft.disks import Disk
from tests.raft.members import Processes

KINDS = ("write", "snapshot", "compaction")
# Segments and snapshots are small enough that one second of load produces many of them.
_SETTINGS: dict[str, dict[str, Any]] = {
    "write": {"snapshot_every": 100_000},
    # With a large state and frequent snapshots, a snapshot is almost always being written.
    "snapshot": {"snapshot_every": 60, "snapshot_tail": 20, "segment_bytes": 1 << 20},
    # Journal segments are constantly being created and deleted.
    "compaction": {"snapshot_every": 20, "snapshot_tail": 2, "segment_bytes": 2_000},
}
_CLIENTS = 4
READY_S_MAX = 15.0
MOMENT_S_MAX = 10.0


class Round:
    """A power-cut test on a cluster of `size` members.

    `run()` raises AssertionError if any data was lost.
    """

    def __init__(self, directory: Path, size: int, kind: str, seed: int) -> None:
        self.size = size
        self.kind = kind
        self.random = random.Random(seed)
        self.disks = [Disk(directory / f"disk-{number}") for number in range(size)]
        self.processes = Processes(directory, **_SETTINGS[kind])
        self.processes.directory_of = lambda number: self.disks[number].path / "data"
        self.acknowledged = 0

    async def run(self, cuts: int = 1) -> None:
        await self.processes.found(self.size)
        for number in range(cuts):
            await self._cut(number)

    async def _cut(self, number: int) -> None:
        processes = self.processes
        work = [
            asyncio.ensure_future(
                process.request(
                    "propose_each", prefix=f"{number}-{process.number}-{client}", count=100_000
                )
            )
            for process in processes.running()
            for client in range(_CLIENTS)
        ]
        try:
            await asyncio.sleep(self.random.uniform(0.3, 1.2))
            before = [await process.request("status") for process in processes.all]
            await asyncio.sleep(self.random.uniform(0.0, 0.1))
            await self._wait_for_operation()
            for disk in self.disks:
                disk.cut_power()
        finally:
            for process in processes.running():
                await process.kill()
            await asyncio.gather(*work, return_exceptions=True)
        for disk in self.disks:
            disk.restore_power()
        await asyncio.gather(*(process.start() for process in processes.all))
        await self._check_recovery(before)

    async def _wait_for_operation(self) -> None:
        """Wait until the operation under test (a snapshot or a compaction) is in progress."""
        pattern = {"snapshot": "snapshot.encoding", "compaction": "journal/*.new"}.get(self.kind)
        async with asyncio.timeout(MOMENT_S_MAX):
            while pattern is not None:
                if any(any((disk.path / "data").glob(pattern)) for disk in self.disks):
                    break
                await asyncio.sleep(0)
        # half of the time, wait briefly instead of cutting the power immediately
        if self.random.random() < 0.5:
            await asyncio.sleep(self.random.uniform(0.0, 0.004))

    async def _check_recovery(self, before: list[dict[str, Any]]) -> None:
        processes = self.processes
        for process, status in zip(processes.all, before, strict=True):
            now = await process.request("status")
            assert now["term"] >= status["term"], "a term went back"
            if now["term"] == status["term"]:
                assert now["vote"] in (status["vote"], None) or status["vote"] is None, (
                    "two votes in a term"
                )
                assert not status["vote"] or now["vote"], "a vote is forgotten"
        async with asyncio.timeout(READY_S_MAX):
            await processes.leader()
        acknowledged = {data for process in processes.all for data in process.acknowledged}
        logs = []
        for process in processes.running():
            await process.request("barrier", timeout_ms=15_000)
            logs.append(await process.request("payloads"))
        for log in logs:
            missing = acknowledged - set(log)
            assert not missing, f"{len(missing)} of {len(acknowledged)} acknowledged are lost"
            assert len(set(log)) == len(log), "an entry was applied twice"
            assert log == logs[0], "members differ"
        assert len(acknowledged) > self.acknowledged, "nothing was acknowledged in this round"
        self.acknowledged = len(acknowledged)

    async def close(self) -> None:
        try:
            await self.processes.close()
        finally:
            for disk in self.disks:
                disk.remove()
