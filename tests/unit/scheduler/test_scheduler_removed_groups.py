"""Tests for removed groups, whose tasks stop once the job's new version is healthy."""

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

MIN_HEALTHY_MS = 10_000
CHECKS = (CheckSpec("up", CheckType.EXEC, command=("true",)),)


def checked_group(**changes: Any) -> GroupSpec:
    return group(
        **{"checks": CHECKS, "update": UpdatePolicy(min_healthy_ms=MIN_HEALTHY_MS)} | changes
    )


def shop(**groups: GroupSpec) -> JobSpec:
    return job("shop", groups)


def running(*nodes: str, **groups: GroupSpec) -> Cluster:
    cluster = Cluster(*nodes)
    cluster.submit(shop(**groups))
    cluster.roll()
    return cluster


def serving(cluster: Cluster, name: str) -> int:
    return sum(task.serving for task in cluster.live("shop", name).values())


def assert_replaced_one_by_one(cluster: Cluster) -> None:
    """Assert that three `front` tasks replace three `web` tasks while two tasks keep serving."""
    least = 3
    for _ in range(200):
        plan = cluster.plan()
        cluster.advance_tasks()
        least = min(least, serving(cluster, "web") + serving(cluster, "front"))
        if plan.command is None and plan.wake_at_ms is not None:
            cluster.now_ms = plan.wake_at_ms
    assert least == 2
    assert (serving(cluster, "web"), serving(cluster, "front")) == (0, 3)


def test_renamed_group_keeps_serving_under_its_old_name_until_the_new_tasks_are_healthy() -> None:
    cluster = running("a", "b", web=checked_group(count=3))
    cluster.submit(shop(front=checked_group(count=3)))
    cluster.settle()
    assert (serving(cluster, "web"), serving(cluster, "front")) == (3, 3), "not for long enough yet"
    cluster.roll()
    assert (serving(cluster, "web"), serving(cluster, "front")) == (0, 3)
    assert cluster.deployment("shop").status is DeploymentStatus.SUCCESSFUL


def test_removed_group_keeps_its_tasks_when_new_version_is_rolled_back() -> None:
    cluster = running("a", "b", web=checked_group(count=3))
    before = {task.id for task in cluster.live("shop", "web").values()}
    cluster.submit(shop(front=checked_group(count=3, command=("broken",))))
    cluster.roll()
    assert {task.id for task in cluster.live("shop", "web").values()} == before
    assert cluster.live("shop", "front") == {}
    found = cluster.state.job_named("shop")
    assert found is not None
    assert [deployment.status.value for deployment in found.deployments] == [
        "successful", "rolled_back", "successful",
    ]  # fmt: skip


def test_paused_rollout_keeps_the_removed_group_serving() -> None:
    cluster = running("a", "b", web=checked_group(count=2))
    policy = UpdatePolicy(min_healthy_ms=0, on_failure=OnUpdateFailure.PAUSE)
    cluster.submit(shop(front=checked_group(count=2, command=("broken",), update=policy)))
    cluster.roll(60_000)
    assert cluster.deployment("shop").status is DeploymentStatus.PAUSED
    assert serving(cluster, "web") == 2
    cluster.do(c.SteerDeployment("shop", 2, DeploymentAction.FAIL))
    cluster.roll()
    assert (serving(cluster, "web"), len(cluster.live("shop", "front"))) == (2, 0)


def test_removed_group_that_never_served_is_stopped_immediately() -> None:
    cluster = Cluster("a")
    cluster.submit(shop(web=checked_group()))
    cluster.plan()  # The task is placed but is not running yet.
    cluster.submit(shop(front=checked_group()))
    plan = cluster.plan()
    assert plan.command is not None
    assert [stop.reason for stop in plan.command.stops] == ["group_removed"]


def test_removed_group_stops_once_the_remaining_groups_are_healthy() -> None:
    cluster = running("a", "b", web=checked_group(), old=checked_group())
    cluster.submit(shop(web=checked_group(command=("new",))))
    cluster.settle()
    assert serving(cluster, "old") == 1
    cluster.roll()
    assert cluster.live("shop", "old") == {}


def test_stopping_a_job_also_stops_tasks_of_removed_groups() -> None:
    cluster = running("a", web=checked_group())
    cluster.submit(shop(front=checked_group()))
    cluster.plan()
    cluster.do(c.StopJob("shop"))
    cluster.settle()
    assert all(task.ended for task in cluster.state.tasks.values())


def unfinished_tasks(cluster: Cluster) -> dict[str, list[Task]]:
    found: dict[str, list[Task]] = {"web": [], "front": []}
    for task in cluster.state.tasks.values():
        if not task.ended:
            found[task.group].append(task)
    return found


DATA = (MountSpec(MountType.VOLUME, "/data", "data"),)


@pytest.mark.parametrize("changes", [{"mounts": DATA}, {"at_most_one": True}])
def test_renamed_group_that_is_a_singleton_or_has_a_volume_waits_for_old_tasks_to_stop(
    changes: dict[str, Any],
) -> None:
    cluster = running("a", "b", web=checked_group(**changes))
    cluster.submit(shop(front=checked_group(**changes)))
    for _ in range(20):
        cluster.plan()
        found = unfinished_tasks(cluster)
        assert not (found["web"] and found["front"])
        cluster.advance_tasks()
    cluster.roll()
    assert serving(cluster, "front") == 1


