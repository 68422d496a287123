"""Tests for how long a slot waits for a lost task whose exit has not been confirmed."""

from typing import Any

import pytest

from cube.data.protection.leases import CLOCK_DRIFT_PER_MILLE, LATENESS_MS, wait_ms
from cube.model import commands as c
from cube.model.diagnostics.explain import Explanation
from cube.model.ids import NodeId
from cube.model.job import OnPartition
from cube.model.lifecycle import NodeStatus, TaskState
from cube.model.task import Task
from cube.scheduler.liveness import Liveness
from cube.scheduler.singleton import leased_slots
from cube.scheduler.why.explain import explain
from tests.fakes.scheduler_cluster import Cluster, web
from tests.support import volume_operations as operations
from tests.support.builders import TERM, World, group, job, job_spec

STOP = OnPartition.STOP
# 30 s of lost_after plus 10 s of stop_timeout, plus the safety margin.
WAIT_MS = 40_000 + 40 * CLOCK_DRIFT_PER_MILLE + LATENESS_MS


class ClusterWithLiveness(Cluster):
    """A cluster whose leader tracks how long each down node has been silent."""

    def __init__(self, *nodes: str) -> None:
        super().__init__(*nodes)
        self.silent_ms = {}

    def lose(self, **changes: Any) -> Task:
        """Run a task in slot 0, take its node down and return the lost task."""
        self.submit(web(1, **changes))
        self.settle()
        [task] = self.live("web").values()
        self.down(self.where("web")[0])
        return self.state.tasks[task.id]

    def why(self) -> list[Explanation]:
        return explain(self.state, self.now_ms, "web")


@pytest.mark.parametrize(
    "leased",
    [{"at_most_one": True}, {"on_partition": STOP}, {"at_most_one": True, "on_partition": STOP}],
)
def test_task_on_a_down_node_is_replaced_only_after_its_lease_has_expired(
    leased: dict[str, Any],
) -> None:
    cluster = ClusterWithLiveness("a", "b")
    lost = cluster.lose(**leased)
    for silent_ms in (0, 30_000, WAIT_MS - 1):
        cluster.silent_ms = {lost.node_id: silent_ms}
        plan = cluster.plan()
        assert plan.command is None
        # The scheduler must wake up exactly when the wait is over.
        assert plan.wake_at_ms == cluster.now_ms + WAIT_MS - silent_ms
    cluster.silent_ms = {lost.node_id: WAIT_MS}
    cluster.plan()
    [new] = cluster.live("web").values()
    assert new.node_id != lost.node_id
    assert new.fence > lost.fence
    assert cluster.state.tasks[lost.id].desired_reason == "replaced"


def test_lost_task_without_a_lease_is_replaced_immediately() -> None:
    cluster = ClusterWithLiveness("a", "b")
    cluster.lose()
    cluster.plan()
    assert sorted(cluster.live("web")) == [0]


def test_wall_clock_jump_does_not_expire_the_lease_of_a_lost_task() -> None:
    """Setting the clock forward by an hour reveals nothing about how long a node was silent."""
    cluster = ClusterWithLiveness("a", "b")
    lost = cluster.lose(at_most_one=True)
    cluster.silent_ms = {lost.node_id: 1_000}
    cluster.now_ms += 3_600_000
    assert cluster.plan().command is None
    # If no silence is recorded for a node, the leader assumes that it has just heard from the node.
    cluster.silent_ms = {}
    assert cluster.plan().command is None


def test_lost_task_with_a_lease_is_replaced_as_soon_as_its_node_reports_the_exit() -> None:
    cluster = ClusterWithLiveness("a", "b")
    lost = cluster.lose(at_most_one=True)
    cluster.silent_ms = {lost.node_id: 0}
    assert cluster.plan().command is None
    cluster.report(lost.id, "failed", reason="partitioned", released=True)
    cluster.plan()  # This is not a failure, so the task is replaced immediately, on any node.
    [new] = cluster.live("web").values()
    assert new.reschedules == 0


def test_lost_singleton_is_not_replaced_after_its_node_returns_until_the_node_reports_on_it() -> (
    None
):
    cluster = ClusterWithLiveness("a", "b")
    lost = cluster.lose(at_most_one=True)
    cluster.do(c.SetNodeStatus(cluster.term, lost.node_id, NodeStatus.READY))
    for _ in range(3):
        cluster.now_ms += 3_600_000
        plan = cluster.plan()
        assert plan.command is None
    assert [explanation.summary for explanation in cluster.why()] == [
        f"{cluster.state.nodes[lost.node_id].name} has not confirmed that web.g.0 ({lost.id}) has stopped"
    ]
    cluster.report(lost.id, "running", handle="1")
    cluster.plan()
    assert [task.id for task in cluster.live("web").values()] == [lost.id]


def test_singleton_slot_waits_indefinitely_for_an_old_task_that_has_no_lease() -> None:
    """The task was placed before at_most_one was enabled for its group, so its node will not stop it."""
    cluster = ClusterWithLiveness("a", "b")
    cluster.submit(web(1))
    cluster.settle()
    [old] = cluster.live("web").values()
    cluster.down(cluster.where("web")[0])
    cluster.submit(web(1, at_most_one=True))
    cluster.silent_ms = {old.node_id: 10**9}
    assert cluster.plan().command is None
    [why] = cluster.why()
    assert "has no lease" in why.summary


