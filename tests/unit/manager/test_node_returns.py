"""Tests for a node that returns after being partitioned and declared down.

Tasks that were replaced or are no longer wanted must be stopped, and the others must keep running.
The tests use the real state machine, scheduler and worker in virtual time.
"""

from collections.abc import Callable

import msgspec
import pytest

from cube.model import commands as c
from cube.model.cluster import ClusterState
from cube.model.ids import JobId, NodeId, TaskId
from cube.model.job import DriverName, GroupSpec
from cube.model.lifecycle import NodeStatus, TaskState
from cube.model.resources import Resources
from cube.model.task import Task
from tests.fakes.worker_world import NODE, VirtualCluster, World, in_world
from tests.support.builders import GIB, facts, group, job
from tests.support.invariants import violations

COUNT = 4
B = NodeId("id-b")


class Cluster:
    """A cluster with a leader and two nodes.

    Node "a" has a real worker. On node "b", every task starts immediately.
    """

    def __init__(self, world: World) -> None:
        self.world = world
        self.leader = world.states

    @property
    def state(self) -> ClusterState:
        return self.leader.state

    @property
    def tasks(self) -> list[Task]:
        return list(self.state.tasks.values())

    def on_a(self) -> dict[TaskId, Task]:
        return {task.id: task for task in self.tasks if task.node_id == NODE}

    def do(self, body: c.Body) -> None:
        self.leader.do(body)
        assert violations(self.state) == []

    def status(self, status: NodeStatus, node_id: NodeId = NODE) -> None:
        self.do(c.SetNodeStatus(1, node_id, status))

    def capacity_on_b(self, tasks: int) -> None:
        self.do(c.RegisterNode(facts("b", capacity=Resources(100 * tasks, 8 * GIB, 0))))

    async def lead(self, ms: int) -> None:
        """Make and apply plans for `ms` milliseconds."""
        for _ in range(ms // 50):
            self.leader.plan()
            for task in self.tasks:
                if task.node_id == B:
                    self.leader.advance_task(task)
            await self.world.pass_ms(50)

    def live(self) -> list[Task]:
        return sorted((task for task in self.tasks if task.live), key=lambda task: task.slot)

    def runs(self, task_id: TaskId) -> bool:
        found = self.world.host.attempts.get((NODE, task_id))
        return found is not None and found.seen.state == "running"


def spec(**changes: object) -> GroupSpec:
    values = {"driver": DriverName.FAKE, "count": COUNT, "resources": Resources(100, 64 << 20, 0)}
    return group(**(values | changes))


def submit(cluster: Cluster, **changes: object) -> None:
    known = cluster.state.job_named("web")
    job_id = JobId("web") if known is None else known.id
    cluster.do(c.SubmitJob(job("web", {"g": spec(**changes)}), job_id))


async def start_all_on_a(cluster: Cluster) -> None:
    """Start all of the job's tasks on node "a", leaving node "b" ineligible."""
    cluster.do(c.SetEligibility(B, False))
    submit(cluster)
    await cluster.lead(2_000)
    assert [task.state for task in cluster.on_a().values()] == [TaskState.RUNNING] * COUNT


async def cut_off(cluster: Cluster) -> None:
    cluster.world.leader = False
    # give the leader its own copy of the state, so that node "a" does not see further changes
    cluster.leader = VirtualCluster(state=cluster.state)
    cluster.status(NodeStatus.DOWN)
    assert {task.state for task in cluster.on_a().values()} == {TaskState.LOST}


async def come_back(cluster: Cluster) -> None:
    for task_id in cluster.on_a():
        assert cluster.runs(task_id), "cut off, it is left alone"
    cluster.world.leader = True
    cluster.world.states.state = cluster.state
    cluster.leader = cluster.world.states
    cluster.status(NodeStatus.READY)
    await cluster.lead(20_000)


def assert_settled(cluster: Cluster, running_on_a: set[TaskId]) -> None:
    """Assert that node "a" still runs `running_on_a` undisturbed and has removed all other tasks."""
    for task_id, task in cluster.on_a().items():
        assert cluster.runs(task_id) is (task_id in running_on_a), task
        assert cluster.world.starts(task_id) <= 1, "started again"
        if task_id in running_on_a:
            assert (task.state, task.attempt) == (TaskState.RUNNING, 1)
        else:
            assert task.ended
            assert task.released
            assert (NODE, task_id) not in cluster.world.host.attempts


def test_returning_node_stops_only_the_tasks_that_were_replaced() -> None:
    async def scenario(world: World) -> None:
        cluster = Cluster(world)
        await start_all_on_a(cluster)
        before = cluster.on_a()
        await cut_off(cluster)
        cluster.capacity_on_b(2)
        cluster.do(c.SetEligibility(B, True))
        await cluster.lead(5_000)
        replaced = {task.slot for task in cluster.live()}
        assert len(replaced) == 2
        cluster.do(c.SetEligibility(B, False))
        await come_back(cluster)
        kept = {task_id for task_id, task in before.items() if task.slot not in replaced}
        assert_settled(cluster, kept)
        assert [task.slot for task in cluster.live()] == list(range(COUNT))
        stopped = [task for task in cluster.on_a().values() if task.id not in kept]
        assert {task.desired_reason for task in stopped} == {"replaced"}

    in_world(scenario)


def delete(cluster: Cluster) -> None:
    cluster.do(c.DeleteJob("web"))


def stop(cluster: Cluster) -> None:
    cluster.do(c.StopJob("web"))


def scale_down(cluster: Cluster) -> None:
    cluster.do(c.ScaleJob("web", {"g": 1}))


def update(cluster: Cluster) -> None:
    submit(
        cluster, env={"A": "new"}, update=msgspec.structs.replace(spec().update, min_healthy_ms=0)
    )


def nothing(_cluster: Cluster) -> None:
    pass


@pytest.mark.parametrize(
    ("happens", "kept", "wanted"),
    [
        (nothing, COUNT, COUNT),
        (delete, 0, 0),
        (stop, 0, 0),
        (scale_down, 1, 1),
        (update, 0, COUNT),
    ],
)
@pytest.mark.parametrize("agent_dies", [False, True])
def test_returning_node_applies_job_changes_made_while_it_was_down(
    happens: Callable[[Cluster], None], kept: int, wanted: int, agent_dies: bool
) -> None:
    """No other node is eligible, so no task is replaced during the partition."""

    async def scenario(world: World) -> None:
        cluster = Cluster(world)
        await start_all_on_a(cluster)
        before = cluster.on_a()
        await cut_off(cluster)
        if agent_dies:
            await world.kill_agent()
        happens(cluster)
        await cluster.lead(3_000)
        if agent_dies:
            world.start_agent()
        await come_back(cluster)
        await cluster.lead(60_000)
        survivors = {task_id for task_id in before if cluster.runs(task_id)}
        assert len(survivors) == kept
        assert [task.slot for task in cluster.live()] == list(range(wanted))
        for task_id in before:
            assert world.starts(task_id) == 1
        remaining = {task_id for (_, task_id) in world.host.attempts}
        assert remaining == {task.id for task in cluster.live() if task.node_id == NODE}

    in_world(scenario)
