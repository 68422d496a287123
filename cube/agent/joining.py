"""Where a node's record comes from when its agent starts: its own cluster, a new one, or one to join."""

from __future__ import annotations

import contextlib
import logging
import shutil
from collections.abc import Callable

import msgspec

from cube.agent.base import Base
from cube.agent.first_certificate import FirstCertificate
from cube.agent.offline.recovery import RAFT, replayed
from cube.agent.runtime.fatal_errors import Ended, copied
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
from cube.trust.joining.bootstrap import forget_pending_trust, pending_trust
from cube.trust.joining.join import Joiner
from cube.trust.joining.record import NodeRecord

_log = logging.getLogger(__name__)


class Joining:
    """`join_token` is of the cluster that this very process has made."""

    def __init__(self, base: Base, remote: RemoteNodes) -> None:
        self._base = base
        self._config = base.config
        self._records = base.records
        self._trust = base.trust
        self._certificate = FirstCertificate(base)
        self.seal_shared = self._certificate.seal_shared
        self._joiner = Joiner(
            base.records, remote, base.me, base.readiness.not_ready,
            None if base.config.insecure else self._certificate.look,
        )  # fmt: skip
        self.join_token: JoinToken | None = None

    def bootstrap_view(self) -> BootstrapView:
        """What this node says of itself to those that wait for it."""
        view = self._joiner.bootstrap_view(self._config.cluster.bootstrap_expect)
        if view.cluster_id is None:
            return view
        return msgspec.structs.replace(
            view,
            ca_fingerprint=self._trust.ca_fingerprint(),
            gossip_address=self._base.me.gossip_address,
        )

    async def find_cluster(self) -> NodeRecord:
        """This node's record, once it belongs to a cluster. Raises Unavailable, BadPacket."""
        record = self._records.now
        if record.raft_address != self._base.me.raft_address:
            record = await self._move(record)
        if record.cluster_id is not None:
            self._check_mode(record)
            check_cluster(self._trust.open(), record.cluster_id)
            return record
        cluster, insecure = self._config.cluster, self._config.insecure
        addresses: tuple[str, ...] = cluster.join
        fingerprint = ""
        if cluster.bootstrap_expect:
            through = await self._joiner.bootstrap(cluster.bootstrap_expect, cluster.join)
            if through is None:
                addresses = ()
            else:
                fingerprint = through.ca_fingerprint
                addresses = (through.address, *(a for a in cluster.join if a != through.address))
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
                f"join names only this node itself, {own}; name another one, or leave join out to make a "
                "new cluster"
            )
        await self._certificate.enrol(others, fingerprint)
        cluster_id = self._trust.open()
        record = await self._joiner.join(others, insecure=insecure)
        check_cluster(cluster_id, record.cluster_id or "")
        return record

    async def tell_cluster(
        self, proposer: Proposer, network: Callable[[], NetworkSettings]
    ) -> None:
        """If this node has made the cluster, the log has what only it can say. `network`: between tasks."""
        record, state = self._records.now, self._base.state

        async def tell(body: Body, name: str) -> None:
            """Sooner or later: propose() has waited for a leader already."""
            command_id = CommandId(f"{name}-{record.cluster_id}")
            with contextlib.suppress(Unavailable, OutcomeUnknown):
                await proposer.propose(body, actor="node", command_id=command_id)

        if not record.created:
            return
        if not state().cluster_id:
            init = first_command(self._config, record, network())
            while not state().cluster_id:
                await tell(init, "init")
        if (trust := pending_trust(self._base.disk)) is not None:
            while not state().trust.ca_certificate_pem:
                await tell(trust, "trust")
            forget_pending_trust(self._base.disk)

    async def _move(self, record: NodeRecord) -> NodeRecord:
        """The node has another address than at its last start. It stays who it is: the others are told. One
        that no cluster knows yet begins anew: its address may have been given to another meanwhile. Raises
        Ended."""
        if record.cluster_id is not None:
            state = self._saved_state()
            if record.created or _knows(state, record.node_id):
                await self._refuse_copy(record, state)
                _log.info("moved from=%s to=%s", record.raft_address, self._base.me.raft_address)
                return self._records.put(record.at(self._base.me.raft_address))
            if not self._config.cluster.join:
                raise Ended(
                    f"this node moved from {record.raft_address} before its cluster knew it",
                    hint="cube agent --join ADDRESS    of a node of the cluster",
                )
            shutil.rmtree(self._base.data_dir / RAFT, ignore_errors=True)
        self._certificate.move()
        return self._records.update(
            cluster_id=None, raft_address=self._base.me.raft_address, voters=(), gossip_seeds=(), peers=(),
            lineage="", insecure=None, raft_name="",
        )  # fmt: skip

    def _saved_state(self) -> ClusterState:
        """As far as this node's own log has it. None votes that is not there."""
        if not (self._base.data_dir / RAFT / MEMBER).is_file():
            return ClusterState()
        return replayed(read_contents(self._base.data_dir / RAFT))

    async def _refuse_copy(self, record: NodeRecord, state: ClusterState) -> None:
        """Of a copied data directory there would be two nodes that vote as one. The one of before is asked
        for at its address. Raises Ended."""
        node = state.nodes.get(record.node_id)
        host, _ = split_address(record.raft_address)
        before = join_address(host, self._config.bind.http)
        before = before if node is None else node.facts.http_address
        if before != self._base.me.http_address and await self._joiner.has_twin(before):
            raise copied(before, str(self._base.data_dir))

    def _check_mode(self, record: NodeRecord) -> None:
        """Raises Unavailable: the other nodes would not understand this one."""
        if record.insecure is None:  # the first start after a restore decides
            self._records.update(insecure=self._config.insecure)
        elif record.insecure != self._config.insecure:
            word = "with" if record.insecure else "without"
            raise Unavailable(
                f"this data directory belongs to a cluster that was made {word} --insecure; start "
                f"the agent {word} it, or with an empty data directory"
            )


def _knows(state: ClusterState, node_id: NodeId) -> bool:
    return node_id in state.nodes or state.trust.is_removed(node_id)


def first_command(config: Config, record: NodeRecord, network: NetworkSettings) -> InitCluster:
    """Of a cluster that a node with this configuration makes."""
    chosen, kept = config.scheduler, config.gc
    settings = ClusterSettings(
        chosen.policy,
        chosen.preemption,
        chosen.rebalance,
        kept.finished_per_slot,
        kept.finished_for_ms,
        kept.finished_beyond_ms,
        network,
    )
    return InitCluster(ClusterId(record.cluster_id or ""), record.cluster_name, settings, LEVEL)
