"""A leader loop whose node's clock is wrong: real loop, a log in memory, virtual time."""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Coroutine
from typing import Any

import pytest

from cube.cluster.cluster_clock import ClusterClock
from cube.cluster.leader_clock import LeaderClock
from cube.cluster.proposer import Proposer
from cube.cluster.state_feed import StateFeed
from cube.manager.leader_loop import LeaderLoop
from cube.model import commands as c
from cube.model.deployment import DeploymentStatus
from cube.model.ids import JobId, NodeId
from cube.model.job import CronSpec, JobType, Overlap
from cube.model.lifecycle import GossipStatus
from cube.ports.cluster import Proposed
from cube.scheduler.liveness import Liveness
from tests.fakes.log import FakeLog, FakeLogCluster
from tests.support.builders import facts, group, job
from tests.support.virtual_time import VirtualClock, run_virtual

ME = NodeId("id-n1")
HOUR_MS = 3_600_000
MINUTE_MS = 60_000


class WrongClock(VirtualClock):
    off_ms = 0

    def now_ms(self) -> int:
        return super().now_ms() + self.off_ms


class Leader:
    """n1, which leads; others are there by their heartbeats only."""

    def __init__(self, cluster: FakeLogCluster, feed: StateFeed, off_ms: int) -> None:
        self.clock = WrongClock()
        self.clock.off_ms = off_ms
        self.time = ClusterClock(ME, self.clock)
        self.cluster = cluster
        self.feed = feed
        stamps = LeaderClock(self.time, lambda: feed.state.now_ms, lambda: self.time.is_sure)
        self.log = FakeLog("n1:7701", cluster, feed, stamp=stamps.now_ms)
        self.proposer = Proposer(self.log, self.clock, 5_000, self._id)
        self._numbers = 0
        self.loop = LeaderLoop(
            ME, self.log, feed, self.clock, stamps, self._propose,
            lambda: dict.fromkeys(feed.state.nodes, GossipStatus.ALIVE), self._id, Liveness,
            cluster_clock=self.time,
        )  # fmt: skip
        self.log.watch(self.loop.on_log_status)
        self.running: list[asyncio.Task[None]] = []

    def run(self, *others: str) -> None:
        self.running = [
            asyncio.create_task(self.loop.run()), asyncio.create_task(self.beats(*others)),
        ]  # fmt: skip

    async def stop(self) -> None:
        for task in self.running:
            assert not task.done(), task
            task.cancel()
        await asyncio.gather(*self.running, return_exceptions=True)
        self.running.clear()
        await self.log.stop()

    def _id(self) -> str:
        self._numbers += 1
        return f"{self.clock.monotonic_ms()}-{self._numbers}"

    async def _propose(self, body: c.Body, *, actor: str = "") -> Proposed:
        return await self.proposer.propose(body, actor=actor)

    async def do(self, body: c.Body) -> None:
        await self.proposer.propose(body, actor="test")

    async def beats(self, *names: str) -> None:
        """Of nodes whose clocks are right."""
        while True:
            for name in names:
                self.loop.heartbeat(NodeId(f"id-{name}"))
                self.time.hear(NodeId(f"id-{name}"), VirtualClock().now_ms())
            await asyncio.sleep(1)

    def error_ms(self) -> int:
        return self.feed.state.now_ms - VirtualClock().now_ms()

    def runs(self) -> list[int]:
        """When runs of the job were due."""
        found = self.feed.state.job_named("minutely")
        assert found is not None
        assert found.cron is not None
        return [run.scheduled_at_ms for run in found.cron.runs if run.run]


def leading(
    test: Callable[[Leader], Coroutine[Any, Any, None]],
    off_ms: int = 0,
    others: tuple[str, ...] = (),
) -> None:
    async def main() -> None:
        feed = StateFeed()
        feed.open(asyncio.get_running_loop())
        leader = Leader(FakeLogCluster(), feed, off_ms)
        await leader.log.start()
        leader.run(*others)
        for name in ("n1", *others):
            await leader.do(c.RegisterNode(facts(name)))
        await leader.do(
            c.SubmitJob(
                job("minutely", {"g": group()}, type=JobType.CRON,
                    cron=CronSpec("* * * * *", overlap=Overlap.ALLOW)),
                JobId("j"),
            )
        )  # fmt: skip
        await test(leader)
        await leader.stop()

    run_virtual(main())


