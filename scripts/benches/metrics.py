"""Measure the cost of metrics.

The benchmark scrapes /metrics of a large cluster from the leader and from another node, and
measures the CPU time of one instrumented request. It runs in one process over loopback, without
Raft.
"""

import argparse
import asyncio
import statistics
import time
from typing import Any

from cube.model import commands as c
from cube.model.lifecycle import Health, TaskState
from tests.fakes.served import Served, served
from tests.support.builders import TERM, World, job_spec, node_facts

GROUP_TASKS = 20


def fleet(nodes: int, tasks: int) -> World:
    """Return a cluster whose jobs each run GROUP_TASKS tasks on a single node."""
    world = World(*(node_facts(f"n{at}", at) for at in range(1, nodes + 1)))
    for number in range(tasks // GROUP_TASKS):
        spec, node = job_spec(f"j{number}", web={"count": GROUP_TASKS}), f"n{number % nodes + 1}"
        world.submit(spec)
        placed = world.assign(spec.name, "web", range(GROUP_TASKS), node)
        reports = tuple(
            c.TaskReport(task.id, 1, TaskState.RUNNING, Health.HEALTHY, "1") for task in placed
        )
        world.do(c.ReportTasks(placed[0].node_id, reports))
    return world


async def scrape(api: Served, times: int) -> dict[str, Any]:
    took, text = [], ""
    for _ in range(times + 1):
        started = time.perf_counter()
        async with api.client.get("/metrics") as response:
            text = await response.text()
        took.append(1000 * (time.perf_counter() - started))
    return {
        "first_ms": round(took[0], 1),
        "median_ms": round(statistics.median(took[1:]), 1),
        "bytes": len(text),
        "series": sum(not line.startswith("#") for line in text.splitlines()),
    }


async def request_us(api: Served, times: int) -> float:
    """Return the CPU time per request in microseconds, for client and server together."""
    started = time.process_time()
    for _ in range(times):
        async with api.client.get("/v1/jobs/j0") as response:
            await response.read()
    return round(1e6 * (time.process_time() - started) / times, 1)


async def _run(nodes: int, tasks: int, times: int) -> dict[str, Any]:
    world = fleet(nodes, tasks)
    assert world.state.term == TERM
    async with served(world) as leader, served(world, "n2") as other:
        other.cluster.leader = "n1"
        return {
            "nodes": nodes,
            "tasks": tasks,
            "leader": await scrape(leader, times),
            "other_node": await scrape(other, times),
            "request_cpu_us": [await request_us(leader, 2_000) for _ in range(5)],
        }


def main(args: list[str]) -> dict[str, Any]:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--nodes", type=int, default=200)
    parser.add_argument("--tasks", type=int, default=5_000)
    parser.add_argument("--times", type=int, default=10)
    options = parser.parse_args(args)
    return asyncio.run(_run(options.nodes, options.tasks, options.times))
