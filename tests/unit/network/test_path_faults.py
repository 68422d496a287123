"""Tests for diagnosing missed network probes: the faulty node, the cause and a suggested fix."""

import msgspec
import pytest

from cube.model import commands as c
from cube.model.cluster import ClusterState
from cube.model.diagnostics.path_faults import path_faults, path_warnings
from cube.model.job import PortSpec
from cube.model.lifecycle import NodeStatus
from cube.model.network.addressing import UNREACHABLE_MAX, Firewall, Mesh, PathReport
from cube.network.core.probing import PathMtu, broken_paths, count_misses, next_targets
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


@pytest.mark.parametrize(
    ("full", "paths", "limits"),
    [
        (1420, [1420, 1420], [0, 0]),
        (1420, [1330, 1330, 1330, 1330, 1420], [0, 0, 1320, 1320, 0]),
        (1420, [0, 0, 0, 0, 1420], [0, 0, 0, 0, 0]),  # a broken path is not a narrow one
        (1420, [0, 1330, 1420, 0, 1330], [0, 0, 0, 0, 0]),  # nor is a lossy one
        (1420, [1330] * 3 + [0, 0] + [1010] * 2, [0, 0, 1320, 1320, 1320, 1320, 1000]),
        (1420, [1330] * 3 + [1370] * 3, [0, 0, 1320, 1340, 1360, 1360]),
        (8920, [1440] * 4 + [8920], [0, 0, 1420, 1420, 0]),
    ],
)
def test_mtu_follows_the_largest_packet_that_the_path_carries_in_each_round(
    full: int, paths: list[int], limits: list[int]
) -> None:
    mtu, found = PathMtu(), []
    for path in paths:
        mtu = mtu.after(max((size for size in mtu.sizes(full) if size <= path), default=0), full)
        found.append(mtu.limit_bytes)
    assert found == limits


def test_healthy_path_costs_one_probe_per_round() -> None:
    assert PathMtu().after(1420, 1420).sizes(1420) == [1420]


def test_narrow_paths_are_reported_once_with_their_nodes_and_the_smallest_mtu() -> None:
    to_n3 = PathReport(mtus=((3, 1340),))
    cluster = cluster_with(to_n3, to_n3, PathReport(mtus=((1, 1320),)))
    cluster.submit(job("shop", {"db": container()}))
    cluster.run("shop", "db", "n3")
    for [text] in (map(str, path_warnings(cluster.state)), why(cluster.state)):
        assert "large packets are lost between n3 and n1" in text
        assert "n2" in text
        assert "MTU" in text
        assert "[network] mtu = 1320" in text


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
    for [text] in (map(str, path_warnings(cluster.state)), why(cluster.state)):
        assert "tasks on n3 cannot resolve names or reach tasks on n1" in text
        assert "firewall-cmd --zone=trusted --add-interface=cube+" in text


def test_why_command_names_a_task_that_started_before_its_node_had_a_network() -> None:
    cluster = MeshCluster("n1", mesh_facts("n2", mesh=Mesh()))
    cluster.submit(job("shop", {"db": container()}))
    cluster.run("shop", "db", "n2")
    cluster.do(c.RegisterNode(mesh_facts("n2")))
    [text] = why(cluster.state)
    assert "shop.db.0 started before n2 joined the network" in text
    assert "cube restart shop" in text


@pytest.mark.parametrize(
    ("port", "ingress", "is_private"),
    [
        (PortSpec(80), ("shop.example.com",), True),
        (PortSpec(80, publish=8080), (), True),
        (PortSpec(80, host=8080), ("shop.example.com",), False),
        (PortSpec(80), (), True),
        (PortSpec(80, any_host=True), (), False),
    ],
)
def test_host_port_is_marked_private_unless_the_file_asks_for_a_host_port(
    port: PortSpec, ingress: tuple[str, ...], is_private: bool
) -> None:
    cluster = MeshCluster("n1")
    cluster.submit(job("shop", {"web": container(ports={"http": port}, ingress=ingress)}))
    cluster.run("shop", "web", "n1")
    assert [one.is_private for one in cluster.plan("n1").host_ports] == [is_private]