def test_delay_before_replacing_a_lost_singleton_uses_the_longest_stop_timeout_of_any_version() -> (
    None
):
    """The node may not have received the job version that has the shorter stop timeout."""
    cluster = ClusterWithLiveness("a", "b")
    cluster.submit(web(1, at_most_one=True, stop_timeout_ms=60_000))
    cluster.settle()
    cluster.submit(web(1, at_most_one=True, stop_timeout_ms=1_000))
    cluster.settle()
    [task] = cluster.live("web").values()
    found = cluster.state.job_named("web")
    assert found is not None
    assert found.version == task.version == 2
    assert (wait_ms(found, task) or 0) > 90_000


def test_lost_task_with_a_lease_does_not_block_other_slots() -> None:
    cluster = ClusterWithLiveness("a", "b", "c")
    cluster.submit(web(4, on_partition=STOP))
    cluster.settle()
    cluster.down("a")
    lost_tasks = [task for task in cluster.state.tasks.values() if task.state is TaskState.LOST]
    assert lost_tasks
    cluster.submit(web(6, on_partition=STOP))
    cluster.silent_ms = {NodeId("id-a"): 0}
    cluster.plan()
    assert set(cluster.live("web")) == set(range(6)) - {task.slot for task in lost_tasks}
    cluster.silent_ms = {NodeId("id-a"): WAIT_MS}
    cluster.plan()
    assert set(cluster.live("web")) == set(range(6))


def test_explanation_names_the_lost_task_and_the_remaining_waiting_time() -> None:
    cluster = ClusterWithLiveness("a", "b")
    lost = cluster.lose(at_most_one=True, stop_timeout_ms=5_000)
    cluster.now_ms += 7_000
    [why] = cluster.why()
    assert why.kind == "waiting"
    assert why.summary.startswith("1 task lost; replacements start within 30s: ")
    assert lost.id in why.summary
    [reason] = why.reasons
    assert (reason.code, reason.have) == ("on_partition", "30s")


def test_node_silence_is_measured_from_the_last_heartbeat_or_the_start_of_leadership() -> None:
    cluster = ClusterWithLiveness("a", "b", "c")
    liveness = Liveness()
    liveness.leader_since(50_000, NodeId("id-a"))
    liveness.on_heartbeat(NodeId("id-b"), 60_000)
    assert liveness.silent_ms(cluster.state.nodes, 70_000) == {}
    cluster.down("b")
    cluster.down("c")
    assert liveness.silent_ms(cluster.state.nodes, 70_000) == {"id-b": 10_000, "id-c": 20_000}
    # The leader forgets all earlier heartbeats when a new term begins.
    liveness.leader_since(80_000, NodeId("id-a"))
    assert liveness.silent_ms(cluster.state.nodes, 81_000) == {"id-b": 1_000, "id-c": 1_000}


def test_lease_duration_of_the_earlier_cron_run_decides_how_long_a_new_run_waits_for_a_lost_task() -> (
    None
):
    """The runs of a cron job are separate jobs, but at_most_one applies across all of them."""
    cluster = ClusterWithLiveness("a", "b")
    cluster.submit(job("early", {"g": group(at_most_one=True, lost_after_ms=60_000)}))
    cluster.settle()
    [task] = cluster.live("early").values()
    cluster.down(cluster.where("early")[0])
    lost = cluster.state.tasks[task.id]
    cluster.submit(job("late", {"g": group(at_most_one=True, lost_after_ms=2_000)}))
    late = cluster.state.job_named("late")
    assert late is not None
    spec = late.spec.groups["g"]
    for silent_ms, is_held in ((60_000, True), (75_000, False)):
        found = leased_slots(
            cluster.state, late, spec, [lost], [0], cluster.now_ms, {lost.node_id: silent_ms}
        )
        assert bool(found) is is_held


@pytest.mark.parametrize("leased", [{"at_most_one": True}, {"on_partition": "stop"}])
@pytest.mark.parametrize("kind", ["failover", "restore"])
def test_task_without_a_lease_holds_its_slot_only_until_a_user_replaces_its_volume(
    kind: str, leased: dict[str, Any]
) -> None:
    world = World()
    mounts = [{"type": "volume", "source": "data", "target": "/data"}]
    db: dict[str, object] = {"driver": "docker", "image": "db", "ports": {}, "mounts": mounts}
    [task] = world.running(job_spec("shop", db=db), "n2")
    operations.protect(world, "shop")
    operations.record_round(world, operations.assign_standby(world, "n2", "n1").id)
    world.do(c.SetNodeStatus(TERM, task.node_id, NodeStatus.DOWN))
    world.submit(job_spec("shop", db=db | leased))

    def is_held() -> bool:
        state = world.state
        shop, tasks = state.jobs[task.job_id], [state.tasks[task.id]]
        return bool(leased_slots(state, shop, shop.spec.groups["db"], tasks, [0], world.now_ms, {}))

    operations.start(world, kind, "n2", "n1")
    assert is_held()
    if kind == "failover":
        operations.finish_failover(world)
    else:
        operations.advance(world, "holding")
        operations.advance(world, "done")
    assert operations.data_on(world, "n1").must_exist
    assert not is_held()
