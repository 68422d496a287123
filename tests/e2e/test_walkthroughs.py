"""Walkthroughs of a user's first ten minutes, with the process driver.

The Docker walkthroughs are in test_docker_walkthroughs.py.
"""

import json
import os
import signal
import threading
from collections.abc import Iterator
from pathlib import Path

import pytest

from tests.e2e.harness import (
    EXAMPLES,
    Json,
    Node,
    TestCluster,
    curl,
    pid_exists,
    task_identity,
    wait_for,
)
from tests.support.ports import free_ports

pytestmark = pytest.mark.e2e

HELLO = str(EXAMPLES / "hello.toml")


def address(task: Json) -> str:
    return f"http://{task['address']}:{task['ports']['http']['host']}/"


def test_three_agents_become_one_cluster(cluster: TestCluster) -> None:
    cluster.form(3)
    for node in cluster.nodes:
        listed = cluster.cube_json("node", "ls", at=node)["items"]
        assert [n["status"] for n in listed] == ["ready"] * 3
        assert sorted(n["role"] for n in listed) == ["leader", "voter", "voter"]
    text = cluster.cube("node", "ls").stdout
    assert text.count("ready") == 3
    assert text.count("leader") == 1
    keys = [node.directory / "keys.json" for node in cluster.nodes]
    assert {path.read_bytes() for path in keys} == {keys[0].read_bytes()}
    assert {path.stat().st_mode & 0o777 for path in keys} == {0o600}


@pytest.mark.variation
def test_agents_started_with_bootstrap_expect_form_a_single_cluster(
    cluster: TestCluster, tmp_path: Path
) -> None:
    nodes = [cluster.add(f"n{i}") for i in (1, 2, 3)]
    config = tmp_path / "cube.toml"
    join = json.dumps([node.address for node in nodes])
    config.write_text(f"[cluster]\nbootstrap_expect = 3\njoin = {join}\n")
    for node in nodes:
        cluster.start(node, arguments=["--config", str(config)])
    for node in nodes:
        wait_for(f"{node.name} is ready", node.is_ready)
    wait_for("all see all", lambda: cluster.all_ready(3))
    assert len({node.get("/v1/status")["cluster_id"] for node in nodes}) == 1
    cluster.leader()


def test_cli_can_inspect_and_scale_the_example_job_through_any_node(cluster: TestCluster) -> None:
    cluster.form(3)
    done = cluster.cube("run", HELLO)
    for slot in range(3):
        assert f"hello.web.{slot}" in done.stderr
    assert "healthy" in done.stderr
    tasks = cluster.serving("hello", 3)
    for task in tasks:
        assert curl(address(task)) == f"hello from {task['name']} on {task['node_name']}\n"
        assert address(task).rstrip("/") in done.stdout
    for node in cluster.nodes:
        assert len(cluster.cube_json("ps", "hello", at=node)["items"]) == 3
        assert cluster.cube_json("status", at=node)["quorum"] is True
        assert cluster.cube_json("status", "hello", at=node)["status"] == "running"
        assert cluster.cube_json("why", "hello", at=node)["explanations"] == []
        for task in tasks:
            assert "GET /" in cluster.cube("logs", task["name"], at=node).stdout
    cluster.cube("scale", "hello/web=5", at=cluster.nodes[2])
    after = cluster.serving("hello", 5)
    assert {task_identity(task) for task in tasks} <= {task_identity(task) for task in after}
    lines = cluster.cube("logs", "hello", "-o", "json").stdout.splitlines()
    assert {json.loads(line)["task"] for line in lines} >= {task["name"] for task in tasks}
    lines = cluster.cube("scale", "hello/web=5", "-o", "json").stdout.splitlines()
    events = [json.loads(line) for line in lines]
    assert (events[-1]["event"], events[-1]["result"], events[-1]["job"]) == (
        "outcome",
        "done",
        "hello",
    )
    assert {event["task"] for event in events if event["event"] == "task"} == {
        f"hello.web.{slot}" for slot in range(5)
    }
    assert cluster.cube_json("status", "hello")["groups"]["web"]["healthy"] == 5
    stopped = cluster.cube_json("stop", "hello", at=cluster.nodes[1])
    assert (stopped["name"], stopped["changed"]) == ("hello", True)
    assert cluster.tasks("hello", at=cluster.nodes[1]) == []
    assert not any(pid_exists(task["handle"]) for task in after)
    cluster.cube("start", "hello")
    cluster.serving("hello", 5)
    cluster.cube("rm", "--yes", "hello")
    cluster.cube("status", "hello", code=4)
    cluster.cube("run", HELLO)  # The name can be reused immediately.
    cluster.serving("hello", 3)


