"""Tests for manual Raft operations: leadership transfer, snapshots and quorum recovery."""

import hashlib
import shutil
from pathlib import Path

import pytest

from cube.agent.offline.cleanup import end_tasks_now
from cube.config import load
from cube.raft.offline import read_contents
from cube.statemachine import snapshot
from tests.e2e.harness import Node, TestCluster, task_identity, wait_for

pytestmark = pytest.mark.e2e


@pytest.mark.variation
def test_leadership_is_transferred_on_request_and_when_the_leader_is_drained(
    cluster: TestCluster,
) -> None:
    cluster.form(4)
    voters = cluster.voters(3)
    leader = cluster.leader()
    target = next(n for n in cluster.nodes if n.name in voters and n is not leader)
    learner = next(n for n in cluster.nodes if n.name not in voters)
    # Send the request through a learner, and name the voter that should become the leader.
    done = cluster.cube("raft", "transfer", target.name, at=learner)
    assert f"{target.name} is now the leader (was {leader.name})" in done.stderr
    assert cluster.leader() is target
    assert (
        "is already the leader" in cluster.cube("raft", "transfer", target.name, at=learner).stderr
    )
    cluster.cube("raft", "transfer", learner.name, code=5)
    cluster.cube("raft", "transfer", "nobody", code=4)
    cluster.cube("raft", "transfer", at=target)
    assert cluster.leader() is not target
    # A non-leader reports the same member status as the leader.
    rows = [
        line.split() for line in cluster.cube("raft", "members", at=learner).stdout.splitlines()
    ]
    assert sorted(row[3] for row in rows[1:]) == ["leader", "learner", "voter", "voter"]

    def all_caught_up() -> bool:
        members = cluster.cube_json("raft", "members", at=learner)
        return all(member["caught_up"] for member in (*members["voters"], *members["learners"]))

    wait_for("all have caught up with the new leader", all_caught_up)
    # A drained or cordoned leader transfers leadership exactly once, with no further elections.
    leader = cluster.leader()
    cluster.cube("node", "drain", leader.name)
    wait_for("another one leads", lambda: cluster.leader() is not leader)
    successor = cluster.leader()
    term = successor.get("/v1/status")["term"]
    cluster.cube("node", "cordon", successor.name)
    wait_for("the third leads", lambda: cluster.leader() not in (leader, successor))
    assert cluster.leader().get("/v1/status")["term"] == term + 1


@pytest.mark.variation
def test_cluster_without_quorum_is_recovered_from_a_single_survivor(cluster: TestCluster) -> None:
    cluster.form(3)
    cluster.run("--name", "x", "--count", "3", "--", "sleep", "1000")
    cluster.serving("x", 3)
    for name in ("y", "z"):
        cluster.cube("run", "--name", name, "--count", "0", "--detach", "--", "true")
    survivor = cluster.follower()
    lost = [node for node in cluster.nodes if node is not survivor]
    wait_for("the survivor has it all", lambda: jobs_at(survivor) == {"x", "y", "z"})
    mine = [task for task in cluster.tasks("x") if task["node_name"] == survivor.name]
    assert len(mine) == 1
    for node in lost:
        node.kill()
        end_tasks(node)
        shutil.rmtree(node.directory)
    directory = str(survivor.directory)
    refused = cluster.cube("cluster", "recover", "--data-dir", directory, "--yes", code=5)
    assert "another agent is using" in refused.stderr
    survivor.terminate()
    # Without a terminal to prompt on, the command does nothing and suggests --yes.
    refused = cluster.cube("cluster", "recover", "--data-dir", directory, code=2, at=survivor)
    assert "--yes" in refused.stderr
    before = hashes(survivor.directory / "raft")
    done = cluster.cube("cluster", "recover", "--data-dir", directory, "--yes", at=survivor)
    for expected in ("3 jobs: x, y, z", "1 task on", "second cluster", lost[0].name, lost[1].name):
        assert expected in done.stdout, done.stdout
    (copy,) = survivor.directory.glob("raft.before-recover-*")
    assert hashes(copy) == before
    again = cluster.cube(
        "cluster", "recover", "--data-dir", directory, "--yes", code=5, at=survivor
    )
    assert "only voter" in again.stderr
    # The survivor is now the leader and only voter. All jobs still exist, writes succeed, and the
    # survivor's task has kept running.
    cluster.start(survivor)
    wait_for("it is ready", survivor.is_ready)
    assert jobs_at(survivor) == {"x", "y", "z"}
    cluster.cube("run", "--name", "w", "--count", "0", "--detach", "--", "true", at=survivor)
    serving = cluster.serving("x", 3, at=survivor)
    assert {task["node_name"] for task in serving} == {survivor.name}
    assert task_identity(mine[0]) in {task_identity(task) for task in serving}
    # New nodes join at the old addresses, which restores three voters.
    for node in lost:
        cluster.start(node, survivor)
        wait_for(f"{node.name} is ready", node.is_ready)
    assert cluster.voters(3) == {node.name for node in cluster.nodes}
    survivor.kill()
    writes = lost[0]
    cluster.cube("run", "--name", "v", "--count", "0", "--detach", "--", "true", at=writes)
    wait_for("they have it all", lambda: jobs_at(writes) == {"x", "y", "z", "w", "v"})


