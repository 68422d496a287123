"""Tests for `cube why` on jobs whose tasks are running but unreachable."""

import msgspec

from cube.model.cluster import port_key
from cube.model.job import PortSpec, Protocol
from cube.model.network.addressing import Mesh, MeshKind
from cube.scheduler.why.explain import explain
from tests.fakes.mesh_cluster import MeshCluster, container, mesh_facts
from tests.support.builders import job

WEB = PortSpec(target=80, publish=8080)


def network_summaries(cluster: MeshCluster, name: str = "shop") -> list[str]:
    found = explain(cluster.state, cluster.now_ms, name)
    return [explanation.summary for explanation in found if explanation.kind == "network"]


def test_why_command_names_the_node_where_another_program_uses_the_port() -> None:
    taken = (port_key(8080, Protocol.TCP),)
    mesh = msgspec.structs.replace(mesh_facts("n2").mesh, ports_taken=taken, port_users=("nginx",))
    cluster = MeshCluster("n1", mesh_facts("n2", mesh=mesh))
    cluster.submit(job("shop", {"web": container(ports={"http": WEB})}))
    elsewhere = "port 8080 does not reach web on n2: another program uses it there (nginx)"
    assert network_summaries(cluster) == [elsewhere], (
        "a job that waits for its first start has no other trouble"
    )
    cluster.run("shop", "web", "n1")
    assert network_summaries(cluster) == [elsewhere]
    [task] = cluster.state.tasks.values()
    cluster.report(task.id, "failed", reason="exited", message="exited with code 1", released=True)
    assert network_summaries(cluster) == [
        "port 8080 refuses connections: no task of web is healthy",
        elsewhere,
    ]


def test_why_command_reports_an_environment_variable_that_names_a_service_on_another_network() -> (
    None
):
    cluster = MeshCluster("n1")
    cluster.submit(job("shop", {"db": container(aliases=("database",))}))
    env = {"URL": "postgres://u:p@database.shop:5432/app", "SITE": "https://www.shop.example.com"}
    cluster.submit(job("blog", {"web": container(env=env)}))
    (explanation,) = [
        explanation
        for explanation in explain(cluster.state, 0, "blog")
        if explanation.kind == "network"
    ]
    assert explanation.summary == "web cannot resolve database.shop: they do not share a network"
    assert explanation.suggestions == ('in the job file: groups.web.networks = ["blog", "shop"]',)
    cluster.submit(job("blog", {"web": container(env=env, networks=("blog", "shop"))}))
    assert network_summaries(cluster, "blog") == []


def test_why_command_reports_task_on_a_node_outside_the_mesh() -> None:
    none = Mesh(MeshKind.ENGINE, reason="install nftables")
    cluster = MeshCluster("n1", mesh_facts("n2", mesh=none))
    cluster.submit(job("shop", {"db": container(), "web": container()}))
    cluster.run("shop", "web", "n1")
    cluster.run("shop", "db", "n2")
    assert network_summaries(cluster) == [
        "db on n2 is not reachable by name: the node is not in the network (install nftables)"
    ]


def test_suggestion_to_share_a_network_uses_the_syntax_of_a_compose_file() -> None:
    cluster = MeshCluster("n1")
    cluster.submit(job("shop", {"db": container()}))
    cluster.submit(job("blog", {"web": container(env={"DB": "db.shop:5432"})}), "compose")
    hints = [hint for item in explain(cluster.state, 0, "blog") for hint in item.suggestions]
    assert "in the compose file: services.web.networks: add shop, an external network" in hints
