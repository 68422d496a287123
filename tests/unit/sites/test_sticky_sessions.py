"""Tests for the tasks among which the proxies divide the visitors of a sticky site."""

from cube.model import commands as c
from cube.model.ids import NodeId
from cube.model.network.addressing import Mesh, MeshKind
from cube.sites.core.proxy_config import SitePlanner
from cube.sites.core.sticky_config import Sticky
from tests.fakes.mesh_cluster import MeshCluster, address, mesh_facts
from tests.support.builders import job
from tests.support.sites.proxy_config import web


def submit(cluster: MeshCluster, count: int, image: str = "one") -> None:
    group = web("a.org", count=count, image=image, ingress_sticky_cookie="task")
    cluster.submit(job("shop", {"web": group}))


def sticky(cluster: MeshCluster, node: str = "a") -> Sticky:
    [site] = SitePlanner(NodeId(f"id-{node}")).plan(cluster.state)
    assert site.sticky is not None
    return site.sticky


def test_replacing_a_single_task_does_not_change_the_proxy() -> None:
    cluster = MeshCluster("a")
    submit(cluster, 1)
    before = sticky(cluster)
    [old] = cluster.run("shop", "web", "a")
    assert sticky(cluster) == before
    submit(cluster, 1, "two")
    cluster.report(old, "failed")
    cluster.run("shop", "web", "a")
    assert sticky(cluster) == before


def test_first_task_is_addressed_directly_before_a_second_one_serves() -> None:
    cluster = MeshCluster("a")
    submit(cluster, 1)
    [first] = cluster.run("shop", "web", "a")
    cluster.do(c.ScaleJob("shop", {"web": 2}))
    [second] = cluster.assign("shop", "web", [1], "a")
    assert sticky(cluster).tasks == ((first.id, f"{address(first, 1)}:8000"),)
    cluster.report(second, "running")
    assert [task for task, _ in sticky(cluster).tasks] == [first.id, second.id]


def test_rollout_lists_the_tasks_of_both_versions_oldest_first() -> None:
    cluster = MeshCluster("a")
    submit(cluster, 2)
    replaced, kept = cluster.run("shop", "web", "a", "a")
    submit(cluster, 2, "two")
    cluster.report(replaced, "failed")
    [new] = cluster.run("shop", "web", "a")
    assert [task for task, _ in sticky(cluster).tasks] == [kept.id, new.id]


def test_nodes_that_reach_the_tasks_differently_give_them_the_same_names() -> None:
    cluster = MeshCluster("a", mesh_facts("b", mesh=Mesh(MeshKind.ENGINE)))
    submit(cluster, 2)
    cluster.run("shop", "web", "a", "b")
    here, there = sticky(cluster, "a"), sticky(cluster, "b")
    assert here.tasks != there.tasks
    assert here.upstreams == there.upstreams
