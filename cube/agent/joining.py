"""Resume, create or join a cluster when the agent starts."""

import contextlib
import logging
import shutil
from collections.abc import Callable

import msgspec

from cube.agent.base import Base
from cube.agent.first_certificate import FirstCertificate
from cube.agent.offline.recovery import RAFT, replayed
from cube.agent.runtime.fatal_errors import Ended, duplicate_identity_error
from cube.agent.trust import check_cluster
from cube.cluster.proposer import Proposer
from cube.config import Config
from cube.host import entropy
from cube.model.cluster import ClusterSettings, ClusterState
from cube.model.commands import Body, InitCluster
from cube.model.errors import OutcomeUnknown, Unavailable
from cube.model.ids import ClusterId, CommandId, NodeId
from cube.model.levels import LEVEL
from cube.model.network.addressing import NetworkSettings
from cube.model.parsing.addresses import join_address, split_address
from cube.model.security.trust import JoinToken
from cube.ports.cluster import BootstrapView
from cube.ports.remote import RemoteNodes
from cube.raft.directory import MEMBER
from cube.raft.offline import read_contents
from cube.trust.adapters.port_tests import answers_with
from cube.trust.joining.bootstrap import forget_pending_trust, pending_trust
from cube.trust.joining.join import Joiner
from cube.trust.joining.record import NodeRecord

_log = logging.getLogger(__name__)


