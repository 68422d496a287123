"""Benchmark logs and exec, both on a task's own node and through another node.

Two real agents with TLS and tokens run on one machine, using the process driver. The benchmark
measures how fast stored output is read, the cost of a task that writes nonstop, and the time to the
first byte of `cube exec`. It also compares `cube logs --all` with `docker logs` for the same
container, using the engine at DOCKER_HOST or else a temporary one.
"""

import argparse
import contextlib
import http.client
import os
import statistics
import subprocess
import sys
import tempfile
import time
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import psutil

from cube.tls import client_context
from tests.e2e.harness import ROOT, Node, TestCluster, wait_for

READ_BYTES = 256 * 1024
# this task writes 19 MB of output, just under the 20 MB retention limit
WRITE_OUTPUT_COMMAND = "head -c 14000000 /dev/urandom | base64 -w 100; sleep 100000"


def spread(values: list[float], digits: int = 1) -> dict[str, float | int]:
    return {
        "n": len(values),
        "min": round(min(values), digits),
        "median": round(statistics.median(values), digits),
        "max": round(max(values), digits),
    }


def open_logs(node: Node, task: str, query: str) -> http.client.HTTPResponse:
    assert node.trusted is not None
    context = client_context(node.trusted / "ca.crt")
    token = (node.trusted / "operator-token").read_text().strip()
    connection = http.client.HTTPSConnection(node.host, node.http, timeout=60, context=context)
    headers = {"Authorization": f"Bearer {token}"}
    connection.request("GET", f"/v1/tasks/{task}/logs{query}", headers=headers)
    response = connection.getresponse()
    assert response.status == 200, response.status
    return response


def kept(ways: dict[str, Node], times: int) -> dict[str, Any]:
    """Measure the rate of reading all of a task's stored output, with and without timestamps."""
    results: dict[str, Any] = {}
    for way, node in ways.items():
        for name, query in (("plain", ""), ("stamped", "?timestamps=1")):
            rates = []
            for _ in range(times):
                started = time.monotonic()
                size = 0
                with open_logs(node, "kept.main.0", query) as response:
                    while data := response.read(READ_BYTES):
                        size += len(data)
                rates.append(size / 1e6 / (time.monotonic() - started))
            results[f"{way}_{name}_mb_per_s"] = spread(rates)
    return results


def talker(cluster: TestCluster, ways: dict[str, Node], seconds: float) -> dict[str, Any]:
    """Measure the cost of following a task's log through a node that does not run the task.

    The task writes output as fast as it can.
    """
    agents = {node.name: psutil.Process(node.pid) for node in cluster.nodes}
    before = {name: process.memory_info().rss for name, process in agents.items()}
    peak = dict(before)
    slowest = 0.0
    size = 0
    dropped = 0
    started = last_sampled = time.monotonic()
    with open_logs(ways["remote"], "talker.main.0", "?follow=1&tail=1") as response:
        while (now := time.monotonic()) < started + seconds:
            data = response.read1(READ_BYTES)
            size += len(data)
            dropped += data.count(b"dropped here")
            if now > last_sampled + 0.5:
                last_sampled = now
                requested_at = time.monotonic()
                assert ways["local"].get("/v1/status")["quorum"]
                slowest = max(slowest, time.monotonic() - requested_at)
                for name, process in agents.items():
                    peak[name] = max(peak[name], process.memory_info().rss)
    return {
        "talker_read_mb_per_s": round(size / 1e6 / seconds, 1),
        "talker_gaps_told": dropped,
        "talker_rss_grown_mb": {
            name: round((peak[name] - before[name]) / 1e6, 1) for name in agents
        },
        "talker_slowest_status_ms": round(slowest * 1000, 1),
    }


def first_byte(ways: dict[str, Node], times: int) -> dict[str, Any]:
    """Measure the milliseconds from launching `cube exec TASK -- echo x` to its first output byte."""
    results: dict[str, Any] = {}
    for way, node in ways.items():
        waits = []
        for _ in range(times):
            started = time.monotonic()
            with subprocess.Popen(
                [
                    sys.executable,
                    "-m",
                    "cube",
                    "--addr",
                    node.address,
                    "exec",
                    "-n",
                    "kept.main.0",
                    "--",
                    "echo",
                    "x",
                ],
                stdout=subprocess.PIPE,
                cwd=ROOT,
                env={**os.environ, "CUBE_DATA_DIR": str(node.trusted)},
            ) as process:
                assert process.stdout is not None
                assert process.stdout.read(1) == b"x"
                waits.append((time.monotonic() - started) * 1000)
            assert process.returncode == 0
        results[f"exec_{way}_first_byte_ms"] = spread(waits)
    bare = []
    for _ in range(times):
        started = time.monotonic()
        subprocess.run(
            [sys.executable, "-m", "cube", "version"], cwd=ROOT, check=True, capture_output=True
        )
        bare.append((time.monotonic() - started) * 1000)
    return results | {"cube_version_ms": spread(bare)}


