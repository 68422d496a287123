"""Pure logic that determines the time on which most nodes' clocks agree.

The leader receives each node's wall clock in heartbeats and compares the clocks using its own
monotonic clock. A clock's *epoch* is the time that it showed when the monotonic clock was at 0.
Cluster time advances with the monotonic clock as long as cluster time is a median of the nodes'
clocks. Otherwise it jumps to the nearest median. As a result, one wrong clock out of three has no
effect. If there are two clocks and one of them jumps, cluster time keeps following the other.

A delayed heartbeat makes the sender's clock appear slow, so the largest of the last few epochs is
used. An overloaded leader receives all heartbeats late, and must not conclude that its own clock is
ahead. A clock that is behind by no more than a heartbeat can be delayed therefore counts only after
several readings. So does any clock that would set an established time back, because TCP may deliver
a heartbeat from before a partition minutes after it has healed.
"""

from collections import deque
from collections.abc import Iterable

from cube.model.cluster import TIME_OFF_MS
from cube.model.cluster_warnings import WarningText
from cube.model.ids import NodeId
from cube.model.units import format_duration
from cube.scheduler.liveness import stretch_for

# number of clock samples kept per node; with this many, at least one should have arrived with
# minimal delay
SAMPLES_MAX = 8
SAMPLES_MIN = 3  # readings needed to tell a clock that is slightly behind from a late heartbeat
DELAY_MS_MAX = 10_000  # a reading that is further behind than this is not explained by a delay
# A node's clock is ignored if the node has been silent for longer than this. The time is stretched
# together with the heartbeat interval.
SILENT_MS_MAX = 5_000
NAMED_MAX = 5  # maximum number of nodes named in a warning


class Clocks:
    """Recent clock readings from all nodes. `epoch_ms` is the epoch of the agreed time."""

    def __init__(self, epoch_ms: int, leader: NodeId | None = None) -> None:
        """Start from `epoch_ms`. The readings of `leader` are local, and so are never delayed."""
        self.epoch_ms = epoch_ms
        self._leader = leader
        # maps each node to the time of its last heartbeat and its recent clock epochs
        self._readings: dict[NodeId, tuple[int, deque[int]]] = {}

    def record(self, node_id: NodeId, wall_ms: int, now_ms: int) -> None:
        """Record a node's wall clock reading, received at the monotonic time `now_ms`."""
        epoch_ms = wall_ms - now_ms
        _, epochs = self._readings.get(node_id, (0, deque[int](maxlen=SAMPLES_MAX)))
        drop_ms_max = TIME_OFF_MS if node_id == self._leader else DELAY_MS_MAX
        if epochs and max(epochs) - epoch_ms > drop_ms_max:
            epochs.clear()  # the node's clock has been set back
        epochs.append(epoch_ms)
        self._readings[node_id] = (now_ms, epochs)

    def agree(self, now_ms: int, nodes: int, last_ms: int | None = None) -> bool:
        """Update `epoch_ms` and return True if most of `nodes` have reported their clocks.

        `last_ms` is the time of the last event, and is given if no cluster time has been
        established yet. In that case, if two clocks differ, the clock that is behind is trusted
        unless it shows a time before `last_ms`. This choice may delay scheduled work, but never
        makes a lease expire early.
        """
        silent_ms_max = SILENT_MS_MAX * stretch_for(nodes)
        self._readings = {
            node_id: (at_ms, epochs)
            for node_id, (at_ms, epochs) in self._readings.items()
            if now_ms - at_ms <= silent_ms_max
        }
        doubted = set(filter(self._may_be_late, self._readings)) if last_ms is None else set()
        trusted = map(self._epoch_of, self._readings.keys() - doubted)
        found = sorted(epoch for epoch in trusted if epoch is not None)
        has_majority = 2 * len(found) > nodes
        if has_majority:
            lower, upper = found[(len(found) - 1) // 2], found[len(found) // 2]
            if last_ms is None:
                self.epoch_ms = min(max(self.epoch_ms, lower), upper)
            else:
                self.epoch_ms = lower if lower + now_ms >= last_ms - TIME_OFF_MS else upper
        return has_majority

    def off_ms(self, node_id: NodeId) -> int | None:
        """Return how far a node's clock is ahead (negative if behind), or None if that is unknown."""
        epoch_ms = self._epoch_of(node_id)
        return None if epoch_ms is None else epoch_ms - self.epoch_ms

    def presumed_off_ms(self, node_id: NodeId) -> int:
        """Return a node's offset, or the leader's own while the node's is unknown.

        A new leader knows only its own clock. If it took the others to be right, leaders with wrong
        clocks would hand over to each other for ever, and none would stay to hear the majority.
        """
        off_ms = self.off_ms(node_id)
        if off_ms is None and self._leader is not None:
            off_ms = self.off_ms(self._leader)
        return off_ms or 0

    def _epoch_of(self, node_id: NodeId) -> int | None:
        """Return the epoch of a node's clock, or None if its few readings may all have been late."""
        if node_id not in self._readings:
            return None
        _, epochs = self._readings[node_id]
        epoch_ms = max(epochs)
        if self._may_be_late(node_id) and self.epoch_ms - epoch_ms <= DELAY_MS_MAX:
            return None
        return epoch_ms

    def _may_be_late(self, node_id: NodeId) -> bool:
        """Return True if a node's clock seems to be behind, but has been read only a few times."""
        _, epochs = self._readings[node_id]
        is_behind = self.epoch_ms - max(epochs) > TIME_OFF_MS // 2
        return is_behind and node_id != self._leader and len(epochs) < SAMPLES_MIN


def is_off(off_ms: int) -> bool:
    return abs(off_ms) > TIME_OFF_MS


def wrong_clocks(off_by_name: Iterable[tuple[str, int]]) -> WarningText | None:
    """Return a warning that names the nodes with wrong clocks, or None if all clocks agree."""
    offsets = sorted((name, off_ms) for name, off_ms in off_by_name if is_off(off_ms))
    parts = [
        f"{name} is {format_duration(_rounded(abs(off_ms)))} {'ahead' if off_ms > 0 else 'behind'}"
        for name, off_ms in offsets[:NAMED_MAX]
    ]
    if len(offsets) > NAMED_MAX:
        parts.append(f"and {len(offsets) - NAMED_MAX} more")
    if not parts:
        return None
    return WarningText(
        f"clocks differ: {', '.join(parts)}", "synchronize them, for example with chrony"
    )


def _rounded(off_ms: int) -> int:
    """Round a clock offset to whole seconds or minutes for display.

    Heartbeat latency makes measurements slightly inaccurate, so an offset of two hours minus 8 ms
    should be shown as 2h rather than 1h59m.
    """
    unit_ms = 60_000 if off_ms >= 3_600_000 - 500 else 1_000
    return (off_ms + unit_ms // 2) // unit_ms * unit_ms
