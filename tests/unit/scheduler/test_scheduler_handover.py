"""Tests for handing over writable data from a stopping task to a new task.

The new task must wait for the stopping task, even if they belong to different jobs.
"""

from typing import Any

import pytest

from cube.model import commands as c
from cube.model.diagnostics.explain import ExplanationKind
from cube.model.ids import NodeId
from cube.model.job import (
    CronSpec,
    DriverName,
    GroupSpec,
    JobSpec,
    JobType,
    MountSpec,
    MountType,
    Overlap,
    PortSpec,
    UpdateOrder,
    UpdatePolicy,
)
from cube.model.lifecycle import NodeStatus
from cube.model.task import Task
from cube.scheduler.why.explain import explain
from cube.statemachine.snapshot import dump, load
from tests.fakes.scheduler_cluster import Cluster
from tests.support.builders import facts, group, job

VOLUME: dict[str, Any] = {"mounts": (MountSpec(MountType.VOLUME, "/data", "data"),)}
SHARED: dict[str, Any] = {"mounts": (MountSpec(MountType.VOLUME, "/data", "data", shared=True),)}
FOLDER: dict[str, Any] = {"mounts": (MountSpec(MountType.BIND, "/data", "/srv/data"),)}
UNNORMALISED_FOLDER: dict[str, Any] = {
    "mounts": (MountSpec(MountType.BIND, "/data", "/srv//data/"),)
}
CREATED_FOLDER: dict[str, Any] = {
    "mounts": (MountSpec(MountType.BIND, "/data", "/srv/data", create=True),)
}
READ_ONLY_FOLDER: dict[str, Any] = {
    "mounts": (MountSpec(MountType.BIND, "/data", "/srv/data", read_only=True),)
}
SOCKET: dict[str, Any] = {
    "mounts": (MountSpec(MountType.BIND, "/run/d.sock", "/var/run/docker.sock"),)
}
WORKING_DIR: dict[str, Any] = {"driver": DriverName.PROCESS, "working_dir": "/srv/data"}


def docker_group(**changes: Any) -> GroupSpec:
    return group(**{"driver": DriverName.DOCKER, "image": "i", "command": ()} | changes)


def shop(name: str = "shop", type_: JobType = JobType.SERVICE, **changes: Any) -> JobSpec:
    return job(name, {"db": docker_group(**changes)}, type=type_)


def stopping(cluster: Cluster) -> list[Task]:
    return [task for task in cluster.state.tasks.values() if task.ending]


def check_waits(cluster: Cluster, name: str, is_waiting: bool = True, of: str = "db") -> None:
    """Assert that the new task starts only after the stopping tasks have exited.

    If `is_waiting` is false, assert that it starts immediately instead.
    """
    old = stopping(cluster)
    assert old
    cluster.plan()
    assert bool(cluster.live(name, of)) is not is_waiting
    for task in old:
        cluster.report(task.id, "stopping")
    cluster.plan()
    assert bool(cluster.live(name, of)) is not is_waiting
    cluster.settle()
    assert [task.serving for task in cluster.live(name, of).values()] == [True]


@pytest.mark.parametrize("type_", [JobType.SERVICE, JobType.BATCH, JobType.SYSTEM])
@pytest.mark.parametrize(
    ("old", "new", "is_waiting"),
    [
        (VOLUME, VOLUME, True),
        (SHARED, SHARED, True),
        (FOLDER, FOLDER, True),
        (UNNORMALISED_FOLDER, FOLDER, True),
        (CREATED_FOLDER, FOLDER, True),
        (WORKING_DIR, WORKING_DIR, True),
        (WORKING_DIR, FOLDER, True),
        (READ_ONLY_FOLDER, FOLDER, False),
        (FOLDER, READ_ONLY_FOLDER, False),
        (SOCKET, SOCKET, False),
        (VOLUME, FOLDER, False),
        ({}, VOLUME, False),
    ],
)
def test_recreated_job_waits_for_old_task_only_if_both_write_the_same_data(
    old: dict[str, Any], new: dict[str, Any], is_waiting: bool, type_: JobType
) -> None:
    cluster = Cluster("a")
    cluster.submit(shop(type_=type_, **old))
    cluster.settle()
    cluster.do(c.DeleteJob("shop"))
    cluster.submit(shop(type_=type_, **new))
    check_waits(cluster, "shop", is_waiting)


@pytest.mark.parametrize("command", [c.StopJob("shop"), c.DeleteJob("shop")])
@pytest.mark.usefixtures("unowned_volumes")
def test_new_job_waits_for_a_stopping_task_of_another_job_to_release_a_volume(
    command: c.Body,
) -> None:
    cluster = Cluster("a")
    cluster.submit(shop(**VOLUME))
    cluster.settle()
    cluster.do(command)
    cluster.submit(shop("other", **VOLUME))
    cluster.plan()
    [explanation] = explain(cluster.state, cluster.now_ms, "other")
    assert explanation.kind is ExplanationKind.WAITING
    [old] = stopping(cluster)
    assert explanation.summary == (
        f"1 task is waiting: volume data is in use until shop.db.0 ({old.id}) has stopped"
    )
    check_waits(cluster, "other")


