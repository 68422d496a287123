"""Benchmark a whole cluster under one leader, with simulated nodes.

Three voters each run in their own process, with TLS and fdatasync enabled. The leader's process
runs the real leader loop, state feed and API. Another process reads from that API 20 times a
second.

    scripts/bench orchestrate [--sizes 100:10000,1000:100000,10000:1000000] [--during]

All jobs are submitted first. The leader loop then starts, and is timed until every task is placed,
committed and applied on the leader. Next (or concurrently, with --during) the nodes report each
task as running. A node batches 20 ms of reports into one ReportTasks, sent through a follower's
log. This is timed until every deployment has succeeded.

The workload consists of services of 100–1,000 tasks at three priorities. A third of the services
have a constraint, a fifth have an affinity, and an eighth are spread over three zones. Two thirds
of the capacity stays free. Workers, containers, gossip (all nodes are alive) and heartbeats (passed
to the leader loop in process) are simulated, and all three voters share one machine.
"""

import argparse
import asyncio
import contextlib
import importlib
import json
import logging
import os
import random
import statistics
import subprocess
import sys
import tempfile
import time
from collections.abc import Awaitable, Callable, Iterator, Sequence
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import psutil
from aiohttp import web
from benches._raft_members import Authority
from benches._voters import TIMEOUT_MS, Member

from cube.agent.cluster_view import ClusterView
from cube.agent.runtime.gc_tuning import keep_collections_short
from cube.api.app import make_app
from cube.api.call import Api
from cube.asyncutil.switch_interval import use_short_switch_interval
from cube.cluster.readiness import Readiness
from cube.cluster.state_feed import AppliedEntry, StateFeed
from cube.host import entropy
from cube.manager import leader_loop as loops
from cube.manager.leader_loop import LeaderLoop
from cube.manager.voter_loop import VoterLoop
from cube.model import commands as c
from cube.model.cluster import ClusterState
from cube.model.deployment import DeploymentStatus
from cube.model.ids import ClusterId, JobId, NodeId
from cube.model.job import Affinity, Constraint, JobSpec, Operator, Placement
from cube.model.levels import LEVEL
from cube.model.lifecycle import GossipStatus, TaskState
from cube.model.resources import Resources
from cube.ports.log import RaftRole
from cube.scheduler.liveness import Liveness, Verdict
from cube.scheduler.plan import Scheduler
from cube.scheduler.plan_draft import Plan
from tests.fakes.cluster import FakePeers
from tests.fakes.keys import stored_values
from tests.fakes.served import token_issuer
from tests.support.builders import GIB, World, facts, group, job
from tests.support.ports import free_port

ROOT = Path(__file__).resolve().parent.parent.parent
# environment variables for the child processes
ENVIRONMENT = {**os.environ, "PYTHONPATH": f"{ROOT}:{ROOT / 'scripts'}"}
VOTERS = Path(__file__).with_name("_voters.py")
CAPACITY = Resources(64_000, 256 * GIB, 1_000 * GIB)
TICK_S = 0.005  # interval for measuring event loop lag; measuring more often would itself cause lag


def node_name(number: int) -> str:
    return f"n{number:05}"


def job_spec(number: int, count: int) -> JobSpec:
    """Return the spec of the job with the given number in the benchmark workload."""
    rng = random.Random(number)
    placement = Placement(
        constraints=(Constraint("node.labels.disk", Operator.EQ, "ssd"),)
        if number % 3 == 0
        else (),
        affinities=(Affinity("node.labels.rack", Operator.EQ, f"r{number % 10}", 20),)
        if number % 5 == 0
        else (),
        spread_over=("node.labels.zone",) if number % 8 == 1 else (),
    )
    spec = group(
        count=count,
        resources=Resources(rng.randrange(50, 250), rng.randrange(64, 800) << 20, 0),
        placement=placement,
    )
    return job(f"job-{number:05}", {"g": spec}, priority=(30, 50, 70)[number % 3])


# --- the leader


