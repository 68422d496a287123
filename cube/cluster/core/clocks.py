"""What time it is, by most nodes' clocks; pure.

The leader hears each node's wall clock in its heartbeats, and compares them on its own monotonic clock: a
clock's *epoch* is what it showed when that one was at 0. Time goes on by the monotonic clock as long as no
more clocks are ahead of it than behind. Else it moves to the nearest one that satisfies that. So one wrong
clock in three changes nothing, and of two that differ the one that was right stays right.

A heartbeat that takes a while makes its clock look late: the latest epoch of the last few is used.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Iterable

from cube.model.cluster import TIME_OFF_MS
from cube.model.ids import NodeId
from cube.model.units import format_duration

BEATS_KEPT = 8  # of each node: one of them was on its way for milliseconds only
SILENT_MS_MAX = 5_000  # a node that has been silent for longer has no say
NAMED_MAX = 5  # clocks that a warning names


class Clocks:
    """`epoch_ms`: of the time that most clocks show."""

    def __init__(self, epoch_ms: int) -> None:
        self.epoch_ms = epoch_ms
        self._heard: dict[NodeId, tuple[int, deque[int]]] = {}  # when last, and epochs

    def hear(self, node_id: NodeId, wall_ms: int, now_ms: int) -> None:
        """`now_ms` is monotonic."""
        epoch_ms = wall_ms - now_ms
        _, epochs = self._heard.get(node_id, (0, deque[int](maxlen=BEATS_KEPT)))
        if epochs and max(epochs) - epoch_ms > TIME_OFF_MS:
            epochs.clear()  # it was set back: no heartbeat takes that long
        epochs.append(epoch_ms)
        self._heard[node_id] = (now_ms, epochs)

    def agree(self, now_ms: int, nodes: int, last_ms: int | None = None) -> bool:
        """`epoch_ms` is right if most of the cluster's `nodes` have been heard; else it stays. Returns
        whether they have. `last_ms`: nobody has said yet what time it is, but this was the last event's. Of
        two clocks that differ the earlier one is believed then, unless it shows a time before that: what is
        due comes late at worst, and no lease ends too early."""
        self._heard = {
            node_id: (at_ms, epochs)
            for node_id, (at_ms, epochs) in self._heard.items()
            if now_ms - at_ms <= SILENT_MS_MAX
        }
        found = sorted(max(epochs) for _, epochs in self._heard.values())
        is_most = 2 * len(found) > nodes
        if is_most:
            lower, upper = found[(len(found) - 1) // 2], found[len(found) // 2]
            if last_ms is None:
                self.epoch_ms = min(max(self.epoch_ms, lower), upper)
            else:
                self.epoch_ms = lower if lower + now_ms >= last_ms - TIME_OFF_MS else upper
        return is_most

    def off_ms(self, node_id: NodeId) -> int:
        """How far its clock is ahead; below 0: behind. 0 for a node that has no say."""
        heard = self._heard.get(node_id)
        return 0 if heard is None else max(heard[1]) - self.epoch_ms


def is_off(off_ms: int) -> bool:
    return abs(off_ms) > TIME_OFF_MS


def wrong_clocks(off_by_name: Iterable[tuple[str, int]]) -> str:
    """A warning; empty: they all show the same time."""
    found = sorted((name, off_ms) for name, off_ms in off_by_name if is_off(off_ms))
    told = [
        f"{name} is {format_duration(_rounded(abs(off_ms)))} {'ahead' if off_ms > 0 else 'behind'}"
        for name, off_ms in found[:NAMED_MAX]
    ]
    if len(found) > NAMED_MAX:
        told.append(f"{len(found) - NAMED_MAX} more are wrong")
    if not told:
        return ""
    return f"clocks differ: {', '.join(told)}; synchronize them, for example with chrony"


def _rounded(off_ms: int) -> int:
    """What is measured misses the truth by the time that a heartbeat took: two hours less 8 ms are 2h,
    not 1h59m."""
    unit_ms = 60_000 if off_ms >= 3_600_000 - 500 else 1_000
    return (off_ms + unit_ms // 2) // unit_ms * unit_ms