def test_killing_the_leader_leaves_tasks_on_other_nodes_running(cluster: TestCluster) -> None:
    cluster.form(3)
    cluster.cube("run", HELLO)
    before = cluster.serving("hello", 3)
    victim = cluster.leader()
    victim_id = victim.get("/v1/status")["node"]["id"]
    survivors = [node for node in cluster.nodes if node is not victim]
    victim.kill()
    # Reads and writes keep working through either surviving node.
    done = cluster.cube("run", "--name", "second", "--", "sleep", "1000", at=survivors[0])
    assert "second v1 is running: 1 task running" in done.stderr
    assert cluster.leader() is not victim
    wait_for(
        "the dead node's task is replaced",
        lambda: all(
            t["node_id"] != victim_id for t in cluster.serving("hello", 3, at=survivors[1])
        ),
    )
    after = {task["id"]: task for task in cluster.tasks("hello", at=survivors[1])}
    untouched = [task for task in before if task["node_id"] != victim_id]
    assert len(untouched) == 2
    for task in untouched:
        assert task_identity(after[task["id"]]) == task_identity(task)
        assert pid_exists(task["handle"])
    # With the same data directory, the node keeps its id, and no task runs twice.
    cluster.start(victim)
    wait_for("the killed node is ready again", victim.is_ready)
    assert victim.get("/v1/status")["node"]["id"] == victim_id
    stale = [task for task in before if task["node_id"] == victim_id]
    for task in stale:
        wait_for("the stale task is stopped", lambda pid=task["handle"]: not pid_exists(pid))  # type: ignore[misc]
    wait_for("all nodes are ready", lambda: cluster.all_ready(3))
    again = cluster.serving("hello", 3, at=victim)
    assert {task_identity(task) for task in again} == {
        task_identity(task) for task in after.values()
    }


@pytest.mark.variation
def test_paused_leader_is_replaced_and_stops_its_stale_tasks_on_resume(
    cluster: TestCluster,
) -> None:
    cluster.form(3)
    cluster.cube("run", HELLO)
    before = cluster.serving("hello", 3)
    leader = cluster.leader()
    leader_id = leader.get("/v1/status")["node"]["id"]
    survivors = [node for node in cluster.nodes if node is not leader]
    os.kill(leader.pid, signal.SIGSTOP)  # a hung node neither rejects nor answers requests
    try:
        wait_for(
            "its tasks run elsewhere",
            lambda: all(
                t["node_id"] != leader_id for t in cluster.serving("hello", 3, at=survivors[0])
            ),
        )
        after = {task_identity(task) for task in cluster.serving("hello", 3, at=survivors[0])}
    finally:
        os.kill(leader.pid, signal.SIGCONT)
    for task in before:
        if task["node_id"] == leader_id:
            wait_for("the replaced task ends", lambda t=task: not pid_exists(t["handle"]))  # type: ignore[misc]
    wait_for("all nodes are ready", lambda: cluster.all_ready(3))
    assert {task_identity(task) for task in cluster.serving("hello", 3, at=leader)} == after
    assert len({json.dumps(node.get("/v1/status")["leader"]) for node in cluster.nodes}) == 1


def test_restarted_agent_adopts_its_running_tasks(cluster: TestCluster) -> None:
    cluster.form(3)
    cluster.cube("run", HELLO)
    before = {task_identity(task) for task in cluster.serving("hello", 3)}
    for node in (cluster.leader(), cluster.follower()):
        node.kill()
        cluster.start(node)
        wait_for(f"{node.name} is ready again", node.is_ready)
        wait_for("all nodes are ready", lambda: cluster.all_ready(3))
        tasks = cluster.serving("hello", 3, at=node)
        assert {task_identity(task) for task in tasks} == before
        assert all(task["restarts"] == 0 for task in tasks)


@pytest.mark.variation
def test_jobs_and_tasks_survive_killing_all_agents(cluster: TestCluster) -> None:
    cluster.form(3)
    cluster.cube("run", HELLO)
    cluster.run("--name", "other", "--count", "2", "--", "sleep", "1000")
    before = {
        task_identity(t) for t in [*cluster.serving("hello", 3), *cluster.serving("other", 2)]
    }
    jobs = cluster.cube_json("job", "ls")["items"]
    nodes = {n["id"]: n["name"] for n in cluster.cube_json("node", "ls")["items"]}
    for node in cluster.nodes:
        node.kill()
    for node in cluster.nodes:
        cluster.start(node)
    for node in cluster.nodes:
        wait_for(f"{node.name} is ready again", node.is_ready)
    wait_for("all nodes are ready", lambda: cluster.all_ready(3))
    assert {n["id"]: n["name"] for n in cluster.cube_json("node", "ls")["items"]} == nodes
    assert [
        (j["name"], j["version"], j["spec"]) for j in cluster.cube_json("job", "ls")["items"]
    ] == [(j["name"], j["version"], j["spec"]) for j in jobs]
    assert {
        task_identity(t) for t in [*cluster.serving("hello", 3), *cluster.serving("other", 2)]
    } == before
    cluster.cube("scale", "other=3")  # the cluster still accepts changes
    cluster.serving("other", 3)


