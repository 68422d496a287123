"""A node that has joined its cluster. It gossips, follows the log, votes or leads, and runs tasks.

A node is fully initialised by its constructor and depends only on abstract ports. cube.agent.agent
supplies the real adapters, and simulations supply fakes. The agent's other work (task networking,
keys, images) runs in separate loops.
"""

import asyncio
import contextlib
import functools
import logging
from collections.abc import Awaitable, Callable, Coroutine, Mapping
from typing import Any

import msgspec

from cube.agent.dependencies import Outside
from cube.agent.metrics import NodeTelemetry
from cube.agent.node_gc import image_settings, make_node_gc, retention_of
from cube.asyncutil.loop_supervisor import LoopSupervisor
from cube.cluster.gossip_loop import GossipLoop
from cube.cluster.heartbeats import Heartbeats, Leases
from cube.cluster.log_follower import LogFollower
from cube.cluster.member_addresses import known_http_addresses
from cube.cluster.member_list import MemberList, encode_meta
from cube.cluster.proposer import Proposer
from cube.cluster.readiness import Readiness
from cube.cluster.silent_voters import without_quorum
from cube.cluster.task_probes import TaskProbes
from cube.config import Config
from cube.data.protection.leases import projects_stopped_ms
from cube.gossip.swim import Swim
from cube.manager.autoscale_loop import AutoscaleLoop
from cube.manager.leader_loop import LeaderLoop
from cube.manager.voter_loop import VoterLoop
from cube.model.autoscaling import CpuSample
from cube.model.cluster import ClusterState, NodeFacts, nodes_by_member
from cube.model.cluster import Node as ClusterNode
from cube.model.commands import TaskReport
from cube.model.errors import Unavailable
from cube.model.ids import ClusterId, NodeId
from cube.model.levels import usable
from cube.model.lifecycle import GossipStatus
from cube.ports.cluster import JoinRequest, MemberStats, MemberView
from cube.ports.log import RaftRole
from cube.scheduler.liveness import Liveness, heartbeat_stretch_of
from cube.trust.joining.join import find_others
from cube.trust.joining.record import NodeRecord
from cube.trust.joining.registration import Registration
from cube.worker.core.machine import Worker
from cube.worker.core.settings import WorkerSettings
from cube.worker.driver_facts import DriverFacts
from cube.worker.failure_archive import FailureArchive
from cube.worker.lease_keeper import LeaseKeeper
from cube.worker.local_tasks import DriverTasks
from cube.worker.next_images import NextImages
from cube.worker.node_gc import GarbageCollector
from cube.worker.orphans import Orphans
from cube.worker.port_checks import PortTests
from cube.worker.volume_watch import VolumeWatch
from cube.worker.worker_loop import WorkerLoop

# timeout for each read barrier attempt; attempts repeat until the barrier succeeds
CATCH_UP_TIMEOUT_MS = 2_000
VOTER_SILENCE_MS = 5_000  # voters that do not respond for this long are reported as unresponsive
LEADER_POLL_INTERVAL_S = 0.05  # how often a starting node checks whether a leader is known

Loops = Mapping[str, Coroutine[Any, Any, None]]  # background coroutines, by name

_log = logging.getLogger(__name__)


async def _noop() -> None: ...


