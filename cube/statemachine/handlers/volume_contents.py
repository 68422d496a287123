"""Record what nodes find in their volumes, and adopt Docker volumes that the cluster did not create.

See cube.data.anonymous_volumes and cube.data.volume_contents.
"""

from __future__ import annotations

import msgspec

from cube.data.anonymous_volumes import (
    TARGET_CHARS_MAX,
    anonymous_name,
    is_scratch,
    keeps_volume_at,
)
from cube.data.dropped_volumes import after_mounting
from cube.data.plan import asks_for_stream
from cube.data.project_files import is_copy_name
from cube.data.volume_claims import records_named, unassigned_copies
from cube.data.volume_contents import (
    after_seeing,
    anonymous_volumes_of,
    may_keep_data,
    offered_volumes,
    unrecorded_volumes,
)
from cube.data.volume_sets import set_of, set_or_alone, tasks_of_set
from cube.model.cluster import Job
from cube.model.commands.storage import (
    AdoptVolume,
    MountedVolumes,
    ReportVolumes,
    SeenVolume,
    WrittenVolume,
)
from cube.model.ids import NodeId
from cube.model.job import ANONYMOUS_VOLUMES_MAX, GroupSpec
from cube.model.lifecycle import Desired, TaskState
from cube.model.outcome import Done, Outcome, Rejected, RejectReason
from cube.model.reasons import StopReason
from cube.model.security.app_names import names_in
from cube.model.security.apps import NameKind, owner_of
from cube.model.storage.operations import (
    ANONYMOUS_NAME,
    UNASSIGNED_MAX,
    Adopted,
    SetAsideCopy,
    SetAsideReason,
    VolumeData,
    id_from_seed,
)
from cube.model.storage.requests import OperationKind
from cube.model.storage.volumes import RelocateVolume, Volume, retired_id, volumes_of
from cube.model.task import Task
from cube.statemachine.actors import announce
from cube.statemachine.draft import Draft
from cube.statemachine.handlers import apps, projects, standbys, volumes
from cube.statemachine.handlers.failover_records import follow_series
from cube.statemachine.handlers.tasks import set_desired
from cube.statemachine.handlers.volume_copies import (
    keep_moved_copies,
    put_data,
    put_placeholder,
    set_aside,
)
from cube.statemachine.handlers.volume_operations import replace_tasks, revive_slots


def change(draft: Draft, body: ReportVolumes | AdoptVolume | RelocateVolume) -> Outcome:
    if isinstance(body, RelocateVolume):
        return _start_afresh(draft, body) or volumes.relocate(draft, body)
    if draft.node(body.node_id) is None:
        return Rejected(RejectReason.NOT_FOUND, f"there is no node {body.node_id}")
    if isinstance(body, AdoptVolume):
        return _adopt(draft, body)
    for seen in body.seen:
        _note_contents(draft, body.node_id, seen)
        _note_left_behind(draft, body.node_id, seen)
    for written in body.written:
        task = draft.task(written.task_id)
        if task is not None and task.node_id == body.node_id and may_keep_data(draft.base, task):
            _keep(draft, task, written)
    changes = [_note_mounts(draft, body.node_id, mounted) for mounted in body.mounted]
    return Done(changed=any(changes) or draft.storage is not draft.base.storage)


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
    is_back = before.missing_since_ms and not after.missing_since_ms
    is_emptied = after.emptied_at_ms != before.emptied_at_ms
    if is_back or after.may_be_empty != before.may_be_empty or is_emptied:
        is_spool = not is_back and projects.is_spool(draft, after)
        standbys.keep_last_copies(draft, after, spares_standby=is_spool)
        revive_slots(draft, set_or_alone(state, node_id, seen.name), StopReason.VOLUME_RESTORED)
    else:
        put_data(draft, after)
    if not set(before.databases) <= set(after.databases):
        _note_conversion(draft, node_id, seen.name)
    if before.databases != after.databases:
        for record in set_or_alone(state, node_id, seen.name).records:
            projects.find_databases(draft, record.job_id)
    if before.missing_since_ms != after.missing_since_ms:
        kind = "volume_missing" if after.missing_since_ms else "volume_found"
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
        put_data(draft, msgspec.structs.replace(data, timeline=data.timeline and f"{draft.index}"))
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
    if body.to or not old.missing_since_ms or not is_used:
        return None
    if any(operation.uses(body.node_id, body.name) for operation in draft.storage.active()):
        why = f"volume {body.name} is being copied; wait, or run `cube volume cancel {body.name}`"
        return Rejected(RejectReason.REFUSED, why)
    keep_moved_copies(draft, body.name)
    _set_aside(draft, old)
    standbys.set_copy_aside(draft, body.node_id, body.name)
    put_placeholder(draft, body.node_id, body.name, f"{draft.index}")
    follow_series(draft, old)
    replace_tasks(draft, volume_set, StopReason.VOLUME_RESTORED)
    return Done()


