"""Measure how long `cube plan` and `cube why` take, and how long they stall the event loop.

The cluster has 1,000 nodes with 8 cores each in three zones, running 100 services of 100 tasks. The
cases are a new job of 100 tasks, a rolling update of 100 tasks one at a time, losing a node,
draining a node, and a job of 100 tasks that does not fit on any node.
"""

import argparse
import asyncio
import statistics
import time
from collections.abc import Callable
from typing import Any

from cube.agent.runtime.gc_tuning import keep_collections_short
from cube.manager.dry_run import dry_run
from cube.manager.forecast import forecast
from cube.manager.suggestions import why
from cube.model import commands as c
from cube.model.cluster import ClusterState
from cube.model.diagnostics.forecast import Surroundings
from cube.model.ids import JobId
from cube.model.job import JobSpec, Placement
from cube.model.resources import Resources
from tests.fakes.scheduler_cluster import Cluster
from tests.support.builders import GIB, facts, group, job

MIB = 1 << 20


def full_cluster(nodes: int, jobs: int, tasks: int) -> Cluster:
    cluster = Cluster()
    for number in range(nodes):
        cluster.do(
            c.RegisterNode(
                facts(
                    f"n{number:05}",
                    labels={"zone": "abc"[number % 3]},
                    capacity=Resources(8000, 16 * GIB, 100 * GIB),
                )
            )
        )
    for number in range(jobs):
        cluster.submit(job_spec(f"job-{number}", tasks, Resources(100 + number, 64 * MIB, 0)))
    cluster.settle()
    return cluster


def job_spec(name: str, count: int, need: Resources, command: str = "one") -> JobSpec:
    spread = Placement(spread_over=("node.labels.zone",))
    return job(
        name, {"g": group(count=count, resources=need, command=(command,), placement=spread)}
    )


def timed(work: Callable[[], object], runs: int) -> dict[str, Any]:
    times_ms = []
    for _ in range(runs):
        started = time.perf_counter()
        work()
        times_ms.append((time.perf_counter() - started) * 1000)
    return {
        "median_ms": round(statistics.median(times_ms), 1),
        "max_ms": round(max(times_ms), 1),
        "longest_wait_of_the_loop_ms": round(asyncio.run(longest_wait_ms(work)), 1),
    }


async def longest_wait_ms(work: Callable[[], object]) -> float:
    """Return the event loop's longest stall while `work` runs in a thread."""
    worker = asyncio.create_task(asyncio.to_thread(work))
    longest, last = 0.0, time.perf_counter()
    while not worker.done():
        await asyncio.sleep(0.001)
        now = time.perf_counter()
        longest, last = max(longest, now - last), now
    return longest * 1000


def main(args: list[str]) -> dict[str, Any]:
    parser = argparse.ArgumentParser(prog="bench dry_run")
    parser.add_argument("--nodes", type=int, default=1_000)
    parser.add_argument("--runs", type=int, default=5)
    options = parser.parse_args(args)
    cluster = full_cluster(options.nodes, options.nodes // 10, 100)
    # A real agent keeps only one state in memory, so its garbage collection pauses are short.
    cluster.steps.clear()
    keep_collections_short()
    state, now_ms, runs = cluster.state, cluster.now_ms, options.runs
    node = sorted(state.nodes)[options.nodes // 2]

    def plan(state: ClusterState, spec: JobSpec) -> Callable[[], object]:
        return lambda: dry_run(state, now_ms, c.SubmitJob(spec, JobId("new")))

    updated = job_spec("job-7", 100, Resources(107, 64 * MIB, 0), "two")
    voters = frozenset(state.nodes[id_].facts.member for id_ in sorted(state.nodes)[:5])
    around = Surroundings(voters=voters)
    result = {
        "new_job": timed(plan(state, job_spec("new", 100, Resources(200, 256 * MIB, 0))), runs),
        "update_one_by_one": timed(plan(state, updated), runs),
        "lose": timed(lambda: forecast(state, now_ms, around, node), runs),
        "lose_any": timed(lambda: forecast(state, now_ms, around), runs),
        "drain": timed(lambda: dry_run(state, now_ms, c.SetDrain(node, 300_000)), runs),
    }
    cluster.submit(job_spec("big", 100, Resources(7900, 15 * GIB, 0)))
    cluster.plan()
    crowded = cluster.state
    result["why"] = timed(lambda: why(crowded, now_ms, "big"), runs)
    return {"nodes": options.nodes, "tasks": len(state.tasks), **result}
