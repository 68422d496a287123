"""Tests that an update stops nothing until the nodes have pulled its images."""

from __future__ import annotations

from typing import Any

import msgspec
import pytest

from cube.manager.simulation import Simulation
from cube.model import commands as c
from cube.model.deployment import DeploymentAction, DeploymentStatus
from cube.model.job import DockerOptions, DriverName, GroupSpec, OnUpdateFailure, UpdatePolicy
from cube.model.task import Task
from cube.scheduler.why.explain import explain
from tests.fakes.scheduler_cluster import Cluster
from tests.support.builders import group, job

DIGEST = f"sha256:{'a' * 64}"
MISSING: dict[str, Any] = {"code": "image_missing", "message": "cannot pull app:2: not found"}


def app(image: str, **changes: Any) -> GroupSpec:
    return group(driver=DriverName.DOCKER, image=image, **changes)


def updating(old: GroupSpec, new: GroupSpec, *nodes: str) -> tuple[Cluster, list[Task]]:
    """Return a cluster whose nodes do not finish their pulls, and the tasks of the old version."""
    cluster = Cluster(*(nodes or ("a",)))
    cluster.submit(job("web", {"g": old}))
    cluster.roll()
    tasks, cluster.pulls = list(cluster.live("web").values()), False
    cluster.submit(job("web", {"g": new}))
    cluster.settle()
    return cluster, tasks


def pulled(cluster: Cluster, task: Task, version: int = 2, **result: str) -> None:
    cluster.do(c.ReportImage(task.node_id, task.job_id, task.group, version, **result))
    cluster.settle()


def are_running(cluster: Cluster, tasks: list[Task]) -> bool:
    return all(
        task.id in cluster.state.tasks and cluster.state.tasks[task.id].live for task in tasks
    )


@pytest.mark.parametrize("changes", [{}, {"count": 2}, {"everywhere": True}])
def test_update_stops_nothing_until_every_node_has_the_image(changes: dict[str, Any]) -> None:
    cluster, old = updating(app("app:1", **changes), app("app:2", **changes), "a", "b")
    for task in old:
        assert are_running(cluster, old)
        pulled(cluster, task)
    cluster.roll()
    assert cluster.deployment().status is DeploymentStatus.SUCCESSFUL
    assert {(task.version, task.node_id) for task in cluster.live("web").values()} == {
        (2, task.node_id) for task in old
    }


@pytest.mark.parametrize(("pull", "waits"), [("missing", False), ("always", True)])
def test_update_with_the_same_image_waits_only_if_it_always_pulls(pull: str, waits: bool) -> None:
    docker = DockerOptions(pull=pull)
    cluster, old = updating(app("app", docker=docker), app("app", docker=docker, command=("two",)))
    assert are_running(cluster, old) is waits


def test_pull_pins_the_version_to_its_digest() -> None:
    cluster, [old] = updating(app("app:1"), app("app:2"))
    pulled(cluster, old, digest=DIGEST)
    assert cluster.state.digest_for(cluster.live("web")[0]) == DIGEST


def test_replacement_goes_to_the_node_that_pulled_although_another_is_emptier() -> None:
    cluster = Cluster("a", "b")
    [old] = cluster.running(job("web", {"g": app("app:1")}), "b")
    cluster.running(job("other"), "b")
    cluster.roll()
    cluster.submit(job("web", {"g": app("app:2")}))
    cluster.roll()
    assert not are_running(cluster, [old])
    assert cluster.where("web") == {0: "b"}


def test_failed_pull_rolls_back_without_restarting_any_group() -> None:
    cluster = Cluster("a")
    cluster.submit(job("web", {"g": app("app:1"), "h": group()}))
    cluster.roll()
    old, cluster.pulls = list(cluster.state.tasks.values()), False
    cluster.submit(job("web", {"g": app("app:2"), "h": group(command=("two",))}))
    cluster.settle()
    pulled(cluster, cluster.live("web")[0], **MISSING)
    cluster.roll()
    failed = cluster.state.jobs[old[0].job_id].deployments[-2]
    assert failed.status is DeploymentStatus.ROLLED_BACK
    assert failed.message.startswith("web.g.0 was left running on a: cannot pull app:2: not found")
    assert are_running(cluster, old)
    assert len(cluster.state.tasks) == len(old)


def test_resumed_rollout_ignores_the_pull_failure_that_paused_it() -> None:
    update = UpdatePolicy(on_failure=OnUpdateFailure.PAUSE)
    cluster, [old] = updating(app("app:1"), app("app:2", update=update))
    pulled(cluster, old, **MISSING)
    assert cluster.deployment().status is DeploymentStatus.PAUSED
    cluster.now_ms += 1000
    cluster.do(c.SteerDeployment("web", 2, DeploymentAction.RESUME))
    cluster.settle()
    assert cluster.deployment().status is DeploymentStatus.RUNNING


def test_slow_pull_is_explained_and_does_not_count_against_the_deadline() -> None:
    update = UpdatePolicy(deadline_ms=60_000)
    cluster, [old] = updating(app("app:1"), app("app:2", update=update))
    cluster.now_ms += 900_000
    cluster.settle()
    [found] = explain(cluster.state, cluster.now_ms, "web")
    assert found.summary == "pulling app:2 on a; the old version keeps running meanwhile"
    pulled(cluster, old)
    cluster.roll()
    assert cluster.deployment().version == 2
    assert cluster.deployment().status is DeploymentStatus.SUCCESSFUL


def test_pull_for_a_superseded_version_does_not_count_for_the_next() -> None:
    cluster, [old] = updating(app("app:1"), app("app:2"))
    cluster.do(c.ReportImage(old.node_id, old.job_id, "g", 2))
    cluster.submit(job("web", {"g": app("app:3")}))
    pulled(cluster, old, 2)
    assert are_running(cluster, [old])
    pulled(cluster, old, 3)
    assert cluster.live("web")[0].version == 3


def test_update_continues_when_a_node_dies_while_it_pulls() -> None:
    cluster, old = updating(app("app:1", count=2), app("app:2", count=2), "a", "b")
    pulled(cluster, old[0])
    cluster.down(cluster.state.name_of_node(old[1].node_id))
    cluster.roll()
    assert [task.version for task in cluster.live("web").values()] == [2, 2]


def test_update_does_not_wait_for_a_pull_below_feature_level_5() -> None:
    cluster, old = updating(app("app:1"), app("app:2"))
    cluster.state = msgspec.structs.replace(cluster.state, level=4)
    cluster.change_leader()
    cluster.settle()
    assert not are_running(cluster, old)


def test_dry_run_assumes_that_pulls_succeed() -> None:
    cluster, [old] = updating(app("app:1"), app("app:2"))
    simulation = Simulation(cluster.state, cluster.now_ms)
    simulation.run([old.job_id])
    assert [task.version for task in simulation.state.tasks.values() if task.live] == [2]
