"""Tests for the leader loop on a node with a wrong clock.

The tests run the real loop with an in-memory log and virtual time.
"""

import asyncio
from collections.abc import Callable, Coroutine
from typing import Any

import pytest
from msgspec.structs import replace

from cube.cluster.cluster_clock import ClusterClock
from cube.cluster.leader_clock import LeaderClock
from cube.cluster.proposer import Proposer
from cube.cluster.state_feed import StateFeed
from cube.manager.leader_loop import LeaderLoop
from cube.model import commands as c
from cube.model.deployment import DeploymentStatus
from cube.model.ids import JobId, NodeId
from cube.model.job import CronSpec, JobType, Overlap
from cube.model.levels import LEVEL
from cube.model.lifecycle import GossipStatus
from cube.ports.cluster import Proposed
from cube.scheduler.liveness import Liveness
from tests.fakes.log import FakeLog, FakeLogCluster
from tests.support.builders import facts, group, job
from tests.support.failovers import StandbyCluster
from tests.support.virtual_time import VirtualClock, run_virtual

ME = NodeId("id-n1")
HOUR_MS = 3_600_000
MINUTE_MS = 60_000


class WrongClock(VirtualClock):
    off_ms = 0

    def now_ms(self) -> int:
        return super().now_ms() + self.off_ms


class Leader:
    """The leader node n1. Other nodes are simulated only by their heartbeats."""

    def __init__(self, cluster: FakeLogCluster, feed: StateFeed, off_ms: int) -> None:
        self.clock = WrongClock()
        self.clock.off_ms = off_ms
        self.time = ClusterClock(ME, self.clock)
        self.cluster = cluster
        self.feed = feed
        stamps = LeaderClock(self.time, lambda: feed.state.now_ms, lambda: self.time.is_synced)
        self.log = FakeLog("n1:7701", cluster, feed, stamp=stamps.now_ms)
        self.proposer = Proposer(
            log=self.log, clock=self.clock, write_timeout_ms=5_000, new_command_id=self._id
        )
        self._numbers = 0
        self.loop = LeaderLoop(
            node_id=ME,
            log=self.log,
            feed=feed,
            clock=self.clock,
            leader_clock=stamps,
            propose=self._propose,
            gossip_states=lambda: dict.fromkeys(feed.state.nodes, GossipStatus.ALIVE),
            new_seed=self._id,
            liveness=Liveness,
            cluster_clock=self.time,
        )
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
        """Send a heartbeat with the correct time from each named node every second."""
        while True:
            for name in names:
                self.loop.heartbeat(NodeId(f"id-{name}"))
                self.time.record_clock(NodeId(f"id-{name}"), VirtualClock().now_ms())
            await asyncio.sleep(1)

    def error_ms(self) -> int:
        return self.feed.state.now_ms - VirtualClock().now_ms()

    def runs(self) -> list[int]:
        """Return the scheduled times of the cron runs that were started."""
        found = self.feed.state.job_named("minutely")
        assert found is not None
        assert found.cron is not None
        return [run.scheduled_at_ms for run in found.cron.runs if run.run]


def run_with_leader(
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
                job(
                    "minutely",
                    {"g": group()},
                    type=JobType.CRON,
                    cron=CronSpec("* * * * *", overlap=Overlap.ALLOW),
                ),
                JobId("j"),
            )
        )
        await test(leader)
        await leader.stop()

    run_virtual(main())


async def cluster_after_previous_leader() -> tuple[FakeLogCluster, StateFeed]:
    """Return the log and state of three nodes, as left by a leader with a correct clock."""
    cluster, feed = FakeLogCluster(), StateFeed()
    feed.open(asyncio.get_running_loop())
    first = Leader(cluster, feed, 0)
    await first.log.start()
    for name in ("n1", "n2", "n3"):
        await first.do(c.RegisterNode(facts(name)))
    await first.log.stop()
    return cluster, feed


@pytest.mark.parametrize("off_ms", [2 * HOUR_MS, 73 * 365 * 24 * HOUR_MS, 5_000])
def test_cluster_time_recovers_when_the_fast_clock_of_the_only_node_is_corrected(
    off_ms: int,
) -> None:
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

    run_with_leader(test, off_ms)