async def led_before() -> tuple[FakeLogCluster, StateFeed]:
    """What is left of a leader whose clock was right: three nodes."""
    cluster, feed = FakeLogCluster(), StateFeed()
    feed.open(asyncio.get_running_loop())
    first = Leader(cluster, feed, 0)
    await first.log.start()
    for name in ("n1", "n2", "n3"):
        await first.do(c.RegisterNode(facts(name)))
    await first.log.stop()
    return cluster, feed


@pytest.mark.parametrize("off_ms", [2 * HOUR_MS, 73 * 365 * 24 * HOUR_MS, 5_000])
def test_a_lone_node_that_began_in_the_future_comes_back(off_ms: int) -> None:
    async def test(leader: Leader) -> None:
        await asyncio.sleep(10)
        assert leader.error_ms() > off_ms - 60_000
        leader.clock.off_ms = 0
        await asyncio.sleep(1)
        await leader.do(c.Noop())
        assert abs(leader.error_ms()) < 1_000
        before = len(leader.runs())
        await asyncio.sleep(180)
        assert len(leader.runs()) - before in (2, 3)
        assert all(at_ms <= VirtualClock().now_ms() for at_ms in leader.runs())

    leading(test, off_ms)


def test_a_host_that_slept_goes_on_with_its_rollout() -> None:
    async def test(leader: Leader) -> None:
        await leader.do(c.SubmitJob(job("web", {"g": group()}), JobId("w")))

        def status() -> DeploymentStatus:
            return leader.feed.state.jobs[JobId("w")].deployments[-1].status

        await asyncio.sleep(60)
        leader.clock.off_ms = HOUR_MS
        await asyncio.sleep(200)
        assert status() is DeploymentStatus.RUNNING
        await asyncio.sleep(60)
        assert status() is DeploymentStatus.FAILED

    leading(test)


def test_a_drain_is_not_prolonged_by_a_new_leader() -> None:
    """Nothing was written for minutes, but there was a leader all the time."""

    async def main() -> None:
        cluster, feed = FakeLogCluster(), StateFeed()
        feed.open(asyncio.get_running_loop())
        first = Leader(cluster, feed, 0)
        await first.log.start()
        for name in ("n1", "n2"):
            await first.do(c.RegisterNode(facts(name)))
        await first.do(c.SetDrain(NodeId("id-n2"), 600_000))
        deadline_ms = feed.state.nodes[NodeId("id-n2")].drain_deadline_ms
        assert deadline_ms is not None
        await asyncio.sleep(540)
        await first.log.stop()
        again = Leader(cluster, feed, 0)
        again.time.tell(0)
        await asyncio.sleep(2)
        await again.log.start()
        running = asyncio.create_task(again.loop.run())
        await asyncio.sleep(5)
        assert feed.state.nodes[NodeId("id-n2")].drain_deadline_ms == deadline_ms
        running.cancel()
        await asyncio.gather(running, return_exceptions=True)

    run_virtual(main())


@pytest.mark.parametrize("off_ms", [0, 2 * HOUR_MS])
def test_the_leader_changes_right_after_time_was_corrected(off_ms: int) -> None:
    """The new one was told the wrong time last, whether or not its own clock is right by now."""

    async def test(first: Leader) -> None:
        await asyncio.sleep(90)
        await first.stop()
        again = Leader(first.cluster, first.feed, off_ms)
        again.time.tell(off_ms - 2 * HOUR_MS)
        await again.log.start()
        again.run("n2", "n3")
        await asyncio.sleep(70)
        await again.do(c.Noop())
        assert abs(again.error_ms()) < 1_000
        found = first.feed.state.job_named("minutely")
        assert found is not None
        assert found.cron is not None
        assert all(run.run for run in found.cron.runs), "none was missed"
        assert len(found.cron.runs) in (2, 3)
        await again.stop()

    leading(test, others=("n2", "n3"))


