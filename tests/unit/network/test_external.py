"""Tests for the addresses at which a job is reachable from outside the cluster."""

import msgspec
import pytest

from cube.model.cluster import port_key
from cube.model.job import PortSpec, Protocol
from cube.model.network.addressing import Mesh, MeshKind
from cube.network.core.external import ExternalAddress, external_addresses, url
from tests.fakes.mesh_cluster import MeshCluster, container, mesh_facts
from tests.support.builders import job

WEB = PortSpec(target=80, publish=8080)
ENGINE = Mesh(MeshKind.ENGINE)


def shop_addresses(cluster: MeshCluster, node: str = "n1") -> tuple[ExternalAddress, ...]:
    found = cluster.state.job_named("shop")
    assert found is not None
    return external_addresses(cluster.state, found, cluster.state.nodes[f"id-{node}"].id)  # type: ignore[index]


def shop(cluster: MeshCluster, port: PortSpec, *nodes: str) -> MeshCluster:
    cluster.submit(job("shop", {"db": container(), "web": container(ports={"http": port})}))
    if nodes:
        cluster.run("shop", "web", *nodes)
    return cluster


def test_published_port_is_shown_with_the_address_of_the_queried_node() -> None:
    cluster = shop(MeshCluster("n1", "n2", "n3"), WEB, "n2")
    everywhere = ExternalAddress("web", "http", "http://host-n1:8080/", is_everywhere=True)
    assert shop_addresses(cluster) == (everywhere,)
    assert [address.url for address in shop_addresses(cluster, "n3")] == ["http://host-n3:8080/"]


def test_external_address_lists_the_nodes_that_cannot_serve_its_published_port() -> None:
    taken = mesh_facts("n1").mesh
    taken = msgspec.structs.replace(taken, ports_taken=(port_key(8080, Protocol.TCP),))
    cluster = MeshCluster(mesh_facts("n1", mesh=taken), "n2", mesh_facts("n3", mesh=ENGINE))
    (found,) = shop_addresses(shop(cluster, WEB, "n2"))
    assert (found.url, found.missing) == ("http://host-n2:8080/", ("n1", "n3"))


def test_host_port_is_shown_for_each_node_that_runs_a_task() -> None:
    cluster = shop(MeshCluster("n1", "n2", "n3"), PortSpec(target=80, host=81), "n2", "n3")
    assert shop_addresses(cluster) == (
        ExternalAddress("web", "http", "http://host-n2:81/", "n2"),
        ExternalAddress("web", "http", "http://host-n3:81/", "n3"),
    )


def test_port_bound_to_loopback_is_marked_as_local() -> None:
    port = PortSpec(target=80, host=81, address="127.0.0.1")
    (found,) = shop_addresses(shop(MeshCluster("n1", "n2"), port, "n2"))
    assert found == ExternalAddress("web", "http", "http://127.0.0.1:81/", "n2", is_local=True)


def test_port_published_on_loopback_is_marked_as_local_on_every_node() -> None:
    port = PortSpec(target=80, publish=81, address="127.0.0.1")
    (found,) = shop_addresses(shop(MeshCluster("n1", "n2"), port, "n2"))
    assert found == ExternalAddress(
        "web", "http", "http://127.0.0.1:81/", is_everywhere=True, is_local=True
    )


def test_published_port_is_shown_only_where_a_task_binds_it_if_there_is_no_mesh() -> None:
    hosts = [mesh_facts(name, mesh=ENGINE) for name in ("n1", "n2")]
    cluster = shop(MeshCluster(*hosts), WEB)
    cluster.place("shop", "web", (0, "n1", (8080,)), (1, "n1", (20001,)))
    for task in list(cluster.state.tasks.values()):
        cluster.report(task.id, "running")
    assert shop_addresses(cluster) == (
        ExternalAddress("web", "http", "http://host-n1:8080/", "n1"),
    )


def test_external_address_omits_node_name_when_nodes_share_a_host() -> None:
    hosts = [mesh_facts(name, mesh=ENGINE, advertise="127.0.0.1") for name in ("n1", "n2")]
    cluster = shop(MeshCluster(*hosts), PortSpec(target=80, host=81), "n2")
    assert shop_addresses(cluster) == (ExternalAddress("web", "http", "http://127.0.0.1:81/"),)


@pytest.mark.parametrize(
    ("port", "expected"),
    [
        (PortSpec(target=80), "http://h:9/"), (PortSpec(target=443), "https://h:9/"),
        (PortSpec(target=5432), "h:9"), (PortSpec(target=80, protocol=Protocol.UDP), "h:9/udp"),
    ],
)  # fmt: skip
def test_address_of_a_non_http_port_has_no_url_scheme(port: PortSpec, expected: str) -> None:
    assert url("h", 9, port) == expected