def test_time_the_host_spent_suspended_does_not_count_towards_rollout_deadline() -> None:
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

    run_with_leader(test)


def test_new_leader_does_not_extend_a_drain_deadline() -> None:
    """The log has been idle for minutes, but the cluster had a leader throughout."""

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
        successor = Leader(cluster, feed, 0)
        successor.time.set_offset(0)
        await asyncio.sleep(2)
        await successor.log.start()
        running = asyncio.create_task(successor.loop.run())
        await asyncio.sleep(5)
        assert feed.state.nodes[NodeId("id-n2")].drain_deadline_ms == deadline_ms
        running.cancel()
        await asyncio.gather(running, return_exceptions=True)

    run_virtual(main())


@pytest.mark.parametrize("off_ms", [0, 2 * HOUR_MS])
def test_cluster_time_recovers_when_new_leader_has_a_stale_clock_offset(off_ms: int) -> None:
    """The last clock offset that the new leader received as a follower is wrong by two hours.

    The test is repeated with the new leader's own clock off by various amounts.
    """

    async def test(first: Leader) -> None:
        await asyncio.sleep(90)
        await first.stop()
        successor = Leader(first.cluster, first.feed, off_ms)
        successor.time.set_offset(off_ms - 2 * HOUR_MS)
        await successor.log.start()
        successor.run("n2", "n3")
        await asyncio.sleep(70)
        await successor.do(c.Noop())
        assert abs(successor.error_ms()) < 1_000
        found = first.feed.state.job_named("minutely")
        assert found is not None
        assert found.cron is not None
        assert all(run.run for run in found.cron.runs), "none was missed"
        assert len(found.cron.runs) in (2, 3)
        await successor.stop()

    run_with_leader(test, others=("n2", "n3"))


@pytest.mark.parametrize("off_ms", [2 * HOUR_MS, -2 * HOUR_MS])
def test_one_wrong_clock_out_of_three_does_not_shift_cluster_time(off_ms: int) -> None:
    async def test(leader: Leader) -> None:
        await asyncio.sleep(3)
        leader.clock.off_ms = off_ms
        worst = 0
        for _ in range(200):
            await leader.do(c.Noop())
            worst = max(worst, abs(leader.error_ms()))
            await asyncio.sleep(0.5)
        assert worst < 100
        assert leader.time.offset_of(ME) == off_ms
        assert len(leader.runs()) in (1, 2)

    run_with_leader(test, others=("n2", "n3"))


@pytest.mark.parametrize("off_ms", [2 * HOUR_MS, -2 * HOUR_MS])
@pytest.mark.parametrize("knows_offset", [True, False])
def test_new_leader_with_a_wrong_clock_keeps_cluster_time_correct(
    off_ms: int, knows_offset: bool
) -> None:
    """The new leader either learned its clock offset from the previous leader or has just started
    up on its own.
    """

    async def main() -> None:
        cluster, feed = await cluster_after_previous_leader()
        await asyncio.sleep(5)
        successor = Leader(cluster, feed, off_ms)
        if knows_offset:
            successor.time.set_offset(off_ms)
        await successor.log.start()
        running = [asyncio.create_task(successor.loop.run())]
        for number in range(20):
            await successor.do(c.Noop())
            assert abs(successor.error_ms()) < (1_000 if knows_offset else 6_000)
            if number == 1:
                running.append(asyncio.create_task(successor.beats("n2", "n3")))
            await asyncio.sleep(0.5)
        assert abs(successor.error_ms()) < 1_000
        assert not [e for e in feed.events_kept() if "time_corrected" in str(e)]
        for task in running:
            task.cancel()
        await asyncio.gather(*running, return_exceptions=True)

    run_virtual(main())


