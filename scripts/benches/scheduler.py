"""Compare the scheduler's placement rate with a naive loop, and measure its memory usage.

The workload consists of services of 1–1,000 tasks, based on twenty different group specs. A third
of the services have a constraint, one in eight is spread over three zones, and all use the default
spread policy. Nodes come in three sizes, and a third are partly loaded. In `with_wishes`, half of
the services also have a positive or negative affinity, and priorities range from 10 to 90.

A run is timed until all plans are made. Each plan is applied before the next plan is made. The time
spent applying plans is not counted.
"""

import argparse
import gc
import random
import statistics
import time
import tracemalloc
from collections.abc import Callable
from typing import Any

import immutables
import msgspec

from cube.model import commands as c
from cube.model.attributes import satisfies
from cube.model.cluster import ClusterState, Job, JobVersion, Node
from cube.model.ids import CommandId, JobId, NodeId
from cube.model.job import Affinity, Constraint, GroupSpec, JobSpec, JobType, Operator, Placement
from cube.model.lifecycle import NodeStatus
from cube.model.resources import NOTHING, Resources
from cube.scheduler import score
from cube.scheduler.plan import Scheduler
from cube.statemachine.apply import Step, apply
from tests.support.builders import facts, group

GIB = 1 << 30
NOW_MS = 1_700_000_000_000
SIZES = (Resources(32_000, 64 * GIB), Resources(64_000, 128 * GIB), Resources(64_000, 256 * GIB))


def cluster(count: int, seed: int = 1) -> ClusterState:
    """Return a state with `count` ready nodes, a third of them partly used."""
    rng = random.Random(seed)
    nodes: dict[NodeId, Node] = {}
    reserved: dict[NodeId, Resources] = {}
    for number in range(count):
        capacity = SIZES[number % 3]
        node_facts = facts(
            f"node-{number:05}",
            id=NodeId(f"{rng.getrandbits(128):032x}"),
            capacity=capacity,
            labels={"zone": "abc"[number % 3], "disk": rng.choice(("ssd", "hdd"))},
        )
        nodes[node_facts.id] = Node(
            id=node_facts.id, name=node_facts.name, facts=node_facts, status=NodeStatus.READY
        )
        if number % 3 == 0:
            reserved[node_facts.id] = Resources(
                capacity.cpu_milli * rng.randrange(50) // 100,
                capacity.memory_bytes * rng.randrange(50) // 100,
            )
    return ClusterState(
        nodes=immutables.Map(nodes),
        node_names=immutables.Map({node.name: node.id for node in nodes.values()}),
        reserved=immutables.Map(reserved),
        term=1,
    )


def shapes(rng: random.Random) -> list[GroupSpec]:
    found = []
    for number in range(20):
        constraints: tuple[Constraint, ...] = ()
        if number % 3 == 0:
            constraints = (Constraint("node.labels.disk", Operator.EQ, "ssd"),)
        spread = ("node.labels.zone",) if number % 8 == 1 else ()
        found.append(
            group(
                resources=Resources(rng.randrange(10, 200), rng.randrange(16, 400) << 20),
                placement=Placement(constraints=constraints, spread_over=spread),
            )
        )
    return found


AFFINITIES = (
    Affinity("node.labels.disk", Operator.EQ, "ssd", 50),
    Affinity("node.labels.zone", Operator.EQ, "b", -30),
)


def with_affinity(template: GroupSpec, number: int) -> GroupSpec:
    if number % 4 > 1:
        return template
    placement = msgspec.structs.replace(template.placement, affinities=(AFFINITIES[number % 4],))
    return msgspec.structs.replace(template, placement=placement)


