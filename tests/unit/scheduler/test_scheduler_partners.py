"""Tests for groups that share another group's network.

Each task must run on the same node as its partner, which is the other group's task in the same
slot.
"""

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


def node_pairs(cluster: Cluster) -> list[tuple[str, str]]:
    """Return the (client node, vpn node) pair for each slot."""
    client, vpn = cluster.live("j", "client"), cluster.live("j", "vpn")
    assert client.keys() == vpn.keys()
    nodes = cluster.state.nodes
    return [
        (nodes[client[slot].node_id].name, nodes[vpn[slot].node_id].name) for slot in sorted(vpn)
    ]


def test_task_waits_for_the_task_whose_network_it_shares_and_runs_on_the_same_node() -> None:
    cluster = Cluster("a", "b", "c")
    cluster.submit(job("j", groups(3)))
    cluster.plan()
    assert cluster.live("j", "client") == {}
    [waiting] = [
        explanation
        for explanation in explain(cluster.state, cluster.now_ms, "j")
        if explanation.group == "client"
    ][:1]
    assert "j.vpn.0, whose network it uses, is not running yet" in waiting.summary
    cluster.settle()
    found = node_pairs(cluster)
    assert all(client == vpn for client, vpn in found)
    assert {vpn for _, vpn in found} == {"a", "b", "c"}


def test_task_follows_the_task_whose_network_it_shares_to_another_node() -> None:
    cluster = Cluster("a", "b")
    cluster.submit(job("j", groups()))
    cluster.settle()
    [(node, _)] = node_pairs(cluster)
    cluster.do(c.SetDrain(cluster.node(node), 3_600_000))
    cluster.roll()
    [(client, vpn)] = node_pairs(cluster)
    assert client == vpn != node


def test_tasks_sharing_a_network_return_to_one_node_even_if_the_leader_was_elected_after_the_move() -> (
    None
):
    """A new leader did not see the move, so it must notice that the tasks are on different nodes."""
    cluster = Cluster("a", "b")
    cluster.submit(job("j", groups()))
    # Finish the rollout first, because the scheduler checks converged jobs less thoroughly.
    cluster.roll()
    [(node, _)] = node_pairs(cluster)
    old = cluster.live("j", "vpn")[0].id
    cluster.report(old, "completed", exit_code=0, released=True)
    cluster.place("j", "vpn", (0, "b" if node == "a" else "a", ()))
    cluster.report(cluster.live("j", "vpn")[0].id, "running")
    # Delete the old task, which is the only remaining evidence of the move.
    cluster.do(c.ApplyPlan(cluster.term, "", reaps=(old,)))
    cluster.roll()
    [(client, vpn)] = node_pairs(cluster)
    assert client == vpn != node


def test_tasks_sharing_a_network_both_stay_on_the_node_where_one_has_a_volume() -> None:
    cluster = Cluster("a", "b")
    cluster.submit(job("j", groups(1, DATA)))
    cluster.settle()
    [(node, _)] = node_pairs(cluster)
    cluster.fail(cluster.live("j", "vpn")[0])
    cluster.do(c.SetEligibility(cluster.node(node), eligible=False))
    cluster.roll()
    assert cluster.live("j", "vpn") == {}
    [waiting] = explain(cluster.state, cluster.now_ms, "j")
    assert f"its volume data is on {node}, which is cordoned" in waiting.summary
    cluster.do(c.SetEligibility(cluster.node(node), eligible=True))
    cluster.roll()
    assert node_pairs(cluster) == [(node, node)]


def test_task_stops_when_scaling_down_removes_the_task_whose_network_it_shares() -> None:
    cluster = Cluster("a")
    cluster.submit(job("j", groups(2)))
    cluster.settle()
    cluster.do(c.ScaleJob("j", {"vpn": 1}))
    cluster.roll()
    assert sorted(cluster.live("j", "client")) == [0]


@pytest.mark.parametrize("type_", [JobType.SYSTEM, JobType.SERVICE])
def test_per_node_groups_sharing_a_network_both_run_on_every_node(type_: JobType) -> None:
    cluster = Cluster("a", "b")
    everywhere = type_ is JobType.SERVICE
    per_node_groups = {
        name: msgspec.structs.replace(spec, everywhere=everywhere)
        for name, spec in groups().items()
    }
    cluster.submit(job("j", per_node_groups, type=type_))
    cluster.roll()
    assert sorted(node_pairs(cluster)) == [("a", "a"), ("b", "b")]
