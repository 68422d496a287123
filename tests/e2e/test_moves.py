"""Tests for restarting a node at a new address and for starting a copy of a running node."""

import shutil

import pytest

from tests.e2e.harness import Node, TestCluster, wait_for
from tests.support.ports import free_ports

pytestmark = pytest.mark.e2e

JOB = """
name = "web"
type = "service"
[groups.web]
driver = "process"
command = ["sleep", "1000"]
"""


def test_single_node_can_change_address_but_a_clone_of_the_running_node_cannot_start(
    cluster: TestCluster,
) -> None:
    cluster.is_secure = True
    first = cluster.start(cluster.add("n1"))
    wait_for("it is ready", first.is_ready)
    cluster.token = cluster.new_token("--uses", "any", at=first)
    cluster.run("-", stdin=JOB.encode())
    before = [(task["id"], task["attempt"]) for task in cluster.serving("web", 1)]

    http, raft, gossip = free_ports(3)
    copy = Node("copy", cluster.directory / "copy", http, raft, gossip, host="127.0.0.8")
    shutil.copytree(first.directory, copy.directory, ignore=shutil.ignore_patterns("*.sock"))
    cluster.start(copy)
    assert copy.process is not None
    assert copy.process.wait(60) == 1
    assert f"is already running at {first.address}" in copy.log.read_text()

    first.terminate()
    old_host, first.host = first.host, "127.0.0.9"
    cluster.start(first)
    wait_for("it is ready", first.is_ready)
    assert [(task["id"], task["attempt"]) for task in cluster.serving("web", 1)] == before

    second = cluster.add("n2")
    second.host, second.raft = old_host, first.raft
    cluster.start(second, first)
    wait_for("a new node is at the old address", second.is_ready)
    wait_for("its own replica lists it", lambda: len(second.get("/v1/nodes")["items"]) == 2)
    nodes = second.get("/v1/nodes")["items"]
    assert {node["name"]: node["http_address"] for node in nodes} == {
        node.name: node.address for node in (first, second)
    }
