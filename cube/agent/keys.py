"""Keep a node's keys in sync with the cluster, and rotate them if the node is the leader."""

import asyncio
import functools
from collections.abc import Callable, Sequence

from cube.agent.base import Base
from cube.agent.node import Node
from cube.api.recorded_metrics import RecordedMetrics
from cube.cluster.adapters.http_peers import HttpPeers
from cube.model.cluster import Node as ClusterNode
from cube.model.errors import BadPacket, Unavailable
from cube.model.ids import NodeId
from cube.ports.log import RaftRole
from cube.trust.adapters.authority import expires_at_ms
from cube.trust.adapters.envelope import open_envelope
from cube.trust.ca_rotation import CaRotations
from cube.trust.joining.keyring import follow_keys, rotate_keys

CONNECTIONS_MAX = 16  # maximum number of connections for sending a new cluster key to other nodes


class KeyManager:
    """The key synchronisation and rotation loops of one node.

    `take` is called when another node delivers the next cluster key.
    """

    def __init__(self, base: Base) -> None:
        self._base = base
        trust = base.trust
        # Unlike ordinary connections, the connections that deliver keys verify that the peer is the
        # node registered at the target address.
        self._key_peers = HttpPeers(trust.tls.client, lambda: trust.connector(CONNECTIONS_MAX))
        self._rotations = CaRotations(
            node_id=base.node_id,
            state=base.state,
            keyring=base.keyring,
            files=trust,
            values=base.values,
            tokens=trust.tokens,
            open_envelope=open_envelope,
            clock=base.clock,
            on_followed=base.facts_changed.set,
        )
        self.take = self._rotations.take

    async def run(self, node: Node, use_gossip_keys: Callable[[Sequence[bytes]], None]) -> None:
        """Run the key synchronisation and rotation loops until cancelled."""
        feed = self._base.feed
        keyring = self._base.keyring
        # the cluster state contains outdated keys while the log is being replayed
        await feed.caught_up.wait()
        propose = functools.partial(node.proposer.propose, actor="leader")

        def is_leader() -> bool:
            return node.log.status().role is RaftRole.LEADER

        try:
            async with asyncio.TaskGroup() as group:
                group.create_task(follow_keys(feed, keyring, open_envelope, use_gossip_keys))
                group.create_task(rotate_keys(feed, is_leader, node.members, propose))
                group.create_task(self._rotations.follow(feed))
                group.create_task(
                    self._rotations.lead(
                        lambda: self._leader(node), self._send_cluster_key, propose
                    )
                )
        finally:
            await self._key_peers.close()

    async def _send_cluster_key(self, node: ClusterNode, key: bytes) -> None:
        await self._key_peers.hand_cluster_key(node.facts.http_address, key)

    def _leader(self, node: Node) -> NodeId | None:
        status = node.log.status()
        if status.role is RaftRole.LEADER:
            return node.id if status.ready else None
        leader = node.leader()
        return None if leader is None else leader.id


def watch_certificates(measures: RecordedMetrics, base: Base) -> None:
    """Export the expiry times of the node and CA certificates as metrics."""
    measures.watch_certificates(
        _expiry_gauge(lambda: base.trust.certificate().not_after_ms),
        _expiry_gauge(lambda: expires_at_ms(base.state().trust.ca_certificate_pem)),
    )


def _expiry_gauge(until_ms: Callable[[], int]) -> Callable[[], float]:
    """Return a gauge callback that reports a certificate's expiry time in seconds.

    The callback reports 0 while there is no certificate.
    """

    def expiry_s() -> float:
        try:
            return until_ms() / 1000
        except Unavailable, BadPacket:
            return 0

    return expiry_s
