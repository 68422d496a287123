"""Pure logic that determines the time on which most nodes' clocks agree.

The leader receives each node's wall clock in heartbeats and compares the clocks using its own
monotonic clock. A clock's *epoch* is the time that it showed when the monotonic clock was at 0.
Cluster time advances with the monotonic clock as long as cluster time is a median of the nodes'
clocks. Otherwise it jumps to the nearest median. As a result, one wrong clock out of three has no
effect. If there are two clocks and one of them jumps, cluster time keeps following the other.

A delayed heartbeat makes the sender's clock appear slow, so the largest of the last few epochs is
used.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Iterable

from cube.model.cluster import TIME_OFF_MS
from cube.model.ids import NodeId
from cube.model.units import format_duration

# number of clock samples kept per node; with this many, at least one should have arrived with
# minimal delay
SAMPLES_MAX = 8
SILENT_MS_MAX = 5_000  # a node's clock is ignored if the node has been silent for longer than this
NAMED_MAX = 5  # maximum number of nodes named in a warning


class Clocks:
    """Recent clock readings from all nodes. `epoch_ms` is the epoch of the agreed time."""

    def __init__(self, epoch_ms: int) -> None:
        self.epoch_ms = epoch_ms
        # maps each node to the time of its last heartbeat and its recent clock epochs
        self._readings: dict[NodeId, tuple[int, deque[int]]] = {}

    def record(self, node_id: NodeId, wall_ms: int, now_ms: int) -> None:
        """Record a node's wall clock reading, received at the monotonic time `now_ms`."""
        epoch_ms = wall_ms - now_ms
        _, epochs = self._readings.get(node_id, (0, deque[int](maxlen=SAMPLES_MAX)))
        if epochs and max(epochs) - epoch_ms > TIME_OFF_MS:
            # the node's clock must have been set back, because a heartbeat is never delayed this
            # long
            epochs.clear()
        epochs.append(epoch_ms)
        self._readings[node_id] = (now_ms, epochs)

    def agree(self, now_ms: int, nodes: int, last_ms: int | None = None) -> bool:
        """Update `epoch_ms` and return True if most of `nodes` have reported their clocks.

        `last_ms` is the time of the last event, and is given if no cluster time has been
        established yet. In that case, if two clocks differ, the clock that is behind is trusted
        unless it shows a time before `last_ms`. This choice may delay scheduled work, but never
        makes a lease expire early.
        """
        self._readings = {
            node_id: (at_ms, epochs)
            for node_id, (at_ms, epochs) in self._readings.items()
            if now_ms - at_ms <= SILENT_MS_MAX
        }
        found = sorted(max(epochs) for _, epochs in self._readings.values())
        has_majority = 2 * len(found) > nodes
        if has_majority:
            lower, upper = found[(len(found) - 1) // 2], found[len(found) // 2]
            if last_ms is None:
                self.epoch_ms = min(max(self.epoch_ms, lower), upper)
            else:
                self.epoch_ms = lower if lower + now_ms >= last_ms - TIME_OFF_MS else upper
        return has_majority

    def off_ms(self, node_id: NodeId) -> int:
        """Return how far a node's clock is ahead (negative if behind), or 0 if it has not reported."""
        reading = self._readings.get(node_id)
        return 0 if reading is None else max(reading[1]) - self.epoch_ms


def is_off(off_ms: int) -> bool:
    return abs(off_ms) > TIME_OFF_MS


def wrong_clocks(off_by_name: Iterable[tuple[str, int]]) -> str:
    """Return a warning that names the nodes with wrong clocks, or "" if all clocks agree."""
    offsets = sorted((name, off_ms) for name, off_ms in off_by_name if is_off(off_ms))
    parts = [
        f"{name} is {format_duration(_rounded(abs(off_ms)))} {'ahead' if off_ms > 0 else 'behind'}"
        for name, off_ms in offsets[:NAMED_MAX]
    ]
    if len(offsets) > NAMED_MAX:
        parts.append(f"{len(offsets) - NAMED_MAX} more are wrong")
    if not parts:
        return ""
    return f"clocks differ: {', '.join(parts)}; synchronize them, for example with chrony"


def _rounded(off_ms: int) -> int:
    """Round a clock offset to whole seconds or minutes for display.

    Heartbeat latency makes measurements slightly inaccurate, so an offset of two hours minus 8 ms
    should be shown as 2h rather than 1h59m.
    """
    unit_ms = 60_000 if off_ms >= 3_600_000 - 500 else 1_000
    return (off_ms + unit_ms // 2) // unit_ms * unit_ms
