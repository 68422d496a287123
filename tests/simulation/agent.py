"""Runs the production node code (cube.agent.node) on a simulated host."""

import asyncio
import contextlib
from collections.abc import Mapping
from types import SimpleNamespace
from typing import Any, cast

import msgspec

from cube.agent.cluster_view import ClusterView
from cube.agent.dependencies import Outside
from cube.agent.metrics import NodeTelemetry
from cube.agent.node import Loops, Node
from cube.agent.notifications import keep_notifying
from cube.agent.peers import PeerRequestHandler
from cube.agent.removal import until_removed
from cube.cluster.cluster_clock import ClusterClock
from cube.cluster.leader_clock import LeaderClock
from cube.cluster.planned_restart import announce_restart
from cube.cluster.readiness import Readiness
from cube.cluster.state_digests import StateDigests
from cube.cluster.state_feed import StateFeed
from cube.cluster.state_repair import RepairDependencies, StateRepair
from cube.config import Config
from cube.model.cluster import ClusterSettings, NodeFacts
from cube.model.commands import InitCluster
from cube.model.diagnostics.node_gc import DiskSpace
from cube.model.errors import OutcomeUnknown, Unavailable
from cube.model.ids import CommandId
from cube.model.launch import DriverInfo
from cube.model.levels import LEVEL
from cube.model.network.addressing import NetworkSettings
from cube.ports.cluster import JoinRequest, MemberStats
from cube.ports.driver import Driver
from cube.ports.log import LogStatus
from cube.scheduler.signs_of_life import Probe
from cube.trust.joining.join import Joiner
from cube.trust.joining.record import NodeRecord, Records
from cube.worker.launch_networks import LaunchNetworks
from tests.fakes.keys import stored_values
from tests.simulation.api import InProcessApi
from tests.simulation.host import CLUSTER, Host
from tests.simulation.log import RaftLog
from tests.simulation.network import Datagrams, Network
from tests.simulation.peers import PeerAgent, Peers
from tests.simulation.volumes import Volumes
from tests.support.builders import facts

RESTART_GRACE_MS = 60_000
TASK_NETWORK = NetworkSettings(enabled=True, range="10.212.0.0/16")


class NoSeal:
    """A stand-in for cube.gossip.seal.Seal that does not encrypt.

    Encryption is tested separately.
    """

    def seal(self, data: bytes) -> bytes:
        return data

    def open(self, data: bytes) -> bytes:
        return data

    def on_greeting(self, sender: str) -> None: ...


class NoNetworking:
    """A stub of cube.agent.network.NodeNetworking with only the parts that node removal needs."""

    has_left = True

    @staticmethod
    def on_removed() -> None:
        pass


class SimulatedHost:
    """A simulated implementation of cube.agent.dependencies.Host."""

    def __init__(self, facts: NodeFacts, keeper: StateRepair) -> None:
        self.changed = asyncio.Event()
        self._facts = facts
        self._keeper = keeper

    def facts(self, drivers: Mapping[str, DriverInfo]) -> NodeFacts:
        attributes = self._keeper.attributes()
        return msgspec.structs.replace(self._facts, drivers=dict(drivers), attributes=attributes)

    async def detect_capabilities(self) -> None:
        pass

    def mark_low_disk(self, driver: DriverInfo) -> DriverInfo:
        return driver

    def measure(self) -> MemberStats:
        return MemberStats()

    def disk_space(self, path: str) -> DiskSpace | None:
        return None


