"""Record what nodes find in their volumes. See cube.data.volumes.contents."""

import msgspec

from cube.data.volumes.contents import after_seeing
from cube.data.volumes.dropped_volumes import after_mounting
from cube.data.volumes.sets import set_of, set_or_alone, tasks_of_set
from cube.data.volumes.task_volumes import (
    anonymous_volumes_of,
    may_keep_data,
    offered_volumes,
    unrecorded_volumes,
)
from cube.model.commands.storage import (
    AdoptVolume,
    MountedVolumes,
    RecordSaving,
    ReportVolumes,
    SeenVolume,
)
from cube.model.ids import NodeId, TaskId
from cube.model.outcome import Done, Outcome, Rejected, RejectReason
from cube.model.reasons import StopReason
from cube.model.servers import RecordServer
from cube.model.storage.operations import SetAsideReason
from cube.model.storage.requests import OperationKind
from cube.model.storage.volumes import RelocateVolume
from cube.statemachine.actors import announce
from cube.statemachine.draft import Draft
from cube.statemachine.handlers import projects, standbys, volumes
from cube.statemachine.handlers.adopted_volumes import adopt, keep_written, set_data_aside
from cube.statemachine.handlers.failover_records import follow_series
from cube.statemachine.handlers.volume_copies import keep_moved_copies, put_data, put_placeholder
from cube.statemachine.handlers.volume_operations import replace_tasks, revive_slots


def change(
    draft: Draft, body: ReportVolumes | AdoptVolume | RelocateVolume | RecordSaving | RecordServer
) -> Outcome:
    if isinstance(body, RecordServer):
        return _record_server(draft, body)
    if isinstance(body, RecordSaving):
        if (server := draft.task(body.task_id)) is not None:
            draft.put_task(msgspec.structs.replace(server, saving=body.saving), "")
        return Done(changed=server is not None)
    if isinstance(body, RelocateVolume):
        return _start_afresh(draft, body) or volumes.relocate(draft, body)
    if draft.node(body.node_id) is None:
        return Rejected(RejectReason.NOT_FOUND, f"there is no node {body.node_id}")
    if isinstance(body, AdoptVolume):
        return adopt(draft, body)
    for seen in body.seen:
        _note_contents(draft, body.node_id, seen)
        _note_left_behind(draft, body.node_id, seen)
    for written in body.written:
        task = draft.task(written.task_id)
        if task is not None and task.node_id == body.node_id and may_keep_data(draft.base, task):
            keep_written(draft, task, written)
    changes = [_note_mounts(draft, body.node_id, mounted) for mounted in body.mounted]
    changes += [_note_idle(draft, body.node_id, *item) for item in sorted(body.idle.items())]
    return Done(changed=any(changes) or draft.storage is not draft.base.storage)


def _note_idle(draft: Draft, node_id: NodeId, task_id: TaskId, attempt: int) -> bool:
    """Record the attempt that leaves its data alone, or 0. Return True if that is news."""
    task = draft.task(task_id)
    if task is None or task.node_id != node_id or task.idle_attempt == attempt:
        return False
    draft.put_task(msgspec.structs.replace(task, idle_attempt=attempt), "")
    return True


def _record_server(draft: Draft, body: RecordServer) -> Outcome:
    if (task := draft.task(body.task_id)) is None:
        return Done(changed=False)
    if body.password is not None:
        task = msgspec.structs.replace(task, password=body.password)
    if body.stale_collations is not None:
        task = msgspec.structs.replace(task, stale_collations=body.stale_collations)
    draft.put_task(task, "")
    return Done()


def _note_mounts(draft: Draft, node_id: NodeId, mounted: MountedVolumes) -> bool:
    """Record which of its slot's anonymous volumes a task uses. Return True if that is news."""
    state = draft.base
    task = draft.task(mounted.task_id)
    if task is None or task.node_id != node_id or not may_keep_data(state, task):
        return False
    job = state.jobs[task.job_id]
    records = [
        record
        for record in (*anonymous_volumes_of(state, task), *offered_volumes(state, task))
        if draft.volume(record.job_id, record.group, record.slot, record.name) == record
    ]
    changes = after_mounting(state, task, records, mounted.targets)
    for before, after in changes:
        draft.drop_volume(before)
        draft.put_volume(after)
    if any(before.is_dropped for before, _ in changes):
        draft.put_job(job, "volume_kept")
    volumes.drop_unmounted(draft, job)
    return bool(changes)


