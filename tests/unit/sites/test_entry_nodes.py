"""Tests for the choice of the nodes that visitors are sent to."""

from typing import Any

import pytest
from msgspec.structs import replace

from cube.model import commands as c
from cube.model.cluster import Node, port_key
from cube.model.entry_nodes import Obstacle, entry_nodes, obstacles, public_addresses
from cube.model.ids import NodeId
from cube.model.job import Protocol
from cube.model.lifecycle import Desired, Health, NodeStatus, TaskState
from cube.model.network.addressing import Mesh, PathReport
from cube.model.network.ingress import FORWARDED_PORT
from cube.model.reasons import NodeReason
from cube.model.restarts import Shutdown
from cube.sites.core.balancer_config import wants_visitors
from tests.fakes.mesh_cluster import MeshCluster, mesh_facts
from tests.fakes.site_cluster import SiteCluster

N2 = NodeId("id-n2")


def taken(port: int) -> dict[str, Any]:
    return {"facts": mesh_facts("n2", mesh=Mesh(ports_taken=(port_key(port, Protocol.TCP),)))}


@pytest.mark.parametrize(
    ("node", "proxy", "expected"),
    [
        ({}, {}, None),
        ({"eligible": False}, {}, None),
        (taken(8080), {}, None),
        ({"status": NodeStatus.DOWN}, {}, Obstacle.DOWN),
        ({"status": NodeStatus.LEFT}, {}, Obstacle.DOWN),
        ({"status": NodeStatus.SUSPECT, "status_reason": NodeReason.BRAKED}, {}, Obstacle.DOWN),
        ({"shutdown": Shutdown()}, {}, Obstacle.DOWN),
        ({"status": NodeStatus.DOWN, "drain_deadline_ms": 1}, {}, Obstacle.DOWN),
        ({"drain_deadline_ms": 1}, {}, Obstacle.DRAINED),
        (taken(443), {}, Obstacle.PORT_TAKEN),
        ({}, {"health": Health.UNHEALTHY}, Obstacle.NO_PROXY),
        ({}, {"state": TaskState.STARTING}, Obstacle.NO_PROXY),
        ({}, {"desired": Desired.STOP}, Obstacle.NO_PROXY),
        ({"status": NodeStatus.SUSPECT}, {}, Obstacle.SUSPECT),
    ],
)
def test_node_is_an_entry_node_unless_it_has_an_obstacle(
    node: dict[str, Any], proxy: dict[str, Any], expected: Obstacle | None
) -> None:
    state = SiteCluster().state
    [task] = state.tasks_of_node(N2)
    state = replace(
        state,
        nodes=state.nodes.set(N2, replace(state.nodes[N2], **node)),
        tasks=state.tasks.set(task.id, replace(task, **proxy)),
    )
    assert obstacles(state).get(N2) is expected
    names = [one.name for one in entry_nodes(state)]
    assert names == (["n1", "n3"] if expected else ["n1", "n2", "n3"])


@pytest.mark.parametrize(
    ("unreachable", "isolated"),
    [
        ({"n1": (2, 3)}, ["n1"]),
        ({"n2": (1,), "n3": (1,)}, ["n1"]),
        ({"n1": (2,), "n2": (1,)}, []),
        ({"n1": (2, 3), "n2": (1, 3), "n3": (1, 2)}, []),
    ],
)
def test_node_gets_no_visitors_if_only_its_tunnel_is_broken(
    unreachable: dict[str, tuple[int, ...]], isolated: list[str]
) -> None:
    cluster, names = SiteCluster(), ["n1", "n2", "n3"]
    for node in list(cluster.state.nodes.values()):
        mesh = replace(node.facts.mesh, path=PathReport(unreachable=unreachable.get(node.name, ())))
        cluster.do(c.RegisterNode(replace(node.facts, mesh=mesh)))
    others = [name for name in names if name not in isolated]
    assert [node.name for node in entry_nodes(cluster.state)] == others
    assert [name for name in names if wants_visitors(cluster.state, NodeId(f"id-{name}"))] == others


def test_cluster_without_proxies_has_no_entry_nodes() -> None:
    assert entry_nodes(MeshCluster("n1").state) == ()


@pytest.mark.parametrize(
    ("advertise", "public", "expected"),
    [
        ("10.0.0.1", "", ("10.0.0.1",)),
        ("10.0.0.1", "203.0.113.1", ("203.0.113.1",)),
        ("10.0.0.1", "[2001:DB8:0::1]", ("2001:db8::1",)),
        ("10.0.0.1", "n1.example.com", ()),
    ],
)
def test_public_address_takes_precedence_over_the_advertised_one(
    advertise: str, public: str, expected: tuple[str, ...]
) -> None:
    node = Node(id=N2, name="n2", facts=mesh_facts("n2", advertise=advertise, public=public))
    assert public_addresses(node) == expected


def test_node_without_a_proxy_forwards_http_to_the_port_where_health_checks_fail() -> None:
    cluster = SiteCluster()
    [proxy] = cluster.state.tasks_of_node(N2)
    cluster.report(proxy, "completed")
    for node, port in (("n1", 80), ("n2", FORWARDED_PORT)):
        found = {
            one.port: {to.port for to in one.endpoints} for one in cluster.plan(node).published
        }
        assert found == {80: {port}, 443: {443}}