@pytest.mark.parametrize("off_ms", [2 * HOUR_MS, -2 * HOUR_MS])
def test_one_wrong_clock_of_three_moves_nothing(off_ms: int) -> None:
    async def test(leader: Leader) -> None:
        await asyncio.sleep(3)
        leader.clock.off_ms = off_ms
        worst = 0
        for _ in range(200):
            await leader.do(c.Noop())
            worst = max(worst, abs(leader.error_ms()))
            await asyncio.sleep(0.5)
        assert worst < 100
        assert leader.time.off_of(ME) == off_ms
        assert len(leader.runs()) in (1, 2)

    leading(test, others=("n2", "n3"))


@pytest.mark.parametrize("off_ms", [2 * HOUR_MS, -2 * HOUR_MS])
@pytest.mark.parametrize("is_told", [True, False])
def test_a_new_leader_with_a_wrong_clock(off_ms: int, is_told: bool) -> None:
    """The one before has told it how far its clock is off; or it has just been started, with no other."""

    async def main() -> None:
        cluster, feed = await led_before()
        await asyncio.sleep(5)
        again = Leader(cluster, feed, off_ms)
        if is_told:
            again.time.tell(off_ms)
        await again.log.start()
        running = [asyncio.create_task(again.loop.run())]
        for number in range(20):
            await again.do(c.Noop())
            assert abs(again.error_ms()) < (1_000 if is_told else 6_000)
            if number == 1:
                running.append(asyncio.create_task(again.beats("n2", "n3")))
            await asyncio.sleep(0.5)
        assert abs(again.error_ms()) < 1_000
        assert not [e for e in feed.events_kept() if "time_corrected" in str(e)]
        for task in running:
            task.cancel()
        await asyncio.gather(*running, return_exceptions=True)

    run_virtual(main())


@pytest.mark.parametrize("off_ms", [2 * HOUR_MS, -2 * HOUR_MS])
def test_after_an_outage_one_right_clock_is_enough(off_ms: int) -> None:
    """The leader has just been started with a wrong clock, and hears one other node of two. That one is not
    told that its own clock is wrong, which it would go by if it led next."""

    async def main() -> None:
        cluster, feed = await led_before()
        await asyncio.sleep(90)
        again = Leader(cluster, feed, off_ms)
        await again.log.start()
        running = asyncio.create_task(again.loop.run())
        told = []
        for _ in range(100):
            told.append(again.time.hear(NodeId("id-n2"), VirtualClock().now_ms()))
            await asyncio.sleep(0.1)
        assert {off_ms for off_ms in told if off_ms is not None} == {0}
        await again.do(c.Noop())
        assert abs(again.error_ms()) < 1_000
        running.cancel()
        await asyncio.gather(running, return_exceptions=True)

    run_virtual(main())


def test_who_knows_the_time_does_not_take_an_earlier_one_from_a_wrong_clock() -> None:
    """The leader dies after a quiet hour. The next one has the time from it, and hears one slow clock."""

    async def main() -> None:
        cluster, feed = await led_before()
        await asyncio.sleep(3_600)
        again = Leader(cluster, feed, 0)
        again.time.tell(0)
        await again.log.start()
        running = asyncio.create_task(again.loop.run())
        for _ in range(100):
            again.time.hear(NodeId("id-n2"), VirtualClock().now_ms() - HOUR_MS // 2)
            await asyncio.sleep(0.1)
        await again.do(c.Noop())
        assert abs(again.error_ms()) < 1_000
        running.cancel()
        await asyncio.gather(running, return_exceptions=True)

    run_virtual(main())


def test_a_clock_that_nobody_confirmed_is_forgotten_once_it_is_right() -> None:
    """A node with a wrong clock led for a moment, heard by nobody. Its clock was set right before it led
    again: the entries of that term are not stamped with the time of before."""

    async def main() -> None:
        cluster, feed = await led_before()
        again = Leader(cluster, feed, HOUR_MS)
        await again.log.start()
        running = asyncio.create_task(again.loop.run())
        await asyncio.sleep(0.2)
        cluster.cut_off.add("n1:7701")
        cluster.settle()
        await asyncio.sleep(1)
        assert not again.time.is_sure
        again.clock.off_ms = 0
        await asyncio.sleep(10)
        cluster.cut_off.clear()
        cluster.settle()
        await again.do(c.Noop())
        assert abs(again.error_ms()) < 1_000
        running.cancel()
        await asyncio.gather(running, return_exceptions=True)

    run_virtual(main())