def _keep(draft: Draft, task: Task, written: WrittenVolume) -> None:
    """Make the volume part of the task's slot, or set it aside if the slot has moved on."""
    job = draft.base.jobs[task.job_id]
    group = draft.base.group_of(task)
    assert group is not None, "checked by may_keep_data"
    is_known = draft.storage.is_adopted(written.engine_name, task.node_id)
    if is_known or not _is_valid(written) or not keeps_volume_at(group, written.target):
        return
    if is_scratch(group, written.target):
        return
    records = [one for one in draft.volumes_under(job.id) if one.group == task.group]
    slot = task.slot
    if job.spec.is_everywhere(group):  # its slots change nodes, so number the nodes instead
        slots = {one.node_id: one.slot for one in records}
        slot = slots.get(task.node_id, max(slots.values(), default=-1) + 1)
    kept = [
        one
        for one in records
        if one.slot == slot and one.target and keeps_volume_at(group, one.target)
    ]
    peers = [one for one in draft.tasks_of_group(job.id, task.group) if one.slot == task.slot]
    others = [other for other in peers if other.id != task.id and not other.ended]
    is_younger = any(other.fence < task.fence for other in others)
    if is_younger and task.live:
        return  # the task that it replaces may still write; the node reports again after its end
    is_doubtful = _may_be_refused(draft, job, group, task)
    if is_doubtful and task.live:
        return
    record = _new_record(draft, task.node_id, job.name, task.group, slot, written)
    same_path = [one for one in kept if one.target == written.target]
    declared = (draft.volume(job.id, *one) for one in volumes.sticky(job, task.group, group, slot))
    is_elsewhere = any(one and one.node_id != task.node_id for one in (*kept, *declared))
    is_past = task.state is TaskState.LOST or task.released
    was_replaced = is_past and any(one.fence > task.fence for one in peers)
    is_left = was_replaced or is_doubtful or task.stop_reason in _LEFT_BEHIND
    if same_path or is_elsewhere or is_younger or is_left:
        name = same_path[0].name if same_path else record.name
        _set_aside(draft, _adopted(draft, task.node_id, name, written.engine_name))
        if task.live:  # its later writes would be set aside too; its successor gets the slot's data
            set_desired(draft, task, Desired.STOP, StopReason.VOLUME_MOVED)
    elif len(kept) < ANONYMOUS_VOLUMES_MAX:
        _put(draft, msgspec.structs.replace(record, job_id=job.id), written.engine_name)
        for other in others:  # it was started without this data
            set_desired(draft, other, Desired.STOP, StopReason.VOLUME_MOVED)
        draft.put_job(job, "volume_kept")


def _may_be_refused(draft: Draft, job: Job, group: GroupSpec, task: Task) -> bool:
    """Return True if the task belongs to a database update that is unchecked or was rolled back.

    PostgreSQL 18 starts a new database in an anonymous volume. If the slot kept that volume, the
    earlier database could have no standby after the rollback.
    """
    names = (name for name in volumes_of(group) if asks_for_stream(job, name))
    found = (draft.storage.standby_of(task.node_id, name) for name in names)
    return any(one and one.stream and one.stream.database for one in found) and any(
        one.rolls_back == task.version
        or (one.version == task.version and one.is_open and one.may_go_back)
        for one in job.deployments
    )


# The slot has carried on with other data, which what such a task wrote no longer matches.
_LEFT_BEHIND = (
    StopReason.REPLACED,
    StopReason.VOLUME_MOVED,
    StopReason.VOLUME_RESTORED,
    StopReason.VOLUME_FAILED_OVER,
)


