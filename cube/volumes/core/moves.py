"""Decide how much disk space a move needs, when it has copied enough, and when it has stalled."""

from collections.abc import Sequence

from cube.data.volumes.sets import set_of, tasks_of_set
from cube.model.cluster import ClusterState
from cube.model.security.apps import NameKind, owner_of
from cube.model.storage.requests import StartVolumeOperation

# The target must have this much space to spare, because volumes grow during a move.
SPARE_PERCENT = 10
SPARE_BYTES_MIN = 64 << 20
LIVE_PASSES_MAX = 5
SMALL_PASS_BYTES = 4 << 20  # starting another pass takes longer than copying this much
SHRINK_PERCENT = 75  # a pass got shorter if it is at most this share of the previous one
# How long the source node keeps its tasks stopped without a request from the target node. This
# includes the time in which the target flushes its disk and proposes the last step.
HOLD_IDLE_MS = 120_000
COPY_LIMIT_S_MIN = 1_800.0
SLOWEST_DISK_BYTES_PER_S = 1 << 20


def space_needed_bytes(size_bytes: int) -> int:
    """Return the free space that a node needs to receive volumes of this size."""
    return size_bytes + max(size_bytes * SPARE_PERCENT // 100, SPARE_BYTES_MIN)


def copy_limit_s(size_bytes: int) -> float:
    """Return how long one step of a local copy of this size may take before it counts as stuck."""
    return COPY_LIMIT_S_MIN + size_bytes / SLOWEST_DISK_BYTES_PER_S


def needs_another_pass(changed_bytes: Sequence[int]) -> bool:
    """Return True if another copy pass while the tasks run is likely to shorten their downtime.

    `changed_bytes` holds the size of the changed files in each pass so far.
    """
    if not changed_bytes:
        return True
    *earlier, last = changed_bytes
    if last <= SMALL_PASS_BYTES or len(changed_bytes) >= LIVE_PASSES_MAX:
        return False
    return not earlier or last * 100 <= earlier[-1] * SHRINK_PERCENT


def hold_idle_max_ms(state: ClusterState, request: StartVolumeOperation) -> int:
    """Return how long a move may stay idle in the HOLDING step, allowing for tasks to stop."""
    return HOLD_IDLE_MS + stop_max_ms(state, request)


def stop_max_ms(state: ClusterState, request: StartVolumeOperation) -> int:
    """Return how long the operation's tasks may take to stop before they are killed."""
    volume_set = set_of(state, *request.key)
    tasks = [] if volume_set is None else tasks_of_set(state, volume_set)
    groups = filter(None, map(state.group_of, tasks))
    return max((group.shutdown_delay_ms + group.stop_timeout_ms for group in groups), default=0)


def app_of_volume(state: ClusterState, name: str) -> str:
    """Return the application that owns the volume, for its Docker label, or "" if none does."""
    return owner_of(state.apps, NameKind.VOLUME.of(name))


def backup_owner(state: ClusterState, name: str) -> str:
    """Return the application that the volume's backups are tagged with; see App.inherited."""
    app = app_of_volume(state, name)
    return "" if app and NameKind.VOLUME.of(name) in state.apps[app].inherited else app
