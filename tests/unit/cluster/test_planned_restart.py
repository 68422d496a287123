"""Tests for planned agent restarts.

The node keeps its tasks until the restart deadline passes, even if the leader changes.
"""

import asyncio

import pytest

from cube.cluster.planned_restart import ANNOUNCE_TIMEOUT_S, announce_restart
from cube.model import commands as c
from cube.model.errors import Unavailable
from cube.model.ids import NodeId
from cube.model.job import JobSpec
from cube.model.lifecycle import GossipStatus, NodeStatus, TaskState
from cube.model.outcome import Done, Rejected
from cube.model.resources import Resources
from cube.model.restarts import AWAY_MS_MAX, AnnounceRestart
from cube.scheduler.why.explain import explain
from cube.scheduler.why.nodes import restarts
from tests.fakes.cluster import FakeCluster
from tests.fakes.log_node import Leader
from tests.fakes.scheduler_cluster import Cluster, web
from tests.support.builders import TERM, World, facts, group, job, job_spec
from tests.support.invariants import violations
from tests.support.scheduler.leader_loop import run_with_leader
from tests.support.virtual_time import run_virtual
from tests.support.waiting import until

N2 = NodeId("id-n2")
MINUTE_MS = 60_000


# Leader behavior


async def send_heartbeats(leader: Leader, seconds: int, *nodes: str) -> None:
    for _ in range(seconds):
        for name in nodes:
            leader.loop.heartbeat(NodeId(f"id-{name}"))
        await asyncio.sleep(1)


async def all_on_n2(leader: Leader) -> None:
    await leader.with_job(count=0, nodes=("n1", "n2", "n3"))
    for name in ("n1", "n3"):
        await leader.do(c.SetEligibility(NodeId(f"id-{name}"), False))
    await leader.do(c.ScaleJob("web", {"g": 2}))
    await send_heartbeats(leader, 3, "n2", "n3")
    assert {task.node_id for task in leader.feed.state.tasks.values()} == {N2}
    for name in ("n1", "n3"):
        await leader.do(c.SetEligibility(NodeId(f"id-{name}"), True))


async def end_agent(leader: Leader) -> None:
    """Simulate n2's agent announcing a restart, sending a final heartbeat and exiting."""
    await leader.do(AnnounceRestart(N2, MINUTE_MS))
    leader.loop.heartbeat(N2)
    await send_heartbeats(leader, 1, "n3")
    leader.gossip[N2] = GossipStatus.DEAD


