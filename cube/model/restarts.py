"""Planned agent restarts, and orderly shutdowns of hosts.

Before a restart, a node announces when it will be back, and its tasks are not moved until then.
"""

import enum

import msgspec

from cube.model.ids import NodeId, TaskId
from cube.model.units import format_duration

SHUTDOWN_HOLD = "host shutdown"  # the id of the hold that keeps the tasks stopped
AWAY_MS_MAX = 600_000  # if a node will be away for longer than this, it should be drained instead


class AnnounceRestart(msgspec.Struct, frozen=True, tag="restart_node"):
    """A node's announcement that its agent is restarting.

    The agent promises to be back within `within_ms` of the log entry's timestamp.
    """

    node_id: NodeId
    within_ms: int


class Shutdown(msgspec.Struct, frozen=True):
    """The record of a host's orderly shutdown, which lasts until its agent is back.

    The node keeps `tasks` stopped, as well as every task whose volume has a standby. They had all
    stopped by `stopped_by_ms`, unless that is 0, so a later copy lacks nothing.
    """

    tasks: tuple[TaskId, ...] = ()
    stopped_by_ms: int = 0

    def is_complete_copy(self, at_ms: int) -> bool:
        return 0 < self.stopped_by_ms < at_ms


class ShutdownStep(enum.StrEnum):
    STOPPING = "stopping"
    STOPPED = "stopped"
    OVER = "over"


class AnnounceShutdown(msgspec.Struct, frozen=True, tag="shutdown_node"):
    """A node's report on its host's shutdown. See Shutdown."""

    node_id: NodeId
    step: ShutdownStep
    tasks: tuple[TaskId, ...] = ()


def restarting(until_ms: int, now_ms: int) -> str:
    """Format the status of a restarting node, such as `restarting, back within 42s`.

    After the deadline, return `restarting, overdue`.
    """
    left_ms = until_ms - now_ms
    if left_ms <= 0:
        return "restarting, overdue"
    return f"restarting, back within {format_duration(-(-left_ms // 1000) * 1000)}"
