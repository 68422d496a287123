"""Measure the load that learners put on the leader.

Three voters run as three processes, and 0, 20 or 50 learners run in a fourth process, all on
loopback. This process is the leader. Like real agents, learners follow a node of their choice
through the real HTTP API, and report their progress to the leader once a second.

    scripts/bench learners [--counts 0,20,50] [--fsync]
"""

import argparse
import asyncio
import resource
import statistics
import subprocess
import sys
import tempfile
import time
from collections.abc import Callable, Iterator, Sequence
from pathlib import Path
from typing import Any

import immutables
import msgspec
from aiohttp import web

from cube.api.app import make_app
from cube.api.call import Api
from cube.cluster.adapters.http_peers import HttpPeers
from cube.cluster.heartbeats import Heartbeats, Leases
from cube.cluster.log_follower import LogFollower
from cube.cluster.state_feed import StateFeed
from cube.host.system_clock import SystemClock
from cube.model.cluster import Node
from cube.model.ids import NodeId
from cube.ports.cluster import LogRequest
from cube.raft import PySyncObjLog, RaftSettings
from tests.fakes.clock import FakeClock
from tests.fakes.cluster import FakeCluster, FakePeers
from tests.fakes.keys import stored_values
from tests.fakes.served import token_issuer
from tests.support.builders import World, facts
from tests.support.ports import free_port

OPERATION = bytes(200)
SEQUENTIAL = 500
PIPELINED = 10_000
IN_FLIGHT = 500
HTTP_PORTS_ABOVE = 10_000
TIMEOUT_MS = 30_000


class Counter:
    """A replica that only counts the applied entries."""

    def __init__(self) -> None:
        self.count = 0

    def apply(self, index: int, term: int, at_ms: int, data: bytes) -> object:
        self.count += 1
        return None

    def dump(self) -> Callable[[], Iterator[bytes]]:
        count = self.count
        return lambda: iter([str(count).encode()])

    def load(self, data: bytes, index: int) -> None:
        self.count = int(data)


def make(address: str, directory: Path, founder: str, *, fsync: bool) -> PySyncObjLog:
    return PySyncObjLog(
        address,
        data_dir=directory / address.replace(":", "-"),
        replica=Counter(),
        stamp=lambda: 1,
        members=() if address == founder else (founder,),
        settings=RaftSettings(fsync=fsync),
        joining=address != founder,
        cluster="bench",
    )


class RecordingPeers(FakePeers):
    """A voter's peer API, which serves its log and records the learners' heartbeats."""

    def __init__(self, log: PySyncObjLog) -> None:
        super().__init__()
        self.log_here = log
        self.log_indexes: dict[str, int] = {}  # the last log index that each learner reported

    async def log(self, request: LogRequest) -> bytes:
        return await self.log_here.feed(request.position, request.wait_ms)

    def heartbeat(self, node_id: NodeId, log_index: int | None) -> bool:
        self.log_indexes[node_id] = log_index or 0
        return True


def http_of(raft_address: str) -> str:
    """Return a member's HTTP address, which is derived from its Raft address."""
    host, port = raft_address.rsplit(":", 1)
    return f"{host}:{int(port) + HTTP_PORTS_ABOVE}"


async def serve(log: PySyncObjLog, address: str) -> tuple[RecordingPeers, web.AppRunner]:
    """Serve the real API for a voter."""
    peers = RecordingPeers(log)
    world = World()
    api = Api(
        cluster=FakeCluster(world, "n1"),
        peers=peers,
        tokens=token_issuer(world),
        seal=stored_values(lambda: world.state).seal,
        clock=FakeClock(),
        new_id=lambda: "x" * 8,
    )
    runner = web.AppRunner(make_app(api), access_log=None, shutdown_timeout=0.1)
    await runner.setup()
    host, port = http_of(address).rsplit(":", 1)
    await web.TCPSite(runner, host, int(port)).start()
    return peers, runner


async def run_learner(log: PySyncObjLog, address: str, voters: Sequence[str]) -> None:
    """Replicate the Raft log and send heartbeats until cancelled, using separate connections."""
    remote = HttpPeers()
    leader = voters[0]
    feed = StateFeed()
    nodes = {}
    for voter in voters:
        known = facts(voter, http_address=http_of(voter), raft_address=voter)
        nodes[known.id] = Node(id=known.id, name=voter, facts=known)
    feed.state = msgspec.structs.replace(feed.state, nodes=immutables.Map(nodes))
    node_id = NodeId(address)
    follower = LogFollower(
        node_id=node_id,
        log=log,
        feed=feed,
        clock=SystemClock(),
        remote=remote,
        gossip_states=dict,
        known_addresses=tuple,
    )
    unleased = Leases(SystemClock(), lambda: False, lambda: asyncio.sleep(0), lambda *_: None)
    beats = Heartbeats(
        node_id=node_id,
        remote=remote,
        leader_http=lambda: http_of(leader),
        log_index=lambda: log.position().index,
        leases=unleased,
    )
    try:
        await asyncio.gather(follower.run(), beats.run())
    finally:
        await remote.close()


