"""Tests that no task is stopped until the node of its replacement has pulled the image."""

from typing import Any

import pytest

from cube.manager.simulation import Simulation
from cube.model import commands as c
from cube.model.deployment import DeploymentAction, DeploymentStatus
from cube.model.job import (
    Constraint,
    DockerOptions,
    GroupSpec,
    MountSpec,
    MountType,
    OnUpdateFailure,
    Operator,
    Placement,
    PortSpec,
    UpdatePolicy,
)
from cube.model.lifecycle import NodeStatus
from cube.model.next_images import wanted_pull
from cube.model.reasons import StopReason
from cube.model.resources import Resources
from cube.model.task import Task
from cube.scheduler.pulls import RETRY_MS
from cube.scheduler.why.explain import explain
from tests.fakes.scheduler_cluster import Cluster
from tests.support.builders import GIB, group, job
from tests.support.scheduler.pulls import DEADLINE_MS, answer, app, are_running, drain_a, summaries

DIGEST = f"sha256:{'a' * 64}"
MISSING: dict[str, Any] = {"code": "image_missing", "message": "cannot pull app:2: not found"}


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


@pytest.mark.parametrize(("pull", "step"), [("missing", "checking "), ("always", "pulling app ")])
def test_update_with_the_same_image_waits_until_the_node_confirms_it(pull: str, step: str) -> None:
    docker = DockerOptions(pull=pull)
    cluster, old = updating(app("app", docker=docker), app("app", docker=docker, command=("two",)))
    assert are_running(cluster, old)
    assert summaries(cluster)[0].startswith(step)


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
    assert found.summary == "pulling app:2 on a; the old version keeps running in the meantime"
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


def test_dry_run_assumes_that_pulls_succeed() -> None:
    cluster, [old] = updating(app("app:1"), app("app:2"))
    simulation = Simulation(cluster.state, cluster.now_ms)
    simulation.run([old.job_id])
    assert [task.version for task in simulation.state.tasks.values() if task.live] == [2]


@pytest.mark.parametrize("command", [c.RestartJob("web"), c.RollBackJob("web")], ids=repr)
def test_restart_and_rollback_wait_for_the_pull(command: c.Body) -> None:
    docker = DockerOptions(pull="always")
    cluster, _ = updating(app("app:1", docker=docker), app("app:2", docker=docker))
    cluster.pulls = True
    cluster.roll()
    old, cluster.pulls = cluster.live("web")[0], False
    cluster.do(command)
    cluster.settle()
    assert are_running(cluster, [old])
    pulled(cluster, old, 3)
    assert cluster.live("web")[0].version == 3


def test_update_that_keeps_the_image_stays_on_the_node_that_has_it() -> None:
    cluster = Cluster("a", "b")
    cluster.running(job("web", {"g": app("app")}), "b")
    cluster.running(job("other"), "b")
    cluster.roll()
    cluster.submit(job("web", {"g": app("app", command=("two",))}))
    cluster.roll()
    assert (cluster.live("web")[0].version, cluster.where("web")) == (2, {0: "b"})


# Replacements on another node or in another group

NOT_ON_A = Placement(constraints=(Constraint("node.name", Operator.NE, "a"),))


def running_on_a(spec: GroupSpec) -> tuple[Cluster, Task]:
    """Return a cluster whose nodes do not finish their pulls, and its only task."""
    cluster = Cluster("a", "b", "c")
    cluster.running(job("web", {"g": spec}), "a")
    cluster.roll()
    cluster.pulls = False
    return cluster, cluster.live("web")[0]


def pulling_node(cluster: Cluster, task: Task) -> str:
    pull = wanted_pull(cluster.state, cluster.state.tasks[task.id])
    return "" if pull is None else cluster.state.name_of_node(pull.node_id)


@pytest.mark.parametrize("image", ["app:1", "app:2"])
@pytest.mark.parametrize("cause", ["drain", "constraint"])
def test_task_that_changes_nodes_runs_until_the_new_node_has_the_image(
    cause: str, image: str
) -> None:
    cluster, old = running_on_a(app("app:1"))
    placement = NOT_ON_A if cause == "constraint" else Placement()
    cluster.submit(job("web", {"g": app(image, placement=placement)}))
    if cause == "drain":
        drain_a(cluster)
    cluster.settle()
    if pulling_node(cluster, old) == "a":
        answer(cluster, old)
    target = pulling_node(cluster, old)
    assert f"pulling {image} on {target}; " in summaries(cluster)[0]
    cluster.running(job("other"), target)  # the other node is now the emptier one
    cluster.change_leader()
    assert answer(cluster, old) == target
    cluster.roll()
    assert cluster.where("web") == {0: target}
    assert cluster.deployment().status is DeploymentStatus.SUCCESSFUL


