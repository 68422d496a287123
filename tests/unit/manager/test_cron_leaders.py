"""Tests for cron jobs when the cluster's leader changes just as a run is due.

The tests run real leader loops with an in-memory log and virtual time.
"""

import asyncio
import contextlib

import pytest

from cube.model import commands as c
from cube.model.cluster import ClusterState
from cube.model.cron_runs import Run
from cube.model.errors import OutcomeUnknown, Unavailable
from cube.model.ids import JobId
from cube.model.job import CronSpec, JobType, Overlap
from cube.model.lifecycle import TaskState
from tests.fakes.log import FakeLogCluster
from tests.fakes.log_node import Leader
from tests.support.builders import facts, group, job
from tests.support.virtual_time import VirtualClock, run_virtual

NAMES = ("n1", "n2", "n3")
MINUTE_MS = 60_000
RUNS_FOR_MS = 20_000


class Member(Leader):
    """A node with a log, a leader loop and a fake worker whose tasks complete after a while."""

    async def work(self) -> None:
        """Report each task on this node as running, then as completed RUNS_FOR_MS later."""
        while True:
            now_ms = self.clock.now_ms()
            reports = []
            for task in self.feed.state.tasks_of_node(self.id):
                state = None
                if task.state is TaskState.SCHEDULED:
                    state = TaskState.RUNNING
                elif not task.ended and now_ms - task.started_at_ms >= RUNS_FOR_MS:
                    state = TaskState.COMPLETED
                if state is not None:
                    is_finished = state is TaskState.COMPLETED
                    reports.append(
                        c.TaskReport(task.id, 1, state, exit_code=0, released=is_finished)
                    )
            if reports:
                with contextlib.suppress(Unavailable, OutcomeUnknown):
                    body = c.ReportTasks(self.id, tuple(reports))
                    await self.proposer.propose(body, actor="worker")
            await asyncio.sleep(2)


def runs_of(state: ClusterState) -> tuple[Run, ...]:
    found = state.job_named("nightly")
    assert found is not None
    assert found.cron is not None
    return found.cron.runs


async def sleep_until(clock: VirtualClock, at_ms: int) -> None:
    await asyncio.sleep(max(0, at_ms - clock.now_ms()) / 1000)


@pytest.mark.parametrize(
    ("off_ms", "overlap"),
    [
        (-3, Overlap.FORBID),
        (0, Overlap.FORBID),
        (0, Overlap.ALLOW),
        (2, Overlap.ALLOW),
        (6, Overlap.FORBID),
        (40, Overlap.ALLOW),
    ],
)
def test_cron_run_starts_exactly_once_when_the_leader_changes_just_as_the_run_is_due(
    off_ms: int, overlap: Overlap
) -> None:
    """The leader changes `off_ms` milliseconds after each run is due.

    Every other minute, a proposal is committed but the proposer never learns the outcome.
    Afterwards the cluster has no leader for three minutes.
    """

    async def main() -> tuple[Run, ...]:
        cluster = FakeLogCluster()
        members = [Member(cluster, name, NAMES) for name in NAMES]
        for member in members:
            await member.log.start()
        running = [asyncio.create_task(member.loop.run()) for member in members]
        running += [asyncio.create_task(member.work()) for member in members]
        first = members[0]
        for name in NAMES:
            await first.do(c.RegisterNode(facts(name)))
        cron = CronSpec("* * * * *", overlap=overlap)
        spec = job("nightly", {"g": group()}, type=JobType.CRON, cron=cron)
        await first.do(c.SubmitJob(spec, JobId("j")))
        due_ms = first.clock.now_ms() // MINUTE_MS * MINUTE_MS
        for number in range(4):
            due_ms += MINUTE_MS
            await sleep_until(first.clock, due_ms + off_ms)
            cluster.outcomes_to_lose = number % 2
            cluster.elect(f"{NAMES[(number + 1) % 3]}:7701")
            cluster.settle()
        await sleep_until(first.clock, due_ms + 30_000)
        cluster.cut_off = {f"{name}:7701" for name in NAMES[1:]}
        cluster.settle()
        due_ms += 3 * MINUTE_MS
        await sleep_until(first.clock, due_ms + 30_000)
        cluster.cut_off = set()
        cluster.settle()
        await sleep_until(first.clock, due_ms + 2 * MINUTE_MS - 1_000)
        for task in running:
            assert not task.done(), task
            task.cancel()
        await asyncio.gather(*running, return_exceptions=True)
        assert len({member.feed.state.index for member in members}) == 1
        return runs_of(first.feed.state)

    runs = run_virtual(main())
    started = [run.scheduled_at_ms for run in runs if run.run]
    minutes = [(at_ms - started[0]) // MINUTE_MS for at_ms in started]
    # Each run starts once. Three runs fall due while there is no leader, and only the latest of
    # them starts.
    assert minutes == [0, 1, 2, 3, 6, 7]
    assert [run.status.value for run in runs] == ["completed"] * 4 + ["missed"] + ["completed"] * 2
    missed = runs[4]
    assert (missed.count, missed.message) == (2, "there was no leader when they were due")
    assert all(run.started_at_ms - run.scheduled_at_ms < 6_000 for run in runs[:4])
