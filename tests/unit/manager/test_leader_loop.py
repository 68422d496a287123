"""Tests for the leader loop, which plans from the latest state and runs only on the leader."""

import asyncio

import msgspec
import pytest

from cube.cluster.state_feed import StateFeed
from cube.manager.leader_loop import TICK_MS
from cube.model import commands as c
from cube.model.cluster import ClusterState
from cube.model.errors import OutcomeUnknown, Unavailable
from cube.model.events import ClusterEvent
from cube.model.ids import JobId, NodeId
from cube.model.lifecycle import GossipStatus, NodeStatus, TaskState
from cube.model.outcome import PlanApplied
from cube.ports.cluster import Proposed
from cube.ports.log import LogStatus
from cube.scheduler.agenda import Agenda
from cube.scheduler.liveness import brake_warning
from cube.scheduler.why.explain import explain
from tests.fakes.log import FakeLog, FakeLogCluster
from tests.fakes.log_node import Leader
from tests.support.builders import facts, group, job
from tests.support.scheduler.leader_loop import ME, run_with_leader
from tests.support.virtual_time import VirtualClock, run_virtual
from tests.support.waiting import until


def test_leader_places_the_tasks_of_a_submitted_job() -> None:
    async def test(leader: Leader) -> None:
        await leader.with_job(count=3)
        await until(lambda: len(leader.feed.state.tasks) == 3)
        assert {plan.term for plan in leader.plans} == {leader.log.status().term}

    run_with_leader(test)


def test_idle_leader_proposes_nothing() -> None:
    async def test(leader: Leader) -> None:
        await leader.with_job()
        await until(lambda: bool(leader.feed.state.tasks))
        await asyncio.sleep(5)
        count = len(leader.proposed)
        await asyncio.sleep(200)  # this wait ends before the deployment's deadline
        assert len(leader.proposed) == count

    run_with_leader(test)


class NotReadyYet(FakeLog):
    """A fake Raft log that becomes the leader immediately but is not ready until a second later.

    It does not notify the leader loop when it becomes ready.
    """

    def status(self) -> LogStatus:
        return msgspec.structs.replace(
            super().status(), ready=VirtualClock().monotonic_ms() >= 1_000
        )


def test_leader_starts_scheduling_once_the_raft_log_is_ready_without_being_notified() -> None:
    async def test(leader: Leader) -> None:
        await leader.with_job()
        await asyncio.sleep(0.9)
        assert leader.proposed == []
        await until(lambda: bool(leader.feed.state.tasks), seconds=0.1 + 3 * TICK_MS / 1000)

    run_with_leader(test, NotReadyYet)


def test_new_leader_emits_exactly_one_leader_event() -> None:
    async def test(leader: Leader) -> None:
        await leader.with_job()
        await until(lambda: bool(leader.feed.state.tasks))
        await asyncio.sleep(5)
        events = [event for entry in leader.feed.events_kept() for event in entry.events]
        cluster_events = [event for event in events if isinstance(event, ClusterEvent)]
        assert cluster_events == [ClusterEvent("leader", "n1", "n1 became leader")]

    run_with_leader(test, NotReadyYet)


def test_follower_proposes_nothing_and_rejects_heartbeats() -> None:
    async def main() -> None:
        cluster = FakeLogCluster()
        first = FakeLog("n0:7701", cluster, StateFeed(), members=("n1:7701",))
        await first.start()
        leader = Leader(cluster)
        await leader.log.start()
        cluster.elect("n0:7701")
        cluster.settle()
        running = asyncio.create_task(leader.loop.run())
        await leader.with_job()
        await asyncio.sleep(10)
        assert leader.proposed == []
        assert not leader.loop.heartbeat(ME)
        await first.transfer_leadership(1000)
        await until(lambda: bool(leader.feed.state.tasks))
        assert leader.loop.heartbeat(ME)
        await leader.log.transfer_leadership(1000)
        await asyncio.sleep(1)
        count = len(leader.proposed)
        assert not leader.loop.heartbeat(ME)
        await leader.do(c.ScaleJob("web", {"g": 5}))
        await asyncio.sleep(10)
        assert len(leader.proposed) == count
        running.cancel()

    run_virtual(main())