def test_update_that_outgrows_its_node_waits_for_a_pull_on_another() -> None:
    cluster, old = running_on_a(app("app:1"))
    cluster.running(job("other", {"g": group(resources=Resources(100, 6 * GIB))}), "a")
    cluster.submit(job("web", {"g": app("app:1", resources=Resources(100, 4 * GIB))}))
    cluster.settle()
    target = answer(cluster, old)
    assert cluster.where("web") == {0: target}


def test_drain_tries_every_node_explains_the_failure_and_ends_at_its_deadline() -> None:
    cluster, old = running_on_a(app("app:2"))
    drain_a(cluster)
    first, second = answer(cluster, old, **MISSING), answer(cluster, old, **MISSING)
    assert {first, second} == {"b", "c"}
    assert summaries(cluster) == [
        f"web.g.0 keeps running until the drain's deadline; on {second}: {MISSING['message']}"
    ]
    assert not pulling_node(cluster, old)
    cluster.roll(2 * RETRY_MS)
    assert pulling_node(cluster, old)
    cluster.now_ms += DEADLINE_MS
    cluster.plan()
    assert cluster.state.tasks[old.id].stop_reason is StopReason.DRAIN_DEADLINE
    assert not cluster.state.pulling


def test_drain_asks_another_node_when_the_one_that_pulls_dies() -> None:
    cluster, old = running_on_a(app("app:1"))
    drain_a(cluster)
    first = pulling_node(cluster, old)
    cluster.down(first)
    cluster.settle()
    assert {first, answer(cluster, old)} == {"b", "c"}


def test_drain_spreads_the_pulls_of_several_jobs() -> None:
    cluster, old = running_on_a(app("app:1"))
    [other] = cluster.running(job("other", {"g": app("app:1")}), "a")
    cluster.roll()
    drain_a(cluster)
    assert {pulling_node(cluster, old), pulling_node(cluster, other)} == {"b", "c"}


def test_drain_keeps_a_sidecar_running_while_its_partner_waits() -> None:
    cluster = Cluster("a", "b")
    sidecar = app("side", docker=DockerOptions(network_mode="group:g"))
    cluster.down("b")
    cluster.submit(job("web", {"g": app("app:1"), "h": sidecar}))
    cluster.roll()
    cluster.down("b", NodeStatus.READY)
    old, cluster.pulls = [cluster.live("web", name)[0] for name in "gh"], False
    drain_a(cluster)
    assert are_running(cluster, old)
    answer(cluster, old[0])
    assert cluster.live("web", "h")[0].node_id == cluster.node("b")


def test_update_after_a_cancelled_drain_pulls_on_the_own_node() -> None:
    cluster, old = running_on_a(app("app:1"))
    drain_a(cluster)
    cluster.do(c.SetDrain(old.node_id, None))
    cluster.submit(job("web", {"g": app("app:2")}))
    cluster.settle()
    assert answer(cluster, old) == "a"
    assert (cluster.live("web")[0].version, cluster.where("web")) == (2, {0: "a"})


def test_new_constraint_is_rolled_back_if_no_node_can_pull() -> None:
    cluster, old = running_on_a(app("app:1"))
    cluster.submit(job("web", {"g": app("app:2", placement=NOT_ON_A)}))
    cluster.settle()
    answer(cluster, old, **MISSING)
    answer(cluster, old, **MISSING)
    cluster.roll()
    failed = cluster.state.jobs[old.job_id].deployments[-2]
    assert failed.message.startswith("web.g.0 was left running on a: cannot pull app:2")
    assert are_running(cluster, [old])


@pytest.mark.parametrize("fails", [False, True])
@pytest.mark.parametrize(
    "shared",
    [
        {"ports": {"http": PortSpec(host=8080)}},
        {"mounts": (MountSpec(MountType.VOLUME, "/data", "data"),)},
        {"at_most_one": True},
        {"resources": Resources(100, 6 * GIB)},
    ],
    ids=lambda shared: next(iter(shared)),
)
def test_renamed_group_runs_until_its_successor_has_the_image(
    shared: dict[str, Any], fails: bool
) -> None:
    cluster = Cluster("a")
    cluster.submit(job("web", {"g": app("app:1", **shared)}))
    cluster.roll()
    old, cluster.pulls = cluster.live("web")[0], False
    cluster.submit(job("web", {"h": app("app:2", **shared)}))
    cluster.roll(900_000)  # longer than the update's deadline
    assert "pulling app:2 on a; web.g.0 keeps running in the meantime" in summaries(cluster)
    answer(cluster, old, **(MISSING if fails else {}))
    cluster.roll()
    assert are_running(cluster, [old]) is fails
    assert len(cluster.live("web", "h")) == (not fails)


def test_dry_run_of_a_drain_assumes_that_pulls_succeed() -> None:
    cluster, old = running_on_a(app("app:1"))
    simulation = Simulation(cluster.state, cluster.now_ms)
    simulation.do(c.SetDrain(old.node_id, DEADLINE_MS))
    simulation.run([old.job_id])
    [new] = [task for task in simulation.state.tasks.values() if task.live]
    assert new.node_id != old.node_id
    assert simulation.now_ms == cluster.now_ms
