"""Benchmark a cluster of three real agents from a user's point of view.

It measures the time until a job is healthy, the write outage after the leader is killed, the time
until a dead node's tasks run elsewhere, and the cost of an idle agent. All agents use the process
driver and run on one machine, on loopback.
"""

import argparse
import http.client
import json
import statistics
import tempfile
import time
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import Any

import psutil

from tests.e2e.harness import EXAMPLES, Node, TestCluster, wait_for

PARTS = ("start", "failover", "death", "idle", "api")


def spread(values: list[float]) -> dict[str, float | int]:
    return {
        "n": len(values),
        "min": round(min(values), 3),
        "median": round(statistics.median(values), 3),
        "max": round(max(values), 3),
    }


def small_job(name: str, count: int = 0, command: list[str] | None = None) -> bytes:
    """Return a small JSON job file. With the default count of 0, the job runs no tasks."""
    group = {
        "count": count,
        "driver": "process",
        "command": command or ["true"],
        "resources": {"cpu": 0.01, "memory": "4MiB"},
    }
    return json.dumps({"name": name, "type": "service", "groups": {"g": group}}).encode()


def write(node: Node, name: str) -> bool:
    """Submit a small job over HTTP, and return True if it was accepted."""
    body = small_job(name)
    connection = http.client.HTTPConnection("127.0.0.1", node.http, timeout=10)
    try:
        connection.request("POST", "/v1/jobs", body, {"Content-Type": "application/json"})
        return connection.getresponse().status in (200, 201)
    except OSError:
        return False
    finally:
        connection.close()


def start(cluster: TestCluster, times: int) -> dict[str, Any]:
    """Measure the time from `cube run hello` until the job's three tasks are healthy.

    Report the time both including and excluding the time that the CLI itself takes to start and
    exit.
    """
    text = (EXAMPLES / "hello.toml").read_text()
    job = text.replace('min_healthy = "2s"', 'min_healthy = "0s"').encode()
    reported: list[float] = []
    whole: list[float] = []
    for _ in range(times):
        started = time.monotonic()
        done = cluster.cube("run", "-", stdin=job)
        whole.append(time.monotonic() - started)
        line = next(text for text in done.stderr.splitlines() if " is running: " in text)
        reported.append(float(line.rsplit("(", 1)[1].rstrip("s)")))
        cluster.cube("rm", "--yes", "hello")
        wait_for("it has gone", lambda: not cluster.tasks())
    return {"submit_to_3_healthy_s": spread(reported), "cube_run_whole_command_s": spread(whole)}


def failover(cluster: TestCluster, kills: int) -> dict[str, Any]:
    """Measure the time from killing the leader until a surviving node accepts a write."""
    gaps: list[float] = []
    for number in range(kills):
        leader = cluster.leader()
        survivor = cluster.follower()
        started = time.monotonic()
        leader.kill()
        attempt = 0
        while not write(survivor, f"w{number}-{attempt}"):
            attempt += 1
        gaps.append(time.monotonic() - started)
        cluster.start(leader)
        wait_for("it is back", leader.is_ready)
        wait_for("all are ready", lambda: cluster.all_ready(3))
    return {"kill_to_next_write_s": spread(gaps)}


def death(cluster: TestCluster, times: int) -> dict[str, Any]:
    """Measure the time from killing an agent until its tasks are running elsewhere.

    The time does not include health checks. The leader is killed in every other round.
    """
    gaps: dict[str, list[float]] = {"follower": [], "leader": []}
    cluster.cube("run", "--name", "spread", "--count", "3", "--", "sleep", "100000")
    for number in range(times):
        cluster.serving("spread", 3)
        # After an earlier agent was killed, some nodes may be running none of the job's tasks.
        # Choose a node that runs at least one.
        holders = {task["node_id"] for task in cluster.tasks("spread")}
        leader = cluster.leader()
        leader_id = leader.get("/v1/status")["node"]["id"]
        role = "leader" if number % 2 and leader_id in holders else "follower"
        victim = next(
            node
            for node in cluster.nodes
            if node.get("/v1/status")["node"]["id"] in holders
            and (node is leader) == (role == "leader")
        )
        victim_id = victim.get("/v1/status")["node"]["id"]
        witness = next(node for node in cluster.running() if node is not victim)
        started = time.monotonic()
        victim.kill()

        def replaced(gone: str = victim_id, at: Node = witness) -> bool:
            tasks = cluster.tasks("spread", at)
            return len(tasks) == 3 and all(
                t["node_id"] != gone and t["state"] == "running" for t in tasks
            )

        wait_for("its tasks run elsewhere", replaced)
        gaps[role].append(time.monotonic() - started)
        cluster.start(victim)
        wait_for("it is back", victim.is_ready)
        wait_for("all are ready", lambda: cluster.all_ready(3))
        cluster.cube("scale", "spread=0")
        wait_for("none is left", lambda: not cluster.tasks("spread"))
        cluster.cube("scale", "spread=3")
    cluster.cube("rm", "--yes", "spread")
    return {f"{role}_death_to_replacement_running_s": spread(v) for role, v in gaps.items() if v}


