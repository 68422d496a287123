"""Decide whether a standby may run rounds, and when its next round is due."""

from cube.data.protection.failovers import age_budget_ms, lacks_last_copy
from cube.data.protection.freeze_budget import (
    BUDGET_PERCENT,
    FROZEN_PERCENT_MAX,
    round_period_ms,
    usual_freeze_ms,
)
from cube.data.protection.set_plans import protection_of
from cube.data.recovery.volume_options import backup_options
from cube.data.volumes.contents import expected_contents
from cube.data.volumes.sets import VolumeSet, jobs_of_set, set_of, tasks_of_set
from cube.data.volumes.task_volumes import mounted_by
from cube.model.cluster import ClusterState
from cube.model.job import MountSpec
from cube.model.lifecycle import NodeStatus
from cube.model.storage.operations import Contents, FailureCode
from cube.model.storage.requests import OperationKind, new_name
from cube.model.storage.standbys import Standby

# The limits on a node's concurrent rounds, in each of its two roles (see asyncutil.turns.Turns).
RECENT_ROUNDS_MAX = 2
ROUNDS_MAX = 8
OWNER_ROUNDS_MAX = 3  # of one application, or of a job without one
TURN_S = 5.0
RETRY_MS_MIN = 2_000
RETRY_MS_MAX = 60_000
# A failed round may have frozen the tasks for all of pause_max, and the next one probably will too.
FREEZE_RETRY_FACTOR = 10
FREEZE_RETRY_MS_MAX = 3_600_000
RELAXED_LOSS_MS = 3_600_000  # a set with such a max_loss has asked for rare rounds
COMPARED_BYTES_PER_MS = 25_000  # the average rate at which rounds may read unchanged data
_DOUBLINGS_MAX = 16


def may_run(state: ClusterState, standby: Standby) -> bool:
    """Return True if the standby's source is up, has the right copies, and is not replacing them.

    This is quick enough to call after every change of the state. A round also needs copied_set().
    """
    source = state.nodes.get(standby.source)
    storage = state.storage
    if standby.stream or source is None or source.status in (NodeStatus.DOWN, NodeStatus.LEFT):
        return False
    copy_ids = tuple(storage.data_of(standby.source, name).copy_id for name in standby.names)
    return copy_ids == standby.source_copy_ids and not any(
        operation.uses(standby.source, name)
        for operation in storage.active()
        if operation.request.kind not in (OperationKind.BACKUP, OperationKind.MOVE)
        if not new_name(operation.request)
        for name in standby.names
    )


def copied_set(state: ClusterState, standby: Standby) -> VolumeSet | None:
    """Return the standby's volume set, or None if it has changed or no job wants it copied."""
    volume_set = set_of(state, *standby.key)
    if volume_set is None or protection_of(state, volume_set).copied != standby.names:
        return None
    has_job = any(not job.deleted for job in jobs_of_set(state, volume_set))
    return volume_set if has_job else None


def is_last_round_due(state: ClusterState, standby: Standby) -> bool:
    """Return True if the source's host is delaying its shutdown for one more round."""
    source = state.nodes.get(standby.source)
    if source is None or source.shutdown is None or not source.shutdown.stopped_by_ms:
        return False
    return lacks_last_copy(state, source.id, standby.copy)


def must_have_files(state: ClusterState, standby: Standby) -> bool:
    """Return True if an empty copy would mean that the source has lost its data."""
    volumes = (state.storage.data_of(standby.source, name) for name in standby.names)
    had_files = standby.copy is not None and standby.copy.size_bytes > 0
    kept = [data for data in volumes if data.contents is not Contents.EMPTY]
    return had_files and bool(kept) and not any(data.may_be_empty for data in kept)


def unused_mounts(state: ClusterState, volume_set: VolumeSet) -> list[MountSpec]:
    """Return the mounts of the volumes that may not exist yet, because their tasks have not started."""
    started = (task for task in tasks_of_set(state, volume_set) if task.started_at_ms)
    used = {name for task in started for name in mounted_by(state, task)}
    return [
        mount
        for job in jobs_of_set(state, volume_set)
        for group in job.spec.groups.values()
        for mount in group.mounts
        if mount.source in volume_set.named_volumes and mount.source not in used
        if not state.storage.data_of(volume_set.node_id, mount.source).copy_id
        if expected_contents(state, volume_set.node_id, mount.source) is Contents.ABSENT
    ]


def round_gap_ms(
    state: ClusterState,
    volume_set: VolumeSet,
    standby: Standby,
    took_ms: int,
    compared_bytes: int = 0,
) -> int:
    """Return how long to wait after the end of the last round, which took `took_ms`.

    A round that had to read much to find its changes delays the next, as far as `max_loss` allows.
    """
    failure = standby.failure
    if is_last_round_due(state, standby):
        return 0 if failure is None else RETRY_MS_MIN
    period_ms = round_period_ms(state, volume_set, standby)
    if failure is None:
        latest_ms = age_budget_ms(state, volume_set) // 2 - standby.freezes.lag_ms
        for_work_ms = min(compared_bytes // COMPARED_BYTES_PER_MS, latest_ms)
        return max(0, max(period_ms, for_work_ms) - took_ms)
    interval_ms = protection_of(state, volume_set).interval_ms
    pause_max_ms = backup_options(state, volume_set).pause_max_ms
    factor = 1 << min(max(0, standby.failures - 1), _DOUBLINGS_MAX)
    if failure.code is FailureCode.FREEZE_TOO_LONG and failure.detail == str(pause_max_ms):
        first_ms = max(interval_ms, pause_max_ms * FREEZE_RETRY_FACTOR)
        return max(first_ms, min(first_ms * factor, FREEZE_RETRY_MS_MAX))
    return min(RETRY_MS_MIN * factor, max(RETRY_MS_MAX, period_ms))


def may_run_early(state: ClusterState, standby: Standby) -> bool:
    """Return True if a changed file should start a round before it is due.

    Such a round never freezes the tasks, so it is pointless for a set that usually needs a freeze.
    """
    volume_set = copied_set(state, standby)
    if volume_set is None or standby.failure or usual_freeze_ms(standby.freezes):
        return False
    is_switching = state.storage.promotion_of(*standby.key)
    return not is_switching and protection_of(state, volume_set).max_loss_ms < RELAXED_LOSS_MS


def frozen_percent_max(standby: Standby, frozen_at_ms: int) -> int:
    """Return the percentage of time that tasks may be frozen, which sets the next freeze's delay.

    The target spaces out successful rounds, but only the source knows how long a failed round froze
    the tasks. The first retry is prompt, so that a brief fault does not violate `max_loss`. For
    FREEZE_TOO_LONG, see round_gap_ms().
    """
    failure = standby.failure
    if failure is None or failure.code is FailureCode.FREEZE_TOO_LONG or standby.failures == 1:
        return FROZEN_PERCENT_MAX
    is_wasted = standby.copy is None or frozen_at_ms > standby.copy.at_ms + standby.freezes.lag_ms
    return BUDGET_PERCENT if is_wasted else FROZEN_PERCENT_MAX


def thawed_ms_min(freeze_ms: int, percent: int = FROZEN_PERCENT_MAX) -> int:
    """Return how long the source lets its tasks run after a freeze, whatever the target asks."""
    return freeze_ms * (100 - percent) // percent