class Watch:
    """Timings of the work that blocks the leader's event loop and its Raft thread."""

    def __init__(self) -> None:
        self.plan_ms: list[float] = []
        self.plan_cpu_ms: list[float] = []
        self.note_ms: list[float] = []
        self.check_ms: list[float] = []
        self.apply_plan_ms: list[float] = []
        self.apply_other_ms: list[float] = []
        self.late_ms: list[float] = []

    async def tick(self) -> None:
        while True:
            started = time.perf_counter()
            await asyncio.sleep(TICK_S)
            self.late_ms.append((time.perf_counter() - started - TICK_S) * 1000)

    def take(self) -> dict[str, Any]:
        results = {name: summary(values) for name, values in vars(self).items() if values}
        for values in vars(self).values():
            values.clear()
        return results

    @contextlib.contextmanager
    def timing(self, values: list[float], cpu: list[float] | None = None) -> Iterator[None]:
        started, cpu_started = time.perf_counter(), time.thread_time()
        try:
            yield
        finally:
            values.append((time.perf_counter() - started) * 1000)
            if cpu is not None:
                cpu.append((time.thread_time() - cpu_started) * 1000)

    def scheduler(watch) -> type[Scheduler]:  # noqa: N805
        class Timed(Scheduler):
            def plan(self, *given: Any, **named: Any) -> Plan:
                with watch.timing(watch.plan_ms, watch.plan_cpu_ms):
                    return super().plan(*given, **named)

            def note(self, *given: Any) -> None:
                with watch.timing(watch.note_ms):
                    super().note(*given)

        return Timed

    def liveness(watch) -> Liveness:  # noqa: N805
        class Timed(Liveness):
            def decide(self, *given: Any) -> Verdict:
                with watch.timing(watch.check_ms):
                    return super().decide(*given)

        return Timed()

    def feed(watch) -> StateFeed:  # noqa: N805
        class Timed(StateFeed):
            def apply(self, index: int, term: int, at_ms: int, data: bytes) -> AppliedEntry:
                is_plan = data.find(b"plan", 0, 200) > 0
                with watch.timing(watch.apply_plan_ms if is_plan else watch.apply_other_ms):
                    return super().apply(index, term, at_ms, data)

        return Timed()


def summary(values: Sequence[float]) -> dict[str, float | int]:
    ordered = sorted(values)
    return {
        "n": len(ordered),
        "p50": round(statistics.median(ordered), 1),
        "p99": round(ordered[int(len(ordered) * 0.99)], 1),
        "max": round(ordered[-1], 1),
        "sum": round(sum(ordered)),
    }


class Child:
    def __init__(self, *arguments: str) -> None:
        command = [sys.executable, str(VOTERS), *arguments]
        self._process = subprocess.Popen(
            command, stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True, env=ENVIRONMENT
        )
        self.pid = self._process.pid
        self._asking = asyncio.Lock()

    async def line(self) -> str:
        assert self._process.stdout is not None
        return await asyncio.to_thread(self._process.stdout.readline)

    async def ask(self, words: str) -> dict[str, Any]:
        assert self._process.stdin is not None
        async with self._asking:
            self._process.stdin.write(words + "\n")
            self._process.stdin.flush()
            results: dict[str, Any] = json.loads(await self.line())
        return results

    async def end(self) -> str:
        """Wait for the child process to exit, and return its remaining output."""
        return (await asyncio.to_thread(self._process.communicate))[0]


async def at_most(count: int, jobs: Sequence[Callable[[], Awaitable[object]]]) -> None:
    gate = asyncio.Semaphore(count)

    async def one(work: Callable[[], Awaitable[object]]) -> None:
        async with gate:
            await work()

    await asyncio.gather(*(one(work) for work in jobs))


async def warm_up() -> None:
    """Import numpy ahead of time, as cube.agent does, because it takes a tenth of a second."""
    await asyncio.to_thread(importlib.import_module, "cube.scheduler.placement.place")


