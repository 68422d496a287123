"""Tests for upgrading and downgrading nodes one at a time while the cluster is in use."""

from __future__ import annotations

import tomllib

import pytest

from cube.agent.runtime.fatal_errors import EXIT_TOO_OLD
from tests.e2e.harness import EXAMPLES, ROOT, WAIT_S, Node, TestCluster, task_identity, wait_for
from tests.e2e.upgrades import following, released, set_constant
from tests.e2e.writer import Writer
from tests.releases.supported import RELEASES, Release
from tests.support.data_dirs import files_in

pytestmark = pytest.mark.e2e

RELEASE_0_3_0 = "604e0c5b17b1c4e8dce13be495639313f9ed0678"
TURNED = """
name = "turned"
type = "service"
[groups.g]
driver = "process"
command = ["sleep", "1h"]
"""


@pytest.mark.parametrize("release", RELEASES, ids=lambda release: release.version)
def test_rolling_upgrade_loses_no_writes_and_restarts_no_tasks(
    cluster: TestCluster, release: Release
) -> None:
    """The cluster is upgraded from a release to a version with the next feature level. In
    this test, that level introduces `cube rebalance`.
    """
    old = released(release.commit, cluster.directory / "old")
    new = following(cluster.directory / "new", "StartRebalance", settled_ms=1_000)
    cluster.is_secure = True
    cluster.program = old
    cluster.form(3)
    n1, n2, n3 = cluster.nodes
    cluster.run(str(EXAMPLES / "hello.toml"))
    before = {task_identity(task) for task in cluster.serving("hello", 3)}
    for number in "12":
        cluster.cube("run", "-", "--detach", stdin=TURNED.replace("1h", f"{number}h").encode())

    def change(node: Node, program: object) -> None:
        """Restart the node with the given version and run typical commands through it.

        The commands include an exec into a task on another node.
        """
        node.terminate()
        cluster.program = new if program is new else old
        cluster.start(node, *[other for other in cluster.running() if other is not node][:1])
        wait_for(f"{node.name} is back", lambda: cluster.all_ready(3))
        task = next(t for t in cluster.tasks("hello", at=node) if t["node_name"] != node.name)
        output = cluster.cube("exec", task["name"], "--", "echo", "here", at=node).stdout
        assert output == "here\n"
        cluster.cube("token", "create", "--role", "viewer", "--description", node.name, at=node)
        cluster.cube("cluster", "settings", "finished_per_slot=7", at=node)
        cluster.cube("rollback", "turned", "--detach", at=node)
        assert {task_identity(task) for task in cluster.serving("hello", 3, at=node)} == before

    with Writer(cluster) as writer:
        change(n1, new)
        change(n2, new)
        refused = cluster.cube("rebalance", at=n1, code=None)
        assert refused.returncode
        assert "n3 runs an older version of Cube that does not support this" in refused.stderr
        assert "n1, n2 run 99.0.0, n3 runs " in cluster.cube("status", at=n1).stdout
        change(n2, old)  # Downgrade n2 to the old version.
        change(n2, new)
        change(n3, new)
        wait_for(
            "what is new may be used", lambda: not cluster.cube("rebalance", code=None).returncode
        )
    print(f"{len(writer.written)} writes, the longest pause {writer.pause_ms} ms")

    writer.check()
    # The last rollback may still be rolling out, so the nodes can answer at different log indexes.
    path = "/v1/jobs/turned/versions"
    wait_for(
        "the nodes list the same versions",
        lambda: n1.get(path)["items"] == n2.get(path)["items"] == n3.get(path)["items"],
    )
    for node in cluster.nodes:
        assert {task_identity(task) for task in cluster.serving("hello", 3, at=node)} == before

    # Node n3 must fail to start with the old version, because the cluster no longer supports that
    # version.
    n3.terminate()
    cluster.program = old
    assert exit_code(cluster.start(n3)) == EXIT_TOO_OLD
    assert "this version of Cube is too old for its cluster" in n3.log.read_text()


def test_cluster_from_0_3_0_is_refused_until_0_4_0_has_converted_its_data(
    cluster: TestCluster,
) -> None:
    """The test follows the advice in the refusal, and then adds nodes with empty logs."""
    cluster.is_secure = True
    cluster.program = released(RELEASE_0_3_0, cluster.directory / "oldest")
    cluster.form(1)
    [node] = cluster.nodes
    node.call("POST", "/v1/jobs", tomllib.loads(TURNED))
    [task] = cluster.serving("turned", 1)
    cluster.cube("cluster", "settings", "level=hold")
    between = released(RELEASES[0].commit, cluster.directory / "between")
    set_constant(between, "model/levels.py", "SETTLED_MS", "100")

    def check_refusal() -> None:
        node.terminate()
        before, cluster.program = files_in(node.directory), ROOT
        node.log.unlink()
        assert exit_code(cluster.start(node)) == EXIT_TOO_OLD
        assert "snapshot_every = 2" in node.log.read_text()
        assert files_in(node.directory) == before
        cluster.program = between

    check_refusal()
    cluster.wait_ready(cluster.start(node))
    cluster.cube("cluster", "settings", "level=auto")
    cluster.wait_for("level 5", lambda: "auto (5)" in cluster.cube("cluster", "settings").stdout)
    check_refusal()  # the log still begins with the entries of 0.3.0
    cluster.environment["CUBE_RAFT_SNAPSHOT_EVERY"] = "2"
    cluster.wait_ready(cluster.start(node))
    cluster.wait_for("a snapshot", (node.directory / "raft" / "snapshot").exists)
    node.terminate()
    del cluster.environment["CUBE_RAFT_SNAPSHOT_EVERY"]
    cluster.program = ROOT
    cluster.wait_ready(cluster.start(node))
    cluster.grow(3)
    [seen] = cluster.serving("turned", 1, at=cluster.nodes[2])
    assert task_identity(seen) == task_identity(task)


def exit_code(node: Node) -> int:
    assert node.process is not None
    code, node.process = node.process.wait(WAIT_S), None
    return code
