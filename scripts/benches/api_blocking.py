"""Measure how long worst-case requests from a read-only client block a node's event loop.

A timer task tries to run every millisecond and records its longest delay. The lowest result of
several runs is reported, to filter out other load on the host. The node serves the real API on a
socket, with a state of a few hundred nodes. The client is a separate process. `answers` holds the
HTTP statuses of the last run.
"""

import argparse
import asyncio
import sys
import time
from typing import Any

from cube.agent.runtime.gc_tuning import keep_collections_short
from cube.asyncutil.switch_interval import use_short_switch_interval
from cube.manager.dry_run import Foreseeable, dry_run
from cube.manager.suggestions import why
from cube.model import commands as c
from cube.model.cluster import ClusterState
from cube.model.diagnostics.dry_run import DryRun
from cube.model.diagnostics.explain import Explanation
from cube.model.resources import Resources
from tests.fakes.cluster import FakeCluster
from tests.fakes.scheduler_cluster import Cluster
from tests.fakes.served import Served, served
from tests.support.builders import GIB, World, facts, group, job
from tests.support.hostile import NAMES, TEXTS

READS = (
    "/v1/jobs", "/v1/jobs/large", "/v1/jobs/waits/why", "/v1/tasks?limit=1000",
    "/v1/tasks?state=pending&limit=1000", "/v1/nodes", "/v1/services", "/v1/deployments",
    "/v1/rebalance", "/v1/status", "/metrics", "/tasks", "/nodes",
)  # fmt: skip

# Sends all requests at once, each on its own connection. The body is read from stdin.
VIEWER = """
import http.client, sys, threading
host, method, path, kind, times = sys.argv[1:]
body, answers = sys.stdin.buffer.read(), []
def ask():
    line = http.client.HTTPConnection(host, timeout=120)
    line.request(method, path, body or None, {"Content-Type": kind} if body else {})
    answer = line.getresponse()
    answer.read()
    answers.append(answer.status)
threads = [threading.Thread(target=ask) for _ in range(int(times))]
[one.start() for one in threads]
[one.join() for one in threads]
print(*sorted(answers))
"""


def busy_state(nodes: int, tasks: int) -> ClusterState:
    """Return a state with `tasks` running tasks, and a job whose tasks do not fit on any node."""
    cluster = Cluster()
    for number in range(nodes):
        capacity = Resources(64_000, 256 * GIB, 100 * GIB)
        cluster.do(c.RegisterNode(facts(f"n{number:04}", capacity=capacity)))
    small, huge = Resources(10, 1 << 20, 0), Resources(10, 1024 * GIB, 0)
    cluster.submit(job("large", {"g": group(count=tasks, resources=small)}))
    cluster.submit(job("waits", {"g": group(count=tasks, resources=huge)}))
    cluster.submit(job("other", {name: group(resources=small) for name in NAMES}))
    cluster.settle()
    return cluster.state


class Node(FakeCluster):
    """A fake cluster that runs `why` queries and dry runs in a thread, as a real cluster does."""

    def __init__(self, world: World, node: str = "n0000", leader: str | None = "n0000") -> None:
        super().__init__(world, node, leader)

    async def why(self, state: ClusterState, job: str) -> list[Explanation]:
        return await asyncio.to_thread(why, state, state.now_ms, job)

    async def dry_run(self, state: ClusterState, body: Foreseeable) -> DryRun:
        return await asyncio.to_thread(dry_run, state, state.now_ms, body)


async def held_ms(node: Served, method: str, path: str, kind: str, body: bytes, times: int) -> Any:
    """Send a request, and return the event loop's longest stall in ms and the HTTP statuses."""
    longest, done = 0.0, asyncio.Event()

    async def tick() -> None:
        nonlocal longest
        last = time.perf_counter()
        while not done.is_set():
            await asyncio.sleep(0.001)
            now = time.perf_counter()
            longest, last = max(longest, now - last), now

    viewer = await asyncio.create_subprocess_exec(
        sys.executable,
        "-c",
        VIEWER,
        node.address,
        method,
        path,
        kind,
        str(times),
        stdin=asyncio.subprocess.PIPE,
        stdout=asyncio.subprocess.PIPE,
    )
    ticking = asyncio.create_task(tick())
    output, _ = await viewer.communicate(body)
    done.set()
    await ticking
    return longest * 1000, [int(status) for status in output.split()]


async def measure(options: argparse.Namespace) -> dict[str, Any]:
    world = World()
    world.state = busy_state(options.nodes, options.tasks)
    keep_collections_short()
    rows = [
        (f"{route.rpartition('/')[2]} {name}", "POST", route, sent.type, sent.body)
        for name, sent in TEXTS.items()
        for route in ("/v1/jobs/validate", "/v1/jobs/plan")
    ]
    rows += [(f"GET {path}", "GET", path, "", b"") for path in READS]
    results: dict[str, Any] = {}
    async with served(world, "n0000", cluster_type=Node) as node:
        for name, method, path, kind, body in rows:
            if options.only not in name:
                continue
            tries = [
                await held_ms(node, method, path, kind, body, options.times)
                for _ in range(options.runs)
            ]
            held = min(held for held, _ in tries)
            results[name] = {"held_ms": round(held, 1), "answers": tries[-1][1]}
            print(f"{held:8.1f} ms  {name}", file=sys.stderr)
    return results


def main(args: list[str]) -> dict[str, Any]:
    parser = argparse.ArgumentParser(prog="bench api_blocking")
    parser.add_argument("--nodes", type=int, default=300)
    parser.add_argument("--tasks", type=int, default=10_000)
    parser.add_argument("--runs", type=int, default=3)
    parser.add_argument("--times", type=int, default=1, help="concurrent copies of each request")
    parser.add_argument("--only", default="", help="run only rows whose name contains this text")
    options = parser.parse_args(args)
    undo = use_short_switch_interval()
    results = asyncio.run(measure(options))
    undo()
    worst = max(results, key=lambda name: results[name]["held_ms"])
    return {
        "nodes": options.nodes, "tasks": options.tasks, "at_once": options.times,
        "longest_ms": results[worst]["held_ms"], "longest": worst, "requests": results,
    }  # fmt: skip