@pytest.mark.parametrize("shared", [VOLUME, FOLDER, WORKING_DIR])
@pytest.mark.usefixtures("unowned_volumes")
def test_running_jobs_may_share_a_volume_or_directory(shared: dict[str, Any]) -> None:
    cluster = Cluster("a")
    for name in ("one", "two", "three"):
        cluster.submit(shop(name, **shared))
    cluster.plan()
    assert [len(cluster.live(name, "db")) for name in ("one", "two", "three")] == [1, 1, 1]


def test_new_task_does_not_wait_for_a_stopping_replica_that_mounts_the_same_directory() -> None:
    cluster = Cluster("a")
    cluster.submit(shop(count=3, **FOLDER))
    cluster.settle()
    cluster.do(c.StopTask(cluster.live("shop", "db")[0].id))
    cluster.submit(shop(count=4, **FOLDER))
    cluster.plan()
    assert sorted(cluster.live("shop", "db")) == [1, 2, 3]


@pytest.mark.usefixtures("unowned_volumes")
def test_volume_handover_waits_only_for_tasks_on_the_same_host() -> None:
    for address, is_waiting in (("host-a", True), ("host-b", False)):
        cluster = Cluster("a")
        cluster.submit(shop(**VOLUME))
        cluster.settle()
        cluster.do(c.RegisterNode(facts("b", advertise=address)))
        cluster.do(c.DeleteJob("shop"))
        cluster.submit(shop("other", **VOLUME))
        check_waits(cluster, "other", is_waiting)


def test_all_loopback_addresses_count_as_one_host_for_volume_handover() -> None:
    cluster = Cluster()
    for number, name in enumerate("ab"):
        cluster.do(c.RegisterNode(facts(name, advertise=f"127.0.0.{number + 1}")))
    cluster.submit(shop(**VOLUME))
    cluster.settle()
    cluster.do(c.DeleteJob("shop"))
    cluster.submit(shop(**VOLUME))
    check_waits(cluster, "shop")


@pytest.mark.parametrize("is_leased", [False, True])
@pytest.mark.usefixtures("unowned_volumes")
def test_volume_of_a_task_whose_agent_died_is_blocked_only_until_the_lease_expires(
    is_leased: bool,
) -> None:
    cluster = Cluster("a")
    cluster.submit(shop(at_most_one=is_leased, **VOLUME))
    cluster.settle()
    cluster.do(c.RegisterNode(facts("b", advertise="host-a")))
    cluster.down("a")
    cluster.do(c.DeleteJob("shop"))
    cluster.submit(shop("other", **VOLUME))
    cluster.plan()
    assert bool(cluster.live("other", "db")) is not is_leased
    cluster.now_ms += 60_000
    cluster.plan()
    assert len(cluster.live("other", "db")) == 1


def test_returning_node_stops_its_old_task_before_the_volume_is_reused() -> None:
    cluster = Cluster("a")
    cluster.submit(shop(**VOLUME))
    cluster.settle()
    cluster.down("a")
    cluster.do(c.DeleteJob("shop"))
    cluster.submit(shop(**VOLUME))
    cluster.plan()
    cluster.down("a", NodeStatus.READY)
    cluster.change_leader()
    cluster.plan()
    assert cluster.live("shop", "db") == {}
    [lost] = stopping(cluster)
    cluster.report(lost.id, "completed", released=True)
    cluster.plan()
    assert len(cluster.live("shop", "db")) == 1


def test_cron_run_waits_until_a_run_of_a_deleted_job_releases_the_directory() -> None:
    cluster = Cluster("a")
    cron = CronSpec("0 0 1 1 *", overlap=Overlap.ALLOW)
    nightly = job("nightly", {"db": docker_group(**FOLDER)}, type=JobType.CRON, cron=cron)
    cluster.submit(nightly)
    cluster.do(c.TriggerJob("nightly"))
    cluster.settle()
    cluster.do(c.DeleteJob("nightly"))
    cluster.submit(nightly)
    cluster.do(c.TriggerJob("nightly"))
    [old] = stopping(cluster)
    cluster.plan()
    assert [task.id for task in cluster.state.tasks.values()] == [old.id]
    cluster.settle()
    assert [task.serving for task in cluster.state.tasks.values()] == [True]


@pytest.mark.parametrize("overlap", list(Overlap))
def test_overlap_policy_also_covers_runs_of_a_deleted_cron_job(overlap: Overlap) -> None:
    cluster = Cluster("a")
    nightly = job("nightly", type=JobType.CRON, cron=CronSpec("0 0 1 1 *", overlap=overlap))
    cluster.submit(nightly)
    cluster.do(c.TriggerJob("nightly"))
    cluster.settle()
    cluster.do(c.DeleteJob("nightly"))
    cluster.submit(nightly)
    cluster.do(c.TriggerJob("nightly"))
    cluster.plan()
    assert len(cluster.state.tasks) == (2 if overlap is Overlap.ALLOW else 1)
    cluster.settle()
    assert [task.serving for task in cluster.state.tasks.values()] == [True]