@pytest.mark.parametrize("off_ms", [2 * HOUR_MS, -2 * HOUR_MS])
def test_one_correct_clock_is_enough_to_restore_cluster_time_after_an_outage(off_ms: int) -> None:
    """The leader has just started with a wrong clock and hears from one of the two other nodes.

    The leader must not send that node a clock offset. If the node became the next leader, it would
    use the wrong offset.
    """

    async def main() -> None:
        cluster, feed = await cluster_after_previous_leader()
        await asyncio.sleep(90)
        successor = Leader(cluster, feed, off_ms)
        await successor.log.start()
        running = asyncio.create_task(successor.loop.run())
        offsets = []
        for _ in range(100):
            offsets.append(successor.time.record_clock(NodeId("id-n2"), VirtualClock().now_ms()))
            await asyncio.sleep(0.1)
        assert {off_ms for off_ms in offsets if off_ms is not None} == {0}
        await successor.do(c.Noop())
        assert abs(successor.error_ms()) < 1_000
        running.cancel()
        await asyncio.gather(running, return_exceptions=True)

    run_virtual(main())


def test_new_leader_that_knows_the_cluster_time_ignores_one_node_with_a_slow_clock() -> None:
    """The old leader dies after an idle hour. The new leader knows the correct time and hears from
    one node whose clock is slow.
    """

    async def main() -> None:
        cluster, feed = await cluster_after_previous_leader()
        await asyncio.sleep(3_600)
        successor = Leader(cluster, feed, 0)
        successor.time.set_offset(0)
        await successor.log.start()
        running = asyncio.create_task(successor.loop.run())
        for _ in range(100):
            successor.time.record_clock(NodeId("id-n2"), VirtualClock().now_ms() - HOUR_MS // 2)
            await asyncio.sleep(0.1)
        await successor.do(c.Noop())
        assert abs(successor.error_ms()) < 1_000
        running.cancel()
        await asyncio.gather(running, return_exceptions=True)

    run_virtual(main())


def test_reelected_leader_does_not_reuse_the_wrong_time_from_its_earlier_term() -> None:
    """A node with a wrong clock is briefly the leader, without hearing from any other node.

    The clock is corrected, and the node is then re-elected. Log entries in the new term must not
    carry the earlier, wrong time.
    """

    async def main() -> None:
        cluster, feed = await cluster_after_previous_leader()
        successor = Leader(cluster, feed, HOUR_MS)
        await successor.log.start()
        running = asyncio.create_task(successor.loop.run())
        await asyncio.sleep(0.2)
        cluster.cut_off.add("n1:7701")
        cluster.settle()
        await asyncio.sleep(1)
        assert not successor.time.is_synced
        successor.clock.off_ms = 0
        await asyncio.sleep(10)
        cluster.cut_off.clear()
        cluster.settle()
        await successor.do(c.Noop())
        assert abs(successor.error_ms()) < 1_000
        running.cancel()
        await asyncio.gather(running, return_exceptions=True)

    run_virtual(main())


@pytest.mark.parametrize("has_earlier_readings", [True, False])
def test_late_heartbeats_change_neither_cluster_time_nor_clock_offsets(
    has_earlier_readings: bool,
) -> None:
    """A leader whose own clock appears to be wrong would hand leadership over."""

    async def main() -> None:
        own, others = VirtualClock(), (NodeId("id-n2"), NodeId("id-n3"))
        time = ClusterClock(ME, own)
        time.set_offset(0)
        time.adopt_majority_time(3)
        for late_ms in (0, 3_000, 2_000) if has_earlier_readings else (3_000, 2_000):
            for node_id in others:
                assert not time.record_clock(node_id, own.now_ms() - late_ms)
            time.adopt_majority_time(3)
            assert (time.offset_of(ME), time.now_ms()) == (0, own.now_ms())
            await asyncio.sleep(1)

    run_virtual(main())


def test_leader_records_a_jump_that_it_has_watched_if_there_are_standbys() -> None:
    async def test(leader: Leader) -> None:
        await asyncio.sleep(1)
        feed = leader.feed
        standby = StandbyCluster().standby
        storage = replace(feed.state.storage, standbys=(standby,))
        feed.state = replace(feed.state, level=LEVEL, storage=storage)
        leader.clock.off_ms = 45_000
        await asyncio.sleep(1)
        skip = feed.state.storage.clock_jumps.skip
        assert skip is not None and skip.by_ms == 45_000

    run_with_leader(test)
