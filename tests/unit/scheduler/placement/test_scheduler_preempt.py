"""Tests for preempting low-priority tasks when no node has room for a higher-priority task."""

from typing import Any

from cube.model import commands as c
from cube.model.job import JobSpec, JobType, PortSpec, UpdatePolicy
from cube.model.lifecycle import TaskState
from cube.model.resources import Resources
from cube.model.security.apps import AppAction, ChangeApp
from cube.model.task import Task
from cube.scheduler.placement.preempt import PER_PLAN_MAX, VICTIMS_MAX
from cube.scheduler.why.explain import explain
from tests.fakes.scheduler_cluster import Cluster, one
from tests.support.builders import facts, job

BIG = Resources(4000, 1, 0)
HALF = Resources(2000, 1, 0)
QUARTER = Resources(1000, 1, 0)


def preempting_cluster(*nodes: str) -> Cluster:
    cluster = Cluster(*nodes)
    cluster.do(c.ChangeSettings(preemption=True))
    return cluster


def spec(name: str, priority: int, count: int = 1, away: int = 1, **changes: Any) -> JobSpec:
    type_ = changes.pop("type", JobType.SERVICE)
    shape = {"resources": QUARTER, "update": UpdatePolicy(parallelism=away)} | changes
    return job(name, one(count=count, **shape), priority=priority, type=type_)


def victims(cluster: Cluster) -> list[Task]:
    return [task for task in cluster.state.tasks.values() if task.preempted_by]


def victim_names(cluster: Cluster) -> set[str]:
    return {task.name for task in victims(cluster)}


def explanation_text(cluster: Cluster, name: str) -> str:
    return "\n".join(one.summary for one in explain(cluster.state, cluster.now_ms, name))


def test_preemption_is_disabled_by_default() -> None:
    cluster = Cluster("a")
    cluster.submit(spec("low", 10, resources=BIG))
    cluster.settle()
    cluster.submit(spec("high", 90))
    cluster.settle()
    assert victims(cluster) == []
    cluster.do(c.ChangeSettings(preemption=True))
    cluster.settle()
    assert cluster.where("high") == {0: "a"}


def test_preempted_task_stops_with_an_explanation_before_the_new_task_starts() -> None:
    cluster = preempting_cluster("a")
    cluster.submit(spec("low", 10, count=2, resources=HALF))
    cluster.settle()
    cluster.now_ms += 1000
    cluster.submit(spec("high", 90, resources=HALF))
    cluster.plan()
    [victim] = victims(cluster)
    assert victim.desired_reason == "preempted by high.g"
    assert cluster.live("high") == {}
    assert f"stopping {victim.name} on a to free resources" in explanation_text(cluster, "high")
    # No other task is preempted while the first preempted task is stopping.
    assert cluster.plan().command is None
    cluster.settle()
    assert cluster.where("high") == {0: "a"}
    assert len(cluster.live("low")) == 1
    preempted = cluster.state.tasks[victim.id]
    assert (preempted.state, preempted.preempted_by) == (TaskState.COMPLETED, "high.g")


def test_preemption_requires_a_priority_difference_of_at_least_ten() -> None:
    cluster = preempting_cluster("a")
    cluster.submit(spec("low", 41, resources=BIG))
    cluster.settle()
    cluster.submit(spec("high", 50))
    cluster.settle()
    assert victims(cluster) == []
    cluster.submit(spec("higher", 51))
    cluster.settle()
    assert victim_names(cluster) == {"low.g.0"}


def test_preemption_prefers_stopping_fewer_tasks_and_then_tasks_with_lower_priority() -> None:
    cluster = preempting_cluster("a", "b")
    cluster.do(c.SetEligibility(cluster.node("b"), False))
    cluster.submit(spec("many", 10, count=4, away=4))
    cluster.settle()
    cluster.do(c.SetEligibility(cluster.node("b"), True))
    cluster.submit(spec("middle", 30, count=1, resources=HALF))
    cluster.now_ms += 1000
    cluster.settle()
    cluster.submit(spec("also", 20, count=1, resources=HALF))
    cluster.settle()
    assert set(cluster.where("middle").values()) | set(cluster.where("also").values()) == {"b"}
    cluster.submit(spec("high", 90, resources=HALF))
    cluster.plan()
    # Preempting one task on b is better than preempting two on a. A task with priority 20 is
    # preempted before a task with priority 30.
    assert victim_names(cluster) == {"also.g.0"}


def test_preemption_stops_no_more_service_tasks_than_the_update_parallelism_allows() -> None:
    cluster = preempting_cluster("a")
    cluster.submit(spec("low", 10, count=4, away=1))
    cluster.settle()
    cluster.submit(spec("high", 90, count=3))
    for _ in range(5):
        cluster.settle()
    assert len(cluster.live("low")) == 3
    assert len(cluster.live("high")) == 1


def test_batch_tasks_can_be_preempted_freely_and_run_again_later() -> None:
    cluster = preempting_cluster("a")
    cluster.submit(spec("low", 10, count=4, type=JobType.BATCH))
    cluster.settle()
    cluster.submit(spec("high", 90, count=3))
    cluster.settle()
    assert (len(cluster.live("low")), len(cluster.live("high"))) == (1, 3)
    cluster.do(c.StopJob("high"))
    cluster.settle()
    assert len(cluster.live("low")) == 4