@contextlib.contextmanager
def engine() -> Iterator[str]:
    """Yield the DOCKER_HOST of an engine that has the busybox image."""
    host = os.environ.get("DOCKER_HOST")
    home = None if host else tempfile.mkdtemp(prefix="cubeb", dir="/tmp")
    scripts = ROOT / "scripts"
    try:
        if home is not None:
            start = [sys.executable, str(scripts / "test-engine"), "start", home]
            subprocess.run(start, check=True, capture_output=True)
            host = f"unix://{home}/docker.sock"
        assert host is not None
        image = [sys.executable, str(scripts / "tools" / "busybox-image"), "--host", host]
        subprocess.run(image, check=True, capture_output=True)
        yield host
    finally:
        if home is not None:
            stop = [sys.executable, str(scripts / "test-engine"), "stop", home]
            subprocess.run(stop, check=False, capture_output=True)


def seconds(argv: list[str], environment: dict[str, str]) -> float:
    started = time.monotonic()
    subprocess.run(
        argv,
        check=True,
        stdout=subprocess.DEVNULL,
        stderr=subprocess.DEVNULL,
        cwd=ROOT,
        env={**os.environ, **environment},
    )
    return time.monotonic() - started


def compare_with_docker(cluster: TestCluster, host: str, lines: int, times: int) -> dict[str, Any]:
    """Compare `cube logs` with `docker logs` for a container that wrote 70-byte lines.

    Report the elapsed seconds and the agents' CPU time.
    """
    text = "x" * 69
    job = f"""name = "big"
type = "batch"
[groups.main]
image = "busybox"
command = ["sh", "-c", "yes {text} | head -n {lines}"]
"""
    cluster.cube("run", "--format", "toml", "-", stdin=job.encode())
    [task] = cluster.nodes[0].get("/v1/tasks?job=big")["items"]
    local, remote = local_and_remote(cluster, task["node_id"])
    env = {"DOCKER_HOST": host, "CUBE_DATA_DIR": str(local.trusted)}

    def cube(node: Node, *more: str) -> list[str]:
        return [sys.executable, "-m", "cube", "--addr", node.address, "logs", "--all", *more, "big"]

    ways = {
        "docker_logs": ["docker", "logs", task["handle"]],
        "cube_logs": cube(local),
        "cube_logs_remote": cube(remote),
        "cube_logs_follow": cube(local, "-f"),
        "cube_logs_tail": [word if word != "--all" else f"--tail={lines}" for word in cube(local)],
        "cube_logs_json": cube(local, "-o", "json"),
    }
    taken: dict[str, list[float]] = {name: [] for name in ways}
    used: dict[str, list[float]] = {name: [] for name in ways}
    agents = [psutil.Process(node.pid) for node in cluster.nodes]
    for _ in range(times):
        for name, argv in ways.items():
            before = sum(sum(agent.cpu_times()[:2]) for agent in agents)
            taken[name].append(seconds(argv, env))
            used[name].append(sum(sum(agent.cpu_times()[:2]) for agent in agents) - before)
    results: dict[str, Any] = {"lines": lines, "mb": round(lines * 70 / 1e6, 1)}
    for name in ways:
        results[f"{name}_s"] = spread(taken[name], 2)
        if name != "docker_logs":
            results[f"{name}_agents_cpu_s"] = spread(used[name], 2)
    return results


def main(args: list[str]) -> dict[str, Any]:
    parser = argparse.ArgumentParser(prog="scripts/bench logs", description=__doc__)
    parser.add_argument("--times", type=int, default=10)
    parser.add_argument(
        "--seconds",
        type=float,
        default=10.0,
        help="how long to read from the task that writes nonstop",
    )
    parser.add_argument(
        "--lines",
        type=int,
        default=100_000,
        help="lines to read in the comparison with `docker logs`",
    )
    parser.add_argument(
        "--only-docker", action="store_true", help="run only the comparison with `docker logs`"
    )
    options = parser.parse_args(args)
    with engine() as host, tempfile.TemporaryDirectory(prefix="cube-bench-") as directory:
        cluster = TestCluster(Path(directory), {"DOCKER_HOST": host}, is_secure=True)
        try:
            cluster.form(2)
            results = compare_with_docker(cluster, host, options.lines, options.times)
            return results if options.only_docker else results | measure(cluster, options)
        finally:
            cluster.stop()


def measure(cluster: TestCluster, options: argparse.Namespace) -> dict[str, Any]:
    """Measure the performance of log reads and exec commands with the process driver."""
    cluster.cube("run", "--name", "kept", "--", "sh", "-c", WRITE_OUTPUT_COMMAND)
    cluster.cube("run", "--name", "talker", "--", "sh", "-c", "yes cube")
    [task] = cluster.serving("kept", 1)
    [other] = cluster.serving("talker", 1)
    local, remote = local_and_remote(cluster, task["node_id"])
    ways = {"local": local, "remote": remote}
    wait_for("all is written", lambda: is_written(local))
    others = dict(zip(ways, local_and_remote(cluster, other["node_id"]), strict=True))
    results = talker(cluster, others, options.seconds)
    cluster.cube("rm", "talker", "--yes")
    wait_for("it has gone", lambda: not cluster.tasks("talker"))
    return results | kept(ways, options.times) | first_byte(ways, options.times)


def local_and_remote(cluster: TestCluster, node_id: str) -> tuple[Node, Node]:
    """Return a pair of nodes: the one that runs the task, and the one that does not."""
    first, second = cluster.nodes
    has_it = first.get("/v1/status")["node"]["id"] == node_id
    return (first, second) if has_it else (second, first)


def is_written(node: Node) -> bool:
    size = 0
    with open_logs(node, "kept.main.0", "") as response:
        while data := response.read(READ_BYTES):
            size += len(data)
    return size > 15_000_000
