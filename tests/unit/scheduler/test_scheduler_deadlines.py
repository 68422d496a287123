"""The deadline of a rollout is for its new tasks: what is planned to take longer does not fail it."""

from __future__ import annotations

from typing import Any

import pytest

from cube.model import commands as c
from cube.model.deployment import DeploymentStatus
from cube.model.job import (
    CheckSpec,
    CheckType,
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


def updated(**changes: Any) -> Cluster:
    """`web` of two tasks ran, and its second version has just been submitted."""
    cluster = Cluster("a", "b")
    cluster.submit(web(2, **({"update": UPDATE} | changes)))
    cluster.roll()
    assert cluster.deployment().status is DeploymentStatus.SUCCESSFUL
    cluster.submit(web(2, **({"update": UPDATE} | changes), command=("two",)))
    cluster.plan()
    return cluster


def pass_ms(cluster: Cluster, ms: int) -> None:
    """With a plan each second, as there are other jobs."""
    for _ in range(ms // 1_000):
        cluster.now_ms += 1_000
        cluster.plan()


def going(cluster: Cluster) -> list[Task]:
    return [task for task in cluster.state.tasks.values() if not (task.ended or task.live)]


def starting(cluster: Cluster) -> Task:
    [task] = [task for task in cluster.state.tasks.values() if task.live and not task.serving]
    return task


def test_an_old_task_may_take_its_stop_timeout_to_end() -> None:
    cluster = updated(stop_timeout_ms=60_000)
    for _ in range(2):
        [old] = going(cluster)
        cluster.report(old.id, "stopping")
        pass_ms(cluster, 50_000)
        cluster.report(old.id, "completed", released=True)
        cluster.plan()
        pass_ms(cluster, DEADLINE_MS - 1_000)
        cluster.obey_one(starting(cluster))
        pass_ms(cluster, 2_000)
    assert cluster.deployment().version == 2
    assert cluster.deployment().status is DeploymentStatus.SUCCESSFUL


def test_one_that_does_not_end_at_all_fails_the_rollout() -> None:
    cluster = updated(stop_timeout_ms=60_000)
    [old] = going(cluster)
    cluster.report(old.id, "stopping")
    pass_ms(cluster, 60_000 + DEADLINE_MS - 1_000)
    assert cluster.deployment().version == 2
    pass_ms(cluster, 1_000)
    assert cluster.deployment().rolls_back == 2


def test_a_new_task_that_does_not_come_up_fails_it_at_the_deadline_after_its_start() -> None:
    cluster = updated(stop_timeout_ms=60_000)
    pass_ms(cluster, DEADLINE_MS - 1_000)
    cluster.obey()
    cluster.plan()
    new = starting(cluster)
    cluster.report(new.id, "running", health=Health.UNKNOWN)
    pass_ms(cluster, DEADLINE_MS - 1_000)
    assert cluster.deployment().version == 2


def test_a_new_task_whose_checks_never_pass_fails_it_though_it_restarts() -> None:
    check = CheckSpec("c", CheckType.TCP, "http")
    cluster = updated(ports={"http": PortSpec(80)}, checks=(check,))
    cluster.obey()
    cluster.plan()
    new = starting(cluster)
    for attempt in range(1, 10):
        cluster.report(new.id, "running", attempt, health=Health.UNKNOWN)
        pass_ms(cluster, 2_000)
        if cluster.deployment().version > 2:
            break
        cluster.report(new.id, "pending", attempt + 1, message="unhealthy; restarting")
    assert cluster.deployment().rolls_back == 2
    assert attempt <= 6


def test_a_long_pull_is_waited_for_and_one_that_fails_is_not() -> None:
    for message, version in (("", 2), ("cannot pull x; retrying", 3)):
        cluster = updated(update=UpdatePolicy(order=UpdateOrder.START_FIRST, deadline_ms=60_000))
        cluster.report(starting(cluster).id, "preparing", message=message)
        pass_ms(cluster, 900_000)
        assert cluster.deployment().version == version


def test_groups_wait_for_one_that_runs_once_as_long_as_it_takes() -> None:
    until_done = RestartPolicy(policy=RestartCondition.ON_FAILURE)
    once = group(one_shot=True, update=UPDATE, restart=until_done)
    for command in ("one", "two"):  # first version and update
        cluster = Cluster("a")
        both = {"migrate": once, "g": group(depends_on=("migrate",), update=UPDATE)}
        if command == "two":
            cluster.submit(job("web", {"g": group(update=UPDATE)}))
            cluster.roll()
            both["g"] = group(depends_on=("migrate",), update=UPDATE, command=("two",))
        cluster.submit(job("web", both))
        cluster.plan()
        [migration] = [one for one in cluster.state.tasks.values() if one.group == "migrate"]
        cluster.report(migration.id, "running")
        pass_ms(cluster, 600_000)
        assert cluster.deployment().status is DeploymentStatus.RUNNING
        cluster.report(migration.id, "completed", exit_code=0, released=True)
        cluster.roll()
        assert cluster.deployment().status is DeploymentStatus.SUCCESSFUL
        assert cluster.deployment().version == (1 if command == "one" else 2)


def test_an_update_that_waits_for_another_job_is_not_taken_back() -> None:
    cluster = Cluster("a")
    cluster.submit(job("db"))
    cluster.submit(web(1, depends_on=("db/g",), update=UPDATE))
    cluster.roll()
    cluster.submit(job("db", {"g": group(command=("slow",))}))
    cluster.plan()
    cluster.submit(web(1, depends_on=("db/g",), update=UPDATE, command=("two",)))
    for task in going(cluster):
        cluster.obey_one(task)
    cluster.plan()
    pass_ms(cluster, 120_000)
    assert cluster.deployment().version == 2
    cluster.roll()
    assert cluster.deployment().version == 2
    assert cluster.deployment().status is DeploymentStatus.SUCCESSFUL


DATA = (MountSpec(MountType.VOLUME, "/data", "data"),)


@pytest.mark.parametrize("is_update", [False, True])
@pytest.mark.parametrize("shared", [{"mounts": DATA}, {"at_most_one": True}])
def test_a_removed_jobs_task_may_take_its_stop_timeout_to_end(
    shared: dict[str, Any], is_update: bool
) -> None:
    """Then the new one has its time, though nothing is left of who it waited for."""
    for ends in (True, False):
        cluster = Cluster("a")
        cluster.submit(web(1, stop_timeout_ms=60_000, update=UPDATE, **shared))
        cluster.roll()
        cluster.do(c.DeleteJob("web"))
        [old] = going(cluster)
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


def test_a_lease_may_last_longer_than_the_deadline() -> None:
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
