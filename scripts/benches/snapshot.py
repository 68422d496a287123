"""Measure how much a snapshot stalls the Raft and asyncio loops.

One member with 100,000 tasks takes a snapshot while its Raft loop runs every 2 ms, an asyncio loop
in the same process ticks every millisecond, and a barrier is committed every 10 ms. It then loads a
snapshot as if from another member, and computes the digest that nodes compare. `digest_bytes` is
the peak memory that the digest needs on top of the state.

A stall is the time by which a loop runs late, or the duration of one iteration. Time spent waiting
for the journal to sync is reported separately as `journal_sync`, because it includes other
programs' writes to the same disk. --dir sets where the files are stored. `idle` is the baseline
without a snapshot.
"""

import argparse
import asyncio
import os
import random
import sys
import tempfile
import time
import tracemalloc
from pathlib import Path
from typing import Any

import immutables
import msgspec
from benches._raft_members import summary

from cube.agent.runtime.gc_tuning import keep_collections_short
from cube.asyncutil.switch_interval import use_short_switch_interval
from cube.cluster.state_digests import pause
from cube.cluster.state_feed import StateFeed
from cube.model.cluster import ClusterState
from cube.model.ids import TaskId
from cube.model.task import Task
from cube.ports.log import RaftRole
from cube.raft import PySyncObjLog, RaftSettings
from cube.raft.node import RaftNode
from cube.raft.storage import journal
from cube.statemachine import snapshot
from cube.statemachine.content import content_digest
from tests.support.builders import Machine, job
from tests.support.ports import free_port

TURN_S = 0.002
TICK_S = 0.001
BARRIER_S = 0.01


def big_state(tasks: int) -> ClusterState:
    """Return a state with `tasks` tasks of one job on one node, with realistic ids."""
    machine = Machine("a")
    machine.submit(job())
    machine.place("web", "g", (0, "a", ()))
    (template,) = machine.state.tasks.values()
    rng = random.Random(1)
    tasks_by_id: dict[TaskId, Task] = {}
    for slot in range(tasks):
        id_ = TaskId(f"{rng.getrandbits(128):032x}")
        tasks_by_id[id_] = msgspec.structs.replace(
            template, id=id_, slot=slot, placed_reason="most room: 61 %"
        )
    return msgspec.structs.replace(machine.state, tasks=immutables.Map(tasks_by_id))


class Stalls:
    def __init__(self) -> None:
        self.raft_ms: list[float] = []
        self.loop_ms: list[float] = []
        self.barrier_ms: list[float] = []
        self.sync_ms: list[float] = []
        self._in_turn_ms = 0.0  # time spent syncing to disk during the current iteration

    def watch_syncs(self) -> None:
        """Time the journal's fdatasync calls by patching `os` in the journal module only."""
        sync = os.fdatasync

        class Timed:
            def __getattr__(self, name: str) -> Any:
                return getattr(os, name)

            def fdatasync(_, fd: int) -> None:  # noqa: N805
                started = time.perf_counter()
                sync(fd)
                self.sync_ms.append((time.perf_counter() - started) * 1000)
                self._in_turn_ms += self.sync_ms[-1]

        journal.os = Timed()  # type: ignore[assignment, attr-defined]

    def watch_poll(self, node: RaftNode) -> None:
        poller = node.member.poller
        poll = poller.poll
        ended = time.perf_counter()

        def timed(timeout: float) -> None:
            nonlocal ended
            started = time.perf_counter()
            self.raft_ms.append((started - ended) * 1000 - self._in_turn_ms)
            self._in_turn_ms = 0.0
            wait = min(timeout, TURN_S)
            poll(wait)
            ended = time.perf_counter()
            self.raft_ms.append(max(0.0, ended - started - wait) * 1000)

        poller.poll = timed  # type: ignore[method-assign]

    async def watch_loop(self) -> None:
        while True:
            started = time.perf_counter()
            await asyncio.sleep(TICK_S)
            self.loop_ms.append((time.perf_counter() - started - TICK_S) * 1000)

    async def watch_barriers(self, log: PySyncObjLog) -> None:
        while True:
            started = time.perf_counter()
            await log.barrier(5_000)
            self.barrier_ms.append((time.perf_counter() - started) * 1000)
            await asyncio.sleep(BARRIER_S)

    def take(self) -> dict[str, Any]:
        taken = {
            "raft_loop": summary(self.raft_ms),
            "asyncio_loop": summary(self.loop_ms),
            "barrier": summary(self.barrier_ms),
            "journal_sync": summary(self.sync_ms),
        }
        self.raft_ms.clear()
        self.loop_ms.clear()
        self.barrier_ms.clear()
        self.sync_ms.clear()
        return taken


