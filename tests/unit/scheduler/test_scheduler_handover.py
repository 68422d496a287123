"""A new task waits for the end of whatever writes where it is to write, whoever that belongs to."""

from __future__ import annotations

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
SLASHED: dict[str, Any] = {"mounts": (MountSpec(MountType.BIND, "/data", "/srv//data/"),)}
MADE: dict[str, Any] = {"mounts": (MountSpec(MountType.BIND, "/data", "/srv/data", create=True),)}
READS: dict[str, Any] = {
    "mounts": (MountSpec(MountType.BIND, "/data", "/srv/data", read_only=True),)
}
SOCKET: dict[str, Any] = {
    "mounts": (MountSpec(MountType.BIND, "/run/d.sock", "/var/run/docker.sock"),)
}
WORKS_IN: dict[str, Any] = {"driver": DriverName.PROCESS, "working_dir": "/srv/data"}


def its(**changes: Any) -> GroupSpec:
    return group(**{"driver": DriverName.DOCKER, "image": "i", "command": ()} | changes)


def shop(name: str = "shop", type_: JobType = JobType.SERVICE, **changes: Any) -> JobSpec:
    return job(name, {"db": its(**changes)}, type=type_)


def stopping(cluster: Cluster) -> list[Task]:
    return [task for task in cluster.state.tasks.values() if task.ending]


def check_waits(cluster: Cluster, name: str, is_waiting: bool = True, of: str = "db") -> None:
    """For the end of what stops now, and for nothing else."""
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
        (SLASHED, FOLDER, True),
        (MADE, FOLDER, True),
        (WORKS_IN, WORKS_IN, True),
        (WORKS_IN, FOLDER, True),
        (READS, FOLDER, False),
        (FOLDER, READS, False),
        (SOCKET, SOCKET, False),
        (VOLUME, FOLDER, False),
        ({}, VOLUME, False),
    ],
)
def test_a_removed_job_that_is_run_again_has_one_writer(
    old: dict[str, Any], new: dict[str, Any], is_waiting: bool, type_: JobType
) -> None:
    cluster = Cluster("a")
    cluster.submit(shop(type_=type_, **old))
    cluster.settle()
    cluster.do(c.DeleteJob("shop"))
    cluster.submit(shop(type_=type_, **new))
    check_waits(cluster, "shop", is_waiting)


@pytest.mark.parametrize("command", [c.StopJob("shop"), c.DeleteJob("shop")])
def test_another_job_waits_as_well(command: c.Body) -> None:
    cluster = Cluster("a")
    cluster.submit(shop(**VOLUME))
    cluster.settle()
    cluster.do(command)
    cluster.submit(shop("other", **VOLUME))
    cluster.plan()
    [why] = explain(cluster.state, cluster.now_ms, "other")
    assert why.kind is ExplanationKind.WAITING
    [old] = stopping(cluster)
    assert why.summary == (
        f"1 task is waiting: volume data is in use until shop.db.0 ({old.id}) has stopped"
    )
    check_waits(cluster, "other")


@pytest.mark.parametrize("shared", [VOLUME, FOLDER, WORKS_IN])
def test_jobs_that_live_share_what_they_like(shared: dict[str, Any]) -> None:
    cluster = Cluster("a")
    for name in ("one", "two", "three"):
        cluster.submit(shop(name, **shared))
    cluster.plan()
    assert [len(cluster.live(name, "db")) for name in ("one", "two", "three")] == [1, 1, 1]


def test_a_group_of_one_job_does_not_wait_for_its_own_slots() -> None:
    cluster = Cluster("a")
    cluster.submit(shop(count=3, **FOLDER))
    cluster.settle()
    cluster.do(c.StopTask(cluster.live("shop", "db")[0].id))
    cluster.submit(shop(count=4, **FOLDER))
    cluster.plan()
    assert sorted(cluster.live("shop", "db")) == [1, 2, 3]


def test_another_host_is_free_and_another_agent_of_the_same_host_is_not() -> None:
    for address, is_waiting in (("host-a", True), ("host-b", False)):
        cluster = Cluster("a")
        cluster.submit(shop(**VOLUME))
        cluster.settle()
        cluster.do(c.RegisterNode(facts("b", advertise=address)))
        cluster.do(c.DeleteJob("shop"))
        cluster.submit(shop("other", **VOLUME))
        check_waits(cluster, "other", is_waiting)


def test_loopback_addresses_are_all_of_one_host() -> None:
    cluster = Cluster()
    for number, name in enumerate("ab"):
        cluster.do(c.RegisterNode(facts(name, advertise=f"127.0.0.{number + 1}")))
    cluster.submit(shop(**VOLUME))
    cluster.settle()
    cluster.do(c.DeleteJob("shop"))
    cluster.submit(shop(**VOLUME))
    check_waits(cluster, "shop")


