"""Bring a job's tasks into step with data that has gone back in time, as after a restore.

The scheduler starts their replacements in the right order; see cube.scheduler.restores.
"""

from msgspec.structs import replace

from cube.data.protection.failovers import lossless_volumes, usable_copy
from cube.data.recovery.migrations import Rewind, rewind_of
from cube.data.volumes.sets import VolumeSet, jobs_of_set, set_or_alone
from cube.model.cluster import ClusterState, Job
from cube.model.levels import LEVEL_0_7
from cube.model.lifecycle import Desired
from cube.model.reasons import StopReason
from cube.model.storage.operations import BackupRecord, VolumeOperation
from cube.model.storage.requests import StartFailover, StartImport, StartRestore, StartUndo
from cube.statemachine.draft import Draft
from cube.statemachine.handlers.tasks import set_desired


def rewind(draft: Draft, operation: VolumeOperation, backup: BackupRecord | None) -> None:
    """Rerun the migrations that the operation's data lacks, and restart what depends on them.

    `backup` is the one that a restore has read.
    """
    state = draft.base
    request = operation.request
    volume_set = set_or_alone(state, *request.key)
    at_ms = _instant_ms(state, operation, volume_set, backup)
    if at_ms is None:
        return
    names = set(request.names).difference(lossless_volumes(state, operation))
    volumes = [record for record in volume_set.records if record.name in names]
    for job in jobs_of_set(state, volume_set):
        is_whole = job.name == request.project
        _restart(draft, job, rewind_of(state, job, at_ms, None if is_whole else volumes))


def _instant_ms(
    state: ClusterState,
    operation: VolumeOperation,
    volume_set: VolumeSet,
    backup: BackupRecord | None,
) -> int | None:
    """Return the time to which the data goes back, 0 if that is unknown, or None if it does not."""
    request = operation.request
    match request:
        case StartFailover() if not operation.is_lossless:
            copy = usable_copy(state, volume_set)
            return copy.at_ms if copy else 0
        case StartRestore():
            at_ms = request.until_ms or (backup.at_ms if backup else 0)
            jumps = state.storage.clock_jumps
            return jumps.earliest_ms(jumps.reported_ms(at_ms, operation.started_at_ms))
        case StartImport() if state.level >= LEVEL_0_7:
            return 0
        case StartUndo():
            copies = state.storage.set_aside_for(request)
            return copies[request.volume].at_ms
        case _:
            return None


def _restart(draft: Draft, job: Job, effect: Rewind) -> None:
    """Stop the tasks of the restarted groups, and void the results of the undone migrations."""
    reason = StopReason.VOLUME_RESTORED
    undone = {task.id for task in effect.undone}
    for task in draft.tasks_of_job(job.id):
        if task.id in undone and task.desired is not Desired.REMOVE:
            draft.put_task(replace(task, desired=Desired.STOP, desired_reason=reason), "desired")
        elif not task.ended and task.group in effect.restarted:
            set_desired(draft, task, Desired.STOP, reason)
