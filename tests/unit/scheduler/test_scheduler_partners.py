"""Groups that have another group's network are where that one is, slot by slot."""

from __future__ import annotations

import msgspec
import pytest

from cube.model import commands as c
from cube.model.job import DockerOptions, GroupSpec, JobType, MountSpec, MountType
from cube.scheduler.why.explain import explain
from tests.fakes.scheduler_cluster import Cluster
from tests.support.builders import group, job

DATA = MountSpec(MountType.VOLUME, "/data", "data")


def groups(count: int = 1, *mounts: MountSpec) -> dict[str, GroupSpec]:
    docker = DockerOptions(network_mode="group:vpn")
    return {
        "client": group(count=count, docker=docker, mounts=mounts),
        "vpn": group(count=count),
    }


def both(cluster: Cluster) -> list[tuple[str, str]]:
    """By slot: the nodes of client and vpn."""
    client, vpn = cluster.live("j", "client"), cluster.live("j", "vpn")
    assert client.keys() == vpn.keys()
    nodes = cluster.state.nodes
    return [
        (nodes[client[slot].node_id].name, nodes[vpn[slot].node_id].name) for slot in sorted(vpn)
    ]


def test_each_is_placed_beside_its_partner_once_that_runs() -> None:
    cluster = Cluster("a", "b", "c")
    cluster.submit(job("j", groups(3)))
    cluster.plan()
    assert cluster.live("j", "client") == {}
    [waiting] = [
        one for one in explain(cluster.state, cluster.now_ms, "j") if one.group == "client"
    ][:1]
    assert "j.vpn.0, whose network it uses, is not running yet" in waiting.summary
    cluster.settle()
    found = both(cluster)
    assert all(client == vpn for client, vpn in found)
    assert {vpn for _, vpn in found} == {"a", "b", "c"}


def test_it_follows_its_partner_to_another_node() -> None:
    cluster = Cluster("a", "b")
    cluster.submit(job("j", groups()))
    cluster.settle()
    [(node, _)] = both(cluster)
    cluster.do(c.SetDrain(cluster.node(node), 3_600_000))
    cluster.roll()
    [(client, vpn)] = both(cluster)
    assert client == vpn != node


def test_it_follows_though_nobody_saw_its_partner_move() -> None:
    """A leader that is elected after the move finds both running, apart."""
    cluster = Cluster("a", "b")
    cluster.submit(job("j", groups()))
    cluster.roll()  # the rollout is over: a job at rest is not looked at closely
    [(node, _)] = both(cluster)
    old = cluster.live("j", "vpn")[0].id
    cluster.report(old, "completed", exit_code=0, released=True)
    cluster.place("j", "vpn", (0, "b" if node == "a" else "a", ()))
    cluster.report(cluster.live("j", "vpn")[0].id, "running")
    cluster.do(c.ApplyPlan(cluster.term, "", reaps=(old,)))  # nothing tells of the move any more
    cluster.roll()
    [(client, vpn)] = both(cluster)
    assert client == vpn != node


def test_a_volume_of_either_keeps_both() -> None:
    cluster = Cluster("a", "b")
    cluster.submit(job("j", groups(1, DATA)))
    cluster.settle()
    [(node, _)] = both(cluster)
    cluster.fail(cluster.live("j", "vpn")[0])
    cluster.do(c.SetEligibility(cluster.node(node), eligible=False))
    cluster.roll()
    assert cluster.live("j", "vpn") == {}
    [waiting] = explain(cluster.state, cluster.now_ms, "j")
    assert f"its volume data is on {node}, which is cordoned" in waiting.summary
    cluster.do(c.SetEligibility(cluster.node(node), eligible=True))
    cluster.roll()
    assert both(cluster) == [(node, node)]


def test_who_has_no_partner_any_more_stops() -> None:
    cluster = Cluster("a")
    cluster.submit(job("j", groups(2)))
    cluster.settle()
    cluster.do(c.ScaleJob("j", {"vpn": 1}))
    cluster.roll()
    assert sorted(cluster.live("j", "client")) == [0]


@pytest.mark.parametrize("type_", [JobType.SYSTEM, JobType.SERVICE])
def test_groups_that_run_everywhere_are_both_on_each_node(type_: JobType) -> None:
    cluster = Cluster("a", "b")
    everywhere = type_ is JobType.SERVICE
    both_of_them = {
        name: msgspec.structs.replace(one, everywhere=everywhere) for name, one in groups().items()
    }
    cluster.submit(job("j", both_of_them, type=type_))
    cluster.roll()
    assert sorted(both(cluster)) == [("a", "a"), ("b", "b")]
