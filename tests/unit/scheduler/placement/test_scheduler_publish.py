"""Tests for published ports without a mesh, where a task binds the host port itself."""

import msgspec
import pytest

from cube.model import commands as c
from cube.model.deployment import DeploymentAction
from cube.model.job import JobSpec, PortSpec, Protocol, UpdateOrder, UpdatePolicy
from cube.model.network.addressing import Mesh, MeshKind, NetworkSettings
from cube.model.spelling import JOB_FILE
from cube.model.task import TaskPort
from cube.scheduler.ports import warnings
from tests.fakes.scheduler_cluster import Cluster, web
from tests.support.builders import facts

PORT = PortSpec(target=80, publish=8080)


def one_host(*names: str, kind: MeshKind = MeshKind.ENGINE) -> Cluster:
    """Return a cluster whose nodes share a host, and therefore its ports."""
    cluster = Cluster()
    cluster.do(c.ChangeSettings(network=NetworkSettings(enabled=True, range="10.212.0.0/14")))
    for name in names:
        cluster.do(c.RegisterNode(facts(name, advertise="host", mesh=Mesh(kind))))
    return cluster


def publishing(
    count: int = 1, port: PortSpec = PORT, order: str = "stop-first", canaries: int = 0
) -> JobSpec:
    update = UpdatePolicy(min_healthy_ms=0, order=UpdateOrder(order), canaries=canaries)
    return web(count, ports={"http": port}, update=update)


def ports(cluster: Cluster) -> list[int]:
    return sorted(task.ports[0].host for task in cluster.live("web").values())


def test_only_the_first_task_on_a_host_gets_the_published_port() -> None:
    cluster = one_host("a", "b", "c")
    cluster.submit(publishing(3))
    cluster.settle()
    first, *others = ports(cluster)
    assert first == 8080
    assert len(others) == 2
    assert all(20_000 <= port <= 29_999 for port in others)


def test_published_port_is_bound_on_every_host_with_a_task() -> None:
    cluster = Cluster("a", "b")
    cluster.submit(publishing(2))
    cluster.settle()
    assert ports(cluster) == [8080, 8080]


def test_no_task_binds_the_published_port_when_the_mesh_network_runs_in_the_kernel() -> None:
    cluster = one_host("a", kind=MeshKind.KERNEL)
    cluster.submit(publishing())
    cluster.settle()
    assert 8080 not in ports(cluster)


@pytest.mark.parametrize("canaries", [0, 1])
def test_task_holding_the_published_port_is_stopped_first_even_in_a_start_first_update(
    canaries: int,
) -> None:
    cluster = one_host("a", "b")
    cluster.submit(publishing(2, order="start-first", canaries=canaries))
    cluster.settle()
    spec = publishing(2, order="start-first", canaries=canaries)
    group = msgspec.structs.replace(spec.groups["g"], command=("sleep", "61"))
    cluster.submit(msgspec.structs.replace(spec, groups={"g": group}))
    cluster.settle()
    if canaries:
        assert ports(cluster)[0] == 8080
        cluster.do(c.SteerDeployment("web", 2, DeploymentAction.PROMOTE))
        cluster.roll()
    assert {task.version for task in cluster.live("web").values()} == {2}
    assert ports(cluster)[0] == 8080


def test_replacement_task_waits_for_published_port_to_be_released() -> None:
    """If the replacement started without the published port, no task would listen on it."""
    cluster = one_host("a")
    cluster.submit(publishing())
    cluster.settle()
    [task] = cluster.live("web").values()
    # The failed task's container still exists.
    cluster.report(task.id, "failed", exit_code=1, reason="exited")
    cluster.now_ms += 3_600_000
    cluster.plan()
    assert cluster.live("web") == {}
    cluster.report(task.id, "failed", exit_code=1, reason="exited", released=True)
    cluster.plan()
    assert ports(cluster) == [8080]


def test_rebalance_does_not_move_the_task_holding_the_published_port() -> None:
    cluster = one_host("a")
    cluster.submit(publishing(2))
    cluster.place("web", "g", (0, "a", (20_000,)))
    cluster.now_ms += 1000
    cluster.place("web", "g", (1, "a", (8080,)))  # The newest task is normally moved first.
    cluster.settle()
    cluster.do(c.RegisterNode(facts("b", advertise="host")))
    cluster.do(c.StartRebalance())
    cluster.roll()
    assert len(set(cluster.where("web").values())) == 2
    assert ports(cluster)[0] == 8080


def test_changing_the_published_port_replaces_the_container() -> None:
    cluster = one_host("a")
    cluster.submit(publishing())
    cluster.settle()
    cluster.submit(publishing(port=PortSpec(target=80, publish=9090)))
    cluster.settle()
    assert ports(cluster) == [9090]


@pytest.mark.parametrize("field", ["aliases", "networks"])
def test_changing_aliases_or_networks_replaces_the_container(field: str) -> None:
    cluster = one_host("a")
    cluster.submit(web(1))
    cluster.settle()
    [old] = cluster.live("web").values()
    cluster.submit(web(1, **{field: ("front",)}))
    cluster.settle()
    [new] = cluster.live("web").values()
    assert new.id != old.id


def test_placement_binding_a_published_port_is_rejected_when_the_mesh_runs_in_the_kernel() -> None:
    cluster = one_host("a", kind=MeshKind.KERNEL)
    cluster.submit(publishing())
    cluster.place("web", "g", (0, "a", (8080,)))
    assert cluster.live("web") == {}
    without_mesh = one_host("a")
    without_mesh.submit(publishing())
    without_mesh.place("web", "g", (0, "a", (8080,)))
    assert without_mesh.live("web")[0].ports == (TaskPort("http", 8080, 80, Protocol.TCP),)


def test_job_submission_warns_about_published_port_limitations_without_a_mesh() -> None:
    here = one_host("a", "b")
    assert warnings(here.state, publishing(1), JOB_FILE) == []
    assert warnings(here.state, publishing(2), JOB_FILE) == [
        "groups.g.ports.http.publish: port 8080 reaches only one of the 2 tasks; "
        "there is no network between the nodes"
    ]
    [warning] = warnings(Cluster("a", "b").state, publishing(1), JOB_FILE)
    assert "only on hosts where g runs" in warning
    assert warnings(one_host("a", kind=MeshKind.KERNEL).state, publishing(2), JOB_FILE) == []