@pytest.mark.variation
def test_old_voter_cannot_disrupt_a_recovered_cluster(cluster: TestCluster) -> None:
    """The recovered cluster rejects the old voter with an explanation and is otherwise unaffected."""
    cluster.form(3)
    survivor, back = cluster.nodes[0], cluster.nodes[1]
    for node in cluster.nodes:
        node.kill()
    directory = str(survivor.directory)
    cluster.cube("cluster", "recover", "--data-dir", directory, "--yes", at=survivor)
    cluster.start(survivor)
    wait_for("it is ready", survivor.is_ready)
    cluster.start(back)
    wait_for("it is told", lambda: "was removed from this cluster" in back.log.read_text())
    cluster.cube("run", "--name", "w", "--count", "0", "--detach", "--", "true", at=survivor)
    raft = survivor.get("/v1/raft")
    assert [voter["name"] for voter in raft["voters"]] == [survivor.name]
    assert back.process is not None
    assert back.process.wait(60) == 78
    back.process = None
    # The two old voters form a majority of the old cluster, so nothing can stop them from keeping
    # that cluster running. Both clusters warn about the split, and neither changes the other's
    # state.
    third = cluster.nodes[2]
    for node in (back, third):
        cluster.start(node)
    for node in cluster.nodes:
        wait_for(
            f"{node.name} tells of the other history",
            lambda at=node: any("a different history" in w for w in warnings_at(at)),  # type: ignore[misc]
        )
    assert [voter["name"] for voter in survivor.get("/v1/raft")["voters"]] == [survivor.name]
    assert jobs_at(survivor) == {"w"}
    assert "w" not in try_jobs_at(back)


@pytest.mark.variation
def test_snapshot_saved_on_a_follower_can_be_restored_on_a_new_node(cluster: TestCluster) -> None:
    cluster.form(3)
    cluster.run("--name", "x", "--count", "2", "--", "sleep", "1000")
    cluster.serving("x", 2)
    leader, follower = cluster.leader(), cluster.follower()
    # The follower's snapshot must include a write that was just made through another node.
    cluster.cube("run", "--name", "y", "--count", "0", "--detach", "--", "true", at=leader)
    file = str(cluster.directory / "saved")
    header = cluster.cube_json("raft", "snapshot", "save", file, at=follower)
    cluster.cube("raft", "snapshot", "save", file, at=follower, code=2)
    assert cluster.cube_json("raft", "snapshot", "inspect", file) == header
    keys = str(cluster.directory / "keys.json")
    shutil.copy(leader.directory / "keys.json", keys)
    for node in cluster.running():
        node.kill()
        end_tasks(node)
        shutil.rmtree(node.directory)
    new = cluster.add("n4")
    cluster.cube(
        "raft",
        "snapshot",
        "restore",
        file,
        "--data-dir",
        str(new.directory),
        "--raft",
        str(new.raft),
        "--keys",
        keys,
        "--insecure",
        at=new,
    )
    restored = read_contents(new.directory / "raft").snapshot_data
    assert restored is not None
    assert snapshot.digest(snapshot.load(restored)) == header["digest"]
    cluster.start(new)
    wait_for("it is ready", new.is_ready)
    assert jobs_at(new) == {"x", "y"}
    assert new.get("/v1/status")["cluster_id"] == header["cluster_id"]
    cluster.serving("x", 2, at=new)
    # The restored cluster has none of the old nodes. New nodes can join at their addresses.
    assert [node["name"] for node in new.get("/v1/nodes")["items"]] == ["n4"]
    for node in (leader, follower):
        cluster.start(node, new)
        wait_for(f"{node.name} is ready", node.is_ready)
    assert len(cluster.voters(3)) == 3


