"""Groups with a task on each node, beside groups with a count, in one job."""

from __future__ import annotations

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
    """As each monitoring stack: an agent everywhere, and two that collect."""
    return job("stack", {"agent": group(everywhere=True, **changes), "collector": group(count=2)})


def where(cluster: Cluster, name: str = "agent") -> list[str]:
    tasks = cluster.live("stack", name).values()
    return sorted(cluster.state.nodes[task.node_id].name for task in tasks)


def found(cluster: Cluster) -> Job:
    known = cluster.state.job_named("stack")
    assert known is not None
    return known


def status(cluster: Cluster) -> tuple[str, int, int]:
    """Of the job; and how many tasks the two groups are to have."""
    slots = slots_of_job(cluster.state, found(cluster))
    groups = slots.groups
    return slots.status.value, groups["agent"].count, groups["collector"].count


def test_each_group_is_where_it_says_as_nodes_come_and_go() -> None:
    cluster = Cluster("a", "b")
    cluster.submit(stack())
    cluster.settle()
    assert where(cluster) == ["a", "b"]
    assert status(cluster) == ("running", 2, 2)
    cluster.roll()
    assert cluster.deployment("stack").status is DeploymentStatus.SUCCESSFUL
    before = set(cluster.state.tasks)
    cluster.do(c.RegisterNode(facts("c")))
    cluster.settle()
    assert where(cluster) == ["a", "b", "c"]
    assert len(set(cluster.state.tasks) - before) == 1
    cluster.down("a")
    cluster.settle()
    assert where(cluster) == ["b", "c"]
    assert len(cluster.live("stack", "collector")) == 2
    assert status(cluster) == ("running", 2, 2)
    cluster.now_ms += 60_000
    cluster.down("a", NodeStatus.READY)
    cluster.now_ms += 60_000
    cluster.settle()
    assert where(cluster) == ["a", "b", "c"]
    assert load(dump(cluster.state)) == cluster.state


def test_a_drain_moves_what_has_a_count_and_leaves_the_other_until_its_deadline() -> None:
    cluster = Cluster("a", "b")
    cluster.submit(stack())
    cluster.roll()
    cluster.do(c.SetDrain(cluster.node("a"), 600_000))
    cluster.roll(300_000)
    assert (where(cluster), where(cluster, "collector")) == (["a", "b"], ["b", "b"])
    cluster.roll()
    assert where(cluster) == ["b"]
    cluster.do(c.SetDrain(cluster.node("a"), None))
    cluster.settle()
    assert where(cluster) == ["a", "b"]


def test_constraints_choose_its_nodes() -> None:
    cluster = Cluster("a", "b")
    cluster.do(c.SetLabels(cluster.node("a"), {"disk": "ssd"}))
    cluster.submit(stack(placement=SSD))
    cluster.settle()
    assert where(cluster) == ["a"]
    cluster.do(c.SetLabels(cluster.node("b"), {"disk": "ssd"}))
    cluster.do(c.SetLabels(cluster.node("a"), {}))
    cluster.settle()
    assert where(cluster) == ["b"]


def test_that_it_suits_no_node_is_told_with_what_would_help() -> None:
    cluster = Cluster("a", "b")
    cluster.submit(stack(placement=SSD))
    cluster.settle()
    assert status(cluster) == ("degraded", 1, 2)
    [one] = explain(cluster.state, cluster.now_ms, "stack")
    assert (one.group, one.kind) == ("agent", "unplaced")
    assert "and none does: constraint not met on 2 of 2 nodes" in one.summary
    [one] = suggestions.why(cluster.state, cluster.now_ms, "stack")
    assert "cube node label a disk=ssd" in one.suggestions


def test_it_has_no_count_to_set() -> None:
    cluster = Cluster("a", "b")
    cluster.submit(stack())
    refused = cluster.do(c.ScaleJob("stack", {"agent": 5}))
    assert isinstance(refused, Rejected)
    assert "stack/agent runs one task on each node" in refused.message
    assert isinstance(cluster.do(c.ScaleJob("stack", {"collector": 5})), JobAccepted)


@pytest.mark.parametrize("is_waiting", ["agent", "collector"])
def test_either_kind_waits_for_the_other(is_waiting: str) -> None:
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


def test_one_that_ends_runs_once_on_each_node_and_others_wait_for_all_of_them() -> None:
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
    assert where(cluster, "prepare") == ["c"]


def test_a_group_may_come_to_run_everywhere_and_go_back_to_a_count() -> None:
    cluster = Cluster("a", "b", "c")

    def submit(agent: GroupSpec) -> None:
        cluster.submit(job("stack", {"agent": agent}))
        cluster.roll()
        assert cluster.deployment("stack").status is DeploymentStatus.SUCCESSFUL

    submit(group(count=5))
    before = set(cluster.live("stack", "agent").values())
    submit(group(everywhere=True))
    assert where(cluster) == ["a", "b", "c"]
    ids = {task.id for task in cluster.live("stack", "agent").values()}
    assert ids < {task.id for task in before}, "the same container suits"
    submit(group(count=2))
    assert sorted(cluster.live("stack", "agent")) == [0, 1]
    submit(group(everywhere=True, command=("other",)))
    assert where(cluster) == ["a", "b", "c"]


def test_data_is_not_lost_sight_of_by_such_a_change() -> None:
    cluster = Cluster("a", "b")
    cluster.submit(stack(mounts=DATA))
    cluster.roll()
    counted = job("stack", {"agent": group(mounts=DATA)})
    refused = cluster.submit(counted)
    assert isinstance(refused, Rejected)
    assert "volume data" in refused.message
    cluster.submit(
        job("stack", {"collector": group(count=2)})
    )  # never healthy: a failure goes behind it
    assert isinstance(cluster.submit(counted), Rejected)


def test_canaries_are_the_first_nodes_and_the_others_wait_for_a_person() -> None:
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
def test_a_paused_rollout_leaves_no_node_without_the_old_version(type_: JobType) -> None:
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


def test_a_version_that_fails_on_a_node_is_taken_back() -> None:
    cluster = Cluster("a", "b", "c")
    cluster.submit(stack())
    cluster.roll()
    cluster.submit(stack(command=("broken",)))
    cluster.roll()
    assert found(cluster).spec.groups["agent"].command != ("broken",)
    assert where(cluster) == ["a", "b", "c"]
    running = [t for t in cluster.state.tasks.values() if t.state is TaskState.RUNNING]
    assert len(running) == 5