def test_task_waiting_for_a_volume_does_not_preempt_other_tasks() -> None:
    cluster = Cluster("a")
    cluster.do(c.ChangeSettings(preemption=True))
    cluster.submit(shop(**VOLUME))
    cluster.submit(job("small", priority=1))
    cluster.settle()
    cluster.do(c.DeleteJob("shop"))
    cluster.submit(job("shop", {"db": docker_group(**VOLUME)}, priority=90))
    check_waits(cluster, "shop")
    assert len(cluster.live("small")) == 1


def test_snapshot_preserves_the_indexes_of_stopping_tasks_and_removed_jobs() -> None:
    cluster = Cluster("a")
    cluster.submit(shop(**VOLUME))
    cluster.submit(shop("other", **FOLDER))
    cluster.settle()
    cluster.do(c.DeleteJob("shop"))
    cluster.do(c.StopJob("other"))
    assert set(cluster.state.ending) == {"data", "/srv/data"}
    assert set(cluster.state.removed) == {"shop"}
    assert load(dump(cluster.state)) == cluster.state
    cluster.advance_tasks()
    assert (len(cluster.state.ending), len(cluster.state.removed)) == (0, 0)


# Renamed groups


@pytest.mark.parametrize(
    ("shared", "order", "is_alone"),
    [
        (FOLDER, UpdateOrder.STOP_FIRST, True),
        (WORKING_DIR, UpdateOrder.STOP_FIRST, True),
        (FOLDER, UpdateOrder.START_FIRST, False),
        (READ_ONLY_FOLDER, UpdateOrder.STOP_FIRST, False),
        (SOCKET, UpdateOrder.STOP_FIRST, False),
    ],
)
def test_old_and_new_tasks_of_a_renamed_stop_first_group_never_share_a_writable_directory(
    shared: dict[str, Any], order: UpdateOrder, is_alone: bool
) -> None:
    update = UpdatePolicy(min_healthy_ms=10_000, order=order)
    cluster = Cluster("a")
    cluster.submit(shop(update=update, **shared))
    cluster.roll()
    cluster.submit(job("shop", {"store": docker_group(update=update, **shared)}))
    most = 0
    for _ in range(10):
        cluster.plan()
        most = max(most, sum(not task.ended for task in cluster.state.tasks.values()))
        cluster.advance_tasks()
    assert most == (1 if is_alone else 2)
    cluster.roll()
    assert (len(cluster.live("shop", "db")), len(cluster.live("shop", "store"))) == (0, 1)


# Singletons


@pytest.mark.parametrize("name", ["db", "renamed"])
def test_recreated_singleton_waits_for_its_old_task_to_stop(name: str) -> None:
    cluster = Cluster("a", "b")
    cluster.submit(shop(at_most_one=True))
    cluster.settle()
    cluster.do(c.DeleteJob("shop"))
    cluster.submit(job("shop", {name: docker_group(at_most_one=True)}))
    cluster.plan()
    [explanation] = explain(cluster.state, cluster.now_ms, "shop")
    [old] = stopping(cluster)
    assert old.id in explanation.summary
    check_waits(cluster, "shop", of=name)


@pytest.mark.parametrize("is_removed", [True, False])
@pytest.mark.parametrize("name", ["db", "renamed"])
def test_singleton_of_recreated_job_or_renamed_group_waits_for_old_lease_to_expire(
    name: str, is_removed: bool
) -> None:
    cluster = Cluster("a", "b")
    cluster.submit(shop(at_most_one=True))
    cluster.settle()
    [old] = cluster.live("shop", "db").values()
    cluster.down(cluster.state.nodes[old.node_id].name)
    if is_removed:
        cluster.do(c.DeleteJob("shop"))
    cluster.submit(job("shop", {name: docker_group(at_most_one=True)}))
    cluster.plan()
    assert cluster.live("shop", name) == {}
    [explanation] = explain(cluster.state, cluster.now_ms, "shop")
    assert old.id in explanation.summary
    cluster.now_ms += 60_000
    cluster.plan()
    [new] = cluster.live("shop", name).values()
    assert new.node_id != old.node_id != NodeId("")


@pytest.mark.parametrize(
    ("type_", "changes"), [(JobType.SYSTEM, {}), (JobType.SERVICE, {}), (JobType.SERVICE, VOLUME)]
)
def test_recreated_job_waits_for_its_published_port_to_be_released(
    type_: JobType, changes: dict[str, Any]
) -> None:
    """A task that can run on only one node also waits, even though it could start there without
    binding the published port.
    """
    ports = {"http": PortSpec(80, publish=80)}
    cluster = Cluster("a")
    cluster.submit(shop(type_=type_, ports=ports, **changes))
    cluster.settle()
    cluster.do(c.DeleteJob("shop"))
    cluster.submit(shop(type_=type_, ports=ports, **changes))
    check_waits(cluster, "shop")
    assert [port.host for port in cluster.live("shop", "db")[0].ports] == [80]
