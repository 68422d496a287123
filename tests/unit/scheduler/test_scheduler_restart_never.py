"""Tests that a task with restart.policy = "never" is not started again after it exits."""

from typing import Any

import pytest

from cube.api.slots import slots_of_job
from cube.model import commands as c
from cube.model.deployment import DeploymentStatus
from cube.model.job import JobType, RestartCondition, RestartPolicy, UpdatePolicy
from cube.model.lifecycle import NodeStatus
from cube.scheduler.why.explain import explain
from tests.fakes.scheduler_cluster import Cluster
from tests.support.builders import group, job

NEVER = RestartPolicy(RestartCondition.NEVER)


def running_cluster(type_: JobType = JobType.SERVICE, **changes: Any) -> Cluster:
    """Return a cluster running one task that never restarts, alongside a regular group."""
    cluster = Cluster("a", "b")
    groups = {"once": group(restart=NEVER, **changes), "web": group()}
    cluster.submit(job("shop", groups, type=type_))
    cluster.settle()
    return cluster


@pytest.mark.parametrize("type_", [JobType.SERVICE, JobType.BATCH])
def test_failed_task_is_not_restarted_when_restart_policy_is_never(type_: JobType) -> None:
    cluster = running_cluster(type_)
    cluster.fail(cluster.live("shop", "once")[0], exit_code=3)
    cluster.roll(24 * 3_600_000)
    assert cluster.live("shop", "once") == {}
    assert len(cluster.live("shop", "web")) == 1
    found = cluster.state.job_named("shop")
    assert found is not None
    assert slots_of_job(cluster.state, found).groups["once"].failed == 1
    [explanation] = explain(cluster.state, cluster.now_ms, "shop")
    assert explanation.summary == "1 task failed and will not be restarted: exited (exit code 3)"
    cluster.do(c.RestartJob("shop"))
    cluster.settle()
    assert len(cluster.live("shop", "once")) == 1, "somebody asked for it"


def test_first_rollout_fails_as_soon_as_a_task_fails_if_the_restart_policy_is_never() -> None:
    cluster = running_cluster(update=UpdatePolicy(min_healthy_ms=10_000))
    cluster.fail(cluster.live("shop", "once")[0], exit_code=3)
    cluster.plan()
    deployment = cluster.deployment("shop")
    assert deployment.status is DeploymentStatus.FAILED
    assert deployment.message == "shop.once.0 failed: exited (exit code 3)"


def test_task_that_did_not_exit_by_itself_is_replaced_even_if_the_restart_policy_is_never() -> None:
    """Such a task was lost with its node, failed its health checks or never started."""
    cluster = running_cluster()
    task = cluster.live("shop", "once")[0]
    cluster.down(cluster.state.nodes[task.node_id].name, NodeStatus.DOWN)
    cluster.settle()
    assert len(cluster.live("shop", "once")) == 1
    task = cluster.live("shop", "once")[0]
    cluster.report(task.id, "failed", exit_code=143, reason="unhealthy", released=True)
    cluster.plan()
    cluster.now_ms += 10_000
    cluster.plan()
    task = cluster.live("shop", "once")[0]
    cluster.report(task.id, "failed", reason="image_missing", released=True)
    cluster.now_ms += 60_000
    cluster.plan()
    assert len(cluster.live("shop", "once")) == 1
