"""Helpers for unit/scheduler/test_crash_loops.py, which other tests use too."""

import asyncio
import contextlib
from typing import Any

from cube.manager.leader_loop import COALESCE_MS
from cube.model import commands as c
from cube.model.ids import NodeId
from cube.model.job import DriverName
from tests.fakes.worker_world import COMMIT_MS, World
from tests.support.builders import group, job
from tests.support.virtual_time import VirtualClock

MINUTE_MS = 60_000


class LedWorld(World):
    """A test world whose leader makes a plan whenever the state changes or a plan's timer expires."""

    entries_ms: list[int]  # times of the log entries since the job was submitted

    async def crash(self, minutes: int, **shape: Any) -> None:
        """Run a job with the given group settings for `minutes` and record its log entries."""
        before = len(self.states.steps)
        self.states.do(c.SetEligibility(NodeId("id-b"), False))
        self.states.submit(job("crash", {"g": group(driver=DriverName.FAKE, **shape)}))
        await self.pass_ms(minutes * MINUTE_MS)
        self.entries_ms = [step.state.now_ms for step in self.states.steps[before:]]

    async def lead(self) -> None:
        while True:
            plan = self.states.plan()
            if plan.command is not None:
                await asyncio.sleep(COMMIT_MS / 1000)
                continue
            wait_ms = 60_000
            if plan.wake_at_ms is not None:
                wait_ms = max(1, min(wait_ms, plan.wake_at_ms - VirtualClock().now_ms()))
            with contextlib.suppress(TimeoutError):
                async with asyncio.timeout(wait_ms / 1000):
                    await self.states.changed(self.states.state.index)
                    await asyncio.sleep(COALESCE_MS / 1000)
