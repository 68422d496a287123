"""Tests for exec, logs, cp, signals, restarts and usage metrics of tasks on another node.

All tests share one secure two-node cluster.
"""

import json
import os
import subprocess
import sys
import time
from collections.abc import Iterator
from pathlib import Path

import psutil
import pytest

from tests.e2e.harness import ROOT, Node, TestCluster, wait_for
from tests.support import mac

JOB = """
name = "shop"
type = "service"
[groups.web]
count = 2
driver = "process"
command = ["sh", "-c", "trap 'echo hup' HUP; echo begun; while :; do sleep 0.1; done"]
resources = { cpu = 0.01, memory = "16MiB" }
[groups.loud]
count = 0
driver = "process"
command = ["sh", "-c", "yes a-line-of-a-task-that-never-stops"]
resources = { cpu = 0.01, memory = "16MiB" }
"""
RSS_BYTES_MAX = (
    60 << 20
)  # extra memory that an agent may use while a noisy task's logs are streamed over two hops


@pytest.fixture(scope="module")
def cluster(tmp_path_factory: pytest.TempPathFactory) -> Iterator[TestCluster]:
    directory = tmp_path_factory.mktemp("tools")
    cluster = TestCluster(directory, {"CUBE_DRIVERS_DOCKER_ENABLED": "off"}, is_secure=True)
    try:
        cluster.form(2)
        (directory / "shop.toml").write_text(JOB)
        cluster.run(str(directory / "shop.toml"))
        yield cluster
    finally:
        cluster.stop()


def owner_and_other(cluster: TestCluster, task: str) -> tuple[Node, Node]:
    """Return the node that runs the task, followed by the other node."""
    node_id = cluster.nodes[0].get(f"/v1/tasks/{task}")["node_id"]
    first, second = cluster.nodes
    here = first.get("/v1/status")["node"]["id"] == node_id
    return (first, second) if here else (second, first)


def test_exec_runs_on_node_that_hosts_task_and_logs_the_caller(cluster: TestCluster) -> None:
    owner, other = owner_and_other(cluster, "shop.web.0")
    for at in (owner, other):
        done = cluster.cube(
            "exec",
            "shop.web.0",
            "--",
            "sh",
            "-c",
            "cat; echo $CUBE_TASK_NAME; exit 9",
            at=at,
            code=9,
            stdin=b"given\n",
        )
        assert done.stdout == "given\nshop.web.0\n"
    assert (
        "nonsense not found in PATH"
        in cluster.cube("exec", "shop.web.0", "nonsense", at=other, code=127).stderr
    )
    audit_lines = [line for line in owner.log.read_text().splitlines() if "exec_started" in line]
    assert len(audit_lines) == 3
    assert all("actor=token:" in line and "task=shop.web.0" in line for line in audit_lines)
    assert "exec_started" not in other.log.read_text()


def test_everyday_commands_work_on_an_imitation_of_macos(
    cluster: TestCluster, tmp_path: Path
) -> None:
    node = cluster.nodes[0]
    env = {"PYTHONPATH": str(ROOT), "CUBE_DATA_DIR": str(node.trusted), "CUBE_ADDR": node.address}

    def cube(*arguments: str) -> str:
        done = subprocess.run(
            [*mac.COMMAND, *arguments],
            cwd=tmp_path,
            env=os.environ | env,
            stdin=subprocess.DEVNULL,
            capture_output=True,
            text=True,
            check=False,
        )
        assert done.returncode == 0, done.stderr
        return done.stdout

    (tmp_path / "shop.toml").write_text(JOB)
    cube("run", "--detach", "shop.toml")
    assert "shop" in cube("status")
    assert "begun" in cube("logs", "shop/web")
    assert cube("exec", "-i", "shop.web.0", "--", "sh", "-c", "cat; echo done") == "done\n"
    cube("cp", "shop.web.0:/etc/passwd", "copy")
    assert "root:" in (tmp_path / "copy").read_text()
    assert "#sign-in=" in cube("ui", "--print")
    cube("raft", "snapshot", "save", "saved")
    assert "1 job" in cube("raft", "snapshot", "inspect", "saved")


