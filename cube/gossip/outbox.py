"""Queue outgoing gossip packets and piggyback rumours on them."""

import msgspec

from cube.gossip.effects import Effect, Exchange, Send
from cube.gossip.member import MemberState, liveness_of
from cube.gossip.packets import (
    NO_NODE,
    PACKET_BYTES_MAX,
    Carrier,
    Gossip,
    Packet,
    Rumour,
    encode,
    rumour_bytes,
)
from cube.gossip.roster import Roster
from cube.gossip.rumours import RumourQueue
from cube.model.ids import NodeId

# bytes by which a msgpack array header grows when the array reaches 16 items
_ARRAY_HEADER_GROWTH_BYTES = 2


class Outbox:
    """A queue that collects the effects of the gossip state machine until drain() is called."""

    def __init__(self, roster: Roster, rumours: RumourQueue) -> None:
        self._roster = roster
        self._rumours = rumours
        self._effects: list[Effect] = []

    def send(self, address: str, packet: Carrier, recipient: NodeId) -> None:
        """Queue a packet, filling its spare space with the most urgent rumours."""
        self._effects.append(Send(address, self._with_rumours(packet, recipient)))

    def send_rumours(self, address: str, recipient: NodeId, *, with_stats: bool = True) -> None:
        """Queue a packet with the most urgent rumours, if there are any."""
        packet = self._with_rumours(Gossip(self._roster.self_id), recipient, with_stats=with_stats)
        if packet.rumours:
            self._effects.append(Send(address, packet))

    def exchange(self, address: str, packet: Packet, timeout_ms: int) -> None:
        self._effects.append(Exchange(address, packet, timeout_ms))

    def drain(self) -> list[Effect]:
        """Return and clear the pending effects, including membership changes."""
        effects = self._effects + self._roster.changes
        self._effects = []
        self._roster.changes.clear()
        return effects

    def _with_rumours[P: Carrier](
        self, packet: P, recipient: NodeId, *, with_stats: bool = True
    ) -> P:
        free_bytes = PACKET_BYTES_MAX - len(encode(packet)) - _ARRAY_HEADER_GROWTH_BYTES
        rumours: tuple[Rumour, ...] = ()
        known = self._roster.members.get(recipient)
        if known is not None and known.state in (MemberState.SUSPECT, MemberState.DEAD):
            # Lifeguard's buddy system: tell a suspected member about the suspicion first, so that
            # it can refute the suspicion quickly.
            accusation = Rumour(liveness_of(known), NO_NODE)
            free_bytes -= rumour_bytes(accusation)
            rumours = (accusation,)
        rumours += self._rumours.take(
            free_bytes, self._roster.live_count(), recipient, with_stats=with_stats
        )
        return msgspec.structs.replace(packet, rumours=rumours)
