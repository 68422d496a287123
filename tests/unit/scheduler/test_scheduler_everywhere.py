"""Tests for jobs that mix per-node groups with groups that have a fixed count."""

from typing import Any

import pytest

from cube.api.slots import slots_of_job
from cube.manager import suggestions
from cube.model import commands as c
from cube.model.cluster import Job
from cube.model.deployment import DeploymentAction, DeploymentStatus
from cube.model.job import (
    Constraint,
    GroupSpec,
    JobSpec,
    JobType,
    MountSpec,
    MountType,
    Operator,
    Placement,
    RestartCondition,
    RestartPolicy,
    UpdatePolicy,
)
from cube.model.lifecycle import NodeStatus, TaskState
from cube.model.outcome import Done, JobAccepted, Rejected
from cube.scheduler.why.explain import explain
from cube.statemachine.snapshot import dump, load
from tests.fakes.scheduler_cluster import Cluster
from tests.support.builders import facts, group, job

SSD = Placement(constraints=(Constraint("node.labels.disk", Operator.EQ, "ssd"),))
DATA = (MountSpec(MountType.VOLUME, "/data", "data"),)


def stack(**changes: Any) -> JobSpec:
    """Return a typical monitoring job, with an agent on every node and two collectors."""
    return job("stack", {"agent": group(everywhere=True, **changes), "collector": group(count=2)})


def node_names(cluster: Cluster, name: str = "agent") -> list[str]:
    tasks = cluster.live("stack", name).values()
    return sorted(cluster.state.nodes[task.node_id].name for task in tasks)


def stack_job(cluster: Cluster) -> Job:
    known = cluster.state.job_named("stack")
    assert known is not None
    return known


def status(cluster: Cluster) -> tuple[str, int, int]:
    """Return the job's status and the desired task counts of its two groups."""
    slots = slots_of_job(cluster.state, stack_job(cluster))
    groups = slots.groups
    return slots.status.value, groups["agent"].count, groups["collector"].count


def test_per_node_and_fixed_count_groups_adapt_as_nodes_join_and_fail() -> None:
    cluster = Cluster("a", "b")
    cluster.submit(stack())
    cluster.settle()
    assert node_names(cluster) == ["a", "b"]
    assert status(cluster) == ("running", 2, 2)
    cluster.roll()
    assert cluster.deployment("stack").status is DeploymentStatus.SUCCESSFUL
    before = set(cluster.state.tasks)
    cluster.do(c.RegisterNode(facts("c")))
    cluster.settle()
    assert node_names(cluster) == ["a", "b", "c"]
    assert len(set(cluster.state.tasks) - before) == 1
    cluster.down("a")
    cluster.settle()
    assert node_names(cluster) == ["b", "c"]
    assert len(cluster.live("stack", "collector")) == 2
    assert status(cluster) == ("running", 2, 2)
    cluster.now_ms += 60_000
    cluster.down("a", NodeStatus.READY)
    cluster.now_ms += 60_000
    cluster.settle()
    assert node_names(cluster) == ["a", "b", "c"]
    assert load(dump(cluster.state)) == cluster.state


def test_drain_moves_fixed_count_tasks_and_keeps_per_node_tasks_until_the_deadline() -> None:
    cluster = Cluster("a", "b")
    cluster.submit(stack())
    cluster.roll()
    cluster.do(c.SetDrain(cluster.node("a"), 600_000))
    cluster.roll(300_000)
    assert (node_names(cluster), node_names(cluster, "collector")) == (["a", "b"], ["b", "b"])
    cluster.roll()
    assert node_names(cluster) == ["b"]
    cluster.do(c.SetDrain(cluster.node("a"), None))
    cluster.settle()
    assert node_names(cluster) == ["a", "b"]


def test_per_node_group_runs_only_on_nodes_that_meet_its_constraints() -> None:
    cluster = Cluster("a", "b")
    cluster.do(c.SetLabels(cluster.node("a"), {"disk": "ssd"}))
    cluster.submit(stack(placement=SSD))
    cluster.settle()
    assert node_names(cluster) == ["a"]
    cluster.do(c.SetLabels(cluster.node("b"), {"disk": "ssd"}))
    cluster.do(c.SetLabels(cluster.node("a"), {}))
    cluster.settle()
    assert node_names(cluster) == ["b"]


def test_per_node_group_that_matches_no_node_gets_an_explanation_and_a_suggestion() -> None:
    cluster = Cluster("a", "b")
    cluster.submit(stack(placement=SSD))
    cluster.settle()
    assert status(cluster) == ("degraded", 1, 2)
    [explanation] = explain(cluster.state, cluster.now_ms, "stack")
    assert (explanation.group, explanation.kind) == ("agent", "unplaced")
    assert "but there are none: constraint not met on 2 of 2 nodes" in explanation.summary
    [explanation] = suggestions.why(cluster.state, cluster.now_ms, "stack")
    assert "cube node label a disk=ssd" in explanation.suggestions


def test_per_node_group_cannot_be_scaled() -> None:
    cluster = Cluster("a", "b")
    cluster.submit(stack())
    refused = cluster.do(c.ScaleJob("stack", {"agent": 5}))
    assert isinstance(refused, Rejected)
    assert "stack/agent runs one task on each node" in refused.message
    assert isinstance(cluster.do(c.ScaleJob("stack", {"collector": 5})), JobAccepted)