def _note_contents(draft: Draft, node_id: NodeId, seen: SeenVolume) -> None:
    state = draft.base
    before = draft.storage.data_of(node_id, seen.name)
    after = after_seeing(state, before, seen, draft.now_ms)
    is_known = set_of(state, node_id, seen.name) or seen.name in unrecorded_volumes(state, node_id)
    if not is_known or before.engine_name != seen.engine_name or after == before:
        return
    is_back = before.is_missing and not after.is_missing
    is_emptied = (
        after.emptied_at_ms != before.emptied_at_ms or after.may_be_empty != before.may_be_empty
    )
    if is_back or is_emptied:
        is_spool = not is_back and projects.is_spool(draft, after)
        standbys.put_data_keeping_copies(draft, after, spares_standby=is_spool)
        revive_slots(draft, set_or_alone(state, node_id, seen.name), StopReason.VOLUME_RESTORED)
    else:
        put_data(draft, after)
    if not set(before.databases) <= set(after.databases):
        _note_conversion(draft, node_id, seen.name)
    if before.databases != after.databases:
        for record in set_or_alone(state, node_id, seen.name).records:
            projects.find_databases(draft, record.job_id)
    if before.is_missing != after.is_missing:
        kind = "volume_missing" if after.is_missing else "volume_found"
        announce(draft, kind, seen.name, f"on {draft.base.name_of_node(node_id)}")


def _note_conversion(draft: Draft, node_id: NodeId, name: str) -> None:
    """Record that an update has moved or upgraded a data directory, as pgautoupgrade does.

    The earlier versions could not use it, so they stop being targets of a rollback. Nor can the
    standby follow it, whose copy may now be the only one that those versions can read.
    """
    for task in tasks_of_set(draft.base, set_or_alone(draft.base, node_id, name)):
        job = draft.job(task.job_id)
        if job is None or job.deployment is None or job.versions[-1].stable:
            continue
        earlier = {
            entry.version
            for entry in job.versions
            if entry.version < task.version
            if not job.same_container(task.group, entry.version, task.version)
        }
        if not earlier:
            continue
        versions = tuple(
            msgspec.structs.replace(entry, stable=entry.stable and entry.version not in earlier)
            for entry in job.versions
        )
        draft.put_job(msgspec.structs.replace(job, versions=versions), "")
        standbys.start_over(draft, node_id, name)
        data = draft.storage.data_of(node_id, name)
        new_timeline = f"{draft.index}" if data.timeline else ""
        put_data(draft, msgspec.structs.replace(data, timeline=new_timeline))
        version = job.deployment.from_version or max(earlier)
        copies = tuple(
            msgspec.structs.replace(copy, job_id=job.id, job_version=version)
            if copy.name == name and copy.series in ("", data.series) and not copy.job_id
            else copy
            for copy in draft.storage.set_aside
        )
        draft.storage = msgspec.structs.replace(draft.storage, set_aside=copies)


def _note_left_behind(draft: Draft, node_id: NodeId, seen: SeenVolume) -> None:
    """Let a copy of a project's files expire, or keep it if a task had changed it after all."""
    copies = list(draft.storage.set_aside)
    for at, copy in enumerate(copies):
        if copy.is_unexamined and (copy.node_id, copy.engine_name) == (node_id, seen.engine_name):
            # The copy that a move replaced expires, and the one that a restore replaced is kept.
            kind = OperationKind.MOVE if seen.is_unchanged else OperationKind.RESTORE
            copies[at] = msgspec.structs.replace(
                copy,
                is_unexamined=False,
                is_kept=not seen.is_unchanged,
                replaced_by=kind,
                reason=copy.reason if seen.is_unchanged else SetAsideReason.STRAY,
            )
            draft.storage = msgspec.structs.replace(draft.storage, set_aside=tuple(copies))
            if not seen.is_unchanged:
                where = f"on {draft.base.name_of_node(node_id)}"
                announce(draft, "volume_set_aside", copy.reference, where)


def _start_afresh(draft: Draft, body: RelocateVolume) -> Outcome | None:
    """Give up the missing data of a job's volume. Return None if that is not what `body` asks."""
    old = draft.storage.data_of(body.node_id, body.name)
    volume_set = set_or_alone(draft.base, body.node_id, body.name)
    is_used = body.name in unrecorded_volumes(draft.base, body.node_id) or any(
        record.name == body.name and not (record.is_retired or record.lost_with)
        for record in volume_set.records
    )
    if body.to or not old.is_missing or not is_used:
        return None
    if any(operation.uses(body.node_id, body.name) for operation in draft.storage.active()):
        why = f"volume {body.name} is being copied; wait, or run `cube volume cancel {body.name}`"
        return Rejected(RejectReason.REFUSED, why)
    keep_moved_copies(draft, body.name)
    set_data_aside(draft, old)
    standbys.set_copy_aside(draft, body.node_id, body.name)
    put_placeholder(draft, body.node_id, body.name, f"{draft.index}")
    follow_series(draft, old)
    replace_tasks(draft, volume_set, StopReason.VOLUME_RESTORED)
    return Done()
