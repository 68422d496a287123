"""Find the current addresses of members.

A member is identified by its original address, but may have moved since then.
"""

from collections.abc import Iterable

from cube.cluster.member_list import decode_meta
from cube.cluster.state_feed import StateFeed
from cube.gossip.effects import MemberChanged
from cube.model.cluster import Node
from cube.ports.cluster import MemberView


def known_http_addresses(
    own: str, given: Iterable[str], nodes: Iterable[Node], members: Iterable[MemberView]
) -> tuple[str, ...]:
    """Return the HTTP addresses at which the node at `own` may reach other nodes.

    The result includes the configured addresses, the addresses in the state, and the addresses of
    live gossip members. Gossip can find live nodes even when all previously known nodes are gone.
    """
    known = {node.facts.http_address for node in nodes}
    from_gossip = {member.http_address for member in members if member.state == "alive"}
    return tuple(sorted({*given, *known, *from_gossip} - {"", own}))


class MemberAddresses:
    """A resolver from member names to candidate Raft addresses.

    It never blocks and may be called from any thread. The addresses are only hints, so the peer
    must still prove its identity. Gossip learns of a move before the state does, and needs no
    quorum.
    """

    def __init__(self, feed: StateFeed) -> None:
        self._feed = feed
        # maps each member name (NodeFacts.member) to the Raft address learned through gossip
        self._gossiped: dict[str, str] = {}

    def on_change(self, change: MemberChanged) -> None:
        """Record a member's address change. Pass this method to GossipLoop.subscribe()."""
        if change.after is not None:
            meta = decode_meta(change.after.meta)
            if meta.raft_address:
                self._gossiped[meta.raft_name or meta.raft_address] = meta.raft_address
        elif change.before is not None:
            meta = decode_meta(change.before.meta)
            self._gossiped.pop(meta.raft_name or meta.raft_address, None)

    def __call__(self, member: str) -> tuple[str, ...]:
        """Return the Raft addresses for a NodeFacts.member name, most likely first."""
        from_gossip = self._gossiped.get(member)
        nodes = self._feed.state.nodes.values()
        from_state = (node.facts.raft_address for node in nodes if node.facts.member == member)
        return tuple(dict.fromkeys((*(() if from_gossip is None else (from_gossip,)), *from_state)))