def test_renamed_group_with_a_shared_volume_runs_alongside_the_old_group() -> None:
    shared = (MountSpec(MountType.VOLUME, "/data", "data", shared=True),)
    cluster = running("a", web=checked_group(mounts=shared))
    cluster.submit(shop(front=checked_group(mounts=shared)))
    cluster.settle()
    assert (serving(cluster, "web"), serving(cluster, "front")) == (1, 1)


def test_removed_group_keeps_serving_if_it_already_shared_its_volume_with_a_remaining_group() -> (
    None
):
    cluster = running("a", web=checked_group(mounts=DATA), beside=checked_group(mounts=DATA))
    cluster.submit(shop(front=checked_group(), beside=checked_group(mounts=DATA)))
    cluster.settle()
    assert (serving(cluster, "web"), serving(cluster, "front")) == (1, 1)


def test_renamed_group_takes_over_fixed_host_port_one_task_at_a_time() -> None:
    ports = {"http": PortSpec(80, 80)}
    cluster = running("a", "b", "c", web=checked_group(count=3, ports=ports))
    cluster.submit(shop(front=checked_group(count=3, ports=ports)))
    assert_replaced_one_by_one(cluster)


def test_drain_deadline_stops_tasks_of_a_removed_group() -> None:
    cluster = running("a", "b", web=checked_group(count=2))
    cluster.submit(
        shop(
            front=checked_group(
                command=("slow",), count=2, update=UpdatePolicy(deadline_ms=3_600_000)
            )
        )
    )
    cluster.plan()
    cluster.do(c.SetDrain(cluster.node("a"), 60_000))
    cluster.plan()
    assert len(cluster.live("shop", "web")) == 2
    cluster.now_ms += 120_000
    cluster.plan()
    assert {
        cluster.state.nodes[task.node_id].name for task in cluster.live("shop", "web").values()
    } == {"b"}


@pytest.mark.parametrize("is_taken_back", [False, True])
def test_volume_taken_over_by_another_group_never_has_two_writers(is_taken_back: bool) -> None:
    cluster = running("a", web=checked_group(mounts=DATA), beside=checked_group())
    new = {"beside": checked_group(mounts=DATA)}
    if is_taken_back:
        new["broken"] = checked_group(command=("broken",))
    cluster.submit(shop(**new))
    for _ in range(20):
        cluster.plan()
        writers = [
            task
            for task in cluster.state.tasks.values()
            if not task.ended and (group_spec := cluster.state.group_of(task)) and group_spec.mounts
        ]
        assert len(writers) <= 1
        cluster.advance_tasks()
    cluster.roll()
    assert (serving(cluster, "web"), serving(cluster, "beside")) == (int(is_taken_back), 1)


@pytest.mark.parametrize("port", [PortSpec(80, 80), PortSpec(80, publish=80)])
@pytest.mark.parametrize("name", ["front", "beside"])
def test_removed_group_hands_over_its_port_in_a_single_node_cluster(
    port: PortSpec, name: str
) -> None:
    """The group that takes over the port may be new or may already exist."""
    ports = {"http": port}
    cluster = running("a", web=checked_group(ports=ports), beside=checked_group())
    cluster.submit(shop(**{"beside": checked_group(), name: checked_group(ports=ports)}))
    cluster.roll(60_000)
    assert cluster.deployment("shop").status is DeploymentStatus.SUCCESSFUL
    assert [task_port.host for task_port in cluster.live("shop", name)[0].ports] == [80]


# A node has 4000 millicores, so it cannot hold two of these tasks.
HALF = Resources(cpu_milli=2400)


def test_removed_group_frees_capacity_when_all_nodes_are_full() -> None:
    cluster = running("a", "b", "c", web=checked_group(count=3, resources=HALF))
    cluster.submit(shop(front=checked_group(count=3, resources=HALF)))
    assert_replaced_one_by_one(cluster)
    assert cluster.deployment("shop").status is DeploymentStatus.SUCCESSFUL


def test_choice_of_which_old_task_to_stop_for_a_renamed_group_is_deterministic() -> None:
    """The iteration order of the state's maps differs between processes."""
    size = Resources(3000, 64 << 20)
    names = [f"n{number:02}" for number in range(20)]
    cluster = running(*names, web=checked_group(count=20, resources=size))
    cluster.submit(shop(front=checked_group(resources=size)))
    plan = cluster.plan()
    assert plan.command is not None
    [stop] = plan.command.stops
    assert cluster.state.tasks[stop.task_id].node_id == cluster.node("n00")


def test_group_uses_the_capacity_freed_by_a_removed_group_to_scale_up() -> None:
    small = Resources(cpu_milli=1600)
    cluster = running("a", web=checked_group(resources=small), old=checked_group(resources=small))
    cluster.submit(shop(web=checked_group(count=2, resources=small)))
    cluster.roll()
    assert (serving(cluster, "web"), serving(cluster, "old")) == (2, 0)


def test_removed_group_keeps_running_if_stopping_it_frees_too_little_capacity() -> None:
    cluster = running("a", web=checked_group(resources=HALF))
    cluster.submit(shop(front=checked_group(resources=Resources(cpu_milli=64_000))))
    cluster.roll(60_000)
    assert serving(cluster, "web") == 1


def test_failing_rollout_stops_at_most_one_old_task_to_make_room_for_a_renamed_group() -> None:
    cluster = running("a", "b", "c", web=checked_group(count=3, resources=HALF))
    cluster.submit(shop(front=checked_group(count=3, resources=HALF, command=("broken",))))
    for _ in range(20):
        cluster.plan()
        cluster.advance_tasks()
        assert serving(cluster, "web") >= 2
    cluster.roll()
    assert serving(cluster, "web") == 3
