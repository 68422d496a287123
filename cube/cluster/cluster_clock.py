"""The wall clock that most nodes agree on: what cube.cluster.core.clocks found, on every node."""

from __future__ import annotations

from cube.cluster.core.clocks import Clocks
from cube.model.ids import NodeId
from cube.ports.clock import Clock


class ClusterClock:
    """ports.clock.Clock. The leader keeps it by look() and hear(); the others are told in the answers to
    their heartbeats how far their own clocks are off. Until then it is the node's own."""

    def __init__(self, node_id: NodeId, own: Clock) -> None:
        self._node_id = node_id
        self._own = own
        self._epoch_ms: int | None = None  # what it shows when the monotonic clock is at 0
        self._clocks: Clocks | None = None  # while this node leads
        self.led_ms = 0  # what it showed when there was a leader last
        self.is_sure = False  # others have confirmed it, or had time to: LeaderLoop

    def now_ms(self) -> int:
        """On any thread."""
        epoch_ms = self._epoch_ms
        return self._own.now_ms() if epoch_ms is None else epoch_ms + self._own.monotonic_ms()

    def monotonic_ms(self) -> int:
        return self._own.monotonic_ms()

    def own_ms(self) -> int:
        """What this node's clock shows."""
        return self._own.now_ms()

    def off_ms(self) -> int:
        """How far this node's clock is ahead."""
        return self._own.now_ms() - self.now_ms()

    def tell(self, off_ms: int) -> None:
        """The leader's answer."""
        self._epoch_ms = self._own.now_ms() - off_ms - self._own.monotonic_ms()
        self.led_ms = self.now_ms()
        self.is_sure = True

    # On the leader

    def look(self, nodes: int, last_ms: int | None = None) -> bool:
        """It shows what most clocks do if most of `nodes` have been heard; else it goes on as it did.
        Returns whether they have. `last_ms`: see Clocks.agree."""
        now_ms = self._own.monotonic_ms()
        if self._clocks is None:
            self._clocks = Clocks(self.now_ms() - now_ms)
        self._clocks.hear(self._node_id, self._own.now_ms(), now_ms)
        is_agreed = self._clocks.agree(now_ms, nodes, last_ms)
        if is_agreed:  # until then its own clock may be wrong, and be set right
            self._epoch_ms = self._clocks.epoch_ms
        self.led_ms = self.now_ms()
        return is_agreed

    def hear(self, node_id: NodeId, wall_ms: int) -> int | None:
        """From the node's heartbeat. How far its clock is ahead; None: this node does not lead, or does not
        know yet."""
        if self._clocks is None:
            return None
        self._clocks.hear(node_id, wall_ms, self._own.monotonic_ms())
        return self._clocks.off_ms(node_id) if self.is_sure else None

    def off_of(self, node_id: NodeId) -> int:
        return 0 if self._clocks is None else self._clocks.off_ms(node_id)

    def end(self) -> None:
        """Another node leads."""
        self._clocks = None