async def measure(tasks: int, directory: Path, times: int) -> dict[str, Any]:
    keep_collections_short()  # use the same garbage collection settings as a real agent
    use_short_switch_interval()
    feed = StateFeed()
    log = PySyncObjLog(
        f"127.0.0.1:{free_port()}",
        data_dir=directory,
        replica=feed,
        stamp=lambda: 0,
        settings=RaftSettings(snapshot_tail=1),
    )
    await log.start()
    while not (log.status().ready and log.status().role is RaftRole.LEADER):  # noqa: ASYNC110
        await asyncio.sleep(0.01)
    feed.load(snapshot.dump(big_state(tasks)), sys.maxsize)
    node = log._thread.node
    assert node is not None
    stalls = Stalls()
    stalls.watch_poll(node)
    stalls.watch_syncs()
    watchers = [
        asyncio.create_task(stalls.watch_loop()),
        asyncio.create_task(stalls.watch_barriers(log)),
    ]
    await asyncio.sleep(2)
    idle = stalls.take()
    seconds = []
    for _ in range(times):
        await log.barrier(5_000)
        before = node.snapshots.index
        started = time.perf_counter()
        await log.compact()
        while node.snapshots.index == before:  # noqa: ASYNC110
            await asyncio.sleep(0.005)
        seconds.append(time.perf_counter() - started)
    during = stalls.take()
    seconds_load, loading = await measure_load(feed, stalls, times)
    seconds_digest, digesting = await measure_digest(feed, stalls, times)
    for watcher in watchers:
        watcher.cancel()
    await asyncio.gather(*watchers, return_exceptions=True)
    size = (directory / "snapshot").stat().st_size
    await log.stop()
    return {
        "tasks": tasks,
        "snapshots": times,
        "snapshot_bytes": size,
        "seconds_each": [round(one, 2) for one in seconds],
        "idle": idle,
        "during": during,
        "load_seconds_each": seconds_load,
        "while_loading": loading,
        "digest_seconds_each": seconds_digest,
        "digest_processor_seconds": round(processor_seconds(feed), 2),
        "digest_bytes": await asyncio.to_thread(digest_bytes, feed),
        "while_digesting": digesting,
    }


async def measure_load(
    feed: StateFeed, stalls: Stalls, times: int
) -> tuple[list[float], dict[str, Any]]:
    """Measure loading a snapshot in a separate thread, as the Raft log does with received snapshots."""
    data = await asyncio.to_thread(snapshot.dump, feed.state)
    await asyncio.sleep(0.5)
    stalls.take()
    seconds = []
    # Load the snapshot into new StateFeed objects, because barrier entries are being applied to the
    # existing feed at the same time.
    loaded = [StateFeed() for _ in range(times)]
    for fresh in loaded:
        started = time.perf_counter()
        await asyncio.to_thread(fresh.load, data, sys.maxsize)
        seconds.append(round(time.perf_counter() - started, 2))
    return seconds, stalls.take()


async def measure_digest(
    feed: StateFeed, stalls: Stalls, times: int
) -> tuple[list[float], dict[str, Any]]:
    await asyncio.sleep(0.5)
    stalls.take()
    seconds = []
    for _ in range(times):
        started = time.perf_counter()
        await asyncio.to_thread(content_digest, feed.state, pause)
        seconds.append(round(time.perf_counter() - started, 2))
    return seconds, stalls.take()


def processor_seconds(feed: StateFeed) -> float:
    started = time.thread_time()
    content_digest(feed.state)
    return time.thread_time() - started


def digest_bytes(feed: StateFeed) -> int:
    tracemalloc.start()
    content_digest(feed.state)
    _, peak = tracemalloc.get_traced_memory()
    tracemalloc.stop()
    return peak


def main(args: list[str]) -> dict[str, Any]:
    parser = argparse.ArgumentParser(prog="scripts/bench snapshot", description=__doc__)
    parser.add_argument("--tasks", type=int, default=100_000)
    parser.add_argument("--times", type=int, default=3)
    parser.add_argument("--dir", help="directory for the files; use /dev/shm to exclude disk I/O")
    options = parser.parse_args(args)
    with tempfile.TemporaryDirectory(prefix="cube-bench-", dir=options.dir) as directory:
        return asyncio.run(measure(options.tasks, Path(directory), options.times))