def test_cp_copies_files_to_and_from_task_on_another_node(
    cluster: TestCluster, tmp_path: Path
) -> None:
    _, other = owner_and_other(cluster, "shop.web.1")
    (tmp_path / "d" / "e").mkdir(parents=True)
    (tmp_path / "d" / "e" / "f").write_bytes(os.urandom(3_000_000))
    cluster.cube("cp", str(tmp_path / "d"), "shop.web.1:in", at=other)
    cluster.cube("cp", "shop.web.1:in", str(tmp_path / "back"), at=other)
    assert (tmp_path / "back/e/f").read_bytes() == (tmp_path / "d/e/f").read_bytes()
    assert "No such file" in cluster.cube("cp", "shop.web.1:no", str(tmp_path), code=1).stderr


def test_task_can_be_signalled_and_restarted_through_another_node(cluster: TestCluster) -> None:
    _, other = owner_and_other(cluster, "shop.web.0")
    cluster.cube("task", "signal", "shop.web.0", "HUP", at=other)
    wait_for("it hears", lambda: "hup" in cluster.cube("logs", "shop.web.0", at=other).stdout)
    cluster.cube("task", "restart", "shop.web.0", at=other)

    def again() -> bool:
        task = cluster.nodes[0].get("/v1/tasks/shop.web.0")
        return bool(task["attempt"] == 2 and task["state"] == "running")

    wait_for("it runs again", again)
    task = cluster.nodes[0].get("/v1/tasks/shop.web.0")
    assert "restart_requested" in {entry["reason"] for entry in task["history"]}
    wait_for(
        "both attempts are in its output",
        lambda: cluster.cube("logs", "shop.web.0", at=other).stdout.count("begun") == 2,
    )
    rows = cluster.cube("top", "shop", at=other).stdout
    assert "shop.web.0" in rows and "shop.web.1" in rows


def test_every_node_serves_job_logs_as_one_ordered_stream(cluster: TestCluster) -> None:
    for node in cluster.nodes:
        lines = list(map(json.loads, node.read("/v1/jobs/shop/logs?group=web").splitlines()))
        assert {line["task"] for line in lines} == {"shop.web.0", "shop.web.1"}
        assert [line["at"] for line in lines] == sorted(line["at"] for line in lines)


def test_following_endless_task_output_keeps_agent_memory_bounded(cluster: TestCluster) -> None:
    """A slow reader follows the logs through another node. Memory use must stay bounded, the API
    must stay responsive, and the reader must be notified of dropped output.
    """
    following = subprocess.Popen(
        [
            sys.executable,
            "-m",
            "cube",
            "--addr",
            cluster.nodes[0].address,
            "logs",
            "-f",
            "shop/loud",
        ],
        stdout=subprocess.PIPE,
        cwd=ROOT,
        env={**os.environ, "CUBE_DATA_DIR": str(cluster.nodes[0].trusted)},
    )
    try:
        before = {node: psutil.Process(node.pid).memory_info().rss for node in cluster.nodes}
        cluster.cube("scale", "shop/loud=1")
        assert following.stdout is not None
        # The log stream automatically includes new tasks.
        assert b"shop.loud.0@" in following.stdout.readline()
        owner, _ = owner_and_other(cluster, "shop.loud.0")
        task_id = owner.get("/v1/tasks/shop.loud.0")["id"]
        directory = owner.directory / "tasks" / task_id / "logs"

        def rotations() -> int:
            return max(int(path.name.split(".")[1]) for path in directory.glob("stdout.*.log"))

        wait_for("all that was kept at first is gone", lambda: rotations() > 12)
        for node, rss in before.items():
            assert node.get("/v1/status")["quorum"]
            assert psutil.Process(node.pid).memory_info().rss < rss + RSS_BYTES_MAX
        deadline = time.monotonic() + 60
        while b"dropped here" not in following.stdout.read(1 << 20):
            assert time.monotonic() < deadline
        cluster.cube("scale", "shop/loud=0")
    finally:
        following.kill()
        following.communicate()
