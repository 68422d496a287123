"""Where members are now: they are called by the address that they began with, and may have moved."""

from __future__ import annotations

from collections.abc import Iterable

from cube.cluster.member_list import decode_meta
from cube.cluster.state_feed import StateFeed
from cube.gossip.effects import MemberChanged
from cube.model.cluster import Node
from cube.ports.cluster import MemberView


def known_http_addresses(
    own: str, told: Iterable[str], nodes: Iterable[Node], members: Iterable[MemberView]
) -> tuple[str, ...]:
    """HTTP addresses where others may answer the node at `own`: those it was told of, those it knows, and
    who gossips with it; when all it knew are gone, those alive know it."""
    known = {node.facts.http_address for node in nodes}
    heard = {member.http_address for member in members if member.state == "alive"}
    return tuple(sorted({*told, *known, *heard} - {"", own}))


class MemberAddresses:
    """Answers on any thread, at once, with addresses that are worth a try: who is there has to prove who it
    is. Gossip knows of a move before the state does, and without a quorum."""

    def __init__(self, feed: StateFeed) -> None:
        self._feed = feed
        self._heard: dict[str, str] = {}  # by NodeFacts.member

    def on_change(self, change: MemberChanged) -> None:
        """For GossipLoop.subscribe()."""
        if change.after is not None:
            meta = decode_meta(change.after.meta)
            if meta.raft_address:
                self._heard[meta.raft_name or meta.raft_address] = meta.raft_address
        elif change.before is not None:
            meta = decode_meta(change.before.meta)
            self._heard.pop(meta.raft_name or meta.raft_address, None)

    def __call__(self, member: str) -> tuple[str, ...]:
        """Raft addresses, by NodeFacts.member; the likeliest first."""
        heard = self._heard.get(member)
        nodes = self._feed.state.nodes.values()
        told = (node.facts.raft_address for node in nodes if node.facts.member == member)
        return tuple(dict.fromkeys((*(() if heard is None else (heard,)), *told)))
