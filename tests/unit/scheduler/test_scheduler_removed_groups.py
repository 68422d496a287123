"""Tasks of a group that the job's newest version does not have stop once that version is healthy."""

from __future__ import annotations

from typing import Any

import pytest

from cube.model import commands as c
from cube.model.deployment import DeploymentAction, DeploymentStatus
from cube.model.job import (
    CheckSpec,
    CheckType,
    GroupSpec,
    JobSpec,
    MountSpec,
    MountType,
    OnUpdateFailure,
    PortSpec,
    UpdatePolicy,
)
from cube.model.resources import Resources
from cube.model.task import Task
from tests.fakes.scheduler_cluster import Cluster
from tests.support.builders import group, job

SETTLES_MS = 10_000
CHECKS = (CheckSpec("up", CheckType.EXEC, command=("true",)),)


def its(**changes: Any) -> GroupSpec:
    return group(**{"checks": CHECKS, "update": UpdatePolicy(min_healthy_ms=SETTLES_MS)} | changes)


def shop(**groups: GroupSpec) -> JobSpec:
    return job("shop", groups)


def running(*nodes: str, **groups: GroupSpec) -> Cluster:
    cluster = Cluster(*nodes)
    cluster.submit(shop(**groups))
    cluster.roll()
    return cluster


def serving(cluster: Cluster, name: str) -> int:
    return sum(task.serving for task in cluster.live("shop", name).values())


def check_one_by_one(cluster: Cluster) -> None:
    """Three tasks of `front` take the place of three of `web`, and two serve at any time."""
    least = 3
    for _ in range(200):
        plan = cluster.plan()
        cluster.obey()
        least = min(least, serving(cluster, "web") + serving(cluster, "front"))
        if plan.command is None and plan.wake_at_ms is not None:
            cluster.now_ms = plan.wake_at_ms
    assert least == 2
    assert (serving(cluster, "web"), serving(cluster, "front")) == (0, 3)


def test_a_renamed_group_serves_until_the_new_one_is_healthy() -> None:
    cluster = running("a", "b", web=its(count=3))
    cluster.submit(shop(front=its(count=3)))
    cluster.settle()
    assert (serving(cluster, "web"), serving(cluster, "front")) == (3, 3), "not for long enough yet"
    cluster.roll()
    assert (serving(cluster, "web"), serving(cluster, "front")) == (0, 3)
    assert cluster.deployment("shop").status is DeploymentStatus.SUCCESSFUL


def test_it_comes_back_when_the_new_one_fails_and_never_stopped() -> None:
    cluster = running("a", "b", web=its(count=3))
    before = {task.id for task in cluster.live("shop", "web").values()}
    cluster.submit(shop(front=its(count=3, command=("broken",))))
    cluster.roll()
    assert {task.id for task in cluster.live("shop", "web").values()} == before
    assert cluster.live("shop", "front") == {}
    found = cluster.state.job_named("shop")
    assert found is not None
    assert [one.status.value for one in found.deployments] == [
        "successful", "rolled_back", "successful",
    ]  # fmt: skip


def test_a_rollout_that_is_paused_keeps_both() -> None:
    cluster = running("a", "b", web=its(count=2))
    policy = UpdatePolicy(min_healthy_ms=0, on_failure=OnUpdateFailure.PAUSE)
    cluster.submit(shop(front=its(count=2, command=("broken",), update=policy)))
    cluster.roll(60_000)
    assert cluster.deployment("shop").status is DeploymentStatus.PAUSED
    assert serving(cluster, "web") == 2
    cluster.do(c.SteerDeployment("shop", 2, DeploymentAction.FAIL))
    cluster.roll()
    assert (serving(cluster, "web"), len(cluster.live("shop", "front"))) == (2, 0)


def test_what_never_served_is_not_waited_for() -> None:
    cluster = Cluster("a")
    cluster.submit(shop(web=its()))
    cluster.plan()  # placed, and not running yet
    cluster.submit(shop(front=its()))
    plan = cluster.plan()
    assert plan.command is not None
    assert [stop.reason for stop in plan.command.stops] == ["group_removed"]


def test_a_group_that_is_only_removed_goes_when_the_others_are_healthy() -> None:
    cluster = running("a", "b", web=its(), old=its())
    cluster.submit(shop(web=its(command=("new",))))
    cluster.settle()
    assert serving(cluster, "old") == 1
    cluster.roll()
    assert cluster.live("shop", "old") == {}


def test_a_job_that_is_stopped_or_removed_keeps_nothing() -> None:
    cluster = running("a", web=its())
    cluster.submit(shop(front=its()))
    cluster.plan()
    cluster.do(c.StopJob("shop"))
    cluster.settle()
    assert all(task.ended for task in cluster.state.tasks.values())


def unended(cluster: Cluster) -> dict[str, list[Task]]:
    found: dict[str, list[Task]] = {"web": [], "front": []}
    for task in cluster.state.tasks.values():
        if not task.ended:
            found[task.group].append(task)
    return found


DATA = (MountSpec(MountType.VOLUME, "/data", "data"),)


@pytest.mark.parametrize("changes", [{"mounts": DATA}, {"at_most_one": True}])
def test_two_that_must_not_run_side_by_side_do_not(changes: dict[str, Any]) -> None:
    cluster = running("a", "b", web=its(**changes))
    cluster.submit(shop(front=its(**changes)))
    for _ in range(20):
        cluster.plan()
        found = unended(cluster)
        assert not (found["web"] and found["front"])
        cluster.obey()
    cluster.roll()
    assert serving(cluster, "front") == 1


