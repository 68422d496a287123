"""The timeout within which a suspected member must prove that it is alive.

Sources: Lifeguard §III-B (LHA-Suspicion) and memberlist's suspicion.go and
util.go:suspicionTimeout.
"""

import math

from cube.gossip.settings import GossipSettings
from cube.model.ids import NodeId


class Suspicion:
    """The timeout for a suspected member, which shrinks with each independent accuser.

    The timeout starts long because a single accuser may itself be faulty. Several accusers are
    unlikely to all be faulty. A node that merely relays an accusation does not count as an accuser.
    """

    def __init__(
        self, settings: GossipSettings, now_ms: int, live_count: int, accuser: NodeId
    ) -> None:
        scale = max(1.0, math.log10(max(1, live_count)))
        self._min_ms = round(settings.suspicion_mult * scale * settings.probe_ms)
        self._max_ms = round(settings.suspicion_max_mult * self._min_ms)
        # number of nodes that could confirm the suspicion, which excludes the suspect and the first
        # accuser
        others = live_count - 2
        self._wanted = settings.confirmations if others >= settings.confirmations else 0
        self._started_ms = now_ms
        self._accusers = {accuser}

    @property
    def deadline_ms(self) -> int:
        if self._wanted == 0:
            return self._started_ms + self._min_ms
        agreed = math.log(len(self._accusers)) / math.log(self._wanted + 1)
        span_ms = self._max_ms - round(agreed * (self._max_ms - self._min_ms))
        return self._started_ms + max(self._min_ms, span_ms)

    def confirm(self, accuser: NodeId) -> bool:
        """Record a node that also suspects the member.

        Return True if this is a new confirmation that should be spread to other nodes.
        """
        if accuser in self._accusers or len(self._accusers) > self._wanted:
            return False
        self._accusers.add(accuser)
        return True

    def postpone(self, by_ms: int) -> None:
        """Extend the deadline, so that time this node spent paused is not held against the suspect."""
        self._started_ms += by_ms
