"""Tests that a rollout's deadline applies to new tasks and excludes time spent in expected waits."""

from typing import Any

import pytest

from cube.model import commands as c
from cube.model.deployment import DeploymentStatus
from cube.model.job import (
    CheckSpec,
    CheckType,
    DockerOptions,
    Hook,
    MountSpec,
    MountType,
    PortSpec,
    RestartCondition,
    RestartPolicy,
    UpdateOrder,
    UpdatePolicy,
)
from cube.model.lifecycle import Health
from cube.model.task import Task
from tests.fakes.scheduler_cluster import Cluster, web
from tests.support.builders import group, job

DEADLINE_MS = 10_000
UPDATE = UpdatePolicy(min_healthy_ms=1_000, deadline_ms=DEADLINE_MS)


def cluster_during_update(**changes: Any) -> Cluster:
    """Return a cluster in which version 2 of the two-task job "web" has just been submitted."""
    cluster = Cluster("a", "b")
    cluster.submit(web(2, **({"update": UPDATE} | changes)))
    cluster.roll()
    assert cluster.deployment().status is DeploymentStatus.SUCCESSFUL
    cluster.submit(web(2, **({"update": UPDATE} | changes), command=("two",)))
    cluster.plan()
    return cluster


def pass_ms(cluster: Cluster, ms: int) -> None:
    """Advance the clock and make a plan every second, as would happen in a cluster with other jobs."""
    for _ in range(ms // 1_000):
        cluster.now_ms += 1_000
        cluster.plan()


def stopping_tasks(cluster: Cluster) -> list[Task]:
    return [task for task in cluster.state.tasks.values() if not (task.ended or task.live)]


def starting_task(cluster: Cluster) -> Task:
    [task] = [task for task in cluster.state.tasks.values() if task.live and not task.serving]
    return task


def test_stop_timeout_of_old_task_does_not_count_towards_rollout_deadline() -> None:
    cluster = cluster_during_update(stop_timeout_ms=60_000)
    for _ in range(2):
        [old] = stopping_tasks(cluster)
        cluster.report(old.id, "stopping")
        pass_ms(cluster, 50_000)
        cluster.report(old.id, "completed", released=True)
        cluster.plan()
        pass_ms(cluster, DEADLINE_MS - 1_000)
        cluster.advance_task(starting_task(cluster))
        pass_ms(cluster, 2_000)
    assert cluster.deployment().version == 2
    assert cluster.deployment().status is DeploymentStatus.SUCCESSFUL


def test_rollout_fails_when_an_old_task_never_stops() -> None:
    cluster = cluster_during_update(stop_timeout_ms=60_000)
    [old] = stopping_tasks(cluster)
    cluster.report(old.id, "stopping")
    # for its requests, for a handover, and then for its exit
    pass_ms(cluster, 60_000 + 5_000 + 60_000 + DEADLINE_MS - 1_000)
    assert cluster.deployment().version == 2
    pass_ms(cluster, 1_000)
    assert cluster.deployment().rolls_back == 2


def test_rollout_deadline_is_measured_from_the_start_of_the_new_task() -> None:
    cluster = cluster_during_update(stop_timeout_ms=60_000)
    pass_ms(cluster, DEADLINE_MS - 1_000)
    cluster.advance_tasks()
    cluster.plan()
    new = starting_task(cluster)
    cluster.report(new.id, "running", health=Health.UNKNOWN)
    pass_ms(cluster, DEADLINE_MS - 1_000)
    assert cluster.deployment().version == 2


def test_restarts_of_a_never_healthy_task_do_not_extend_the_rollout_deadline() -> None:
    check = CheckSpec("c", CheckType.TCP, "http")
    cluster = cluster_during_update(ports={"http": PortSpec(80)}, checks=(check,))
    cluster.advance_tasks()
    cluster.plan()
    new = starting_task(cluster)
    for attempt in range(1, 10):
        cluster.report(new.id, "running", attempt, health=Health.UNKNOWN)
        pass_ms(cluster, 2_000)
        if cluster.deployment().version > 2:
            break
        cluster.report(new.id, "pending", attempt + 1, message="unhealthy; restarting")
    assert cluster.deployment().rolls_back == 2
    assert attempt <= 6


def test_rollout_waits_for_a_slow_image_pull_but_not_a_failing_one() -> None:
    for reason, version in (("", 2), ("pull_failed", 3)):
        cluster = cluster_during_update(
            update=UpdatePolicy(order=UpdateOrder.START_FIRST, deadline_ms=60_000)
        )
        cluster.report(starting_task(cluster).id, "preparing", reason=reason)
        pass_ms(cluster, 900_000)
        assert cluster.deployment().version == version


def test_rollout_does_not_time_out_while_waiting_for_a_one_shot_group_to_finish() -> None:
    until_done = RestartPolicy(policy=RestartCondition.ON_FAILURE)
    once = group(one_shot=True, update=UPDATE, restart=until_done)
    for command in ("one", "two"):  # Test the first version of the job, and then an update.
        cluster = Cluster("a")
        both = {"migrate": once, "g": group(depends_on=("migrate",), update=UPDATE)}
        if command == "two":
            cluster.submit(job("web", {"g": group(update=UPDATE)}))
            cluster.roll()
            both["g"] = group(depends_on=("migrate",), update=UPDATE, command=("two",))
        cluster.submit(job("web", both))
        cluster.plan()
        [migration] = [task for task in cluster.state.tasks.values() if task.group == "migrate"]
        cluster.report(migration.id, "running")
        pass_ms(cluster, 600_000)
        assert cluster.deployment().status is DeploymentStatus.RUNNING
        cluster.report(migration.id, "completed", exit_code=0, released=True)
        cluster.roll()
        assert cluster.deployment().status is DeploymentStatus.SUCCESSFUL
        assert cluster.deployment().version == (1 if command == "one" else 2)


def test_update_is_not_rolled_back_while_it_waits_for_another_job() -> None:
    cluster = Cluster("a")
    cluster.submit(job("db"))
    cluster.submit(web(1, depends_on=("db/g",), update=UPDATE))
    cluster.roll()
    cluster.submit(job("db", {"g": group(command=("slow",))}))
    cluster.plan()
    cluster.submit(web(1, depends_on=("db/g",), update=UPDATE, command=("two",)))
    for task in stopping_tasks(cluster):
        cluster.advance_task(task)
    cluster.plan()
    pass_ms(cluster, 120_000)
    assert cluster.deployment().version == 2
    cluster.roll()
    assert cluster.deployment().version == 2
    assert cluster.deployment().status is DeploymentStatus.SUCCESSFUL


DATA = (MountSpec(MountType.VOLUME, "/data", "data"),)


@pytest.mark.parametrize("is_update", [False, True])
@pytest.mark.parametrize("shared", [{"mounts": DATA}, {"at_most_one": True}])
def test_rollout_deadline_allows_time_for_the_task_of_a_deleted_job_to_stop(
    shared: dict[str, Any], is_update: bool
) -> None:
    """Once the old task has stopped, the new task gets its full deadline, even though the old
    task's record has been removed.
    """
    for ends in (True, False):
        cluster = Cluster("a")
        cluster.submit(web(1, stop_timeout_ms=60_000, update=UPDATE, **shared))
        cluster.roll()
        cluster.do(c.DeleteJob("web"))
        [old] = stopping_tasks(cluster)
        if is_update:
            cluster.submit(web(0, update=UPDATE))
            cluster.plan()
        cluster.submit(web(1, update=UPDATE, command=("two",), **shared))
        cluster.plan()
        cluster.report(old.id, "stopping")
        pass_ms(cluster, 60_000 + DEADLINE_MS - 2_000)
        assert cluster.deployment().status is DeploymentStatus.RUNNING
        if ends:
            cluster.report(old.id, "completed", released=True)
            cluster.plan()
            pass_ms(cluster, DEADLINE_MS - 1_000)
            cluster.roll()
            assert cluster.deployment().status is DeploymentStatus.SUCCESSFUL
        else:
            pass_ms(cluster, 2_000)
            newest = cluster.deployment()
            assert newest.rolls_back if is_update else newest.status is DeploymentStatus.FAILED


def test_waiting_for_a_lease_to_expire_does_not_fail_the_rollout() -> None:
    cluster = Cluster("a", "b")
    lasting = {"at_most_one": True, "lost_after_ms": 60_000, "update": UPDATE}
    cluster.submit(web(1, **lasting))
    cluster.roll()
    [name] = cluster.where("web").values()
    cluster.down(name)
    cluster.submit(web(1, **lasting, command=("two",)))
    pass_ms(cluster, 70_000)
    assert cluster.live("web") == {}
    cluster.roll()
    assert cluster.deployment().version == 2
    assert cluster.deployment().status is DeploymentStatus.SUCCESSFUL


def test_missed_deadline_names_unfinished_post_start_hooks() -> None:
    cluster = Cluster("a")
    cluster.submit(web(1, update=UPDATE, docker=DockerOptions(post_start=(Hook(("hang",)),))))
    cluster.plan()
    cluster.report(cluster.live("web")[0].id, "running", health=Health.UNKNOWN, image_checked=True)
    pass_ms(cluster, 2 * DEADLINE_MS)
    assert "post_start" in cluster.deployment().message
