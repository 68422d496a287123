"""Tests for `cube task run` and `cube exec JOB/GROUP` with real agents and both drivers."""

import contextlib
import fcntl
import os
import pty
import select
import signal
import socket
import struct
import subprocess
import sys
import termios
import uuid
from collections.abc import Iterator
from typing import Any

import docker
import psutil
import pytest

from tests.e2e.harness import ROOT, WAIT_S, Node, TestCluster, wait_for
from tests.support.projects.docker_walkthroughs import docker_ready

pytestmark = pytest.mark.e2e

CONTAINERS = """
name = "{job}"
type = "service"
[groups.db]
image = "busybox"
command = ["sh", "-c", "echo rows > /data/index.html; httpd -f -p 80 -h /data"]
mounts = [{{ type = "volume", source = "{job}-data", target = "/data" }}]
[groups.web]
count = 0
image = "busybox"
entrypoint = ["env", "VIA=entrypoint"]
command = ["echo", "default"]
env = {{ PASSWORD = {{ secret = "{job}-password" }} }}
"""
PROCESSES = """
name = "tools"
type = "service"
[groups.web]
count = 0
driver = "process"
command = ["echo", "default"]
env = { VIA = "entrypoint", PASSWORD = { secret = "tools-password" } }
"""
WAITS = ("sh", "-c", "echo ready; exec sleep 7654321")
OBEYS = ("sh", "-c", "trap 'exit 0' TERM; echo ready; sleep 7654321 & wait")


@contextlib.contextmanager
def client(
    cluster: TestCluster, at: Node, *words: str, verb: str = "task run", **streams: Any
) -> Iterator[Any]:
    """Run `cube task run` or `cube exec` in the background."""
    command = [sys.executable, "-m", "cube", "--addr", at.address, *verb.split(), *words]
    env = {**os.environ, "PYTHONPATH": str(ROOT), "CUBE_DATA_DIR": str(at.trusted)}
    env = {key: value for key, value in env.items() if key not in ("LINES", "COLUMNS")}
    streams = streams or {"stdin": subprocess.PIPE, "stdout": subprocess.PIPE}
    with subprocess.Popen(command, cwd=cluster.directory, env=env, **streams) as process:
        try:
            yield process
        finally:
            process.kill()


def wait_until_gone(cluster: TestCluster, job: str) -> None:
    def is_gone() -> bool:
        tasks = cluster.running()[0].get(f"/v1/tasks?job={job}")["items"]
        commands = [one.info["cmdline"] for one in psutil.process_iter(["cmdline"])]
        return not any(task["one_off"] for task in tasks) and ["sleep", "7654321"] not in commands

    wait_for("no one-off is left", is_gone)


def check_streams(cluster: TestCluster, group: str) -> None:
    script = "echo $VIA $PASSWORD; cat; echo warning >&2; exit 7"
    done = cluster.cube("task", "run", group, "--", "sh", "-c", script, stdin=b"input", code=7)
    assert (done.stdout, done.stderr) == ("entrypoint hunter2\ninput", "warning\n")
    assert cluster.cube("task", "run", group).stdout == "default\n"

    controller, terminal = pty.openpty()
    fcntl.ioctl(controller, termios.TIOCSWINSZ, struct.pack("HHHH", 30, 100, 0, 0))
    script = "trap 'exit 9' INT; while sleep 0.1; do stty size; done"
    words = (group, "--", "sh", "-c", script)
    with client(cluster, cluster.nodes[0], *words, stdin=terminal, stdout=terminal) as process:
        os.close(terminal)
        wait_for("the terminal has its size", lambda: b"30 100" in os.read(controller, 999))
        fcntl.ioctl(controller, termios.TIOCSWINSZ, struct.pack("HHHH", 40, 120, 0, 0))
        process.send_signal(signal.SIGWINCH)
        wait_for("the terminal is resized", lambda: b"40 120" in os.read(controller, 999))
        os.write(controller, b"\x03")
        assert process.wait(WAIT_S) == 9
    os.close(controller)


@pytest.mark.variation
def test_process_runs_once_and_ends_when_the_node_that_relays_it_dies(cluster: TestCluster) -> None:
    cluster.form(3)
    leader = cluster.leader()
    runner = next(node for node in cluster.nodes if node is not leader)
    cluster.cube("secret", "set", "tools-password", stdin=b"hunter2")
    for node in cluster.nodes:
        if node is not runner:
            cluster.cube("node", "cordon", node.name)
    cluster.cube("run", "--detach", "-", stdin=PROCESSES.encode())
    check_streams(cluster, "tools/web")
    assert "cube task run" in cluster.cube("exec", "tools/web", "--", "true", code=None).stderr

    script = "echo begun; exec sleep 7654321"
    name = cluster.cube("task", "run", "-d", "tools/web", "--", "sh", "-c", script).stdout.strip()
    with client(cluster, leader, "tools/web", "--", *WAITS) as process:
        assert process.stdout.readline() == b"ready\n"
        leader.kill()
        assert process.wait(WAIT_S) != 0
    cluster.leader()
    wait_for("the detached one is left", lambda: [t["name"] for t in cluster.tasks()] == [name])
    assert name in cluster.cube("ps", "tools").stdout
    cluster.cube("task", "stop", name)
    wait_for("it has stopped", lambda: not cluster.tasks())
    assert cluster.cube("logs", name).stdout == "begun\n"
    cluster.cube("rm", "tools", "--yes")
    wait_until_gone(cluster, "tools")