def test_system_tasks_are_never_preempted() -> None:
    cluster = preempting_cluster("a")
    cluster.submit(spec("agent", 10, type=JobType.SYSTEM, resources=BIG))
    cluster.settle()
    cluster.submit(spec("high", 90))
    cluster.settle()
    assert victims(cluster) == []


def test_freed_capacity_stays_reserved_until_all_victims_have_stopped() -> None:
    """Preempted tasks stop one at a time. Without the reservation, each task's replacement would
    take back the freed capacity.
    """
    cluster = preempting_cluster("a")
    cluster.submit(spec("low", 10, count=4, away=4))
    cluster.settle()
    cluster.submit(spec("high", 90, resources=BIG))
    cluster.plan()
    stopping = victims(cluster)
    assert len(stopping) == 4
    for task in stopping:
        cluster.plan()
        assert cluster.live("low") == {}
        cluster.report(task.id, "completed", exit_code=143, released=True)
    cluster.plan()
    assert cluster.where("high") == {0: "a"}


def test_explanation_shows_that_a_node_is_reserved_for_a_preempting_task() -> None:
    cluster = preempting_cluster("a")
    cluster.submit(spec("low", 10, count=2, away=2, resources=HALF))
    cluster.settle()
    cluster.submit(spec("high", 90, resources=BIG))
    cluster.plan()
    cluster.report(victims(cluster)[0].id, "completed", exit_code=143, released=True)
    [reasons] = [
        node.reasons for one in explain(cluster.state, cluster.now_ms, "low") for node in one.nodes
    ][:1]
    assert "reserved for high.g, which preempted tasks there" in [
        reason.message for reason in reasons
    ]


def test_task_holding_a_needed_host_port_is_preempted() -> None:
    cluster = preempting_cluster("a")
    cluster.submit(spec("low", 10, ports={"p": PortSpec(host=80)}))
    cluster.submit(spec("other", 10))
    cluster.settle()
    cluster.submit(spec("high", 90, ports={"p": PortSpec(host=80)}))
    cluster.plan()
    assert victim_names(cluster) == {"low.g.0"}
    cluster.settle()
    assert cluster.where("high") == {0: "a"}


def test_preemption_stops_the_low_priority_task_and_spares_the_medium_priority_task() -> None:
    cluster = preempting_cluster("a", "b")
    cluster.submit(spec("low", 10, resources=BIG))
    cluster.submit(spec("middle", 50, resources=BIG))
    cluster.settle()
    cluster.submit(spec("high", 90, resources=BIG))
    for _ in range(5):
        cluster.settle()
    assert len(cluster.live("high")) == len(cluster.live("middle")) == 1
    assert cluster.live("low") == {}
    assert victim_names(cluster) == {"low.g.0"}


def test_number_of_preempted_tasks_is_limited_for_each_new_task_and_for_each_plan() -> None:
    cluster = preempting_cluster()
    cluster.do(c.RegisterNode(facts("a", capacity=Resources(200_000, 1 << 30, 0))))
    small = Resources(1000, 1, 0)
    cluster.submit(spec("low", 10, count=200, type=JobType.BATCH, resources=small))
    cluster.settle()
    cluster.submit(spec("huge", 90, resources=Resources((VICTIMS_MAX + 1) * 1000, 1, 0)))
    cluster.settle()
    assert victims(cluster) == []
    cluster.submit(spec("high", 90, count=150, resources=small))
    cluster.plan()
    assert len(victims(cluster)) == PER_PLAN_MAX
    cluster.settle()
    assert len(cluster.live("high")) == 150


def test_preemption_stops_only_the_newer_of_two_tasks_with_equal_priority() -> None:
    for first, second in (("a", "b"), ("b", "a")):
        cluster = preempting_cluster("a", "b")
        cluster.do(c.SetEligibility(cluster.node(second), False))
        cluster.submit(spec("old", 10, resources=BIG))
        cluster.settle()
        cluster.do(c.SetEligibility(cluster.node(second), True))
        cluster.now_ms += 1000
        cluster.submit(spec("young", 10, resources=BIG))
        cluster.settle()
        cluster.submit(spec("high", 90, resources=HALF))
        cluster.plan()
        assert (cluster.where("old"), victim_names(cluster)) == ({0: first}, {"young.g.0"})
        cluster.now_ms += 1000
        cluster.plan()
        assert victim_names(cluster) == {"young.g.0"}


def test_preemption_does_not_wait_for_preempted_tasks_on_a_node_that_went_down() -> None:
    cluster = preempting_cluster("a", "b")
    cluster.submit(spec("low", 10, count=2, away=2, resources=BIG))
    cluster.settle()
    cluster.submit(spec("high", 90, resources=BIG))
    cluster.plan()
    [victim] = victims(cluster)
    cluster.down(cluster.state.nodes[victim.node_id].name)
    cluster.settle()
    assert len(cluster.live("high")) == 1


def test_application_can_preempt_other_tasks_only_if_granted_the_priority_permission() -> None:
    cluster = preempting_cluster("a")
    cluster.do(ChangeApp("shop", AppAction.ASSIGN, ("job=shop",)))
    cluster.do(ChangeApp("shop", AppAction.GRANT, ("allow=process",)))
    cluster.submit(spec("low", 10, resources=BIG))
    cluster.settle()
    cluster.submit(spec("shop", 50))
    cluster.settle()
    assert victims(cluster) == []
    cluster.do(ChangeApp("shop", AppAction.GRANT, ("allow=priority",)))
    cluster.settle()
    assert cluster.where("shop") == {0: "a"}