@pytest.mark.parametrize("is_waiting", ["agent", "collector"])
def test_per_node_and_fixed_count_groups_can_depend_on_each_other(is_waiting: str) -> None:
    cluster = Cluster("a", "b")
    needed = "agent" if is_waiting == "collector" else "collector"
    groups = {"agent": group(everywhere=True), "collector": group(count=2)}
    groups[is_waiting] = group(
        everywhere=is_waiting == "agent",
        count=1 if is_waiting == "agent" else 2,
        depends_on=(needed,),
    )
    cluster.submit(job("stack", groups))
    cluster.plan()
    assert (len(cluster.live("stack", needed)), cluster.live("stack", is_waiting)) == (2, {})
    cluster.settle()
    assert len(cluster.live("stack", is_waiting)) == 2


def test_one_shot_group_must_finish_on_every_node_before_dependent_groups_start() -> None:
    cluster = Cluster("a", "b")
    once = RestartPolicy(RestartCondition.ON_FAILURE)
    prepare = group(everywhere=True, one_shot=True, restart=once)
    cluster.submit(job("stack", {"prepare": prepare, "web": group(depends_on=("prepare",))}))
    cluster.plan()
    for _ in range(2):
        assert cluster.live("stack", "web") == {}
        task = next(iter(cluster.live("stack", "prepare").values()))
        cluster.report(task.id, "running")
        cluster.report(task.id, "completed", exit_code=0, released=True)
        cluster.plan()
    assert len(cluster.live("stack", "web")) == 1
    cluster.settle()
    assert cluster.live("stack", "prepare") == {}
    cluster.do(c.RegisterNode(facts("c")))
    cluster.settle()
    assert node_names(cluster, "prepare") == ["c"]


def test_group_can_switch_between_one_task_per_node_and_a_fixed_count() -> None:
    cluster = Cluster("a", "b", "c")

    def submit(agent: GroupSpec) -> None:
        cluster.submit(job("stack", {"agent": agent}))
        cluster.roll()
        assert cluster.deployment("stack").status is DeploymentStatus.SUCCESSFUL

    submit(group(count=5))
    before = set(cluster.live("stack", "agent").values())
    submit(group(everywhere=True))
    assert node_names(cluster) == ["a", "b", "c"]
    ids = {task.id for task in cluster.live("stack", "agent").values()}
    assert ids < {task.id for task in before}, "the same container suits"
    submit(group(count=2))
    assert sorted(cluster.live("stack", "agent")) == [0, 1]
    submit(group(everywhere=True, command=("other",)))
    assert node_names(cluster) == ["a", "b", "c"]


def test_per_node_group_with_a_volume_cannot_switch_to_a_fixed_count() -> None:
    cluster = Cluster("a", "b")
    cluster.submit(stack(mounts=DATA))
    cluster.roll()
    counted = job("stack", {"agent": group(mounts=DATA)})
    refused = cluster.submit(counted)
    assert isinstance(refused, Rejected)
    assert "volume data" in refused.message
    cluster.submit(
        job("stack", {"collector": group(count=2)})
    )  # this version never becomes healthy, so a rollback would skip it
    assert isinstance(cluster.submit(counted), Rejected)


def test_per_node_group_runs_new_version_only_on_canary_nodes_until_promoted() -> None:
    cluster = Cluster("a", "b", "c")
    update = UpdatePolicy(canaries=2, min_healthy_ms=0)
    cluster.submit(stack(update=update))
    cluster.roll()
    cluster.submit(stack(update=update, command=("new",)))
    cluster.roll()
    versions = {slot: task.version for slot, task in cluster.live("stack", "agent").items()}
    assert versions == {0: 2, 1: 2, 2: 1}
    cluster.do(c.RegisterNode(facts("d")))
    cluster.settle()
    assert cluster.live("stack", "agent")[3].version == 1, "nobody has promoted the new one"
    assert cluster.do(c.SteerDeployment("stack", 2, DeploymentAction.PROMOTE)) == Done()
    cluster.roll()
    assert {task.version for task in cluster.live("stack", "agent").values()} == {2}
    assert cluster.deployment("stack").status is DeploymentStatus.SUCCESSFUL


@pytest.mark.parametrize("type_", [JobType.SERVICE, JobType.SYSTEM])
def test_paused_rollout_keeps_the_old_version_running_on_every_node(type_: JobType) -> None:
    cluster = Cluster("a", "b", "c")

    def spec(command: str) -> JobSpec:
        everywhere = group(everywhere=type_ is JobType.SERVICE, command=(command,))
        return job("stack", {"agent": everywhere}, type=type_)

    cluster.submit(spec("old"))
    cluster.roll()
    cluster.submit(spec("new"))
    cluster.do(c.SteerDeployment("stack", 2, DeploymentAction.PAUSE))
    cluster.fail(cluster.live("stack", "agent")[2])
    cluster.roll()
    assert {slot: task.version for slot, task in cluster.live("stack", "agent").items()} == {
        0: 1, 1: 1, 2: 1,
    }  # fmt: skip


def test_per_node_update_that_fails_on_a_node_is_rolled_back() -> None:
    cluster = Cluster("a", "b", "c")
    cluster.submit(stack())
    cluster.roll()
    cluster.submit(stack(command=("broken",)))
    cluster.roll()
    assert stack_job(cluster).spec.groups["agent"].command != ("broken",)
    assert node_names(cluster) == ["a", "b", "c"]
    running = [t for t in cluster.state.tasks.values() if t.state is TaskState.RUNNING]
    assert len(running) == 5
