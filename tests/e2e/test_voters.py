"""Tests that the cluster picks its own voters and replaces dead voters automatically."""

import time
from pathlib import Path

import pytest

from tests.e2e.harness import Json, Node, TestCluster, wait_for
from tests.e2e.writer import Writer

pytestmark = pytest.mark.e2e

GRACE_S = 2


@pytest.fixture
def quick(cluster: TestCluster) -> TestCluster:
    """Configure the cluster to replace a dead voter after GRACE_S seconds, and return it."""
    cluster.environment["CUBE_CLUSTER_DEAD_VOTER_GRACE"] = f"{GRACE_S}s"
    return cluster


def jobs_at(node: Node) -> set[str]:
    return {job["name"] for job in node.get("/v1/jobs?limit=1000")["items"]}


def by_name(cluster: TestCluster, name: str) -> Node:
    return next(node for node in cluster.nodes if node.name == name)


def test_two_node_cluster_has_one_voter_and_a_fully_functional_learner(
    cluster: TestCluster,
) -> None:
    cluster.form(2)
    first, second = cluster.nodes
    assert cluster.voters(1) == {"n1"}
    status: Json = second.get("/v1/status")
    assert (status["role"], status["quorum"]) == ("learner", True)
    assert any("only one voter" in warning for warning in status["warnings"])
    assert "only one voter" in cluster.cube("status").stdout
    members = cluster.cube("raft", "members", at=second).stdout
    assert [line.split()[3] for line in members.splitlines()[1:3]] == ["leader", "learner"]
    # The learner accepts writes, serves reads from its own replica and runs tasks.
    cluster.run("--name", "x", "--count", "2", "--", "sleep", "1000", at=second)
    tasks = cluster.serving("x", 2, at=second)
    assert {task["node_name"] for task in tasks} == {"n1", "n2"}
    # The leader continues alone, and the restarted node comes back as a learner.
    second.kill()
    cluster.cube("run", "--name", "y", "--count", "0", "--detach", "--", "true", at=first)
    cluster.start(second)
    wait_for("it is back", second.is_ready)
    wait_for("it has what it missed", lambda: "y" in jobs_at(second))
    assert second.get("/v1/status")["role"] == "learner"


def test_dead_voter_is_replaced_by_learner(quick: TestCluster) -> None:
    quick.form(4)
    voters = quick.voters(3)
    learner = next(node for node in quick.nodes if node.name not in voters)
    assert learner.get("/v1/status")["role"] == "learner"
    leader = quick.leader()
    victim = next(node for node in quick.nodes if node.name in voters and node is not leader)
    with Writer(quick) as writer:
        writer.wait_for(2)
        victim.kill()
        wait_for(
            "the learner votes in its place",
            lambda: quick.voters(3) == voters - {victim.name} | {learner.name},
        )
        writer.wait_for(3)
        # The promoted learner counts towards quorum, so another voter can fail now.
        other = next(n for n in quick.running() if n.name in quick.voters(3) and n is not leader)
        other.kill()
        writer.wait_for(3)
        # When the dead nodes return, the cluster ends up with three voters and one learner.
        for node in (victim, other):
            quick.start(node)
            wait_for(f"{node.name} is ready", node.is_ready)
        wait_for("all are ready", lambda: quick.all_ready(4))
        assert len(quick.voters(3)) == 3
    writer.check()
    roles = sorted(node.get("/v1/status")["role"] for node in quick.nodes)
    assert roles == ["leader", "learner", "voter", "voter"]


@pytest.mark.variation
def test_voter_replacement_completes_when_leader_dies_midway(quick: TestCluster) -> None:
    """The leader may die at any moment, even between removing a voter and adding its replacement."""
    quick.form(5)
    for node in (quick.add("n6"), quick.add("n7")):
        quick.start(node, quick.nodes[0])
    wait_for("seven are ready", lambda: quick.all_ready(7))
    quick.voters(5)
    with Writer(quick) as writer:
        writer.wait_for(2)
        follower = quick.follower()
        first = quick.leader()
        follower.kill()
        time.sleep(GRACE_S)  # The voter replacement should be in progress at about this time.
        first.kill()
        writer.wait_for(3)
        wait_for(
            "five live nodes vote",
            lambda: quick.voters(5) == {node.name for node in quick.running()},
        )
        for node in (follower, first):
            quick.start(node)
            wait_for(f"{node.name} is ready", node.is_ready)
    writer.check()


@pytest.mark.variation
def test_removing_a_voter_that_is_down_promotes_the_learner(cluster: TestCluster) -> None:
    cluster.form(4)
    voters = cluster.voters(3)
    leader = cluster.leader()
    victim = next(node for node in cluster.nodes if node.name in voters and node is not leader)
    # The removal is rejected because the node is still up.
    cluster.cube("node", "rm", victim.name, at=leader, code=None)
    assert len(leader.get("/v1/nodes")["items"]) == 4
    victim.kill()
    observer = next(node for node in cluster.running() if node is not leader)
    wait_for(
        "it is down",
        lambda: (
            {n["name"]: n["status"] for n in observer.get("/v1/nodes")["items"]}[victim.name]
            == "down"
        ),
    )
    # Remove the node long before dead_voter_grace expires.
    cluster.cube("node", "rm", victim.name, at=observer)
    spare = next(n.name for n in cluster.nodes if n.name not in voters)
    wait_for(
        "the learner votes in its place",
        lambda: cluster.voters(3) == voters - {victim.name} | {spare},
    )
    assert len(leader.get("/v1/nodes")["items"]) == 3
    # When the removed node returns, it learns of its removal and does not rejoin.
    cluster.start(victim)
    wait_for("it is told", lambda: "was removed from" in victim.log.read_text())
    assert len(leader.get("/v1/nodes")["items"]) == 3
    assert not victim.is_ready()


@pytest.mark.variation
def test_node_joins_even_if_leader_dies_right_after_admitting_it(
    quick: TestCluster, tmp_path: Path
) -> None:
    """Either the next leader completes the join, or the node repeats its request."""
    quick.form(3)
    leader = quick.leader()
    joiner = quick.add("n4")
    quick.start(joiner, *quick.nodes[:3])
    wait_for("it is being followed", lambda: "join_granted" in joiner.log.read_text())
    leader.kill()
    wait_for("it is ready", joiner.is_ready)
    wait_for("it votes in the dead one's place", lambda: "n4" in quick.voters(3))