async def host(arguments: Sequence[str]) -> None:
    """Run members in this child process until stdin closes.

    If `voters` is empty, the members are voters. Otherwise they are learners that follow the given
    voters.
    """
    directory, founder, fsync, voters, *addresses = arguments
    logs = [make(a, Path(directory), founder, fsync=fsync == "1") for a in addresses]
    runners: list[web.AppRunner] = []
    learners: list[asyncio.Task[None]] = []
    for log, address in zip(logs, addresses, strict=True):
        await log.start()
        if voters:
            learners.append(asyncio.create_task(run_learner(log, address, voters.split(","))))
        else:
            runners.append((await serve(log, address))[1])
    print("ready", flush=True)
    await asyncio.to_thread(sys.stdin.read)
    for learner in learners:
        learner.cancel()
    await asyncio.gather(*learners, return_exceptions=True)
    for runner in runners:
        await runner.cleanup()
    for log in logs:
        await log.stop()


async def measure(log: PySyncObjLog) -> dict[str, Any]:
    seconds: list[float] = []
    for _ in range(SEQUENTIAL):
        started = time.perf_counter()
        await log.propose(OPERATION, TIMEOUT_MS)
        seconds.append(time.perf_counter() - started)
    gate = asyncio.Semaphore(IN_FLIGHT)

    async def one() -> None:
        async with gate:
            await log.propose(OPERATION, TIMEOUT_MS)

    cpu, started = cpu_s(), time.perf_counter()
    await asyncio.gather(*(one() for _ in range(PIPELINED)))
    took_s = time.perf_counter() - started
    idle_cpu, idle_started = cpu_s(), time.perf_counter()
    await asyncio.sleep(3)
    return {
        "commit_p50_ms": round(statistics.median(seconds) * 1000, 3),
        "commit_p99_ms": round(statistics.quantiles(seconds, n=100)[98] * 1000, 3),
        "pipelined_per_s": round(PIPELINED / took_s),
        "leader_cpu_ms_per_1000": round((idle_cpu - cpu) / PIPELINED * 1e6, 1),
        "leader_idle_cpu_percent": round(
            (cpu_s() - idle_cpu) / (time.perf_counter() - idle_started) * 100, 1
        ),
    }


def cpu_s() -> float:
    used = resource.getrusage(resource.RUSAGE_SELF)
    return used.ru_utime + used.ru_stime


async def run(learners: int, *, fsync: bool) -> dict[str, Any]:
    with tempfile.TemporaryDirectory() as name:
        addresses: set[str] = set()
        while len(addresses) < 3 + learners:
            addresses.add(f"127.0.0.1:{free_port()}")
        founder, second, third, *rest = sorted(addresses)
        log = make(founder, Path(name), founder, fsync=fsync)
        await log.start()
        peers, runner = await serve(log, founder)
        hosts = []
        voters = ",".join((founder, second, third))
        for kind, group in (("", [second]), ("", [third]), (voters, rest)):
            if not group:
                continue
            command = [sys.executable, __file__, name, founder, str(int(fsync)), kind, *group]
            process = subprocess.Popen(  # noqa: ASYNC220 - blocking is intended
                command, stdin=subprocess.PIPE, stdout=subprocess.PIPE, cwd=Path.cwd()
            )
            assert process.stdout is not None
            await asyncio.to_thread(process.stdout.readline)
            hosts.append(process)
            if not kind:
                await log.add_voter(group[0], TIMEOUT_MS)
        while len(peers.log_indexes) < learners or min(peers.log_indexes.values(), default=9) < 3:  # noqa: ASYNC110
            await asyncio.sleep(0.05)
        results = await measure(log)
        # The lag is computed from the latest heartbeats, which are up to a second old. By now the
        # log has been idle for three seconds.
        last = log.status().commit_index
        results["learner_lag_max_after_3_s"] = last - min(peers.log_indexes.values(), default=last)
        await runner.cleanup()
        await log.stop()
        for process in hosts:
            process.communicate(b"")
        return results


def main(args: list[str]) -> dict[str, Any]:
    parser = argparse.ArgumentParser(prog="scripts/bench learners", description=__doc__)
    parser.add_argument("--counts", default="0,20,50")
    parser.add_argument("--fsync", action="store_true")
    options = parser.parse_args(args)
    counts = [int(count) for count in options.counts.split(",")]
    return {f"learners_{count}": asyncio.run(run(count, fsync=options.fsync)) for count in counts}


if __name__ == "__main__":
    asyncio.run(host(sys.argv[1:]))