def test_leader_plans_from_the_latest_state() -> None:
    async def test(leader: Leader) -> None:
        await leader.with_job(count=2)
        await until(lambda: len(leader.feed.state.tasks) == 2)
        await leader.do(c.ScaleJob("web", {"g": 4}))
        await until(lambda: len([t for t in leader.feed.state.tasks.values() if t.live]) == 4)
        for outcome in leader.outcomes:
            if isinstance(outcome.outcome, PlanApplied):
                assert outcome.outcome.refused_count == 0

    run_with_leader(test)


def test_lost_notification_of_a_state_change_delays_planning_but_does_not_prevent_it() -> None:
    async def test(leader: Leader) -> None:
        await leader.do(c.RegisterNode(facts("n1")))
        await asyncio.sleep(2)
        leader.feed._publish = lambda: None  # type: ignore[method-assign]
        leader.feed._wake_pending = True  # suppress all further notifications
        await leader.do(c.SubmitJob(job("web"), JobId("j")))
        await until(lambda: bool(leader.feed.state.tasks), seconds=3 * TICK_MS / 1000)

    run_with_leader(test)


@pytest.mark.parametrize("failure", [Unavailable("no leader"), OutcomeUnknown("lost")])
def test_leader_makes_a_new_plan_after_a_failed_proposal(failure: Exception) -> None:
    async def test(leader: Leader) -> None:
        leader.failures = [failure] * 3
        await leader.with_job()
        await until(lambda: bool(leader.feed.state.tasks))
        assert leader.failures == []
        assert len({plan.seed for plan in leader.plans}) == len(leader.plans)

    run_with_leader(test)


def test_leader_plans_again_when_a_task_placement_is_rejected() -> None:
    async def test(leader: Leader) -> None:
        await leader.do(c.RegisterNode(facts("n1")))
        await asyncio.sleep(1)
        propose = leader.loop._propose

        async def late(body: c.Body, *, actor: str = "") -> Proposed:
            """Make the node ineligible just before the first plan is proposed."""
            if isinstance(body, c.ApplyPlan) and not leader.plans:
                await leader.do(c.SetEligibility(ME, False))
            return await propose(body, actor=actor)

        leader.loop._propose = late
        await leader.do(c.SubmitJob(job("web"), JobId("j")))
        await until(lambda: bool(leader.outcomes))
        outcome = leader.outcomes[0].outcome
        assert isinstance(outcome, PlanApplied)
        assert [r.code for r in outcome.refused] == ["not_ready"]
        await asyncio.sleep(1)
        await leader.do(c.SetEligibility(ME, True))
        await until(lambda: bool(leader.feed.state.tasks))

    run_with_leader(test)


def test_silent_node_is_marked_down_and_its_tasks_are_replaced() -> None:
    async def test(leader: Leader) -> None:
        await leader.with_job(count=6, nodes=("n1", "n2", "n3"))
        await until(lambda: len(leader.feed.state.tasks) == 6)
        n2, n3 = NodeId("id-n2"), NodeId("id-n3")
        for _ in range(5):
            leader.loop.heartbeat(n2)
            leader.loop.heartbeat(n3)
            await asyncio.sleep(1)
        leader.gossip[n3] = GossipStatus.DEAD
        for _ in range(13):
            leader.loop.heartbeat(n2)
            await asyncio.sleep(1)
        state = leader.feed.state
        assert state.nodes[n3].status is NodeStatus.DOWN
        assert leader.loop.brake is None
        assert all(t.state is TaskState.LOST for t in state.tasks.values() if t.node_id == n3)
        assert len([t for t in state.tasks.values() if t.live]) == 6

    run_with_leader(test)


def test_leader_has_gossip_probe_a_node_whose_heartbeats_stop() -> None:
    async def test(leader: Leader) -> None:
        await leader.with_job(nodes=("n1", "n2", "n3"))
        for _ in range(8):
            leader.loop.heartbeat(NodeId("id-n2"))
            await asyncio.sleep(1)
        assert leader.probed == ["id-n3"]

    run_with_leader(test)


