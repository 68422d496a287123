"""The queue of rumours to spread, each of which is sent a limited number of times.

Sources: SWIM §4.1 and memberlist's queue.go:TransmitLimitedQueue.
"""

import enum
import math
from operator import attrgetter

from cube.gossip.member import Member, liveness_of, stats_of, without_stats
from cube.gossip.packets import NO_NODE, RUMOURS_MAX, Rumour, rumour_bytes
from cube.gossip.settings import GossipSettings
from cube.model.ids import NodeId


class Topic(enum.IntEnum):
    """The subject of a rumour. Topics are listed in decreasing order of urgency."""

    LIFE = 0
    STATS = 1


class _Entry:
    __slots__ = ("rumour", "sent", "size_bytes")

    def __init__(self, rumour: Rumour) -> None:
        self.rumour = rumour
        self.size_bytes = rumour_bytes(rumour)
        self.sent = 0


class RumourQueue:
    """A queue of rumours in which a newer rumour about a member replaces the older one.

    The size is bounded, because each member has at most one statistics rumour and one liveness
    rumour. A suspect instead has one liveness rumour per accuser, up to confirmations + 1.
    """

    def __init__(self, settings: GossipSettings) -> None:
        self._settings = settings
        # by topic, then by the member and its accuser, oldest first
        self._entries: dict[Topic, dict[tuple[NodeId, NodeId], _Entry]] = {t: {} for t in Topic}
        # the accusers named in each member's liveness rumours, including rumours that have expired
        self._accusers: dict[NodeId, set[NodeId]] = {}

    def __len__(self) -> int:
        return sum(map(len, self._entries.values()))

    @property
    def has_life(self) -> bool:
        """Return True if a rumour about a member's liveness or metadata is queued."""
        return bool(self._entries[Topic.LIFE])

    def add_life(self, member: Member, accuser: NodeId = NO_NODE, *, with_meta: bool) -> None:
        """Queue a rumour about the member's address and liveness, replacing earlier ones."""
        self._drop_life(member.node_id)
        update = without_stats(member) if with_meta else liveness_of(member)
        self._put(Topic.LIFE, Rumour(update, accuser))

    def add_accuser(self, suspect: Member, accuser: NodeId) -> None:
        """Queue a rumour that names another accuser of the suspect, keeping the earlier rumours."""
        self._put(Topic.LIFE, Rumour(liveness_of(suspect), accuser))

    def add_stats(self, member: Member) -> None:
        """Queue a rumour with the member's statistics."""
        self._put(Topic.STATS, Rumour(stats_of(member)))

    def forget(self, node_id: NodeId) -> None:
        """Drop all rumours about a member."""
        self._drop_life(node_id)
        self._entries[Topic.STATS].pop((node_id, NO_NODE), None)

    def clear(self) -> None:
        for entries in self._entries.values():
            entries.clear()

    def take(
        self, available_bytes: int, live_count: int, recipient: NodeId, *, with_stats: bool = True
    ) -> tuple[Rumour, ...]:
        """Return the most urgent rumours that fit, and increment their send counts.

        Rumours about the recipient itself are skipped. At most RUMOURS_MAX are returned.
        """
        taken: list[Rumour] = []
        for topic in Topic if with_stats else (Topic.LIFE,):
            entries = self._entries[topic]
            sends_max = self._sends_max(topic, live_count)
            # Prefer the rumours that have been sent least often, so that new rumours overtake old
            # ones. The sort is stable, so the newest rumour wins a tie.
            for entry in sorted(reversed(entries.values()), key=attrgetter("sent"))[:RUMOURS_MAX]:
                # leave space for a rumour that tells the recipient that it is suspected
                if len(taken) == RUMOURS_MAX - 1:
                    break
                # A rumour about the recipient counts as sent, or it would never expire in a
                # two-node cluster.
                if entry.rumour.member.node_id != recipient:
                    if entry.size_bytes > available_bytes:
                        continue
                    available_bytes -= entry.size_bytes
                    taken.append(entry.rumour)
                entry.sent += 1
                if entry.sent >= sends_max:
                    del entries[entry.rumour.member.node_id, entry.rumour.accuser]
        return tuple(taken)

    def _sends_max(self, topic: Topic, live_count: int) -> int:
        settings = self._settings
        mult = settings.retransmit_mult if topic is Topic.LIFE else settings.stats_retransmit_mult
        return math.ceil(mult * math.log(live_count + 1))

    def _put(self, topic: Topic, rumour: Rumour) -> None:
        node_id = rumour.member.node_id
        entries = self._entries[topic]
        entries.pop((node_id, rumour.accuser), None)
        entries[node_id, rumour.accuser] = _Entry(rumour)
        if topic is Topic.LIFE:
            self._accusers.setdefault(node_id, set()).add(rumour.accuser)

    def _drop_life(self, node_id: NodeId) -> None:
        for accuser in self._accusers.pop(node_id, ()):
            self._entries[Topic.LIFE].pop((node_id, accuser), None)
