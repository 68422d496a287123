"""Tests that a port published on 127.0.0.1 leads to its service from every node, and only there."""

import pytest
from msgspec.structs import replace

from cube.model import commands as c
from cube.model.job import JobSpec, PortSpec
from cube.model.outcome import Rejected
from tests.fakes.mesh_cluster import MeshCluster, address, container, mesh_facts
from tests.support.builders import facts, job

LOCAL = PortSpec(80, publish=3000, address="127.0.0.1")
PUBLIC = PortSpec(80, publish=3000)
ON_ITS_HOST = PortSpec(80, 3000, address="127.0.0.1")
NODES = ("n1", "n2", "n3")


def app(name: str, port: PortSpec = LOCAL, count: int = 1) -> JobSpec:
    return job(name, {"g": container(ports={"in": port}, count=count)})


def leads(cluster: MeshCluster, node: str, at: str = "127.0.0.1") -> set[str]:
    ports = cluster.plan(node).published_at_loopback
    assert {(one.address, one.port) for one in ports} <= {(at, 3000)}
    return {to.address for one in ports for to in one.endpoints}


def is_closed(cluster: MeshCluster, node: str) -> bool:
    plan = cluster.plan(node)
    public = [one for one in plan.host_ports if not one.is_private]
    return not (public or plan.port_ranges or any(one.endpoints for one in plan.published))


def running(spec: JobSpec, *nodes: str) -> tuple[MeshCluster, list[str]]:
    cluster = MeshCluster(*NODES)
    cluster.submit(spec)
    tasks = cluster.run(spec.name, "g", *nodes)
    return cluster, [address(task, int(node[1])) for task, node in zip(tasks, nodes, strict=True)]


@pytest.mark.parametrize(
    ("given", "at"), [("127.0.0.1", "127.0.0.1"), ("::1", "127.0.0.1"), ("127.0.0.2", "127.0.0.2")]
)
def test_every_node_leads_the_port_to_the_task_and_opens_nothing_else(given: str, at: str) -> None:
    cluster, tasks = running(app("shop", replace(LOCAL, address=given)), "n2")
    for node in NODES:
        assert leads(cluster, node, at) == set(tasks)
        assert is_closed(cluster, node)


def test_every_node_leads_a_range_to_one_task() -> None:
    cluster, tasks = running(app("shop", replace(LOCAL, count=3), count=2), "n2", "n2")
    for node in NODES:
        ports = [one for one in cluster.plan(node).loopback_ports if one.port < 4000]
        found = [(one.address, one.port, one.endpoint.address, one.endpoint.port) for one in ports]
        assert found == [("127.0.0.1", 3000 + n, tasks[0], 80 + n) for n in range(3)]
        assert is_closed(cluster, node)


def test_node_spreads_over_its_own_replicas_or_else_over_all() -> None:
    cluster, tasks = running(app("shop", count=4), "n1", "n1", "n2", "n2")
    assert [leads(cluster, node) for node in NODES] == [{*tasks[:2]}, {*tasks[2:]}, {*tasks}]


def test_node_avoids_its_own_replica_until_that_serves() -> None:
    cluster = MeshCluster(*NODES)
    cluster.submit(app("shop", count=2))
    _, other = cluster.run("shop", "g", "n1", "n2", state="scheduled")
    cluster.report(other, "running")
    assert leads(cluster, "n1") == {address(other, 2)}


@pytest.mark.parametrize("before", [PUBLIC, ON_ITS_HOST])
def test_old_task_serves_only_the_loopback_once_the_port_is_limited(before: PortSpec) -> None:
    cluster, tasks = running(app("shop", before), "n2")
    cluster.submit(app("shop"))
    for node in NODES:
        assert leads(cluster, node) == set(tasks)
        assert is_closed(cluster, node)


def test_old_task_stays_closed_when_the_port_becomes_public() -> None:
    cluster, _ = running(app("shop"), "n2")
    cluster.submit(app("shop", PUBLIC))
    assert all(is_closed(cluster, node) for node in NODES)


def test_host_port_with_an_address_stays_on_its_node() -> None:
    plan = running(app("shop", ON_ITS_HOST), "n2")[0].plan("n1")
    assert (plan.published_at_loopback, plan.loopback_ports) == ((), ())


def test_task_outside_the_network_binds_loopback_and_gets_no_clients_from_other_nodes() -> None:
    cluster = MeshCluster("n1", mesh_facts("n2", mesh=facts("n2").mesh))
    cluster.submit(app("shop"))
    (task,) = cluster.run("shop", "g", "n2")
    assert [port.address for port in task.ports] == ["127.0.0.1"]
    assert leads(cluster, "n1") == set()


@pytest.mark.parametrize("port", [replace(LOCAL, address="::1"), PUBLIC, ON_ITS_HOST])
def test_second_job_is_refused_the_port_until_the_first_is_removed(port: PortSpec) -> None:
    cluster, _ = running(app("shop"), "n2")
    outcome = cluster.submit(app("blog", port))
    assert isinstance(outcome, Rejected)
    assert "port 3000/tcp is published by job shop" in outcome.message
    cluster.do(c.DeleteJob("shop"))
    assert not isinstance(cluster.submit(app("blog", port)), Rejected)
