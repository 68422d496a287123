"""The keys of one node, wired: they follow the cluster's, and where this node leads, it renews them."""

from __future__ import annotations

import asyncio
import functools
from collections.abc import Callable, Sequence

from cube.agent.base import Base
from cube.agent.node import Node
from cube.api.measures import Measures
from cube.cluster.adapters.http_peers import HttpPeers
from cube.model.cluster import Node as ClusterNode
from cube.model.errors import BadPacket, Unavailable
from cube.model.ids import NodeId
from cube.ports.log import RaftRole
from cube.trust.adapters.authority import expires_at_ms
from cube.trust.adapters.envelope import open_envelope
from cube.trust.ca_rotation import CaRotations
from cube.trust.joining.keyring import follow_keys, rotate_keys

CONNECTIONS_MAX = 16  # to nodes that are handed the new cluster key


class KeyKeeping:
    """`take`: another node hands over the next cluster key."""

    def __init__(self, base: Base) -> None:
        self._base = base
        trust = base.trust
        # Not the usual connections: these make sure that the node which is registered there answers.
        self._couriers = HttpPeers(trust.tls.client, lambda: trust.connector(CONNECTIONS_MAX))
        self._rotations = CaRotations(
            base.node_id, base.state, base.keyring, trust, base.values, trust.tokens, open_envelope,
            base.clock, base.facts_changed.set,
        )  # fmt: skip
        self.take = self._rotations.take

    async def run(self, node: Node, use_gossip_keys: Callable[[Sequence[bytes]], None]) -> None:
        """For ever."""
        feed, keyring = self._base.feed, self._base.keyring
        await feed.caught_up.wait()  # while the log is read again, the state has keys of the past
        propose = functools.partial(node.proposer.propose, actor="leader")

        def leads() -> bool:
            return node.log.status().role is RaftRole.LEADER

        try:
            async with asyncio.TaskGroup() as group:
                group.create_task(follow_keys(feed, keyring, open_envelope, use_gossip_keys))
                group.create_task(rotate_keys(feed, leads, node.members, propose))
                group.create_task(self._rotations.follow(feed))
                group.create_task(
                    self._rotations.lead(lambda: self._leader(node), self._hand, propose)
                )
        finally:
            await self._couriers.close()

    async def _hand(self, node: ClusterNode, key: bytes) -> None:
        await self._couriers.hand_cluster_key(node.facts.http_address, key)

    def _leader(self, node: Node) -> NodeId | None:
        status = node.log.status()
        if status.role is RaftRole.LEADER:
            return node.id if status.ready else None
        leader = node.leader()
        return None if leader is None else leader.id


def watch_certificates(measures: Measures, base: Base) -> None:
    """Whoever looks at the figures sees when they expire."""
    measures.watch_certificates(
        _or_none(lambda: base.trust.certificate().not_after_ms),
        _or_none(lambda: expires_at_ms(base.state().trust.ca_certificate_pem)),
    )


def _or_none(until_ms: Callable[[], int]) -> Callable[[], float]:
    """Looked at whenever somebody asks; 0 while there is none."""

    def look() -> float:
        try:
            return until_ms() / 1000
        except (Unavailable, BadPacket):
            return 0

    return look
