"""Run many lightweight nodes in one process, for `scripts/bench nodes --light`.

To the cluster, each of them looks like an idle agent. It joins with a token and gets its own
certificate. It then registers, gossips, sends heartbeats and fetches the log, all with the agent's
own code. It has no API and no drivers, sends no state digests, gossips less often, and does not
sync its files. Only the first node in a process applies the log, and the others read that state.
"""

import argparse
import asyncio
import logging
import os
import resource
from collections.abc import Callable, Iterator
from pathlib import Path

import msgspec
import psutil

import cube
from cube.agent.base import Base
from cube.agent.joining import Joining
from cube.agent.runtime.gc_tuning import keep_collections_short
from cube.cluster.adapters.http_peers import HttpPeers
from cube.cluster.adapters.udp import UdpDatagrams
from cube.cluster.gossip_loop import GossipLoop
from cube.cluster.heartbeats import Heartbeats, Leases
from cube.cluster.log_follower import LogFollower
from cube.cluster.member_list import MemberList, encode_meta
from cube.cluster.proposer import Proposer, propose_until_committed
from cube.cluster.state_feed import AppliedEntry, StateFeed
from cube.config.load import load
from cube.gossip.swim import Swim
from cube.host import entropy, machine
from cube.model.cluster import NodeFacts
from cube.model.commands import RegisterNode
from cube.model.ids import ClusterId, CommandId, NodeId
from cube.model.levels import LEVEL
from cube.model.outcome import NodeRegistered
from cube.model.resources import Resources
from cube.raft.log import PySyncObjLog
from cube.raft.settings import RaftSettings
from cube.scheduler.liveness import heartbeat_stretch_of
from cube.trust.adapters.gossip_seal import AesSeal
from cube.trust.joining.record import NodeRecord
from tests.fakes.disk import FakeDisk

HOSTS_PER_NETWORK = 250
PORTS = {"http": 7400, "raft": 7401, "gossip": 7402}  # each node has its own loopback address
# At the agents' rate, the gossip of 500 nodes would take more than two cores. This hardly affects
# the leader's load: at the default rate, an idle node answers one probe a second at any size.
SPARSE_GOSSIP = {
    "probe_ms": 30_000,
    "probe_timeout_ms": 15_000,
    "gossip_ms": 2_000,
    "gossip_fanout": 1,
    "retransmit_mult": 1,
}
RETRY_S = 1.0
JOINING_MAX = 20  # nodes that join together share gossip packets and log requests
# Nodes join only while the machine has spare CPU time. Without it, a process with a hundred nodes
# misses its own timeouts, and the false suspicions that follow keep the machine overloaded.
BUSY_PERCENT = 75
BUSY_SAMPLE_S = 2.0
BUSY_SAMPLES_MAX = 15


class NoReplica:
    """A replica that discards the log."""

    def apply(self, index: int, term: int, at_ms: int, data: bytes) -> object:
        return AppliedEntry(NodeRegistered(NodeId(""), ""), index)

    def dump(self) -> Callable[[], Iterator[bytes]]:
        return lambda: iter(())

    def load(self, data: bytes, index: int) -> None: ...