@pytest.mark.variation
def test_acknowledged_writes_survive_repeated_leader_crashes(cluster: TestCluster) -> None:
    cluster.form(3)
    stop = threading.Event()
    acknowledged: list[str] = []

    def write() -> None:
        number = 0
        while not stop.is_set():
            number += 1
            name = f"w{number}"
            node = cluster.running()[number % len(cluster.running())]
            done = cluster.cube(
                "run", "--name", name, "--count", "0", "--detach", "--", "true", at=node, code=None
            )
            if done.returncode == 0:
                acknowledged.append(name)

    writer = threading.Thread(target=write)
    writer.start()
    try:
        for _ in range(2):
            enough = len(acknowledged) + 3
            wait_for("some writes", lambda n=enough: len(acknowledged) >= n)  # type: ignore[misc]
            victim = cluster.leader()
            victim.kill()
            cluster.leader()
            cluster.start(victim)
            wait_for("it is back", victim.is_ready)
    finally:
        stop.set()
        writer.join()
    for node in cluster.nodes:
        wait_for(
            f"every acknowledged job is at {node.name}",
            lambda at=node: (
                set(acknowledged)  # type: ignore[misc]
                <= {j["name"] for j in at.get("/v1/jobs?limit=1000")["items"]}
            ),
        )


@pytest.mark.variation
def test_graceful_agent_restart_moves_no_tasks(cluster: TestCluster) -> None:
    """A node that announces its restart may be away for up to a minute before it is marked down. A
    leader transfers leadership before it stops.
    """
    cluster.environment["CUBE_CLUSTER_NODE_GRACE"] = "2s"
    cluster.form(3)
    cluster.cube("run", HELLO)
    before = {task_identity(task) for task in cluster.serving("hello", 3)}
    leader = cluster.leader()
    for node in (leader, cluster.follower()):
        assert node.terminate() == 0
        other = cluster.leader()

        def away_for_longer_than_its_grace(name: str = node.name, at: Node = other) -> bool:
            return bool(0 < at.get(f"/v1/nodes/{name}")["back_within"] < 57)

        wait_for("it would be down", away_for_longer_than_its_grace)
        assert "restarting, back within" in cluster.cube("node", "ls", at=other).stdout
        cluster.start(node)
        wait_for("it is ready again", node.is_ready)
        wait_for("all nodes are ready", lambda: cluster.all_ready(3))
        assert {task_identity(task) for task in cluster.serving("hello", 3)} == before


@pytest.fixture(scope="module")
def single(tmp_path_factory: pytest.TempPathFactory) -> Iterator[TestCluster]:
    """Yield one node for the remaining tests, which neither kill nor reconfigure it."""
    cluster = TestCluster(tmp_path_factory.mktemp("single"), {"CUBE_DRIVERS_DOCKER_ENABLED": "off"})
    try:
        cluster.form(1)
        yield cluster
    finally:
        cluster.stop()


def test_run_command_explains_why_job_cannot_be_placed_and_exits_with_code_3(
    single: TestCluster,
) -> None:
    big = """
name = "big"
type = "service"
[groups.g]
driver = "process"
command = ["sleep", "1000"]
[groups.g.resources]
memory = "900GiB"
"""
    done = single.cube("run", "-", "--timeout", "1s", stdin=big.encode(), code=3)
    assert "memory" in done.stderr
    why = single.cube("why", "big").stdout
    assert "n1" in why
    assert "memory" in why
    assert "try:" in why
    pending = single.cube_json("ps", "big")["items"]
    assert [(t["name"], t["state"]) for t in pending] == [("big.g.0", "pending")]


def test_run_command_reports_failed_batch_job_and_exits_with_code_1(single: TestCluster) -> None:
    done = single.cube(
        "run",
        "-",
        "--timeout",
        "40s",
        code=None,
        stdin=b'name="bad"\ntype="batch"\n[groups.g]\ndriver="process"\ncommand=["false"]\n'
        b'[groups.g.restart]\nattempts=1\ndelay="100ms"\n[groups.g.reschedule]\nattempts=1\ndelay="100ms"\n',
    )
    assert done.returncode == 1, done.stderr
    assert "bad v1 failed" in done.stderr
    assert "bad.g.0: failed, exited with code 1" in done.stderr


