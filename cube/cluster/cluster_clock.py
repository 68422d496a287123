"""The wall clock that most nodes agree on, as computed by cube.cluster.core.clocks."""

from cube.cluster.core.clocks import Clocks
from cube.model.ids import NodeId
from cube.ports.clock import Clock


class ClusterClock:
    """An implementation of ports.clock.Clock that shows the cluster's agreed time.

    The leader maintains it with `adopt_majority_time` and `record_clock`. Other nodes learn their
    clock offsets from heartbeat responses, and use their own clocks until then.
    """

    def __init__(self, node_id: NodeId, own: Clock) -> None:
        self._node_id = node_id
        self._own = own
        self._epoch_ms: int | None = None  # cluster time at which the monotonic clock was 0
        self._clocks: Clocks | None = None  # set only while this node is the leader
        # the most recent time, on the cluster clock, at which this node knew of a leader
        self.led_ms = 0
        # True once other nodes have confirmed the time, or waiting for their confirmation has timed
        # out (see LeaderLoop)
        self.is_synced = False

    def now_ms(self) -> int:
        """Return the cluster time in milliseconds. This method is thread-safe."""
        epoch_ms = self._epoch_ms
        return self._own.now_ms() if epoch_ms is None else epoch_ms + self._own.monotonic_ms()

    def monotonic_ms(self) -> int:
        return self._own.monotonic_ms()

    def own_ms(self) -> int:
        """Return the time on this node's own wall clock."""
        return self._own.now_ms()

    def off_ms(self) -> int:
        """Return how far this node's clock is ahead of the cluster time."""
        return self._own.now_ms() - self.now_ms()

    def set_offset(self, off_ms: int) -> None:
        """Apply the clock offset from the leader's heartbeat response."""
        self._epoch_ms = self._own.now_ms() - off_ms - self._own.monotonic_ms()
        self.led_ms = self.now_ms()
        self.is_synced = True

    # Methods used on the leader

    def adopt_majority_time(self, nodes: int, last_ms: int | None = None) -> bool:
        """Adopt the majority's time and return True if most of `nodes` have reported their clocks.

        If too few nodes have reported, the clock keeps running unchanged. See `Clocks.agree` for
        the meaning of `last_ms`.
        """
        now_ms = self._own.monotonic_ms()
        if self._clocks is None:
            self._clocks = Clocks(self.now_ms() - now_ms, self._node_id)
        self._clocks.record(self._node_id, self._own.now_ms(), now_ms)
        is_agreed = self._clocks.agree(now_ms, nodes, last_ms)
        # Until a majority agrees, follow the local clock, which may still be corrected.
        if is_agreed:
            self._epoch_ms = self._clocks.epoch_ms
        self.led_ms = self.now_ms()
        return is_agreed

    def record_clock(self, node_id: NodeId, wall_ms: int) -> int | None:
        """Record the wall clock from a node's heartbeat, and return how far that clock is ahead.

        Return None if this node is not the leader or is not yet sure of the time or the offset.
        """
        if self._clocks is None:
            return None
        self._clocks.record(node_id, wall_ms, self._own.monotonic_ms())
        return self._clocks.off_ms(node_id) if self.is_synced else None

    def offset_of(self, node_id: NodeId) -> int:
        """Return how far a node's clock is presumed to be ahead, or 0 if this node is not the leader."""
        return 0 if self._clocks is None else self._clocks.presumed_off_ms(node_id)

    def end(self) -> None:
        """Discard the collected clock readings, because another node is now the leader."""
        self._clocks = None