class Leader:
    """The first voter, which runs all of a leader's services."""

    def __init__(self, address: str, directory: Path) -> None:
        self.watch = Watch()
        self.member = Member(address, address, directory, self.watch.feed())
        member, node_id = self.member, NodeId(address)
        self._alive: dict[NodeId, GossipStatus] = {}
        self.loop = LeaderLoop(
            node_id=node_id,
            log=member.log,
            feed=member.feed,
            clock=member.clock,
            leader_clock=member.leader_clock,
            propose=member.proposer.propose,
            gossip_states=lambda: self._alive,
            new_seed=entropy.short_id,
            liveness=self.watch.liveness,
            warm_up=warm_up,
        )
        member.log.watch(self.loop.on_log_status)
        readiness = Readiness()
        self._view = ClusterView(node_id, member.feed, readiness)
        voter_loop = VoterLoop(
            log=member.log,
            raft_address=address,
            feed=member.feed,
            clock=member.clock,
            remote=_NoRemoteNodes(),  # type: ignore[arg-type]
            leader_http=lambda: None,
            voters_max=3,
            dead_voter_grace_ms=10_000,
        )
        known = SimpleNamespace(
            log=member.log,
            proposer=member.proposer,
            leader_clock=member.leader_clock,
            voter_loop=voter_loop,
            members=tuple,
            leader_http=lambda: None,
        )
        self._view.enter(known)
        readiness.ready()
        self._runner: web.AppRunner | None = None
        self.losses = 0  # number of times that leadership was lost

    async def serve(self) -> str:
        """Start the API server and return its URL."""
        api = Api(
            cluster=self._view,
            peers=FakePeers(),
            tokens=token_issuer(World()),
            seal=stored_values(ClusterState).seal,
            clock=self.member.clock,
            new_id=entropy.short_id,
        )
        self._runner = web.AppRunner(make_app(api), access_log=None, shutdown_timeout=0.1)
        await self._runner.setup()
        port = free_port()
        await web.TCPSite(self._runner, "127.0.0.1", port).start()
        return f"http://127.0.0.1:{port}"

    async def fill(self, nodes: int, counts: Sequence[int]) -> None:
        """Register the nodes and submit the jobs, before any planning starts."""
        propose = self.member.proposer.propose
        await propose(c.InitCluster(ClusterId("bench"), "bench", level=LEVEL))

        def register(number: int) -> Callable[[], Awaitable[object]]:
            name = node_name(number)
            known = facts(
                name,
                advertise=f"10.{number >> 16}.{number >> 8 & 255}.{number & 255}",
                capacity=CAPACITY,
                labels={
                    "zone": "abc"[number % 3],
                    "disk": "ssd" if number % 7 else "hdd",
                    "rack": f"r{number % 20}",
                },
            )
            self._alive[known.id] = GossipStatus.ALIVE
            return lambda: propose(c.RegisterNode(known))

        def submit(number: int, count: int) -> Callable[[], Awaitable[object]]:
            command = c.SubmitJob(job_spec(number, count), JobId(f"{number:016x}"))
            return lambda: propose(command)

        await at_most(200, [register(number) for number in range(nodes)])
        await at_most(200, [submit(number, count) for number, count in enumerate(counts)])

    async def beat(self) -> None:
        """Send a heartbeat for every node once a second."""
        while True:
            for node_id in self._alive:
                self.loop.heartbeat(node_id)
            await asyncio.sleep(1)

    async def stay(self, followers: Sequence[Child]) -> None:
        """Regain leadership whenever it is lost, and count the losses.

        The followers have no leader loop, so they must hand over leadership if they are elected.
        """
        log = self.member.log
        while True:
            await asyncio.sleep(0.1)
            if log.status().role is not RaftRole.LEADER:
                self.losses += 1
                while log.status().role is not RaftRole.LEADER:
                    for follower in followers:
                        await follower.ask("yield")

    async def close(self) -> None:
        if self._runner is not None:
            await self._runner.cleanup()
        await self.member.log.stop()


class _NoRemoteNodes:
    """A RemoteNodes stub for a leader that never contacts other nodes."""


async def until(condition: Callable[[], bool], limit_s: float = 1_800.0) -> float:
    """Wait until the condition is true, and return the monotonic time."""
    deadline = time.monotonic() + limit_s
    while not condition():
        assert time.monotonic() < deadline, "the benchmark timed out"
        await asyncio.sleep(0.02)
    return time.monotonic()


async def run(nodes: int, tasks: int, *, during: bool) -> dict[str, Any]:
    with tempfile.TemporaryDirectory(prefix="cube-bench-orchestrate-") as name:
        directory = Path(name)
        authority = Authority()
        addresses = [f"127.0.0.1:{free_port()}" for _ in range(3)]
        for address in addresses:
            authority.enrol(directory / f"trust-{address.replace(':', '-')}", address)
        leader = Leader(addresses[0], directory)
        followers: list[Child] = []
        try:
            await leader.member.start()
            await until(lambda: leader.member.log.status().ready)
            for address in addresses[1:]:
                follower = Child("follow", address, addresses[0], name)
                followers.append(follower)
                assert await follower.line() == "ready\n"
                await leader.member.log.add_voter(address, TIMEOUT_MS)
            return await measure(leader, followers, nodes, tasks, during=during)
        finally:
            for follower in followers:
                await follower.end()
            await leader.close()


