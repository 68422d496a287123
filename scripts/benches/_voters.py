"""Helper processes for `scripts/bench orchestrate`.

`follow` runs a voter that also simulates all nodes. `read` runs an API client.

    _voters.py follow ADDRESS FOUNDER DIRECTORY
    _voters.py read URL
"""

import asyncio
import contextlib
import json
import logging
import os
import sys
import time
from pathlib import Path

import aiohttp
import psutil
from benches._raft_members import MemberTls

from cube.agent.runtime.gc_tuning import keep_collections_short
from cube.asyncutil.switch_interval import use_short_switch_interval
from cube.cluster.leader_clock import LeaderClock
from cube.cluster.proposer import Proposer
from cube.cluster.state_feed import StateFeed
from cube.host import entropy
from cube.host.system_clock import SystemClock
from cube.model import commands as c
from cube.model.errors import OutcomeUnknown, Unavailable
from cube.model.events import TaskEvent
from cube.model.ids import NodeId, TaskId
from cube.model.lifecycle import TaskState
from cube.raft import PySyncObjLog, RaftSettings

# as in real workers, a node's changes within this time are batched into one report
REPORT_DELAY_S = 0.02
REPORTERS = 500  # number of task reports that may be in progress at the same time
READS_PER_S = 20
TIMEOUT_MS = 60_000
YIELD_MS = 2_000
ELECTION = RaftSettings(heartbeat_ms=300, election_min_ms=2_000, election_max_ms=3_000)


class Member:
    """A voter, with its Raft log and cluster state."""

    def __init__(self, address: str, founder: str, directory: Path, feed: StateFeed) -> None:
        self.feed = feed
        self.clock = SystemClock()
        self.leader_clock = LeaderClock(self.clock, lambda: feed.state.now_ms)
        self.log = PySyncObjLog(
            address,
            data_dir=directory / address.replace(":", "-"),
            replica=feed,
            stamp=self.leader_clock.now_ms,
            members=() if address == founder else (founder,),
            # All three voters share one machine, so use long timeouts to prevent a stall from
            # triggering an election.
            settings=ELECTION,
            joining=address != founder,
            cluster="bench",
            tls=MemberTls(directory / f"trust-{address.replace(':', '-')}", address),
        )
        self.proposer = Proposer(
            log=self.log,
            clock=self.clock,
            write_timeout_ms=TIMEOUT_MS,
            new_command_id=entropy.short_id,
        )
        self.log.watch(self.proposer.on_log_status)

    async def start(self) -> None:
        self.feed.open(asyncio.get_running_loop())
        await self.log.start()


class Workers:
    """A simulation of all worker nodes, which immediately report every placed task as running."""

    def __init__(self, member: Member) -> None:
        self._member = member
        self._last_index = 0
        self._tasks: dict[NodeId, list[TaskId]] = {}
        self._reporting: set[asyncio.Task[None]] = set()
        self._gate = asyncio.Semaphore(REPORTERS)
        self.entries = 0

    async def run(self) -> None:
        """Report existing and newly placed tasks as running, until cancelled."""
        feed = self._member.feed
        state = feed.state
        self._last_index = state.index
        for task in state.tasks.values():
            if task.state is TaskState.SCHEDULED:
                self._tasks.setdefault(task.node_id, []).append(task.id)
        while True:
            for node_id in list(self._tasks):
                await self._gate.acquire()
                report = asyncio.create_task(self._report(node_id, self._tasks.pop(node_id)))
                self._reporting.add(report)
                report.add_done_callback(self._reporting.discard)
            await feed.changed(self._last_index)
            await asyncio.sleep(REPORT_DELAY_S)
            self._read_placements()

    def _read_placements(self) -> None:
        events = self._member.feed.events_since(self._last_index, 1 << 31)
        assert events is not None, "the nodes are too slow for the feed"
        for entry in events:
            self._last_index = entry.index
            for event in entry.events:
                if isinstance(event, TaskEvent) and event.kind == "placed":
                    self._tasks.setdefault(event.node_id, []).append(event.task_id)

    async def _report(self, node_id: NodeId, tasks: list[TaskId]) -> None:
        try:
            for first in range(0, len(tasks), c.REPORTS_MAX):
                reports = tuple(
                    c.TaskReport(task_id, 1, TaskState.RUNNING, handle=f"pid:{task_id}")
                    for task_id in tasks[first : first + c.REPORTS_MAX]
                )
                await self._member.proposer.propose(c.ReportTasks(node_id, reports), actor="node")
                self.entries += 1
        finally:
            self._gate.release()


async def follow(address: str, founder: str, directory: Path) -> None:
    """Run a voter, and start the simulated nodes on request.

    Each line read from stdin is answered with JSON.
    """
    logging.basicConfig(level=os.environ.get("CUBE_LOG_LEVEL", "WARNING"))
    member = Member(address, founder, directory, StateFeed())
    await member.start()
    workers = Workers(member)
    running: asyncio.Task[None] | None = None
    keep_collections_short()
    use_short_switch_interval()
    print("ready", flush=True)
    while line := await asyncio.to_thread(sys.stdin.readline):
        command, _, rest = line.strip().partition(" ")
        if command == "work":
            running = asyncio.create_task(workers.run())
        elif command == "yield":
            with contextlib.suppress(Unavailable, OutcomeUnknown):
                await member.log.transfer_leadership(YIELD_MS, founder)
        elif command == "reach":
            await member.feed.wait_index(int(rest), TIMEOUT_MS)
        print(json.dumps({"rss": psutil.Process().memory_info().rss, "entries": workers.entries}))
        sys.stdout.flush()
    if running is not None:
        running.cancel()
    await member.log.stop()


async def read(base: str) -> None:
    """Send API requests one at a time, at most READS_PER_S, until stdin closes.

    Then print each request's start time, path and duration in seconds.
    """
    paths = (
        "/v1/jobs?limit=20", "/v1/tasks?job=job-00001&limit=100", "/v1/nodes?limit=20",
        "/v1/status", "/v1/jobs/job-00002",
    )  # fmt: skip
    timings: list[tuple[float, str, float]] = []
    closed = asyncio.create_task(asyncio.to_thread(sys.stdin.read))
    async with aiohttp.ClientSession() as session:
        print("ready", flush=True)
        number = 0
        while not closed.done():
            path = paths[number % len(paths)]
            number += 1
            started = time.monotonic()
            async with session.get(base + path) as answer:
                await answer.read()
                assert answer.status == 200, (path, answer.status)
            took = time.monotonic() - started
            timings.append((started, path.partition("?")[0], took))
            await asyncio.sleep(max(0.0, 1 / READS_PER_S - took))
    print(json.dumps(timings), flush=True)


if __name__ == "__main__":
    if sys.argv[1] == "follow":
        asyncio.run(follow(sys.argv[2], sys.argv[3], Path(sys.argv[4])))
    else:
        asyncio.run(read(sys.argv[2]))