@pytest.mark.docker
def test_container_has_the_groups_surroundings_and_never_outlives_its_client(
    docker_cluster: TestCluster, engine: docker.APIClient
) -> None:
    cluster, job = docker_cluster, f"once-{uuid.uuid4().hex[:8]}"
    cluster.form(1)
    [node] = cluster.nodes
    wait_for("the engine answers", lambda: docker_ready(cluster))
    cluster.cube("secret", "set", f"{job}-password", stdin=b"hunter2")
    cluster.run("-", stdin=CONTAINERS.format(job=job).encode())
    web, db = f"{job}/web", f"{job}/db"
    check_streams(cluster, web)
    assert cluster.cube("task", "run", web, "--", "wget", "-qO-", "http://db").stdout == "rows\n"
    cluster.cube("task", "run", db, "--", "touch", "/data/new")
    assert "new" in cluster.cube("exec", db, "--", "ls", "/data").stdout
    missing = cluster.cube("task", "run", "--entrypoint=", web, "--", "nothing", code=127)
    assert "nothing" in missing.stderr
    quoted = cluster.cube("task", "run", "--entrypoint=", web, "--", "mysql -pS3cr3t", code=127)
    assert "mysql" in quoted.stderr
    assert "S3cr3t" not in cluster.cube("events").stdout

    with client(cluster, node, web, "--", *WAITS) as process:
        assert process.stdout.readline() == b"ready\n"
    wait_until_gone(cluster, job)
    with client(cluster, node, web, "--", *WAITS) as process:
        assert process.stdout.readline() == b"ready\n"
        node.kill()
    cluster.wait_ready(cluster.start(node))
    wait_until_gone(cluster, job)
    ours = {"label": f"cube.job={job}"}
    wait_for("only db is left", lambda: len(engine.containers(all=True, filters=ours)) == 1)

    name = cluster.cube("task", "run", "--detach", web, "--", *WAITS).stdout.strip()
    engine.stop(wait_for("it runs", lambda: node.get(f"/v1/tasks/{name}")["handle"]))
    wait_for("it is not restarted", lambda: node.get(f"/v1/tasks/{name}")["state"] == "failed")
    cluster.cube("rm", job, "--yes")
    wait_for("no container is left", lambda: not engine.containers(all=True, filters=ours))


IDLE = """
name = "{job}"
type = "service"
[groups.app]
command = ["sleep", "1234567"]
stop_timeout = "1s"
update.min_healthy = "0s"
{driver}
"""
DRIVER_KEYS = {
    "docker": 'image = "busybox"\nmounts = [{{ type = "volume", source = "{job}", target = "/data" }}]',
    "process": 'driver = "process"',
}


@pytest.mark.variation
@pytest.mark.docker
@pytest.mark.parametrize("driver", ["docker", "process"])
def test_interrupted_command_neither_succeeds_nor_sees_the_end_of_its_input(
    docker_cluster: TestCluster, engine: docker.APIClient, driver: str
) -> None:
    cluster, job = docker_cluster, f"cut-{uuid.uuid4().hex[:8]}"
    cluster.form(1)
    [node], app = cluster.nodes, f"{job}/app"
    wait_for("the engine answers", lambda: docker_ready(cluster))
    keys = DRIVER_KEYS[driver].format(job=job)
    cluster.run("-", stdin=IDLE.format(job=job, driver=keys).encode())
    # Process tasks may have separate accounts, so they leave their evidence on the network.
    with socket.create_server(("127.0.0.1", 0)) as evidence:
        port = evidence.getsockname()[1]
        commit = "touch /data/committed" if driver == "docker" else f": >/dev/tcp/127.0.0.1/{port}"
        shell = "sh" if driver == "docker" else "bash"
        words = (app, "--", shell, "-c", f"trap '' TERM HUP; (cat && {commit}); exit # {job}")
        for victim in ("client", "agent"):
            with (
                client(cluster, node, *words) as one_off,
                client(cluster, node, *words, verb="exec") as exec_,
            ):
                for process in (one_off, exec_):
                    process.stdin.write(b"half\n")
                    process.stdin.flush()
                    assert process.stdout.readline() == b"half\n"
                if victim == "agent":
                    node.kill()
                    assert one_off.wait(WAIT_S) != 0 and exec_.wait(WAIT_S) != 0
                    cluster.wait_ready(cluster.start(node))
            wait_for("the commands are gone", lambda: not is_running(words[-1]))
            assert not select.select([evidence], [], [], 0)[0], victim
            cluster.cube("exec", app, "--", "test", "!", "-e", "/data/committed")

    late = cluster.cube("task", "run", "--time-limit", "3s", app, "--", *OBEYS, code=None)
    assert late.returncode != 0 and "exceeded its time limit of 3s" in late.stderr
    if driver == "docker":
        with client(cluster, node, app, "--", *OBEYS) as process:
            assert process.stdout.readline() == b"ready\n"
            [newest] = engine.containers(limit=1, filters={"label": f"cube.job={job}"})
            engine.stop(newest)
            assert process.wait(WAIT_S) == 1
    with (
        client(cluster, node, app, "--", *OBEYS) as one_off,
        client(cluster, node, app, "--", *OBEYS, verb="exec") as exec_,
    ):
        assert one_off.stdout.readline() == exec_.stdout.readline() == b"ready\n"
        cluster.cube("stop", job)
        assert (one_off.wait(WAIT_S), exec_.wait(WAIT_S)) == (1, 1)
    cluster.cube("rm", job, "--yes", "--purge")


def is_running(script: str) -> bool:
    commands = (one.info["cmdline"] for one in psutil.process_iter(["cmdline"]))
    return any(script in (command or ()) for command in commands)