class Agent:
    """A node's agent process, from start to exit.

    `peer_handler` handles requests from other nodes, and `view` is the cluster view that the API uses.
    """

    def __init__(
        self,
        host: Host,
        network: Network,
        agents: dict[str, PeerAgent],
        feed: StateFeed,
        config: Config,
        driver: Driver,
        volumes: Volumes | None = None,
    ) -> None:
        """Create the agent.

        `driver` is registered as "docker" if `volumes` is given, and as "process" otherwise.
        """
        self.volumes = volumes
        self.host = host
        self.network = network
        self.feed = feed
        self.config = config
        self.driver = driver
        node_facts = facts(host.name, mesh=host.mesh)
        self.me = JoinRequest(
            node_id=host.node_id,
            name=host.name,
            raft_address=node_facts.raft_address,
            gossip_address=node_facts.gossip_address,
            http_address=node_facts.http_address,
            version="0",
        )
        self.time = ClusterClock(host.node_id, host.clock)
        self.readiness = Readiness()
        self.view = ClusterView(host.node_id, feed, self.readiness)
        digests = StateDigests(host.node_id, feed, self.time)
        self.keeper = StateRepair(
            digests=digests, feed=feed, clock=self.time, disk=host.disk, keep=lambda _: "nowhere"
        )
        self.records = Records(
            host.disk, NodeRecord(node_id=host.node_id, raft_address=node_facts.raft_address)
        )
        self.remote = Peers(network, agents, host.name, self.time, digests)
        self.joiner = Joiner(
            records=self.records,
            remote=self.remote,
            request=self.me,
            on_obstacle=self.readiness.not_ready,
        )
        self.peer_handler = PeerRequestHandler(
            cluster=self.view,
            bootstrap_view=lambda: self.joiner.bootstrap_view(0),
            gossip_address=self.me.gossip_address,
            enrolment=cast("Any", None),
            seal_shared=None,
            digests=digests,
            take_key=lambda _key: None,
        )
        self._simulated_host = SimulatedHost(node_facts, self.keeper)
        self.values = stored_values(lambda: feed.state)
        self.services = None if volumes is None else volumes.services(self)
        self.served = InProcessApi(self, agents)

    def status(self) -> LogStatus:
        return self.view.log_status()

    async def run(self) -> None:
        """Run the node until the cluster removes it, as cube.agent.agent does."""
        self.feed.open(asyncio.get_running_loop())
        record = self.records.now
        if record.cluster_id is None:
            if self.config.cluster.join:
                record = await self.joiner.join(self.config.cluster.join, insecure=True)
            else:
                record = self.joiner.create(CLUSTER, "test", insecure=True)
        dependencies = self._make_dependencies(record)
        log = cast("RaftLog", dependencies.log)
        await log.start()
        measuring = NodeTelemetry(self.host.node_id, self.time, self.feed, self.new_id)
        node = self.node = Node(
            me=self.me,
            record=record,
            config=self.config,
            outside=dependencies,
            readiness=self.readiness,
            measuring=measuring,
        )
        self.view.enter(node)

        async def found() -> None:
            network = TASK_NETWORK if self.host.mesh.has_addresses else NetworkSettings()
            init = InitCluster(
                CLUSTER, record.cluster_name, ClusterSettings(network=network), LEVEL
            )
            while record.created and not self.feed.state.cluster_id:
                with contextlib.suppress(Unavailable, OutcomeUnknown):
                    await node.proposer.propose(init, command_id=CommandId("init"))

        def hand_over() -> Any:
            return node.voter_loop.transfer(None)

        repair_dependencies = RepairDependencies(
            log, self.remote, hand_over, log.compact, self._simulated_host.changed.set
        )

        def extra_loops() -> Loops:
            loops = {} if self.volumes is None else self.volumes.loops(self, dependencies)
            if self.host.sender is not None:
                base = SimpleNamespace(
                    cluster=self.view, feed=self.feed, state=self.view.state, time=self.time
                )
                loops = {**loops, "notify": keep_notifying(cast("Any", base), self.host.sender)}
            return {"states": self.keeper.run(repair_dependencies), **loops}

        node_task = asyncio.create_task(node.run(found, extra_loops))
        removal = asyncio.create_task(until_removed(node, cast("Any", NoNetworking)))
        await asyncio.wait((node_task, removal), return_when=asyncio.FIRST_COMPLETED)
        if node_task.done():
            await node_task

    async def end(self) -> None:
        """Shut down as if SIGTERM had been received: announce the restart and hand over leadership."""
        if self.view.joined() is None:
            await announce_restart(self.view, RESTART_GRACE_MS, self.node.enforces_project_leases)
            await self.node.log.stop()

    def new_id(self) -> str:
        return f"{self.host.rng.getrandbits(64):016x}"

    async def _send_probe(self, probe: Probe, timeout_s: float) -> bool:
        source, target = self.host.name, probe.node_id.removeprefix("id-")
        is_linked = self.network.cut.isdisjoint({(source, target), (target, source)})
        is_answered = is_linked and probe.task_id in self.network.running(target)
        await asyncio.sleep(self.network.delay_s(source, target) if is_answered else timeout_s)
        return is_answered

    def _make_dependencies(self, record: NodeRecord) -> Outside:
        host, feed, time = self.host, self.feed, self.time
        leader_clock = LeaderClock(time, lambda: feed.state.now_ms, lambda: time.is_synced)
        log = RaftLog(
            record.member,
            host.raft,
            self.network.raft,
            feed,
            leader_clock.now_ms,
            host.rng,
            members=tuple(voter for voter in record.voters if voter != record.member),
            joining=not record.created,
        )

        async def load_scheduler() -> None:
            pass

        return Outside(
            host=self._simulated_host,
            clock=host.clock,
            time=time,
            disk=host.disk,
            log=log,
            feed=feed,
            leader_clock=leader_clock,
            datagrams=Datagrams(self.network, self.me.gossip_address),
            seal=NoSeal(),
            remote=self.remote,
            drivers={"process" if self.volumes is None else "docker": self.driver},
            prober=host,
            send_probe=self._send_probe,
            ports=host,
            launches=LaunchNetworks(
                node_id=host.node_id, states=feed, loop=None, parent_of=lambda _number: ""
            ),
            values=self.values,
            leased_from_ms=host.lease_ms,
            write_lease=host.write_lease,
            new_id=self.new_id,
            rng=host.rng,
            load_scheduler=load_scheduler,
        )