@pytest.mark.parametrize("leaders", [1, 3])
def test_node_keeps_its_tasks_during_a_planned_restart(leaders: int) -> None:
    async def test(leader: Leader) -> None:
        await all_on_n2(leader)
        before = dict(leader.feed.state.tasks)
        await end_agent(leader)
        for _ in range(leaders):
            await send_heartbeats(leader, 54 // leaders, "n3")
            leader.log.cluster.elect("n1:7701")
        assert leader.feed.state.nodes[N2].status is NodeStatus.SUSPECT
        await leader.do(c.ScaleJob("web", {"g": 3}))
        await until(lambda: len(leader.feed.state.tasks) == 3)
        [new] = [task for id_, task in leader.feed.state.tasks.items() if id_ not in before]
        assert new.node_id != N2
        leader.gossip[N2] = GossipStatus.ALIVE
        await leader.do(c.RegisterNode(facts("n2")))
        await send_heartbeats(leader, 20, "n2", "n3")
        assert leader.feed.state.nodes[N2].status is NodeStatus.READY
        for task in map(leader.feed.state.tasks.__getitem__, before):
            assert (task.node_id, task.live, task.attempt) == (N2, True, 1)

    run_with_leader(test)


def test_restarting_node_is_marked_down_when_its_deadline_passes() -> None:
    async def test(leader: Leader) -> None:
        await all_on_n2(leader)
        start_ms = leader.clock.monotonic_ms()
        await end_agent(leader)
        while leader.feed.state.nodes[N2].status is not NodeStatus.DOWN:
            await send_heartbeats(leader, 1, "n3")
        assert MINUTE_MS <= leader.clock.monotonic_ms() - start_ms <= MINUTE_MS + 3_000
        lost = [t for t in leader.feed.state.tasks.values() if t.node_id == N2]
        assert {task.state for task in lost} == {TaskState.LOST}
        assert leader.feed.state.nodes[N2].restarting_until_ms == 0

    run_with_leader(test)


# State machine behavior


def restarting() -> Cluster:
    cluster = Cluster("n1", "n2")
    cluster.submit(web(2))
    cluster.settle()
    assert cluster.do(AnnounceRestart(N2, MINUTE_MS)) == Done()
    return cluster


def test_stale_status_change_does_not_cancel_a_planned_restart() -> None:
    cluster = restarting()
    for status in (NodeStatus.READY, NodeStatus.SUSPECT):
        assert isinstance(cluster.do(c.SetNodeStatus(1, N2, status, "late")), Rejected)
    node = cluster.state.nodes[N2]
    assert (node.status, node.accepts_tasks) == (NodeStatus.SUSPECT, False)
    cluster.now_ms += MINUTE_MS
    assert cluster.do(c.SetNodeStatus(1, N2, NodeStatus.READY)) == Done()
    assert cluster.state.nodes[N2].restarting_until_ms == 0


def test_node_is_no_longer_marked_as_restarting_once_it_registers_again() -> None:
    cluster = restarting()
    cluster.do(c.RegisterNode(facts("n2")))
    assert cluster.state.nodes[N2].restarting_until_ms == 0
    assert cluster.do(c.SetNodeStatus(1, N2, NodeStatus.READY)) == Done()


def test_invalid_node_restart_announcement_is_rejected() -> None:
    cluster = restarting()
    for within_ms in (0, -1, AWAY_MS_MAX + 1):
        assert isinstance(cluster.do(AnnounceRestart(N2, within_ms)), Rejected)
    assert isinstance(cluster.do(AnnounceRestart(NodeId("nobody"), 1_000)), Rejected)
    cluster.down("n2")  # `cube cluster recover` marks dropped nodes as down in the same way.
    assert cluster.do(AnnounceRestart(N2, 1_000)) == Done(changed=False)
    assert cluster.state.nodes[N2].status is NodeStatus.DOWN
    assert violations(cluster.state) == []


def test_messages_show_the_time_remaining_in_a_planned_restart() -> None:
    cluster = restarting()
    cluster.now_ms += 17_500
    assert restarts(cluster.state, cluster.now_ms) == ["n2 is restarting, back within 43s"]
    [explanation] = explain(cluster.state, cluster.now_ms, "web")
    assert explanation.summary == "1 task on n2, whose agent is restarting, back within 43s"
    cluster.submit(job("pinned", {"g": group(resources=Resources(100_000, 0, 0))}))
    [unplaced] = explain(cluster.state, cluster.now_ms, "pinned")
    [why] = [one.reasons[0].message for one in unplaced.nodes if one.node == "n2"]
    assert why == "node is restarting, back within 43s"
    refused = cluster.do(c.RemoveNode(N2))
    assert isinstance(refused, Rejected)
    assert refused.message.startswith("node n2 is restarting; only")
    cluster.now_ms += MINUTE_MS
    assert restarts(cluster.state, cluster.now_ms) == ["n2 is restarting, overdue"]


# Behavior of the restarting node


def announced(cluster: FakeCluster) -> list[int]:
    return [body.within_ms for body in cluster.proposed if isinstance(body, AnnounceRestart)]


def leased(**changes: object) -> JobSpec:
    return job_spec("one", web={"at_most_one": True, **changes})


def test_node_announces_a_shorter_restart_deadline_when_it_runs_a_task_with_a_lease() -> None:
    async def main() -> None:
        world = World()
        cluster = FakeCluster(world)
        await announce_restart(cluster, MINUTE_MS)
        world.do(c.RegisterNode(world.state.nodes[cluster.id].facts))
        world.do(c.SetNodeStatus(TERM, cluster.id, NodeStatus.READY))
        world.submit(leased())
        world.assign("one", "web", [0])
        await announce_restart(cluster, MINUTE_MS)
        assert announced(cluster) == [MINUTE_MS, 42_400]

    run_virtual(main())


def test_restart_is_not_announced_when_node_cannot_keep_its_tasks() -> None:
    async def main() -> None:
        cluster = FakeCluster(World())
        await announce_restart(cluster, 0)
        cluster.world.do(c.SetDrain(cluster.id, MINUTE_MS))
        await announce_restart(cluster, MINUTE_MS)
        assert cluster.proposed == []

    run_virtual(main())


def test_restart_announcement_does_not_block_shutdown_without_a_leader() -> None:
    async def main() -> None:
        cluster = FakeCluster(World())
        cluster.injected_error = Unavailable("no leader")
        await announce_restart(cluster, MINUTE_MS)
        cluster.propose = lambda *_, **__: asyncio.sleep(1_000)  # type: ignore[method-assign, assignment]
        async with asyncio.timeout(2 * ANNOUNCE_TIMEOUT_S):
            await announce_restart(cluster, MINUTE_MS)

    run_virtual(main())
