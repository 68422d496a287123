"""Planned agent restarts.

A node announces when it will be back, and its tasks are not moved until then.
"""

from __future__ import annotations

import msgspec

from cube.model.ids import NodeId
from cube.model.units import format_duration

AWAY_MS_MAX = 600_000  # if a node will be away for longer than this, it should be drained instead


class AnnounceRestart(msgspec.Struct, frozen=True, tag="restart_node"):
    """A node's announcement that its agent is restarting.

    The agent promises to be back within `within_ms` of the log entry's timestamp.
    """

    node_id: NodeId
    within_ms: int


def restarting(until_ms: int, now_ms: int) -> str:
    """Format the status of a restarting node, such as `restarting, back within 42s`.

    After the deadline, return `restarting, overdue`.
    """
    left_ms = until_ms - now_ms
    if left_ms <= 0:
        return "restarting, overdue"
    return f"restarting, back within {format_duration(-(-left_ms // 1000) * 1000)}"
