"""Tests for jobs that request a port which the scheduler has assigned to another job's task."""

from collections.abc import Callable
from unittest.mock import patch

import pytest

from cube.model import commands as c
from cube.model.job import GroupSpec, JobSpec, PortSpec
from cube.model.outcome import Rejected
from tests.fakes.mesh_cluster import MeshCluster, address, container
from tests.support.builders import group, job

MakeGroup = Callable[..., GroupSpec]


def with_victim(victim: GroupSpec) -> tuple[MeshCluster, int]:
    """Return a cluster that runs the group on n1, and the host port assigned to its task."""
    cluster = MeshCluster("n1", "n2")
    cluster.submit(job("victim", {"g": victim}))
    return cluster, cluster.run("victim", "g", "n1")[0].ports[0].host


def thief(port: PortSpec) -> JobSpec:
    return job("thief", {"g": container(ports={"in": port})})


@pytest.mark.parametrize("make_group", [group, container])
def test_port_assigned_to_another_jobs_task_cannot_be_published(make_group: MakeGroup) -> None:
    cluster, taken = with_victim(make_group(ports={"in": PortSpec(80, any_host=True)}))
    outcome = cluster.submit(thief(PortSpec(80, publish=taken)))
    assert isinstance(outcome, Rejected)
    assert f"port {taken}/tcp was assigned to a task of job victim" in outcome.message


def test_private_port_of_a_container_does_not_keep_its_number_from_being_published() -> None:
    cluster, taken = with_victim(container(ports={"in": PortSpec(80, publish=8080)}))
    cluster.submit(thief(PortSpec(80, publish=taken)))
    assert [entry.port for entry in cluster.plan("n1").published] == [8080, taken]


@pytest.mark.parametrize("state", ["scheduled", "running"])
@pytest.mark.parametrize("make_group", [group, container])
def test_port_published_despite_a_conflict_stays_with_the_task_that_had_it(
    make_group: MakeGroup, state: str
) -> None:
    cluster = MeshCluster("n1", "n2")
    cluster.submit(job("victim", {"g": make_group(ports={"in": PortSpec(80, any_host=True)})}))
    taken = cluster.run("victim", "g", "n1", state=state)[0].ports[0].host
    with patch("cube.statemachine.handlers.network._assigned_port_conflict", return_value=None):
        cluster.submit(thief(PortSpec(80, publish=taken)))
    cluster.run("thief", "g", "n2")
    assert cluster.plan("n1").published == ()
    assert [entry.port for entry in cluster.plan("n2").published] == [taken]


@pytest.mark.parametrize("at", ["127.0.0.1", "192.0.2.1"])
@pytest.mark.parametrize("make_group", [group, container])
def test_range_at_one_address_leaves_out_an_assigned_port(make_group: MakeGroup, at: str) -> None:
    cluster, taken = with_victim(make_group(ports={"in": PortSpec(80, any_host=True)}))
    cluster.submit(thief(PortSpec(80, taken - 1, address=at, count=3)))
    cluster.run("thief", "g", "n1")
    assert [entry.port for entry in cluster.plan("n1").loopback_ports] == [taken - 1, taken + 1]


def test_stopping_task_of_a_deleted_job_loses_its_range_at_one_address() -> None:
    cluster = MeshCluster("n1")
    cluster.submit(thief(PortSpec(80, 9000, address="192.0.2.1", count=3)))
    (task,) = cluster.run("thief", "g", "n1")
    cluster.do(c.DeleteJob("thief"))
    cluster.submit(job("victim", {"g": container(ports={"in": PortSpec(80, publish=9001)})}))
    plan = cluster.plan("n1")
    assert [entry.address for entry in plan.local_tasks] == [address(task, 1)]
    assert [entry.port for entry in plan.loopback_ports] == [9000]