JOB_WITH_SECRET = b"""
name = "x"
type = "service"
[groups.x]
driver = "process"
command = ["sh", "-c", 'test "$DB" = canary && exec sleep 1000']
env = { DB = { secret = "db" } }
"""


def test_secure_cluster_can_be_recovered_and_restored_from_backup(
    cluster: TestCluster,
) -> None:
    """The cluster's CA, keys and tokens stay valid, but the certificates of the old nodes are rejected."""
    cluster.is_secure = True
    cluster.form(3)
    first, second, third = cluster.nodes
    cluster.cube("secret", "set", "db", "-", at=first, stdin=b"canary")
    cluster.run("-", at=first, stdin=JOB_WITH_SECRET)
    backups, keys = cluster.directory / "backups", str(cluster.directory / "keys.json")
    cluster.cube("raft", "transfer", "n2", at=third)
    assert cluster.leader() is second
    shutil.copy(third.directory / "keys.json", keys)
    old = cluster.directory / "old"
    shutil.copytree(second.directory, old)
    for node in (second, third):
        node.kill()
        shutil.rmtree(node.directory)
    first.terminate()
    cluster.cube("cluster", "recover", "--data-dir", str(first.directory), "--yes", at=first)
    cluster.start(first)
    wait_for("it is ready", first.is_ready)
    assert jobs_at(first) == {"x"}
    # An old node is rejected, while new nodes can join with the existing token.
    shutil.move(old, second.directory)
    cluster.start(second)
    wait_for("it is told", lambda: "was removed from" in second.log.read_text())
    second.kill()
    shutil.rmtree(second.directory)
    for node in (second, third):
        cluster.start(node, first)
        wait_for(f"{node.name} is ready", node.is_ready)
    assert len(cluster.voters(3)) == 3
    # Simulate the loss of all machines, then restore the newest backup on a host that has only the
    # keys.
    backups.mkdir()
    cluster.cube("raft", "snapshot", "save", str(backups / "cube-1.snapshot"), at=first)
    for node in cluster.running():
        node.kill()
    new = cluster.add("n4")
    new.trusted = new.directory
    cluster.cube(
        "cluster",
        "restore",
        str(backups),
        "--data-dir",
        str(new.directory),
        "--bind",
        new.host,
        "--raft",
        str(new.raft),
        "--keys",
        keys,
        at=new,
    )
    cluster.start(new)
    wait_for("it is ready", new.is_ready)
    cluster.serving("x", 1, at=new)
    last = cluster.start(cluster.add("n5"), new)
    last.trusted = new.directory
    wait_for("n5 is ready", last.is_ready)
    wait_for(
        "it has applied its own registration",
        lambda: {node["name"] for node in last.get("/v1/nodes")["items"]} == {"n4", "n5"},
    )


def hashes(directory: Path) -> dict[str, str]:
    return {
        str(path.relative_to(directory)): hashlib.sha256(path.read_bytes()).hexdigest()
        for path in directory.rglob("*")
        if path.is_file() and path.name != "lock"
    }


def jobs_at(node: Node) -> set[str]:
    return {job["name"] for job in node.get("/v1/jobs?limit=1000")["items"]}


def try_jobs_at(node: Node) -> set[str]:
    """Return the node's job names, or an empty set if the node does not respond."""
    try:
        return jobs_at(node)
    except OSError:
        return set()


def warnings_at(node: Node) -> list[str]:
    found: list[str] = (node.try_get("/v1/status") or {}).get("warnings", [])
    return found


def end_tasks(node: Node) -> None:
    """Stop the node's tasks to simulate the loss of its host."""
    flags = {"insecure": True, "data_dir": str(node.directory)}
    end_tasks_now(load(None, {"CUBE_DRIVERS_DOCKER_ENABLED": "off"}, flags))
