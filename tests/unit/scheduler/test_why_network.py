"""`cube why` for jobs whose tasks run and are not reached."""

from __future__ import annotations

import msgspec

from cube.model.cluster import port_key
from cube.model.job import PortSpec, Protocol
from cube.model.network.addressing import Mesh, MeshKind
from cube.scheduler.why.explain import explain
from tests.fakes.mesh_cluster import MeshCluster, container, mesh_facts
from tests.support.builders import job

WEB = PortSpec(target=80, publish=8080)


def told(cluster: MeshCluster, name: str = "shop") -> list[str]:
    found = explain(cluster.state, cluster.now_ms, name)
    return [one.summary for one in found if one.kind == "network"]


def test_a_port_that_another_program_has_is_told_with_the_node() -> None:
    taken = (port_key(8080, Protocol.TCP),)
    mesh = msgspec.structs.replace(mesh_facts("n2").mesh, ports_taken=taken, port_users=("nginx",))
    cluster = MeshCluster("n1", mesh_facts("n2", mesh=mesh))
    cluster.submit(job("shop", {"web": container(ports={"http": WEB})}))
    elsewhere = "port 8080 does not lead to web on n2: another program uses it there (nginx)"
    assert told(cluster) == [elsewhere], "a job that waits for its first start has no other trouble"
    cluster.run("shop", "web", "n1")
    assert told(cluster) == [elsewhere]
    [task] = cluster.state.tasks.values()
    cluster.report(task.id, "failed", reason="exited", message="exited with code 1", released=True)
    assert told(cluster) == [
        "port 8080 refuses connections: no task of web is healthy",
        elsewhere,
    ]


def test_jobs_that_name_each_other_without_a_common_network() -> None:
    cluster = MeshCluster("n1")
    cluster.submit(job("shop", {"db": container(aliases=("database",))}))
    env = {"URL": "postgres://u:p@database.shop:5432/app", "SITE": "https://www.shop.example.com"}
    cluster.submit(job("blog", {"web": container(env=env)}))
    (one,) = [one for one in explain(cluster.state, 0, "blog") if one.kind == "network"]
    assert one.summary == "web does not find database.shop: they have no common network"
    assert one.suggestions == ('in the job file: groups.web.networks = ["blog", "shop"]',)
    cluster.submit(job("blog", {"web": container(env=env, networks=("blog", "shop"))}))
    assert told(cluster, "blog") == []


def test_a_task_on_a_node_without_the_network() -> None:
    none = Mesh(MeshKind.ENGINE, reason="install nftables")
    cluster = MeshCluster("n1", mesh_facts("n2", mesh=none))
    cluster.submit(job("shop", {"db": container(), "web": container()}))
    cluster.run("shop", "web", "n1")
    cluster.run("shop", "db", "n2")
    assert told(cluster) == [
        "db on n2 is not reached by name: the node is not in the network (install nftables)"
    ]
