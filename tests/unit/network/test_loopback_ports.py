"""Tests that a fixed port on 127.0.0.1 leads to its service from every node."""

from __future__ import annotations

from unittest.mock import patch

import pytest

from cube.model import commands as c
from cube.model.job import JobSpec, PortSpec
from cube.model.outcome import Rejected
from tests.fakes.mesh_cluster import MeshCluster, address, container
from tests.support.builders import group, job

LOCAL = PortSpec(80, 3000, address="127.0.0.1")


def app(name: str, port: PortSpec = LOCAL, count: int = 1) -> JobSpec:
    return job(name, {"g": container(ports={"in": port}, count=count)})


def leads(cluster: MeshCluster, node: str) -> list[tuple[str, int, str, int]]:
    ports = cluster.plan(node).loopback_ports
    return [(one.address, one.port, one.endpoint.address, one.endpoint.port) for one in ports]


def running(spec: JobSpec, *nodes: str) -> tuple[MeshCluster, list[str]]:
    cluster = MeshCluster("n1", "n2", "n3")
    cluster.submit(spec)
    tasks = cluster.run(spec.name, "g", *nodes)
    return cluster, [address(task, int(node[1])) for task, node in zip(tasks, nodes, strict=True)]


@pytest.mark.parametrize("at", ["127.0.0.1", "::1"])
@pytest.mark.parametrize("count", [1, 3])
def test_every_node_leads_the_port_to_the_task_and_publishes_nothing(at: str, count: int) -> None:
    cluster, (task,) = running(app("shop", PortSpec(80, 3000, address=at, count=count)), "n2")
    for node in ("n1", "n2", "n3"):
        assert leads(cluster, node) == [("127.0.0.1", 3000 + n, task, 80 + n) for n in range(count)]
        plan = cluster.plan(node)
        assert (plan.published, plan.host_ports, plan.port_ranges) == ((), (), ())


def test_node_with_a_replica_uses_its_own() -> None:
    cluster, tasks = running(app("shop", count=2), "n1", "n2")
    assert [one[2] for node in ("n1", "n2") for one in leads(cluster, node)] == tasks


@pytest.mark.parametrize(
    "port", [PortSpec(80, address="127.0.0.1"), PortSpec(80, 3000, address="192.0.2.1")]
)
def test_other_ports_with_an_address_stay_on_their_node(port: PortSpec) -> None:
    assert leads(running(app("shop", port), "n2")[0], "n1") == []


def test_host_port_of_another_job_keeps_its_clients() -> None:
    cluster, _ = running(app("shop"), "n2")
    cluster.submit(job("tool", {"g": group(ports={"in": PortSpec(host=3000)})}))
    cluster.run("tool", "g", "n1")
    assert leads(cluster, "n1") == [] and leads(cluster, "n3") != []


def test_second_job_is_refused_the_port_until_the_first_is_removed() -> None:
    cluster, _ = running(app("shop"), "n2")
    outcome = cluster.submit(app("blog", PortSpec(81, 3000, address="::1")))
    assert isinstance(outcome, Rejected)
    assert "port 3000/tcp of 127.0.0.1 is used by job shop" in outcome.message
    cluster.do(c.DeleteJob("shop"))
    assert not isinstance(cluster.submit(app("blog")), Rejected)


def test_jobs_that_already_share_a_port_keep_it_where_they_run() -> None:
    cluster, (shop,) = running(app("shop"), "n2")
    with patch("cube.statemachine.handlers.network._loopback_conflict", return_value=None):
        cluster.submit(app("blog"))
    blog = address(cluster.run("blog", "g", "n1")[0], 1)
    found = [[one[2] for one in leads(cluster, node)] for node in ("n1", "n2", "n3")]
    assert found == [[blog], [shop], []]
    assert not isinstance(cluster.submit(app("blog", count=2)), Rejected)