def test_slow_leader_does_not_mark_nodes_that_have_recovered_in_the_meantime() -> None:
    others = [NodeId(f"id-n{number}") for number in range(2, 8)]

    async def test(leader: Leader) -> None:
        await leader.with_job(nodes=tuple(f"n{number}" for number in range(1, 8)))
        propose = leader.loop._propose

        async def slowly(body: c.Body, *, actor: str = "") -> Proposed:
            await asyncio.sleep(2)
            for node_id in others:
                leader.loop.heartbeat(node_id)
            return await propose(body, actor=actor)

        def marked() -> set[NodeId]:
            return {body.node_id for body in leader.proposed if isinstance(body, c.SetNodeStatus)}

        await until(lambda: bool(leader.feed.state.tasks))
        for node_id in others:
            leader.loop.heartbeat(node_id)
        leader.loop._propose = slowly
        await until(lambda: bool(marked()), seconds=10)
        for _ in range(10):
            await asyncio.sleep(1)
            for node_id in others:
                leader.loop.heartbeat(node_id)
        assert len(marked()) == 1

    run_with_leader(test)


def test_leader_warns_and_marks_no_node_down_while_most_nodes_are_unresponsive() -> None:
    async def test(leader: Leader) -> None:
        await leader.with_job(count=3, nodes=("n1", "n2", "n3"))
        for name in ("n2", "n3"):
            leader.gossip[NodeId(f"id-{name}")] = GossipStatus.DEAD
        await until(lambda: leader.loop.brake is not None)
        assert leader.loop.brake is not None
        assert "2 of 3" in leader.loop.brake
        # The state records that the leader has stopped marking nodes down, so followers and `cube
        # why` can report it too.
        await until(lambda: "2 of 3" in str(brake_warning(leader.feed.state.nodes)))
        explanations = explain(leader.feed.state, leader.clock.now_ms(), "web")
        assert [item.reasons[0].code for item in explanations if "(n2, n3)" in item.summary] == [
            "brake"
        ]
        count_before = len([item for item in leader.proposed if isinstance(item, c.SetNodeStatus)])
        await asyncio.sleep(600)
        count_after = len([item for item in leader.proposed if isinstance(item, c.SetNodeStatus)])
        assert count_after == count_before, "it goes on telling"
        statuses = {node.status for node in leader.feed.state.nodes.values()}
        assert NodeStatus.DOWN not in statuses
        for name in ("n2", "n3"):
            leader.gossip[NodeId(f"id-{name}")] = GossipStatus.ALIVE
            leader.loop.heartbeat(NodeId(f"id-{name}"))
        await until(lambda: leader.loop.brake is None)
        await until(lambda: brake_warning(leader.feed.state.nodes) is None)

    run_with_leader(test)


# Leases


def test_lease_request_returns_the_raft_index_committed_at_request_time() -> None:
    async def test(leader: Leader) -> None:
        await leader.with_job()
        await until(lambda: bool(leader.feed.state.tasks))
        assert await leader.loop.lease(ME) == leader.feed.state.index

    run_with_leader(test)


def test_deposed_leader_grants_no_lease() -> None:
    async def main() -> None:
        cluster = FakeLogCluster()
        other = FakeLog("n0:7701", cluster, StateFeed(), members=("n1:7701",))
        await other.start()
        leader = Leader(cluster)
        await leader.log.start()
        running = asyncio.create_task(leader.loop.run())
        assert await leader.loop.lease(ME) is None
        cluster.elect("n1:7701")
        cluster.settle()
        await leader.with_job()
        await until(lambda: bool(leader.feed.state.tasks))
        assert await leader.loop.lease(ME) is not None
        # The node loses leadership and is re-elected while its Raft barrier is pending. It cannot
        # know what the other leader decided in the meantime.
        barrier = leader.log.barrier

        async def late(timeout_ms: int) -> int:
            index = await barrier(timeout_ms)
            cluster.elect("n0:7701")
            cluster.elect("n1:7701")
            cluster.settle()
            return index

        leader.log.barrier = late  # type: ignore[method-assign]
        assert await leader.loop.lease(ME) is None

        async def hanging_barrier(timeout_ms: int) -> int:
            await asyncio.sleep(1_000)
            raise AssertionError

        leader.log.barrier = hanging_barrier  # type: ignore[method-assign]
        assert await leader.loop.lease(ME) is None
        running.cancel()

    run_virtual(main())