@pytest.mark.parametrize("is_leased", [False, True])
def test_what_a_dead_agent_left_on_the_host_is_waited_for_as_long_as_its_lease(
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


def test_a_node_that_is_back_ends_what_it_has_before_it_gets_more() -> None:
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


def test_the_run_of_a_cron_job_waits_for_one_of_a_removed_job() -> None:
    cluster = Cluster("a")
    cron = CronSpec("0 0 1 1 *", overlap=Overlap.ALLOW)
    nightly = job("nightly", {"db": its(**FOLDER)}, type=JobType.CRON, cron=cron)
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
def test_runs_of_a_removed_cron_job_do_not_overlap_with_the_next_ones(overlap: Overlap) -> None:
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


def test_nobody_is_preempted_for_what_only_has_to_wait() -> None:
    cluster = Cluster("a")
    cluster.do(c.ChangeSettings(preemption=True))
    cluster.submit(shop(**VOLUME))
    cluster.submit(job("small", priority=1))
    cluster.settle()
    cluster.do(c.DeleteJob("shop"))
    cluster.submit(job("shop", {"db": its(**VOLUME)}, priority=90))
    check_waits(cluster, "shop")
    assert len(cluster.live("small")) == 1


def test_a_snapshot_knows_who_is_to_end() -> None:
    cluster = Cluster("a")
    cluster.submit(shop(**VOLUME))
    cluster.submit(shop("other", **FOLDER))
    cluster.settle()
    cluster.do(c.DeleteJob("shop"))
    cluster.do(c.StopJob("other"))
    assert set(cluster.state.ending) == {"data", "/srv/data"}
    assert set(cluster.state.removed) == {"shop"}
    assert load(dump(cluster.state)) == cluster.state
    cluster.obey()
    assert (len(cluster.state.ending), len(cluster.state.removed)) == (0, 0)


# Groups with new names


@pytest.mark.parametrize(
    ("shared", "order", "is_alone"),
    [
        (FOLDER, UpdateOrder.STOP_FIRST, True),
        (WORKS_IN, UpdateOrder.STOP_FIRST, True),
        (FOLDER, UpdateOrder.START_FIRST, False),
        (READS, UpdateOrder.STOP_FIRST, False),
        (SOCKET, UpdateOrder.STOP_FIRST, False),
    ],
)
def test_a_renamed_group_has_its_directory_alone(
    shared: dict[str, Any], order: UpdateOrder, is_alone: bool
) -> None:
    update = UpdatePolicy(min_healthy_ms=10_000, order=order)
    cluster = Cluster("a")
    cluster.submit(shop(update=update, **shared))
    cluster.roll()
    cluster.submit(job("shop", {"store": its(update=update, **shared)}))
    most = 0
    for _ in range(10):
        cluster.plan()
        most = max(most, sum(not task.ended for task in cluster.state.tasks.values()))
        cluster.obey()
    assert most == (1 if is_alone else 2)
    cluster.roll()
    assert (len(cluster.live("shop", "db")), len(cluster.live("shop", "store"))) == (0, 1)


# Singletons


@pytest.mark.parametrize("name", ["db", "renamed"])
def test_a_singleton_that_is_removed_and_run_again_is_one(name: str) -> None:
    cluster = Cluster("a", "b")
    cluster.submit(shop(at_most_one=True))
    cluster.settle()
    cluster.do(c.DeleteJob("shop"))
    cluster.submit(job("shop", {name: its(at_most_one=True)}))
    cluster.plan()
    [why] = explain(cluster.state, cluster.now_ms, "shop")
    [old] = stopping(cluster)
    assert old.id in why.summary
    check_waits(cluster, "shop", of=name)


@pytest.mark.parametrize("is_removed", [True, False])
@pytest.mark.parametrize("name", ["db", "renamed"])
def test_the_lease_of_a_singleton_outlives_its_job_and_its_name(
    name: str, is_removed: bool
) -> None:
    cluster = Cluster("a", "b")
    cluster.submit(shop(at_most_one=True))
    cluster.settle()
    [old] = cluster.live("shop", "db").values()
    cluster.down(cluster.state.nodes[old.node_id].name)
    if is_removed:
        cluster.do(c.DeleteJob("shop"))
    cluster.submit(job("shop", {name: its(at_most_one=True)}))
    cluster.plan()
    assert cluster.live("shop", name) == {}
    [why] = explain(cluster.state, cluster.now_ms, "shop")
    assert old.id in why.summary
    cluster.now_ms += 60_000
    cluster.plan()
    [new] = cluster.live("shop", name).values()
    assert new.node_id != old.node_id != NodeId("")


@pytest.mark.parametrize(
    ("type_", "changes"), [(JobType.SYSTEM, {}), (JobType.SERVICE, {}), (JobType.SERVICE, VOLUME)]
)
def test_a_published_port_passes_to_the_next_job(type_: JobType, changes: dict[str, Any]) -> None:
    """Also where a task has one node only, and would run there without the port."""
    ports = {"http": PortSpec(80, publish=80)}
    cluster = Cluster("a")
    cluster.submit(shop(type_=type_, ports=ports, **changes))
    cluster.settle()
    cluster.do(c.DeleteJob("shop"))
    cluster.submit(shop(type_=type_, ports=ports, **changes))
    check_waits(cluster, "shop")
    assert [port.host for port in cluster.live("shop", "db")[0].ports] == [80]