def with_jobs(
    state: ClusterState, counts: list[int], seed: int, wishes: bool = False
) -> ClusterState:
    """Return the state with a new job added for each task count in `counts`.

    Each job has a single group, and none of its tasks are placed yet.
    """
    rng = random.Random(seed)
    templates = shapes(rng)
    if wishes:
        templates = [with_affinity(template, number) for number, template in enumerate(templates)]
    jobs: dict[JobId, Job] = {}
    for number, count in enumerate(counts):
        template = templates[number % len(templates)]
        spec = JobSpec(
            f"job-{number:05}",
            JobType.SERVICE,
            {"g": msgspec.structs.replace(template, count=count)},
            priority=10 + number * 7 % 81 if wishes else 50,
        )
        job = Job(
            id=JobId(f"{number:08}"),
            name=spec.name,
            versions=(JobVersion(1, spec, NOW_MS),),
            created_at_ms=NOW_MS + number,
        )
        jobs[job.id] = job
    return msgspec.structs.replace(
        state,
        jobs=immutables.Map(jobs),
        job_names=immutables.Map({job.name: job.id for job in jobs.values()}),
    )


def applied(state: ClusterState, plan: c.ApplyPlan, number: int) -> Step:
    command = c.Command(CommandId(f"plan-{number}"), plan)
    return apply(state, c.Entry(state.index + 1, 1, NOW_MS, command))


def plan_all(state: ClusterState, seed: int) -> tuple[int, float, int]:
    """Plan until all tasks are placed, and return (placements, CPU seconds, number of plans).

    CPU time is used because plan() never waits and the machine may be shared. The scheduler is
    warmed up first, as on a real leader; `cold_ms` measures the cost of warming up.
    """
    scheduler = Scheduler()
    scheduler.plan(with_jobs(state, [1] * 20, seed), NOW_MS, 1, "warm")
    total, spent, plans = 0, 0.0, 0
    while True:
        gc.collect()
        started = time.process_time()
        plan = scheduler.plan(state, NOW_MS, 1, f"seed-{plans}")
        spent += time.process_time() - started
        if plan.command is not None:
            total += sum(len(one.slots) for one in plan.command.placements)
            step = applied(state, plan.command, plans)
            started = time.process_time()
            scheduler.note(state, step.state, step.events)
            spent += time.process_time() - started
            state = step.state
            plans += 1
        if not plan.more:
            return total, spent, plans


def cold_ms(state: ClusterState) -> float:
    """Measure how long a new leader takes to plan its first task.

    This includes building the scheduler's arrays of node data and its filter masks.
    """
    started = time.process_time()
    Scheduler().plan(with_jobs(state, [1], 0), NOW_MS, 1, "cold")
    return round((time.process_time() - started) * 1000, 1)


def naive(state: ClusterState, most: int) -> float:
    """Measure placements per CPU second for a plain loop that checks every node for each task.

    The loop uses the same filters (checking constraints once per group) and the same E-PVM score,
    but neither numpy nor a heap.
    """
    free = {node.id: node.facts.capacity for node in state.nodes.values()}
    used = {node_id: state.reserved.get(node_id, NOTHING) for node_id in free}
    jobs = sorted(state.jobs.values(), key=lambda job: job.name)
    done, started = 0, time.process_time()
    for job in jobs:
        shape = job.spec.groups["g"]
        need = shape.resources
        eligible = [
            node.id
            for node in state.nodes.values()
            if node.accepts_tasks
            and all(satisfies(node, constraint) for constraint in shape.placement.constraints)
        ]
        on_node = dict.fromkeys(eligible, 0)
        for _ in range(shape.count):
            best, best_key = None, (1 << 60, 0.0)
            for node_id in eligible:
                have, taken = free[node_id], used[node_id]
                cpu = (taken.cpu_milli + need.cpu_milli) / have.cpu_milli
                memory = (taken.memory_bytes + need.memory_bytes) / have.memory_bytes
                if cpu > 1.0 or memory > 1.0:
                    continue
                x, y = taken.cpu_milli / have.cpu_milli, taken.memory_bytes / have.memory_bytes
                cost = score.BASE**cpu - score.BASE**x + score.BASE**memory - score.BASE**y
                key = (on_node[node_id], cost)
                if key < best_key:
                    best, best_key = node_id, key
            if best is None:
                break
            used[best] = used[best] + need
            on_node[best] += 1
            done += 1
            if done >= most:
                return done / (time.process_time() - started)
    return done / (time.process_time() - started)