def _is_valid(volume: WrittenVolume | AdoptVolume) -> bool:
    target = volume.target
    is_path = target.startswith("/") and target.isprintable() and len(target) <= TARGET_CHARS_MAX
    return is_path and ANONYMOUS_NAME.fullmatch(volume.engine_name) is not None


def _new_record(
    draft: Draft, node_id: NodeId, job: str, group: str, slot: int, of: WrittenVolume | AdoptVolume
) -> Volume:
    """Return a retired record for an anonymous volume, with a name that nothing else uses.

    An image chooses its paths, and must not be able to reach another volume by its name.
    """
    name = anonymous_name(job, group, slot, of.target)
    key = NameKind.VOLUME.of(name)
    if (
        records_named(draft.base, name)
        or draft.storage.data_of(node_id, name).must_exist
        or any(key in names_in(other.spec) for other in draft.base.jobs.values())
        or not apps.may_name_volume(draft, job, name)
    ):
        name += f"-{id_from_seed(of.engine_name)}"
    return Volume(
        name=name,
        node_id=node_id,
        job_id=retired_id(job),
        job=job,
        group=group,
        slot=slot,
        created_at_ms=draft.now_ms,
        target=of.target,
    )


def _adopted(draft: Draft, node_id: NodeId, name: str, engine_name: str) -> VolumeData:
    series = f"{node_id}.{draft.index}"
    copy_id = Adopted(engine_name)
    return VolumeData(node_id=node_id, name=name, series=series, copy_id=copy_id, must_exist=True)


def _put(draft: Draft, record: Volume, engine_name: str) -> None:
    draft.put_volume(record)
    put_data(draft, _adopted(draft, record.node_id, record.name, engine_name))
    # Another node may have an unrecorded volume of this name, which an assignment would open.
    is_new = not owner_of(draft.apps, NameKind.VOLUME.of(record.name))
    apps.own_volume(draft, record.job, record.name, is_assigned=not is_new)


def _set_aside(draft: Draft, data: VolumeData) -> None:
    copy = SetAsideCopy(
        node_id=data.node_id,
        name=data.name,
        copy_id=data.copy_id,
        replaced_by=OperationKind.RESTORE,
        reason=SetAsideReason.MISSING if data.lost else SetAsideReason.STRAY,
        lost=data.lost,
        at_ms=draft.now_ms,
    )
    set_aside(draft, copy)
    announce(
        draft, "volume_set_aside", copy.reference, f"on {draft.base.name_of_node(data.node_id)}"
    )


def _adopt(draft: Draft, body: AdoptVolume) -> Outcome:
    engine_name = body.engine_name
    name = body.name or body.engine_name
    state = draft.base
    if state.storage.is_adopted(engine_name, body.node_id):
        return Done(changed=False)
    has_place = bool(body.job and body.group) and body.slot >= 0 and _is_valid(body)
    if is_copy_name(name) or (body.target and not has_place):
        return Rejected(RejectReason.INVALID, f"volume {name} cannot be adopted")
    if body.target:
        record = _new_record(draft, body.node_id, body.job, body.group, body.slot, body)
        _put(draft, record, engine_name)
        name = record.name
    elif state.storage.data_of(body.node_id, name).copy_id:
        node = state.name_of_node(body.node_id)
        return Rejected(
            RejectReason.REFUSED, f"node {node} already has a different volume named {name}"
        )
    elif len(unassigned_copies(state)) >= UNASSIGNED_MAX:
        return Rejected(
            RejectReason.LIMIT,
            f"too many volumes are not used by any job (the limit is {UNASSIGNED_MAX})",
        )
    else:
        put_data(draft, _adopted(draft, body.node_id, name, engine_name))
        # Otherwise the job's application would claim the name, and accept only a new volume.
        app = owner_of(draft.apps, NameKind.JOB.of(body.job))
        if app and apps.free_names(state, app, [NameKind.VOLUME.of(name)], body.job):
            apps.own_volume(draft, body.job, name, is_assigned=True)
        volumes.prune_copies(draft)
    announce(draft, "volume_adopted", name, f"on {state.name_of_node(body.node_id)}")
    return Done()
