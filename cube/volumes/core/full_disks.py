"""Decide when a protected set leaves a host that cannot write, by switching over to its standby."""

from cube.data.protection.failovers import can_switch_over
from cube.data.protection.set_plans import protection_of
from cube.data.recovery.volume_options import backup_options
from cube.data.volumes.sets import set_or_alone
from cube.model.cluster import ClusterState
from cube.model.storage.operations import OperationStep, id_from_seed
from cube.model.storage.requests import StartMove
from cube.model.storage.standbys import Standby
from cube.scheduler.move_targets import move_obstacles
from cube.statemachine.handlers.volume_operations import refusal

FULL_BYTES = 16 << 20  # a disk with less room counts as full
AMPLE_BYTES = 1 << 30  # with this much, somebody has made room
FULL_FOR_MS = 60_000
RELAPSE_MS = 30_000  # a failed write often frees a little room, which soon runs out again
RETRY_MS = 300_000
# A set that fills its next disk too is probably the cause, and would fill every host in turn.
STAY_MS = 24 * 3_600_000


class FullDisk:
    """The readings of a disk's room, which is 0 if it is read-only. Times are monotonic."""

    def __init__(self) -> None:
        self._first_ms: int | None = None
        self._last_ms = 0

    def has_lasted(self, room_bytes: int, now_ms: int) -> bool:
        """Record the free space, and return True if the disk has been full for FULL_FOR_MS.

        A little room that is soon used up again does not restart the count.
        """
        if room_bytes >= AMPLE_BYTES or now_ms - self._last_ms > RELAPSE_MS:
            self._first_ms = None
        if room_bytes < FULL_BYTES:
            self._first_ms = now_ms if self._first_ms is None else self._first_ms
            self._last_ms = now_ms
        return self._first_ms is not None and self._last_ms - self._first_ms >= FULL_FOR_MS


def escape(state: ClusterState, standby: Standby, now_ms: int, seed: str) -> StartMove | None:
    """Return the move that takes the standby's set off its full disk, or None if it must stay."""
    volume_set = set_or_alone(state, *standby.key)
    if not (
        protection_of(state, volume_set).is_automatic and backup_options(state, volume_set).move
    ):
        return None
    for operation in state.storage.operations:
        earlier = operation.request
        is_own = not set(earlier.names).isdisjoint(volume_set.names)
        if is_own and isinstance(earlier, StartMove) and earlier.for_full_disk:
            pause_ms = STAY_MS if operation.step is OperationStep.DONE else RETRY_MS
            if now_ms < operation.step_at_ms + pause_ms:
                return None
    if not can_switch_over(state, volume_set, standby.target):
        return None
    if move_obstacles(state, volume_set, state.nodes[standby.target], now_ms):
        return None
    request = StartMove(
        id=id_from_seed(seed),
        names=volume_set.names,
        source=standby.source,
        target=standby.target,
        for_full_disk=True,
    )
    return None if refusal(state, request) else request
