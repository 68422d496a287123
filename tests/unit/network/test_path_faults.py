"""Tests for diagnosing missed network probes: the faulty node, the cause and a suggested fix."""

from __future__ import annotations

import msgspec
import pytest

from cube.model import commands as c
from cube.model.cluster import ClusterState
from cube.model.diagnostics.path_faults import path_faults, path_warnings
from cube.model.job import PortSpec
from cube.model.lifecycle import NodeStatus
from cube.model.network.addressing import UNREACHABLE_MAX, Firewall, Mesh, PathReport
from cube.network.core.probing import broken_paths, count_misses, next_targets
from cube.scheduler.why import network
from tests.fakes.mesh_cluster import MeshCluster, container, mesh_facts
from tests.support.builders import job

FINE = PathReport()


def cluster_with(*reports: PathReport | None) -> MeshCluster:
    cluster = MeshCluster("n1", "n2", "n3")
    for number, report in enumerate(reports, 1):
        mesh = msgspec.structs.replace(mesh_facts(f"n{number}").mesh, path=report)
        cluster.do(c.RegisterNode(mesh_facts(f"n{number}", mesh=mesh)))
    return cluster


def why(state: ClusterState) -> list[str]:
    shop = state.job_named("shop")
    assert shop is not None
    return [f"{one.summary} {one.suggestions}" for one in network.explain(state, shop)]


def test_network_probes_eventually_reach_all_peers_although_each_round_is_limited() -> None:
    peers = list(range(1, 101))
    rounds = [next_targets(peers, {}, turn) for turn in range(34)]
    assert set().union(*rounds) == set(peers)
    assert {len(targets) for targets in rounds} == {3}
    assert len(next_targets(peers, dict.fromkeys(peers, 1), 20)) == UNREACHABLE_MAX + 3
    assert next_targets([], {}, 1) == set()


def test_network_path_is_marked_broken_after_three_missed_probes_and_restored_after_one_reply() -> (
    None
):
    misses: dict[int, int] = {}
    results = []
    for answered in ({1}, {1}, {1}, {1, 2}):
        misses = count_misses(misses, {1, 2}, answered)
        results.append(broken_paths(misses))
    assert results == [[], [], [2], []]


@pytest.mark.parametrize(
    ("reports", "blamed"),
    [
        ((FINE, FINE, FINE), []),
        ((PathReport(False, (2, 3)), PathReport(False, (1,)), PathReport(False, (1,))), ["n1"]),
        ((PathReport(True), FINE, FINE), ["n1"]),
        ((PathReport(False, (2,), Firewall.NFTABLES), PathReport(False, (1,)), FINE), ["n1"]),
        ((PathReport(False, (3,)), FINE, None), []),
    ],
)
def test_network_fault_is_attributed_to_the_most_likely_node(
    reports: tuple[PathReport | None, ...], blamed: list[str]
) -> None:
    assert [fault.node.name for fault in path_faults(cluster_with(*reports).state)] == blamed


def test_node_that_is_not_ready_is_not_blamed_for_a_network_fault() -> None:
    state = cluster_with(PathReport(False, (2,)), FINE, FINE).state
    node = state.nodes[state.node_names["n2"]]
    nodes = state.nodes.set(node.id, msgspec.structs.replace(node, status=NodeStatus.SUSPECT))
    assert path_faults(msgspec.structs.replace(state, nodes=nodes)) == []


def test_status_and_why_commands_suggest_a_firewalld_fix_for_blocked_traffic() -> None:
    blocked = PathReport(True, (1, 2), Firewall.FIREWALLD, "cube")
    cluster = cluster_with(PathReport(False, (3,)), PathReport(False, (3,)), blocked)
    cluster.submit(job("shop", {"db": container()}))
    cluster.run("shop", "db", "n3")
    for [text] in (path_warnings(cluster.state), why(cluster.state)):
        assert "tasks on n3 cannot resolve names or reach tasks on n1" in text
        assert "firewall-cmd --zone=trusted --add-interface=cube+" in text


def test_why_command_names_a_task_that_started_before_its_node_had_a_network() -> None:
    cluster = MeshCluster("n1", mesh_facts("n2", mesh=Mesh()))
    cluster.submit(job("shop", {"db": container()}))
    cluster.run("shop", "db", "n2")
    cluster.do(c.RegisterNode(mesh_facts("n2")))
    [text] = why(cluster.state)
    assert "shop.db.0 started before n2 had its network" in text
    assert "cube restart shop" in text


@pytest.mark.parametrize(
    ("port", "ingress", "is_private"),
    [
        (PortSpec(80), ("shop.example.com",), True),
        (PortSpec(80, publish=8080), (), True),
        (PortSpec(80, host=8080), ("shop.example.com",), False),
        (PortSpec(80), (), False),
    ],
)
def test_host_port_is_marked_private_if_it_is_served_through_ingress_or_a_published_port(
    port: PortSpec, ingress: tuple[str, ...], is_private: bool
) -> None:
    cluster = MeshCluster("n1")
    cluster.submit(job("shop", {"web": container(ports={"http": port}, ingress=ingress)}))
    cluster.run("shop", "web", "n1")
    assert [one.is_private for one in cluster.plan("n1").host_ports] == [is_private]