class LightNode:
    """The parts of an agent that other nodes can observe."""

    def __init__(self, directory: Path, number: int, join: str, feed: StateFeed | None) -> None:
        """Create a node that reads the state from `feed`, or applies the log if `feed` is None."""
        network, host = divmod(number, HOSTS_PER_NETWORK)
        name = f"light{number}"
        flags = {"name": name, "data_dir": str(directory / name), "join": [join], **PORTS}
        flags["bind"] = f"127.1.{network}.{host + 1}"
        base = self._base = Base(load(None, os.environ, flags))
        base.feed.open(asyncio.get_running_loop())
        self.feed = feed or base.feed
        self._remote = HttpPeers(base.trust.tls.client, clock=base.time)

    async def start(self, group: asyncio.TaskGroup) -> None:
        """Join the cluster, start the node's loops in `group`, and wait until it has registered."""
        base = self._base
        record = await Joining(base, self._remote).find_cluster()
        log = await self._start_log(record)
        gossip = await self._start_gossip(record)
        members = MemberList(gossip, lambda: machine.stats(base.data_dir))
        follower = LogFollower(
            node_id=base.node_id,
            log=log,
            feed=self.feed,
            clock=base.clock,
            remote=self._remote,
            gossip_states=members.states,
            known_addresses=lambda: base.config.cluster.join,
        )
        for loop in (gossip.wait(), members.run(), follower.run(), self._heartbeats(log).run()):
            _ = group.create_task(loop)
        await self._register(log)

    async def _start_log(self, record: NodeRecord) -> PySyncObjLog:
        base = self._base
        log = PySyncObjLog(
            record.member,
            data_dir=base.data_dir / "raft",
            replica=base.feed if base.feed is self.feed else NoReplica(),
            stamp=base.time.now_ms,
            members=record.voters,
            settings=RaftSettings(fsync=False),
            joining=True,
            cluster=record.cluster_id or "",
            lineage=record.lineage,
            tls=base.trust,
        )
        await log.start()
        return log

    async def _start_gossip(self, record: NodeRecord) -> GossipLoop:
        base, me = self._base, self._base.me
        swim = Swim(
            settings=msgspec.structs.replace(base.config.gossip, **SPARSE_GOSSIP),
            self_id=me.node_id,
            address=me.gossip_address,
            meta=encode_meta(me.name, me.http_address, me.raft_address, record.lineage),
            boot_incarnation=base.clock.now_ms(),
            rng=entropy.new_rng(),
        )
        seal = AesSeal(
            cluster_id=ClusterId(record.cluster_id or ""),
            node_id=me.node_id,
            keys=base.keyring.known.gossip_keys,
            disk=FakeDisk(),  # hundreds of nodes would wait for each other's syncs
            now_ms=base.clock.now_ms(),
        )
        gossip = GossipLoop(swim, UdpDatagrams(base.advertise, PORTS["gossip"]), base.time, seal)
        await gossip.start(record.gossip_seeds)
        return gossip

    def _heartbeats(self, log: PySyncObjLog) -> Heartbeats:
        def leader_http() -> str | None:
            leader, nodes = log.status().leader, self.feed.state.nodes.values()
            return next((n.facts.http_address for n in nodes if n.facts.member == leader), None)

        async def no_lease() -> None: ...

        base = self._base
        return Heartbeats(
            node_id=base.node_id,
            remote=self._remote,
            leader_http=leader_http,
            log_index=lambda: log.position().index,
            leases=Leases(base.clock, lambda: False, no_lease, lambda _ms, _index: None),
            stretch=lambda: heartbeat_stretch_of(self.feed.state, base.node_id),
        )

    async def _register(self, log: PySyncObjLog) -> None:
        base, me = self._base, self._base.me
        facts = NodeFacts(
            id=me.node_id,
            name=me.name,
            advertise=base.advertise,
            http_address=me.http_address,
            raft_address=me.raft_address,
            gossip_address=me.gossip_address,
            version=cube.__version__,
            capacity=Resources(1000, 1 << 30, 1 << 30),
            level=LEVEL,
            keys=base.trust.key_facts(),
        )
        proposer = Proposer(
            log=log,
            clock=base.clock,
            write_timeout_ms=base.config.cluster.write_timeout_ms,
            new_command_id=entropy.short_id,
        )
        await propose_until_committed(
            lambda id_: proposer.propose(RegisterNode(facts), actor="node", command_id=id_),
            CommandId(entropy.short_id()),
            RETRY_S,
            "registration_failed",
        )


async def wait_for_spare_cpu() -> None:
    for _ in range(BUSY_SAMPLES_MAX):
        if await asyncio.to_thread(psutil.cpu_percent, BUSY_SAMPLE_S) < BUSY_PERCENT:
            return


async def run(directory: Path, numbers: range, join: str) -> None:
    """Start the nodes, and run them until the process is killed."""
    async with asyncio.TaskGroup() as group:
        first = LightNode(directory, numbers[0], join, None)
        await first.start(group)
        for start in range(1, len(numbers), JOINING_MAX):
            await wait_for_spare_cpu()
            batch = numbers[start : start + JOINING_MAX]
            nodes = [LightNode(directory, number, join, first.feed) for number in batch]
            await asyncio.gather(*(node.start(group) for node in nodes))


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("directory", type=Path)
    parser.add_argument("join", help="the address of a real agent; set CUBE_JOIN_TOKEN too")
    parser.add_argument("first", type=int)
    parser.add_argument("count", type=int)
    options = parser.parse_args()
    logging.basicConfig(format="%(asctime)s %(levelname)s %(message)s")
    _, files_max = resource.getrlimit(resource.RLIMIT_NOFILE)
    resource.setrlimit(resource.RLIMIT_NOFILE, (files_max, files_max))
    numbers = range(options.first, options.first + options.count)
    keep_collections_short()
    asyncio.run(run(options.directory, numbers, options.join))


if __name__ == "__main__":
    main()