def counts_for(nodes: int, tasks: int, seed: int) -> list[int]:
    """Return group sizes that add up to `tasks`, distributed log-uniformly from 1 to 1,000."""
    rng = random.Random(seed)
    counts: list[int] = []
    while sum(counts) < tasks:
        counts.append(min(round(10 ** rng.uniform(0, 3)), tasks - sum(counts)))
    return counts


def rates(make: Callable[[int], ClusterState], runs: int) -> dict[str, Any]:
    found = []
    tasks = plans = 0
    for run in range(runs):
        tasks, seconds, plans = plan_all(make(run), run)
        found.append(tasks / seconds)
    return {
        "placements_per_cpu_s": round(statistics.median(found)),
        "min": round(min(found)),
        "max": round(max(found)),
        "runs": runs,
        "tasks": tasks,
        "plans": plans,
    }


def memory_usage(nodes: int) -> dict[str, Any]:
    """Measure the scheduler's memory per node, not counting the cluster state."""
    state = with_jobs(cluster(nodes), counts_for(nodes, nodes, 3), 3)
    tracemalloc.start()
    scheduler = Scheduler()
    scheduler.plan(state, NOW_MS, 1, "seed")
    gc.collect()
    held = sum(
        one.size
        for one in tracemalloc.take_snapshot()
        .filter_traces([tracemalloc.Filter(True, "*/cube/scheduler/*")])
        .statistics("filename")
    )
    tracemalloc.stop()
    return {"nodes": nodes, "bytes": held, "bytes_per_node": round(held / nodes)}


def main(args: list[str]) -> dict[str, Any]:
    parser = argparse.ArgumentParser(prog="bench scheduler")
    parser.add_argument("--runs", type=int, default=5)
    parser.add_argument("--quick", action="store_true", help="use fewer nodes and runs, for tests")
    options = parser.parse_args(args)
    sizes = (100, 1_000) if options.quick else (100, 1_000, 10_000)
    runs = 2 if options.quick else options.runs
    tasks = {100: 5_000, 1_000: 50_000, 10_000: 100_000}
    naive_tasks = {100: 2_000, 1_000: 200, 10_000: 20}
    grouped, with_wishes = {}, {}
    for nodes in sizes:
        base = cluster(nodes)

        def make(run: int, base: ClusterState = base, nodes: int = nodes) -> ClusterState:
            return with_jobs(base, counts_for(nodes, tasks[nodes], run), run)

        metrics = rates(make, runs)
        metrics["naive_per_cpu_s"] = round(naive(make(0), naive_tasks[nodes]))
        metrics["ratio"] = round(metrics["placements_per_cpu_s"] / metrics["naive_per_cpu_s"], 1)
        grouped[str(nodes)] = metrics

        def make_with_affinities(
            run: int, base: ClusterState = base, nodes: int = nodes
        ) -> ClusterState:
            return with_jobs(base, counts_for(nodes, tasks[nodes], run), run, wishes=True)

        with_wishes[str(nodes)] = rates(make_with_affinities, runs)
    largest = sizes[-1]
    base = cluster(largest)
    single = rates(lambda run: with_jobs(base, [1] * 4_000, run), runs)
    single["nodes"] = largest
    return {
        "grouped": grouped,
        "with_wishes": with_wishes,
        "single_replicas": single,
        "first_plan_ms": {str(nodes): cold_ms(cluster(nodes)) for nodes in sizes},
        "mirror": memory_usage(largest),
        "targets": {"grouped_1000": 300_000, "grouped_10000": 100_000, "single_10000": 8_000},
    }