def test_lease_request_waits_until_an_in_flight_scheduling_plan_is_applied() -> None:
    async def test(leader: Leader) -> None:
        propose = leader.loop._propose
        order: list[str] = []

        async def late(body: c.Body, *, actor: str = "") -> Proposed:
            if isinstance(body, c.ApplyPlan):
                order.append("plan")
                await asyncio.sleep(0.5)
            done = await propose(body, actor=actor)
            order.append("applied")
            return done

        leader.loop._propose = late
        await leader.with_job()
        await until(lambda: order == ["plan"])
        index = await leader.loop.lease(ME)
        assert order[:2] == ["plan", "applied"]
        assert index is not None
        assert leader.feed.state.tasks

    run_with_leader(test)


def test_concurrent_lease_requests_share_raft_barriers() -> None:
    async def test(leader: Leader) -> None:
        await leader.with_job()
        await until(lambda: bool(leader.feed.state.tasks))
        barrier = leader.log.barrier
        at_ms: list[int] = []

        async def counted(timeout_ms: int) -> int:
            at_ms.append(leader.clock.monotonic_ms())
            return await barrier(timeout_ms)

        leader.log.barrier = counted  # type: ignore[method-assign]

        async def request_lease(number: int) -> None:
            await asyncio.sleep(number / 100)
            requested_ms = leader.clock.monotonic_ms()
            assert await leader.loop.lease(NodeId(f"n{number}")) is not None
            assert max(at_ms) >= requested_ms, "confirmed by a barrier from before it asked"

        await asyncio.gather(*(request_lease(number) for number in range(100)))
        assert len(at_ms) <= 6

    run_with_leader(test)


def test_lost_singleton_task_is_replaced_only_after_its_lease_has_expired() -> None:
    async def test(leader: Leader) -> None:
        n2 = NodeId("id-n2")
        await leader.with_job(count=0, nodes=("n1", "n2", "n3"))
        spec = group(at_most_one=True, lost_after_ms=30_000, stop_timeout_ms=10_000)
        await leader.do(c.SetEligibility(ME, False))
        await leader.do(c.SetEligibility(NodeId("id-n3"), False))
        await leader.do(c.SubmitJob(job("one", {"g": spec}), JobId("one")))

        async def beat(seconds: int, *nodes: str) -> None:
            for _ in range(seconds):
                for name in nodes:
                    leader.loop.heartbeat(NodeId(f"id-{name}"))
                await asyncio.sleep(1)

        await beat(3, "n2", "n3")
        [first] = leader.feed.state.tasks.values()
        assert first.node_id == n2
        await leader.do(c.SetEligibility(NodeId("id-n3"), True))
        leader.gossip[n2] = GossipStatus.DEAD
        last_ms = leader.clock.monotonic_ms()
        assert leader.loop.heartbeat(n2)
        await beat(20, "n3")
        assert leader.feed.state.tasks[first.id].state is TaskState.LOST
        # The node renews its lease once more, but a renewal is not enough for the node to be marked
        # as ready again.
        last_ms = leader.clock.monotonic_ms()
        assert await leader.loop.lease(n2) is not None
        while len(leader.feed.state.tasks) == 1:
            await beat(1, "n3")
        waited_ms = leader.clock.monotonic_ms() - last_ms
        assert 42_000 <= waited_ms <= 44_000
        [second] = [task for task in leader.feed.state.tasks.values() if task.live]
        assert second.fence > first.fence

    run_with_leader(test)


def test_leader_tracks_task_changes_without_comparing_whole_states(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    """With a million tasks, comparing two whole states would take half a second each time."""
    compared: list[ClusterState] = []
    monkeypatch.setattr(Agenda, "_compare_tasks", lambda _, last, state: compared.append(state))

    async def test(leader: Leader) -> None:
        await leader.with_job(count=3)
        await until(lambda: len(leader.feed.state.tasks) == 3)
        for task in list(leader.feed.state.tasks.values()):
            report = c.TaskReport(task.id, 1, TaskState.FAILED, released=True)
            await leader.do(c.ReportTasks(task.node_id, (report,)))
        await until(lambda: len(leader.feed.state.tasks) == 6)

    run_with_leader(test)
    assert compared == []