async def measure(
    leader: Leader, followers: Sequence[Child], nodes: int, tasks: int, *, during: bool
) -> dict[str, Any]:
    feed, watch = leader.member.feed, leader.watch
    size = min(1_000, max(1, tasks // 100))
    counts = [size] * (tasks // size)
    await leader.fill(nodes, counts)
    for follower in followers:
        await follower.ask(f"reach {feed.state.index}")
    undo, undo_turns = keep_collections_short(), use_short_switch_interval()
    reader = Child("read", await leader.serve())
    assert await reader.line() == "ready\n"
    loops.Scheduler = watch.scheduler()  # type: ignore[attr-defined]
    rss_before = psutil.Process().memory_info().rss
    first_index = feed.state.index
    watch.take()
    background = [
        asyncio.create_task(work) for work in (leader.beat(), watch.tick(), leader.stay(followers))
    ]
    reached = 0.0
    try:
        if during:
            await followers[-1].ask("work")
        cpu_before_s = cpu_s(followers)
        started = time.monotonic()
        background.append(asyncio.create_task(leader.loop.run()))
        placed = await until(lambda: len(feed.state.tasks) >= tasks)
        cpu_after_s = cpu_s(followers)
        print(f"placed {tasks} tasks in {placed - started:.1f} s", file=sys.stderr, flush=True)
        watched, rss = watch.take(), psutil.Process().memory_info().rss
        if not during:
            for follower in followers:
                await follower.ask(f"reach {feed.state.index}")
            reached = time.monotonic()
            await followers[-1].ask("work")
        work_started = started if during else time.monotonic()
        ended = await until(lambda: not rolling_out(feed))
        follower_stats = await followers[-1].ask(f"reach {feed.state.index}")
    finally:
        for task in background:
            task.cancel()
        await asyncio.gather(*background, return_exceptions=True)
        requests = json.loads(await reader.end())
        undo()
        undo_turns()
    assert all(task.state is TaskState.RUNNING for task in feed.state.tasks.values())
    assert len(feed.state.tasks) == tasks
    results: dict[str, Any] = {
        "nodes": nodes,
        "tasks": tasks,
        "jobs": len(counts),
        "planned_and_committed_s": round(placed - started, 2),
        "while_placing_cpu_s": {
            name: round(cpu_after_s[name] - cpu_before_s[name], 1) for name in cpu_after_s
        },
        "tasks_per_s": round(tasks / (placed - started)),
    }
    if not during:
        results["at_both_followers_s"] = round(reached - started, 2)
    return results | {
        "until_rolled_out_s": round(ended - work_started, 2),
        "leader_changes": leader.losses,
        "report_entries": follower_stats["entries"],
        "entries": feed.state.index - first_index,
        "reads_ms": {
            "while_placing": reads(requests, started, placed),
            "while_reporting": reads(requests, work_started, ended),
        },
        "leader_bytes_per_task": round((rss - rss_before) / tasks),
        "leader_rss_mb": round(psutil.Process().memory_info().rss / 1e6),
        "follower_rss_mb": round(follower_stats["rss"] / 1e6),
        "while_placing_ms": watched,
        "while_reporting_ms": watch.take(),
    }


def cpu_s(followers: Sequence[Child]) -> dict[str, float]:
    """Return the CPU time used so far, which depends less on other load than the elapsed time."""
    of_followers = [sum(psutil.Process(one.pid).cpu_times()[:2]) for one in followers]
    return {"leader": time.process_time(), "follower": statistics.mean(of_followers)}


def rolling_out(feed: StateFeed) -> bool:
    return any(
        job.deployment is None or job.deployment.status is not DeploymentStatus.SUCCESSFUL
        for job in feed.state.jobs.values()
    )


def reads(requests: list[tuple[float, str, float]], since: float, until: float) -> dict[str, Any]:
    """Summarise the latency of the API requests made in the given period, grouped by URL path."""
    by_path: dict[str, list[float]] = {}
    for started, path, took in requests:
        if since <= started <= until:
            by_path.setdefault(path, []).append(took * 1000)
    if not by_path:
        return {}
    every = [took for values in by_path.values() for took in values]
    return {"all": summary(every)} | {
        path: summary(values) for path, values in sorted(by_path.items())
    }


def main(args: list[str]) -> dict[str, Any]:
    parser = argparse.ArgumentParser(prog="bench orchestrate")
    parser.add_argument("--sizes", default="100:10000,1000:100000,10000:1000000")
    parser.add_argument("--during", action="store_true", help="send task reports during placement")
    given = parser.parse_args(args)
    logging.basicConfig(level=os.environ.get("CUBE_LOG_LEVEL", "WARNING"))
    results = {}
    for size in given.sizes.split(","):
        nodes, tasks = (int(number) for number in size.split(":"))
        results[f"{nodes}_nodes_{tasks}_tasks"] = asyncio.run(
            run(nodes, tasks, during=given.during)
        )
    return {
        "targets": {"planned_and_committed_s": 40, "reads_p99_ms": 250, "plan_ms": 50},
        **results,
    }