def idle(cluster: TestCluster, seconds: float) -> dict[str, Any]:
    """Measure the memory and CPU usage of each idle agent."""
    time.sleep(5)  # let startup work finish first
    results: dict[str, Any] = {}
    processes = {node: psutil.Process(node.pid) for node in cluster.nodes}
    before = {node: process.cpu_times() for node, process in processes.items()}
    time.sleep(seconds)
    leader = cluster.leader()
    for node, process in processes.items():
        after = process.cpu_times()
        used = after.user + after.system - before[node].user - before[node].system
        results[node.name] = {
            "leader": node is leader,
            "rss_mb": round(process.memory_info().rss / 1e6, 1),
            "cpu_percent_of_a_core": round(100 * used / seconds, 2),
        }
    return {"idle": results, "seconds": seconds}


def api(cluster: TestCluster, seconds: float) -> dict[str, Any]:
    """Measure a follower's API throughput.

    First, one client lists 100 tasks repeatedly. Then distinct small jobs are submitted, first by
    one client and then by eight.
    """
    node = cluster.follower()
    many = small_job("many", count=100, command=["sleep", "100000"])
    cluster.cube("run", "-", "--format", "json", "--detach", stdin=many)
    cluster.serving("many", 100)
    connection = http.client.HTTPConnection("127.0.0.1", node.http, timeout=10)
    count = 0
    started = time.monotonic()
    while time.monotonic() - started < seconds:
        connection.request("GET", "/v1/tasks?job=many&limit=100")
        connection.getresponse().read()
        count += 1
    lists = count / (time.monotonic() - started)
    connection.close()
    cluster.cube("rm", "--yes", "many")
    wait_for("none is left", lambda: not cluster.tasks("many"))
    return {
        "list_100_tasks_per_s": round(lists),
        "job_writes_per_s": {
            f"{clients}_clients": writes_per_s(node, clients, seconds) for clients in (1, 8)
        },
    }


def writes_per_s(node: Node, clients: int, seconds: float) -> dict[str, float | int]:
    times: list[float] = []

    def one(number: int) -> None:
        connection = http.client.HTTPConnection("127.0.0.1", node.http, timeout=10)
        count = 0
        while (started := time.monotonic()) < until:
            body = small_job(f"x{clients}-{number}-{count}")
            connection.request("POST", "/v1/jobs", body, {"Content-Type": "application/json"})
            answer = connection.getresponse()
            answer.read()
            assert answer.status in (200, 201), answer.status
            times.append((time.monotonic() - started) * 1000)
            count += 1
        connection.close()

    started = time.monotonic()
    until = started + seconds
    with ThreadPoolExecutor(clients) as pool:
        list(pool.map(one, range(clients)))
    took_s = time.monotonic() - started
    return {"per_s": round(len(times) / took_s), "p50_ms": round(statistics.median(times), 2)}


def main(args: list[str]) -> dict[str, Any]:
    parser = argparse.ArgumentParser(prog="scripts/bench cluster", description=__doc__)
    parser.add_argument("--only", choices=PARTS, action="append")
    parser.add_argument("--starts", type=int, default=5)
    parser.add_argument("--kills", type=int, default=20)
    parser.add_argument("--deaths", type=int, default=5)
    parser.add_argument(
        "--seconds", type=float, default=20.0, help="duration of the idle and API load phases"
    )
    options = parser.parse_args(args)
    parts = options.only or PARTS
    result: dict[str, Any] = {}
    with tempfile.TemporaryDirectory(prefix="cube-bench-") as directory:
        cluster = TestCluster(Path(directory), {"CUBE_DRIVERS_DOCKER_ENABLED": "off"})
        try:
            cluster.form(3)
            if "idle" in parts:
                result |= idle(cluster, options.seconds)
            if "start" in parts:
                result |= start(cluster, options.starts)
            if "failover" in parts:
                result |= failover(cluster, options.kills)
            if "death" in parts:
                result |= death(cluster, options.deaths)
            if "api" in parts:
                result |= api(cluster, options.seconds / 4)
        finally:
            cluster.stop()
    return result