class Joining:
    """The startup procedure that makes a node a member of a cluster.

    `join_token` is set only if this process created the cluster.
    """

    def __init__(self, base: Base, remote: RemoteNodes) -> None:
        self._base = base
        self._config = base.config
        self._records = base.records
        self._trust = base.trust
        self._certificate = FirstCertificate(base)
        self.seal_shared = self._certificate.seal_shared
        self.answers = self._certificate.answers
        self._joiner = Joiner(
            records=base.records,
            remote=remote,
            request=base.me,
            on_obstacle=base.readiness.not_ready,
            fetch_view=None if base.config.insecure else self._certificate.fetch_view,
        )
        self.join_token: JoinToken | None = None

    def bootstrap_view(self) -> BootstrapView:
        """Return the status that this node shows to peers that are waiting to bootstrap."""
        view = self._joiner.bootstrap_view(self._config.cluster.bootstrap_expect)
        if view.cluster_id is None:
            return view
        return msgspec.structs.replace(
            view,
            ca_fingerprint=self._trust.ca_fingerprint(),
            gossip_address=self._base.me.gossip_address,
        )

    async def find_cluster(self) -> NodeRecord:
        """Resume, create or join a cluster, and return this node's record.

        Raise Unavailable or BadPacket on failure.
        """
        record = self._records.now
        if record.raft_address != self._base.me.raft_address:
            record = await self._move(record)
        elif (
            record.cluster_id and record.is_behind_nat and record.local != self._base.local_address
        ):
            await self._reject_copy_behind_nat()
        record = self._save_addresses(record)
        if record.cluster_id is not None:
            self._check_mode(record)
            check_cluster(self._trust.open(), record.cluster_id)
            return record
        cluster = self._config.cluster
        insecure = self._config.insecure
        addresses: tuple[str, ...] = cluster.join
        fingerprint = ""
        if cluster.bootstrap_expect:
            peer = await self._joiner.bootstrap(cluster.bootstrap_expect, cluster.join)
            if peer is None:
                addresses = ()
            else:
                fingerprint = peer.ca_fingerprint
                addresses = (peer.address, *(a for a in cluster.join if a != peer.address))
        if not addresses:
            cluster_id = ClusterId(entropy.new_id())
            self.join_token = self._certificate.make_trust(cluster_id)
            record = self._joiner.create(cluster_id, cluster.name, insecure=insecure)
            self._trust.open()
            return record
        own = self._base.me.http_address
        others = tuple(address for address in addresses if address != own)
        if not others:
            raise Unavailable(
                f"the only join address is this node's own, {own}; specify another node, or "
                "remove join to create a new cluster"
            )
        await self._certificate.enrol(others, fingerprint)
        cluster_id = self._trust.open()
        record = await self._joiner.join(others, insecure=insecure)
        check_cluster(cluster_id, record.cluster_id or "")
        return record

    async def initialize_cluster(
        self, proposer: Proposer, network: Callable[[], NetworkSettings]
    ) -> None:
        """Write the initial settings and trust data to the log if this node created the cluster.

        `network` is a function that returns the settings of the task network.
        """
        record = self._records.now
        state = self._base.state

        async def try_propose(body: Body, name: str) -> None:
            """Propose `body` once. Callers may retry immediately, since propose() waits for a leader."""
            command_id = CommandId(f"{name}-{record.cluster_id}")
            with contextlib.suppress(Unavailable, OutcomeUnknown):
                await proposer.propose(body, actor="node", command_id=command_id)

        if not record.created:
            return
        if not state().cluster_id:
            init = first_command(self._config, record, network())
            while not state().cluster_id:
                await try_propose(init, "init")
        if (trust := pending_trust(self._base.disk)) is not None:
            while not state().trust.ca_certificate_pem:
                await try_propose(trust, "trust")
            forget_pending_trust(self._base.disk)

    async def _move(self, record: NodeRecord) -> NodeRecord:
        """Update the node's record if its address has changed since the last start.

        A registered node keeps its identity, and the other nodes are notified of the change. A node
        that has not registered yet joins again, because its old address may have been reassigned.
        Raise Ended if the node cannot continue.
        """
        if record.cluster_id is not None:
            state = self._saved_state()
            if record.created or _is_known_node(state, record.node_id):
                await self._reject_copied_data_dir(record, state)
                _log.info("moved from=%s to=%s", record.raft_address, self._base.me.raft_address)
                return self._records.put(record.at(self._base.me.raft_address))
            if not self._config.cluster.join:
                raise Ended(
                    f"this node's address changed from {record.raft_address} before the node had "
                    "registered with its cluster",
                    hint="cube agent --join ADDRESS    with the address of a node in the cluster",
                )
            shutil.rmtree(self._base.data_dir / RAFT, ignore_errors=True)
        self._certificate.move()
        return self._records.update(
            cluster_id=None,
            raft_address=self._base.me.raft_address,
            voters=(),
            gossip_seeds=(),
            peers=(),
            lineage="",
            insecure=None,
            raft_name="",
        )

    def _save_addresses(self, record: NodeRecord) -> NodeRecord:
        """Record the addresses other than the advertised one, for the next start."""
        now = msgspec.structs.replace(
            record,
            is_behind_nat=self._config.is_behind_nat,
            local=self._base.local_address,
            public=self._config.bind.public,
        )
        return record if now == record else self._records.put(now)

    async def _reject_copy_behind_nat(self) -> None:
        """Raise Ended if the advertised address leads to another agent with this node's id.

        The copy of a node behind NAT keeps that address, so it does not seem to have moved.
        """
        bind = self._config.bind
        address = self._base.me.http_address
        with self.answers.listening(bind.address, bind.raft, bind.gossip):
            is_here = await answers_with(self._base.advertise, bind.http, self.answers.nonce)
        if not is_here and await self._joiner.has_twin(address, is_elsewhere=True):
            raise duplicate_identity_error(address, str(self._base.data_dir))

    def _saved_state(self) -> ClusterState:
        """Return the state replayed from the local log, or an empty state if the node has no log."""
        if not (self._base.data_dir / RAFT / MEMBER).is_file():
            return ClusterState()
        return replayed(read_contents(self._base.data_dir / RAFT))

    async def _reject_copied_data_dir(self, record: NodeRecord, state: ClusterState) -> None:
        """Raise Ended if an agent with this node's id still responds at the old address.

        A copied data directory would otherwise produce two nodes that vote under one identity.
        """
        node = state.nodes.get(record.node_id)
        host, _ = split_address(record.raft_address)
        before = join_address(host, self._config.bind.http)
        before = before if node is None else node.facts.http_address
        if before != self._base.me.http_address and await self._joiner.has_twin(before):
            raise duplicate_identity_error(before, str(self._base.data_dir))

    def _check_mode(self, record: NodeRecord) -> None:
        """Raise Unavailable if --insecure does not match the mode of the rest of the cluster."""
        # after a restore, the first start determines whether the node runs in insecure mode
        if record.insecure is None:
            self._records.update(insecure=self._config.insecure)
        elif record.insecure != self._config.insecure:
            preposition = "with" if record.insecure else "without"
            raise Unavailable(
                f"this data directory belongs to a cluster that was created {preposition} "
                f"--insecure; start the agent {preposition} it, or with an empty data directory"
            )


def _is_known_node(state: ClusterState, node_id: NodeId) -> bool:
    return node_id in state.nodes or state.trust.is_removed(node_id)


def first_command(config: Config, record: NodeRecord, network: NetworkSettings) -> InitCluster:
    """Return the InitCluster command for a new cluster with this configuration."""
    scheduler_config = config.scheduler
    gc_config = config.gc
    settings = ClusterSettings(
        scheduler_config.policy,
        scheduler_config.preemption,
        scheduler_config.rebalance,
        gc_config.finished_per_slot,
        gc_config.finished_for_ms,
        gc_config.finished_beyond_ms,
        network,
    )
    return InitCluster(ClusterId(record.cluster_id or ""), record.cluster_name, settings, LEVEL)
