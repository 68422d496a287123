"""Tests for upgrading and downgrading nodes one at a time while the cluster is in use."""

import pytest

from cube.agent.runtime.fatal_errors import EXIT_TOO_OLD
from tests.e2e.harness import EXAMPLES, WAIT_S, Node, TestCluster, task_identity, wait_for
from tests.e2e.upgrades import following, released
from tests.e2e.writer import Writer
from tests.releases.supported import RELEASES, Release, name_of

pytestmark = pytest.mark.e2e

TURNED = """
name = "turned"
type = "service"
[groups.g]
driver = "process"
command = ["sleep", "1h"]
"""


@pytest.mark.parametrize("release", RELEASES or [None], ids=name_of)
def test_rolling_upgrade_loses_no_writes_and_restarts_no_tasks(
    cluster: TestCluster, release: Release | None
) -> None:
    """The new version has an invented next feature level, which introduces `cube rebalance`."""
    old = released(release, cluster.directory / "old")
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


def exit_code(node: Node) -> int:
    assert node.process is not None
    code, node.process = node.process.wait(WAIT_S), None
    return code
