"""Tests that unauthenticated clients cannot bring down an agent through its ports."""

import contextlib
import os
import signal
import socket
import ssl
from collections.abc import Iterator
from pathlib import Path

import docker
import pytest

from tests.contract.docker_rig import engine_for_tests
from tests.e2e.harness import Node, TestCluster, wait_for

pytestmark = pytest.mark.e2e

FILES = 256  # the agent's open file limit, normally 1,024
FEW_FILES = ("prlimit", f"--nofile={FILES}:{FILES}")
HALF_A_HEADER = b"GET /v1/status HTTP/1.1\r\nHost: localhost\r\n"
HALF_A_BODY = (
    b"POST /v1/internal/enrol HTTP/1.1\r\nHost: localhost\r\nContent-Type: application/json\r\n"
    b"Content-Length: 1000000\r\n\r\n" + b" " * 100_000
)

# A sitecustomize.py that makes the agent use up all file descriptors on SIGUSR1. Descriptors that
# become free later are taken too. A second SIGUSR1 releases them all.
HOG = """
import os, signal, threading

over = threading.Event()

def hog():
    held = []
    while not over.wait(0.0005):
        try:
            while True:
                held.append(os.open(os.devnull, os.O_RDONLY))
        except OSError:
            pass
    for descriptor in held:
        os.close(descriptor)

def begin(*_):
    signal.signal(signal.SIGUSR1, lambda *_: over.set())
    threading.Thread(target=hog).start()

signal.signal(signal.SIGUSR1, begin)
"""


@contextlib.contextmanager
def idle_connections(
    node: Node, port: int, count: int, payload: bytes, *, tls: bool
) -> Iterator[None]:
    """Open `count` connections and keep them open for as long as the agent allows.

    The data in `said` is sent on each connection.
    """
    context = ssl.create_default_context()
    context.check_hostname, context.verify_mode = False, ssl.CERT_NONE
    with contextlib.ExitStack() as held:
        for _ in range(count):
            with contextlib.suppress(OSError):
                connection = held.enter_context(
                    socket.create_connection((node.host, port), timeout=5)
                )
                if tls:
                    connection = held.enter_context(context.wrap_socket(connection))
                connection.sendall(payload)
        yield


def is_alive(node: Node) -> bool:
    return node.process is not None and node.process.poll() is None


@pytest.mark.variation
def test_agent_keeps_working_when_connections_exceed_its_open_file_limit(
    cluster: TestCluster,
) -> None:
    """During the flood, the API must respond, Raft must commit, and tasks must start."""
    cluster.is_secure = True
    cluster.through = FEW_FILES
    node = cluster.start(cluster.add("n1"))
    wait_for("the node is ready", node.is_ready)
    for number, (port, payload, tls) in enumerate(
        (
            (node.http, HALF_A_HEADER, True),
            (node.http, HALF_A_BODY, True),
            (node.http, b"", False),
            (node.raft, b"", False),
            (node.gossip, b"", False),
        )
    ):
        with idle_connections(node, port, FILES + 50, payload, tls=tls):
            assert node.get("/v1/status")["quorum"]
            cluster.run("--name", f"job-{number}", "--", "sleep", "1000")
            cluster.serving(f"job-{number}", 1)
        assert is_alive(node)
    problem_lines = [
        line
        for line in node.log.read_text().splitlines()
        if " WARNING " in line or " ERROR " in line or "Traceback" in line
    ]
    assert len(problem_lines) < 10, problem_lines


@pytest.mark.variation
def test_agent_recovers_after_running_out_of_file_descriptors(
    cluster: TestCluster, tmp_path: Path
) -> None:
    """Whatever exhausted the descriptors, the agent must not treat running tasks as dead, and must
    retry failed starts later.
    """
    (tmp_path / "hog").mkdir()
    (tmp_path / "hog" / "sitecustomize.py").write_text(HOG)
    cluster.environment["PYTHONPATH"] = str(tmp_path / "hog")
    cluster.through = FEW_FILES
    node = cluster.start(cluster.add("n1"))
    wait_for("the node is ready", node.is_ready)
    cluster.run("--name", "stays", "--count", "2", "--", "sleep", "1000")
    cluster.run("--name", "ends", "--", "sleep", "1000")
    before = {task["id"]: task["handle"] for task in cluster.serving("stays", 2)}
    [ending] = cluster.serving("ends", 1)

    def descriptors() -> int:
        return len(os.listdir(f"/proc/{node.pid}/fd"))

    os.kill(node.pid, signal.SIGUSR1)
    wait_for("nothing can be opened", lambda: descriptors() >= FILES)
    os.kill(int(ending["handle"]), signal.SIGKILL)
    # These errors are logged at intervals. By the time several have appeared, the agent's other
    # loops have run too.
    wait_for("its loops have failed", lambda: node.log.read_text().count("Too many open") > 3)
    os.kill(node.pid, signal.SIGUSR1)
    wait_for("there are descriptors again", lambda: descriptors() < FILES // 2)
    wait_for("it is ready", node.is_ready)
    assert is_alive(node)
    wait_for(
        "the task that ended runs again",
        lambda: (
            [t["handle"] for t in cluster.tasks("ends") if t["state"] == "running"]
            not in ([], [ending["handle"]])
        ),
    )
    assert {task["id"]: task["handle"] for task in cluster.serving("stays", 2)} == before


@pytest.mark.docker
def test_container_cannot_disrupt_agent_by_flooding_its_ports(
    docker_cluster: TestCluster, engine: docker.APIClient
) -> None:
    """The container holds connections to all of the agent's ports and sends garbage to them."""
    cluster = docker_cluster
    assert engine_for_tests()
    gateway = engine.inspect_network("bridge")["IPAM"]["Config"][0]["Gateway"]
    cluster.is_secure = True
    node = cluster.add("n1")
    node.host = gateway
    cluster.through = FEW_FILES
    cluster.start(node)
    wait_for("the node is ready", node.is_ready)
    ports = f"{node.http} {node.raft} {node.gossip}"
    script = f"""
        for port in {ports}; do
          for i in $(seq 50); do (sleep 1000 | nc {gateway} $port >/dev/null) & done
        done
        echo held
        while :; do
          for port in {ports}; do
            head -c 3000 /dev/urandom | timeout 1 nc {gateway} $port >/dev/null
            head -c 1000 /dev/urandom | timeout 1 nc -u {gateway} $port >/dev/null
          done
          echo round
        done
    """
    image = ("--image", "busybox:latest")
    cluster.run("--name", "rude", *image, "--", "sh", "-c", script)

    def rounds() -> int:
        return cluster.cube("logs", "rude", code=None).stdout.count("round")

    wait_for("it has said enough", lambda: rounds() >= 3)
    assert "connections_refused" in node.log.read_text(), (
        "it has its share of places, like any other"
    )
    [node_info] = node.get("/v1/nodes")["items"]
    assert node_info["status"] == "ready"
    cluster.run("--name", "polite", *image, "--", "sleep", "1000")
    cluster.serving("polite", 1)
    assert is_alive(node)