class Node:
    """A running member of a cluster. The API accesses it through cube.agent.cluster_view."""

    # returns why this node cannot save the cluster in the backup repository; the agent sets it
    repository_fault: Callable[[], str] = str
    # returns when this node last saved the cluster's state there, or 0
    repository_saved_at_ms: Callable[[], int] = int

    def __init__(
        self,
        *,
        me: JoinRequest,
        record: NodeRecord,
        config: Config,
        outside: Outside,
        readiness: Readiness,
        measuring: NodeTelemetry,
    ) -> None:
        """Wire up the node's services.

        `me` holds this node's identity and addresses, and `record` describes its cluster.
        """
        self.id = me.node_id
        self.log = outside.log
        self.leader_clock = outside.leader_clock
        self._me = me
        self._record = record
        self._config = config
        self._outside = outside
        self._readiness = readiness
        self._measuring = measuring
        self._feed = outside.feed
        self.supervisor = LoopSupervisor()
        self.removed = asyncio.Event()  # set when a peer reports that this node was removed
        # Cluster services
        self.proposer = Proposer(
            log=self.log,
            clock=outside.clock,
            write_timeout_ms=config.cluster.write_timeout_ms,
            new_command_id=outside.new_id,
            usable=lambda body: usable(self._feed.state, body),
            on_committed=measuring.measures.committed,
        )
        self.gossip = self._make_gossip()
        self._member_list = MemberList(self.gossip, self._measure)
        self.task_probes = self._make_task_probes()
        self.leader_loop = self._make_leader_loop()
        self.voter_loop = self._make_voter_loop()
        self._follower = self._make_follower()
        # Local task services
        self._driver_facts = DriverFacts(outside.drivers, outside.host.mark_low_disk)
        self.failures = self._make_failure_archive()
        self.node_gc = self._make_node_gc()
        self.local_tasks = DriverTasks(
            outside.drivers, outside.clock, measuring.execs.note, outside.values.login
        )
        self._worker_loop = self._make_worker_loop()
        self.local_tasks.egress = outside.launches.egress
        self.local_tasks.attachments = self._worker_loop.attachments
        self.local_tasks.interruptions = self._worker_loop.interruptions
        self._leases = LeaseKeeper(outside.write_lease, self._worker_loop.on_leased)
        self._heartbeats = self._make_heartbeats()
        self.registration = Registration(
            facts=self._facts,
            propose=self.proposer.propose,
            may_begin=self._driver_facts.known,
            level=lambda: self._feed.state.level,
            changed=outside.host.changed,
            recorded=self._recorded_facts,
        )
        for watcher in (measuring, self.proposer, self.leader_loop, self.voter_loop):
            self.log.watch(watcher.on_log_status)

    async def wait_until_held(self, operation_id: str) -> None:
        """Wait until the tasks affected by a volume move have stopped.

        See WorkerLoop.wait_until_held.
        """
        await self._worker_loop.wait_until_held(operation_id)

    def enforces_project_leases(self) -> bool:
        return self._worker_loop.enforces_project_leases

    def hold(self, name: str) -> contextlib.AbstractContextManager[None]:
        """Keep the tasks that mount the volume stopped. See WorkerLoop.hold."""
        return self._worker_loop.hold(name)

    def _make_gossip(self) -> GossipLoop:
        me = self._me
        outside = self._outside
        lineage = self.log.status().lineage
        known = me.name, me.http_address, me.raft_address
        meta = encode_meta(*known, lineage, self._record.raft_name)
        now_ms = outside.time.now_ms()
        swim = Swim(
            settings=self._config.gossip,
            self_id=me.node_id,
            address=me.gossip_address,
            meta=meta,
            boot_incarnation=now_ms,
            rng=outside.rng,
        )
        return GossipLoop(swim, outside.datagrams, outside.time, outside.seal)

    def _make_task_probes(self) -> TaskProbes:
        return TaskProbes(
            node_id=self.id,
            state=self.state,
            gossip_states=self.member_states,
            is_leader=lambda: self.log.status().leads,
            clock=self._outside.clock,
            send=self._outside.send_probe,
        )

    def _make_leader_loop(self) -> LeaderLoop:
        return LeaderLoop(
            node_id=self.id,
            log=self.log,
            feed=self._feed,
            clock=self._outside.clock,
            leader_clock=self.leader_clock,
            propose=self.proposer.propose,
            gossip_states=self.member_states,
            new_seed=self._outside.new_id,
            liveness=self._new_liveness,
            warm_up=self._outside.load_scheduler,
            cluster_clock=self._outside.time,
            on_planned=self._measuring.measures.planned,
            probe=self.gossip.probe_next,
        )

    def _make_voter_loop(self) -> VoterLoop:
        return VoterLoop(
            log=self.log,
            raft_address=self._record.member,
            feed=self._feed,
            clock=self._outside.time,
            remote=self._outside.remote,
            leader_http=self.leader_http,
            voters_max=self._config.raft.voters,
            dead_voter_grace_ms=self._config.cluster.dead_voter_grace_ms,
            clock_off_ms=self._outside.time.offset_of,
            is_unfit=self._is_unfit,
            is_alive=lambda id_: self._member_list.states().get(id_) is GossipStatus.ALIVE,
        )

    def _make_autoscale_loop(self) -> AutoscaleLoop:
        return AutoscaleLoop(
            node_id=self.id,
            log_status=self.log.status,
            states=self._feed,
            clock=self._outside.clock,
            cluster_ms=self.leader_clock.now_ms,
            remote=self._outside.remote,
            own_samples=self.cpu_samples,
            propose=self.proposer.propose,
        )

    def _make_follower(self) -> LogFollower:
        return LogFollower(
            node_id=self.id,
            log=self.log,
            feed=self._feed,
            clock=self._outside.clock,
            remote=self._outside.remote,
            gossip_states=self.member_states,
            known_addresses=self._voters_http,
            on_obstacle=self._on_no_log_source,
            on_removed=self.removed.set,
            wants_lease=lambda: self._worker_loop.wants_lease,
        )

    def _make_node_gc(self) -> GarbageCollector:
        return make_node_gc(
            config=self._config.gc,
            node_id=self.id,
            disk=self._outside.disk,
            clock=self._outside.clock,
            feed=self._feed,
            drivers=self._outside.drivers,
            facts=self._driver_facts,
            failures=self.failures,
            disk_space=self._outside.host.disk_space,
        )

    def _make_failure_archive(self) -> FailureArchive:
        return FailureArchive(
            store=self._outside.failures,
            limits=retention_of(self._config.gc),
            drivers=self._outside.drivers,
            clock=self._outside.clock,
            states=self._feed,
            is_caught_up=self._feed.caught_up.is_set,
        )

    def own_reports(self) -> tuple[TaskReport, ...]:
        return self._worker_loop.unrecorded()

    def _make_worker_loop(self) -> WorkerLoop:
        outside = self._outside
        bind = self._config.bind
        measuring = self._measuring
        worker = Worker(
            settings=WorkerSettings(),
            cluster_id=ClusterId(self._record.cluster_id or ""),
            node_id=self.id,
            advertise=bind.advertise or bind.address,
            local=self._config.local_address,
            drivers=sorted(outside.drivers),
            leased_from_ms=outside.leased_from_ms,
        )
        self.volume_watch = VolumeWatch(
            self.id, self._feed, outside.drivers, self.proposer.propose, outside.time
        )
        return WorkerLoop(
            worker=worker,
            node_id=self.id,
            drivers=outside.drivers,
            prober=outside.prober,
            clock=outside.clock,
            states=self._feed,
            is_caught_up=self._feed.caught_up.is_set,
            propose=measuring.reporting(self.proposer),
            ports=outside.ports,
            values=outside.values,
            networks=outside.launches,
            archive=self.failures,
            volumes=self.volume_watch,
            next_images=NextImages(
                self.id,
                self._feed,
                outside.drivers,
                outside.values,
                PortTests(outside.ports, outside.drivers),
                outside.clock,
                functools.partial(self.proposer.propose, actor="node"),
            ),
            on_started=measuring.measures.started,
            on_lease_wanted=self._on_lease_wanted,
            on_engine_changed=self._driver_facts.outdated.set,
            on_checked=self.local_tasks.checks.note,
        )

    def _make_heartbeats(self) -> Heartbeats:
        leases = Leases(
            clock=self._outside.clock,
            wanted=lambda: self._worker_loop.wants_lease,
            ask_here=functools.partial(self.leader_loop.lease, self.id),
            on_leased=self._leases.put,
        )
        return Heartbeats(
            node_id=self.id,
            remote=self._outside.remote,
            leader_http=self._heartbeat_target,
            log_index=lambda: self.log.position().index,
            leases=leases,
            stretch=lambda: heartbeat_stretch_of(self.state(), self.id),
        )

    def adopt(self, config: Config) -> None:
        """Apply the settings in `config` that can be changed while the node is running."""
        self._config = config
        self.node_gc.images.set(image_settings(config.gc))
        self.failures.limits = retention_of(config.gc)

    # Status reporting

    def state(self) -> ClusterState:
        return self._feed.state

    async def cpu_samples(self) -> tuple[CpuSample, ...]:
        return await self.local_tasks.cpu_samples(self.state(), self.id)

    def members(self) -> list[MemberView]:
        return self._member_list.members()

    def member_states(self) -> dict[NodeId, GossipStatus]:
        """Return the gossip status of each member."""
        return self._member_list.states()

    def leader(self) -> ClusterNode | None:
        """Return the leader's node, or None if there is no leader or it has not registered yet."""
        nodes = nodes_by_member(self._feed.state.nodes).get(self.log.status().leader or "")
        return nodes[0] if nodes else None

    def leader_http(self) -> str | None:
        leader = self.leader()
        return None if leader is None else leader.facts.http_address

    def is_known(self) -> bool:
        """Return True if at least one node in the cluster still treats this node as a member."""
        status = self.log.status()
        has_leader = status.role is not RaftRole.LEARNER and status.leader is not None
        return has_leader or self._follower.source is not None

    def _facts(self) -> NodeFacts:
        return self._outside.host.facts(self._driver_facts.infos)

    def _recorded_facts(self) -> NodeFacts | None:
        node = self._feed.state.nodes.get(self.id)
        return None if node is None else node.facts

    def _measure(self) -> MemberStats:
        return msgspec.structs.replace(
            self._outside.host.measure(),
            applied_index=self.log.status().applied_index,
            clock_off_ms=self._outside.time.off_ms(),
            failing=self.supervisor.failing,
            backup_at_ms=self.repository_saved_at_ms(),
            backup_fault=self.repository_fault(),
        )

    def _is_unfit(self, node_id: NodeId) -> bool:
        if node_id == self.id:
            return self.supervisor.lacks_library
        return self._member_list.is_failing(node_id)

    def _new_liveness(self) -> Liveness:
        return Liveness(
            node_grace_ms=self._config.cluster.node_grace_ms,
            agent_grace_ms=self._config.cluster.agent_grace_ms,
            sign_of_life=lambda node_id: self.task_probes.signs.get(node_id),
            project_lease_ms=lambda node_id: projects_stopped_ms(self._feed.state, node_id),
        )

    def _heartbeat_target(self) -> str | None:
        """Return the address to send heartbeats to, or None if no heartbeats should be sent.

        The leader sends no heartbeats. Neither does a node that cannot write its log, because such
        a node would never learn about the tasks assigned to it.
        """
        leader = None if self.log.status().fault else self.leader_http()
        return None if leader == self._me.http_address else leader

    def _on_lease_wanted(self) -> None:
        self._heartbeats.send_now()

    def _voters_http(self) -> tuple[str, ...]:
        """Return the HTTP addresses of the nodes that may be able to serve the log."""
        configured = (*self._record.peers, *self._config.cluster.join)
        nodes = self._feed.state.nodes.values()
        return known_http_addresses(self._me.http_address, configured, nodes, self.members())

    def _on_no_log_source(self, why: str) -> None:
        # Once this node has caught up, losing its source for the log is only a transient error. The
        # node stays ready, and each affected request reports the error itself.
        if not self._feed.caught_up.is_set():
            self._not_ready(why)

    def _not_ready(self, why: str) -> None:
        """Record why the node is not ready.

        If an earlier reason requires operator action, keep that reason until a leader is known.
        """
        if not self._readiness.hint or self.log.status().leader is not None:
            self._readiness.not_ready(why)

    # Startup and shutdown

    async def run(
        self,
        found: Callable[[], Awaitable[None]] = _noop,
        extra_loops: Callable[[], Loops] = dict,
        on_ready: Callable[[str], None] = lambda _name: None,
    ) -> None:
        """Run the node until cancelled. An exception in any loop is a bug and propagates.

        `found` is awaited once there is a leader, so that the first node can initialise the
        cluster. `extra_loops` returns additional loops, which are started afterwards. `on_ready` is
        called with the node's name once the API is fully available.
        """
        await self.gossip.start(self._gossip_seeds())
        opening = asyncio.create_task(self._open(), name="opening")
        try:
            async with asyncio.TaskGroup() as group:
                _ = group.create_task(self._follower.run(), name="following")
                finding = group.create_task(self._find_others(), name="finding")
                await self._wait_for_leader()
                finding.cancel()
                await found()
                for name, loop in {**self._loops(opening, on_ready), **extra_loops()}.items():
                    _ = group.create_task(loop, name=name)
        finally:
            opening.cancel()
            await self.local_tasks.registries.close()
            await self.gossip.stop()

    def _loops(self, opening: asyncio.Task[None], on_ready: Callable[[str], None]) -> Loops:
        return {
            "gossip": self.gossip.wait(),
            "leader": self.supervisor.keep_running("leader", self.leader_loop.run),
            "voters": self.supervisor.keep_running("voters", self.voter_loop.run),
            "autoscale": self.supervisor.keep_running("autoscale", self._make_autoscale_loop().run),
            "worker": self._worker_loop.run(),
            "usage": self.local_tasks.usage.run(lambda: self.state().tasks_of_node(self.id)),
            "heartbeats": self._heartbeats.run(),
            "leases": self._leases.run(),
            "member_list": self._member_list.run(),
            "task_probes": self.supervisor.keep_running("task_probes", self.task_probes.run),
            **self._measuring.loops(self.proposer),
            "registration": self.registration.run(),
            "drivers": self._watch_drivers(opening),
            "orphans": Orphans(self._feed, self.id, self._outside.drivers).run(),
            "failures": self.supervisor.keep_running("failures", self.failures.run),
            "node_gc": self.node_gc.run(),
            "catch_up": self._catch_up(on_ready),
        }

    def _gossip_seeds(self) -> list[str]:
        known = {node.facts.gossip_address for node in self.state().nodes.values()}
        return sorted({*self._record.gossip_seeds, *known} - {self._me.gossip_address})

    async def _find_others(self) -> None:
        named = [
            address for address in self._config.cluster.join if address != self._me.http_address
        ]
        await find_others(named, self._outside.remote.bootstrap, self.gossip.join)

    async def _wait_for_leader(self) -> None:
        """Wait until a leader is known. This never returns if the node has been removed."""
        clock = self._outside.clock
        since_ms = clock.monotonic_ms()
        while (status := self.log.status()).leader is None:
            await asyncio.sleep(LEADER_POLL_INTERVAL_S)
            if clock.monotonic_ms() - since_ms < VOTER_SILENCE_MS:
                continue
            why = without_quorum(status, self._record.member, self.members(), self.state())
            if why:
                self._readiness.not_ready(why, lost_quorum_hint(self._config.node.data_dir))

    async def _open(self) -> None:
        """Open the drivers and inspect the host, so that the first registration is complete."""
        await asyncio.gather(self._worker_loop.open(), self._outside.host.detect_capabilities())

    async def _watch_drivers(self, opening: asyncio.Task[None]) -> None:
        async def on_change(_infos: object) -> None:
            # A Docker Engine may have become available.
            await self._outside.host.detect_capabilities()
            self._outside.host.changed.set()

        await opening
        await self._driver_facts.run(on_change)

    async def _catch_up(self, on_ready: Callable[[str], None]) -> None:
        """Apply all entries committed before this process started, then mark the node as ready.

        Until then the node must not start or stop tasks, or answer requests.
        """
        while not self._feed.caught_up.is_set():
            try:
                await self.log.barrier(CATCH_UP_TIMEOUT_MS)
            except Unavailable as error:
                self._not_ready(f"this node is catching up with its cluster: {error}")
                await asyncio.sleep(0.1)
            else:
                self._feed.caught_up.set()
        self._worker_loop.on_caught_up()
        self._outside.host.changed.set()
        self._readiness.ready()
        name = await self.registration.name()
        status = self.log.status()
        _log.info(
            "ready node=%s leads=%s term=%d", name, status.role is RaftRole.LEADER, status.term
        )
        on_ready(name)


def lost_quorum_hint(data_dir: str) -> str:
    """Return the hint that is shown when a majority of the voters do not respond."""
    return (
        "start their agents again; if all addresses have changed, add --join with another node's "
        "address\n"
        "if their disks are lost permanently, stop this agent and run:\n"
        f"cube cluster recover --data-dir {data_dir}"
    )
