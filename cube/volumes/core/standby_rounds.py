"""Decide whether a standby may run rounds, and when its next round is due."""

from __future__ import annotations

from cube.model.cluster import ClusterState
from cube.model.failovers import lacks_last_copy
from cube.model.lifecycle import Health, NodeStatus, TaskState
from cube.model.storage.operations import Contents, FailureCode, OperationKind
from cube.model.storage.standbys import Standby
from cube.model.task import Task
from cube.model.volume_options import options_of_set
from cube.model.volume_sets import VolumeSet, jobs_of_set, set_of

# The limits on a node's concurrent rounds, in each of its two roles (see asyncutil.turns.Turns).
RECENT_ROUNDS_MAX = 2
ROUNDS_MAX = 8
OWNER_ROUNDS_MAX = 3  # of one application, or of a job without one
TURN_S = 5.0
FROZEN_PERCENT_MAX = 20  # rounds are delayed, so that tasks are frozen for at most this share
RETRY_MS_MIN = 2_000
RETRY_MS_MAX = 60_000
# A failed round may have frozen the tasks for all of pause_max, and the next one probably will too.
FREEZE_RETRY_FACTOR = 10
FREEZE_RETRY_MS_MAX = 3_600_000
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
        if operation.request.kind is not OperationKind.BACKUP and not operation.request.as_name
        for name in standby.names
    )


def copied_set(state: ClusterState, standby: Standby) -> VolumeSet | None:
    """Return the standby's volume set, or None if it has changed or no job wants it copied."""
    volume_set = set_of(state, standby.source, standby.names[0])
    if volume_set is None or volume_set.named_volumes != standby.names:
        return None
    has_job = any(not job.deleted for job in jobs_of_set(state, volume_set))
    return volume_set if has_job and options_of_set(state, volume_set).standby_ms else None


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


def awaits_image_check(state: ClusterState, task: Task) -> bool:
    """Return True if the task has yet to pass its image's HEALTHCHECK.

    Docker restarts that check's interval after every freeze, so frequent rounds could keep it from
    ever running.
    """
    group = state.group_of(task)
    is_waiting = task.live and task.state is TaskState.RUNNING and task.health is Health.UNKNOWN
    return is_waiting and group is not None and not group.checks


def round_gap_ms(standby: Standby, *, interval_ms: int, pause_max_ms: int, took_ms: int) -> int:
    """Return how long to wait after the end of the last round, which took `took_ms`."""
    if (failure := standby.failure) is None:
        freeze_ms = 0 if standby.copy is None else standby.copy.freeze_ms
        return max(0, max(interval_ms, freeze_ms * 100 // FROZEN_PERCENT_MAX) - took_ms)
    factor = 1 << min(max(0, standby.failures - 1), _DOUBLINGS_MAX)
    if failure.code is FailureCode.FREEZE_TOO_LONG and failure.detail == str(pause_max_ms):
        first_ms = max(interval_ms, pause_max_ms * FREEZE_RETRY_FACTOR)
        return max(first_ms, min(first_ms * factor, FREEZE_RETRY_MS_MAX))
    return min(RETRY_MS_MIN * factor, max(RETRY_MS_MAX, interval_ms))


def thawed_ms_min(freeze_ms: int) -> int:
    """Return how long the source lets its tasks run after a freeze, whatever the target asks."""
    return freeze_ms * (100 - FROZEN_PERCENT_MAX) // FROZEN_PERCENT_MAX