def test_a_shared_volume_was_meant_for_several() -> None:
    shared = (MountSpec(MountType.VOLUME, "/data", "data", shared=True),)
    cluster = running("a", web=its(mounts=shared))
    cluster.submit(shop(front=its(mounts=shared)))
    cluster.settle()
    assert (serving(cluster, "web"), serving(cluster, "front")) == (1, 1)


def test_groups_that_had_one_volume_together_do_not_wait_for_each_other() -> None:
    cluster = running("a", web=its(mounts=DATA), beside=its(mounts=DATA))
    cluster.submit(shop(front=its(), beside=its(mounts=DATA)))
    cluster.settle()
    assert (serving(cluster, "web"), serving(cluster, "front")) == (1, 1)


def test_a_fixed_host_port_changes_hands_one_by_one() -> None:
    ports = {"http": PortSpec(80, 80)}
    cluster = running("a", "b", "c", web=its(count=3, ports=ports))
    cluster.submit(shop(front=its(count=3, ports=ports)))
    check_one_by_one(cluster)


def test_a_draining_node_does_not_wait_for_ever() -> None:
    cluster = running("a", "b", web=its(count=2))
    cluster.submit(
        shop(front=its(command=("slow",), count=2, update=UpdatePolicy(deadline_ms=3_600_000)))
    )
    cluster.plan()
    cluster.do(c.SetDrain(cluster.node("a"), 60_000))
    cluster.plan()
    assert len(cluster.live("shop", "web")) == 2
    cluster.now_ms += 120_000
    cluster.plan()
    assert {
        cluster.state.nodes[one.node_id].name for one in cluster.live("shop", "web").values()
    } == {"b"}


@pytest.mark.parametrize("is_taken_back", [False, True])
def test_a_volume_that_a_group_takes_over_has_one_writer(is_taken_back: bool) -> None:
    cluster = running("a", web=its(mounts=DATA), beside=its())
    new = {"beside": its(mounts=DATA)}
    if is_taken_back:
        new["broken"] = its(command=("broken",))
    cluster.submit(shop(**new))
    for _ in range(20):
        cluster.plan()
        writers = [
            task
            for task in cluster.state.tasks.values()
            if not task.ended and (made := cluster.state.group_of(task)) and made.mounts
        ]
        assert len(writers) <= 1
        cluster.obey()
    cluster.roll()
    assert (serving(cluster, "web"), serving(cluster, "beside")) == (int(is_taken_back), 1)


@pytest.mark.parametrize("port", [PortSpec(80, 80), PortSpec(80, publish=80)])
@pytest.mark.parametrize("name", ["front", "beside"])
def test_a_port_is_handed_over_on_the_only_node(port: PortSpec, name: str) -> None:
    """To a group that is new, and to one that was there before."""
    ports = {"http": port}
    cluster = running("a", web=its(ports=ports), beside=its())
    cluster.submit(shop(**{"beside": its(), name: its(ports=ports)}))
    cluster.roll(60_000)
    assert cluster.deployment("shop").status is DeploymentStatus.SUCCESSFUL
    assert [one.host for one in cluster.live("shop", name)[0].ports] == [80]


HALF = Resources(cpu_milli=2400)  # of a node's 4000: two have no room side by side


def test_old_tasks_make_room_where_no_node_has_any() -> None:
    cluster = running("a", "b", "c", web=its(count=3, resources=HALF))
    cluster.submit(shop(front=its(count=3, resources=HALF)))
    check_one_by_one(cluster)
    assert cluster.deployment("shop").status is DeploymentStatus.SUCCESSFUL


def test_of_nodes_that_are_alike_the_same_one_makes_room_on_whichever_host_leads() -> None:
    """The order of the state's maps differs from process to process."""
    size = Resources(3000, 64 << 20)
    names = [f"n{number:02}" for number in range(20)]
    cluster = running(*names, web=its(count=20, resources=size))
    cluster.submit(shop(front=its(resources=size)))
    plan = cluster.plan()
    assert plan.command is not None
    [stop] = plan.command.stops
    assert cluster.state.tasks[stop.task_id].node_id == cluster.node("n00")


def test_a_group_grows_into_the_room_of_one_that_is_removed() -> None:
    small = Resources(cpu_milli=1600)
    cluster = running("a", web=its(resources=small), old=its(resources=small))
    cluster.submit(shop(web=its(count=2, resources=small)))
    cluster.roll()
    assert (serving(cluster, "web"), serving(cluster, "old")) == (2, 0)


def test_old_tasks_stay_where_the_new_ones_would_have_no_room_without_them_either() -> None:
    cluster = running("a", web=its(resources=HALF))
    cluster.submit(shop(front=its(resources=Resources(cpu_milli=64_000))))
    cluster.roll(60_000)
    assert serving(cluster, "web") == 1


def test_one_old_task_makes_room_while_the_new_version_fails() -> None:
    cluster = running("a", "b", "c", web=its(count=3, resources=HALF))
    cluster.submit(shop(front=its(count=3, resources=HALF, command=("broken",))))
    for _ in range(20):
        cluster.plan()
        cluster.obey()
        assert serving(cluster, "web") >= 2
    cluster.roll()
    assert serving(cluster, "web") == 3