def test_run_command_fails_and_shows_last_output_when_service_crashes(single: TestCluster) -> None:
    good = b"""
name = "site"
type = "service"
[groups.g]
driver = "process"
command = ["sh", "-c", "echo good; sleep 1000"]
restart = { attempts = 1, delay = "100ms" }
update = { min_healthy = "2s" }
"""
    bad = good.replace(b"good; sleep 1000", b"no DATABASE_URL; sleep 0.3; exit 3")
    failed = single.cube("run", "-", stdin=bad, code=1).stderr
    assert "error: site v1 failed" in failed
    assert "exited with code 3" in failed
    assert "  no DATABASE_URL" in failed
    assert "cube logs site --version 1" in failed
    single.cube("run", "-", stdin=good)
    failed = single.cube("run", "-", stdin=bad, code=1).stderr
    assert "error: site v3 failed; rolled back to v2" in failed
    assert "  no DATABASE_URL" in failed
    assert "no DATABASE_URL" in single.cube("logs", "site", "--version", "3").stdout
    assert "no DATABASE_URL" in single.cube("deployment", "show", "site.v3").stdout
    assert "v3 failed and was rolled back to v2" in single.cube("status", "site").stdout


def test_default_waits_catch_a_first_version_and_an_update_that_crash_after_seconds(
    single: TestCluster,
) -> None:
    def job(name: str, script: str) -> bytes:
        group = f'driver = "process"\ncount = 3\ncommand = ["sh", "-c", "{script}"]'
        return f'name = "{name}"\ntype = "service"\n[groups.g]\n{group}\nrestart.attempts = 0\n'.encode()

    failed = single.cube("run", "-", stdin=job("first", "sleep 4; exit 3"), code=1).stderr
    assert "error: first v1 failed" in failed
    single.cube("run", "-", stdin=job("late", "sleep 1000"))
    before = {task["id"] for task in single.serving("late", 3)}
    failed = single.cube("run", "-", stdin=job("late", "sleep 4; exit 3"), code=1).stderr
    assert "error: late v2 failed; rolled back to v1" in failed
    assert len(before & {task["id"] for task in single.serving("late", 3)}) == 2


def test_ad_hoc_command_runs_in_the_current_directory_if_the_task_can_access_it(
    single: TestCluster,
) -> None:
    single.directory.joinpath("here").touch()
    stderr = single.run("--name", "x", "--", "sh", "-c", "ls; sleep 1000")
    is_open = f"the command runs in {single.directory}" in stderr
    assert is_open or "in its own empty directory; the account that tasks run as" in stderr
    wait_for("it has looked", lambda: not is_open or "here" in single.cube("logs", "x").stdout)


def test_batch_job_runs_to_completion(single: TestCluster) -> None:
    done = single.cube("run", str(EXAMPLES / "batch.toml"))
    assert "complete" in done.stderr
    job = single.cube_json("status", "primes")
    assert job["status"] == "completed"
    counts = job["groups"].values()
    assert sum(group["completed"] for group in counts) == sum(group["count"] for group in counts)
    assert "completed, 0 failed" in single.cube("ps", "primes").stderr
    again = single.cube("run", str(EXAMPLES / "batch.toml"))
    assert "is unchanged" in again.stderr


def test_agent_reports_busy_port_and_locked_data_directory(single: TestCluster) -> None:
    node = single.nodes[0]
    spare = [str(p) for p in free_ports(3)]
    ports = ["--raft", spare[1], "--gossip", spare[2]]
    other = ["agent", "--insecure", "--data-dir", str(node.directory.with_name("d2"))]
    code, text = run_cube([*other, "--http", str(node.http), *ports])
    assert code == 1
    assert str(node.http) in text
    held = ["agent", "--insecure", "--data-dir", str(node.directory), "--http", spare[0], *ports]
    code, text = run_cube(held)
    assert code == 1
    assert "another agent" in text


def run_cube(arguments: list[str]) -> tuple[int, str]:
    import subprocess
    import sys

    from tests.e2e.harness import ROOT

    done = subprocess.run(
        [sys.executable, "-m", "cube", *arguments],
        cwd=ROOT,
        capture_output=True,
        text=True,
        timeout=60,
        check=False,
        env={**os.environ},
    )
    assert "Traceback" not in done.stderr
    return done.returncode, done.stderr
