"""Tests for the life of a one-off command in the state machine and the scheduler."""

from typing import Any

import msgspec
import pytest

from cube.model import commands as c
from cube.model.ids import TaskId
from cube.model.job import DriverName, MountSpec, MountType, PortSpec
from cube.model.lifecycle import Desired
from cube.model.outcome import Outcome, PlanApplied, Rejected, RejectReason
from cube.model.storage.requests import OperationKind
from cube.model.task import Task
from cube.scheduler.one_offs import node_for
from tests.fakes.scheduler_cluster import Cluster
from tests.support.builders import group, job
from tests.support.volume_operations import request_of

DAY_MS = 86_400_000


def shop(count: int = 1, **changes: Any) -> Cluster:
    cluster = Cluster("n1", "n2")
    mounts = (MountSpec(MountType.VOLUME, "/data", "data"),)
    db = group(driver=DriverName.DOCKER, image="i", count=count, mounts=mounts, **changes)
    cluster.submit(job("shop", {"db": db}))
    cluster.roll()
    return cluster


def order(cluster: Cluster, **changes: Any) -> c.StartOneOff:
    owner = cluster.state.job_named("shop")
    assert owner is not None
    node = node_for(cluster.state, owner, "db", 0)
    assert not isinstance(node, str), node
    task_id = TaskId(f"{cluster.state.index:016x}")
    body = c.StartOneOff(job="shop", group="db", slot=0, node_id=node.id, task_id=task_id)
    return msgspec.structs.replace(body, **changes)


def start(cluster: Cluster, **changes: Any) -> Task:
    body = order(cluster, **changes)
    assert not isinstance(cluster.do(body), Rejected)
    return cluster.report(body.task_id, "running")


def operate(cluster: Cluster, kind: OperationKind) -> Outcome:
    source = cluster.live("shop", "db")[0].node_id
    other = next(node_id for node_id in cluster.state.nodes if node_id != source)
    target = other if kind is OperationKind.MOVE else source
    return cluster.do(request_of(kind, id="abcdef", names=("data",), source=source, target=target))


def test_one_off_runs_next_to_its_volume_without_ports_or_reservations() -> None:
    cluster = shop(ports={"sql": PortSpec(5432, host=5432)})
    db, reserved = cluster.live("shop", "db")[0], cluster.state.reserved
    cluster.do(c.SetEligibility(db.node_id, False))
    task = start(cluster)
    assert (task.node_id, task.ports, cluster.state.reserved) == (db.node_id, (), reserved)
    assert cluster.plan().command is None


def test_first_one_off_of_an_empty_group_pins_the_volume_for_its_service() -> None:
    cluster = shop(count=0)
    start(cluster, node_id=cluster.node("n2"))
    assert isinstance(cluster.do(order(cluster, node_id=cluster.node("n1"))), Rejected)
    cluster.do(c.ScaleJob("shop", {"db": 1}))
    cluster.settle()
    assert cluster.live("shop", "db")[0].node_id == cluster.node("n2")


@pytest.mark.parametrize(("is_attached", "kept_ms"), [(True, 0), (False, DAY_MS)])
def test_failed_one_off_is_not_replaced_and_is_forgotten(is_attached: bool, kept_ms: int) -> None:
    cluster = shop()
    jobs, tasks = dict(cluster.state.jobs), dict(cluster.state.tasks)
    task = start(cluster, is_attached=is_attached)
    assert isinstance(cluster.do(c.RestartTask(task.id)), Rejected)
    cluster.report(task.id, "failed", exit_code=1, released=True)
    cluster.change_leader()
    cluster.plan()
    assert (task.id in cluster.state.tasks) == bool(kept_ms)
    cluster.now_ms += kept_ms
    cluster.plan()
    assert (dict(cluster.state.jobs), dict(cluster.state.tasks)) == (jobs, tasks)


def test_one_off_survives_a_rollout_and_is_not_replaced_when_its_node_dies() -> None:
    cluster = shop()
    task = start(cluster)
    cluster.do(c.RestartJob("shop"))
    cluster.roll()
    assert cluster.deployment("shop").status == "successful"
    assert cluster.state.tasks[task.id].live
    cluster.down(cluster.state.name_of_node(task.node_id))
    cluster.plan()
    assert [one.id for one in cluster.state.tasks.values() if one.one_off] == [task.id]
    owner = cluster.state.job_named("shop")
    assert owner is not None
    assert "which is down" in str(node_for(cluster.state, owner, "db", 0))


@pytest.mark.parametrize("body", [c.StopJob("shop"), c.DeleteJob("shop")])
def test_stopping_or_removing_the_job_stops_its_one_offs(body: c.Body) -> None:
    cluster = shop()
    task = start(cluster)
    cluster.do(body)
    assert cluster.state.tasks[task.id].desired is not Desired.RUN
    cluster.settle()
    assert bool(cluster.state.jobs) == isinstance(body, c.StopJob)


def test_job_runs_at_most_ten_one_offs_and_keeps_few_finished_ones() -> None:
    cluster = shop()
    for _ in range(3):
        tasks = [start(cluster) for _ in range(10)]
        refused = cluster.do(order(cluster))
        assert isinstance(refused, Rejected)
        assert refused.reason is RejectReason.LIMIT
        for task in tasks:
            cluster.report(task.id, "completed", exit_code=0, released=True)
    assert len(cluster.state.jobs) == 1 + 10 + 10


@pytest.mark.parametrize("kind", [OperationKind.MOVE, OperationKind.BACKUP])
def test_one_off_is_refused_during_a_volume_operation(kind: OperationKind) -> None:
    cluster = shop()
    assert not isinstance(operate(cluster, kind), Rejected)
    assert "in progress" in str(cluster.do(order(cluster)))


def test_move_is_refused_while_a_one_off_uses_the_volume() -> None:
    cluster = shop()
    task = start(cluster)
    assert task.name in str(operate(cluster, OperationKind.MOVE))


def test_plan_cannot_add_a_task_to_a_one_off() -> None:
    cluster = shop()
    task = start(cluster)
    tasks = dict(cluster.state.tasks)
    placement = c.GroupPlacement(task.job_id, version=1, group="db", slots=(2,), node_at=(0,))
    outcome = cluster.do(
        c.ApplyPlan(term=cluster.term, seed="s", nodes=(task.node_id,), placements=(placement,))
    )
    assert isinstance(outcome, PlanApplied)
    assert [refusal.code for refusal in outcome.refused] == ["job_changed"]
    assert dict(cluster.state.tasks) == tasks
