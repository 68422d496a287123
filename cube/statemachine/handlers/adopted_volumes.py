"""Adopt Docker volumes that the cluster did not create: a task's anonymous ones, and Compose's.

See cube.data.specs.anonymous_volumes.
"""

from collections.abc import Sequence

import msgspec

from cube.data.specs.anonymous_volumes import (
    TARGET_CHARS_MAX,
    anonymous_name,
    holds_data_at,
    keeps_volume_at,
)
from cube.data.specs.plan import asks_for_stream
from cube.data.specs.project_files import is_copy_name
from cube.data.volumes.claims import records_named, unassigned_copies
from cube.model.cluster import Job
from cube.model.commands.storage import AdoptVolume, WrittenVolume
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
from cube.model.storage.volumes import Volume, retired_id, volumes_of
from cube.model.task import Task
from cube.statemachine.actors import announce
from cube.statemachine.draft import Draft
from cube.statemachine.handlers import apps, volumes
from cube.statemachine.handlers.tasks import set_desired
from cube.statemachine.handlers.volume_copies import put_data, set_aside


def keep_written(draft: Draft, task: Task, written: WrittenVolume) -> None:
    """Record an anonymous volume that a task has written to.

    It normally becomes part of the task's slot, which holds at most ANONYMOUS_VOLUMES_MAX. It is
    set aside if the slot has other data. Nothing is decided while an earlier task may still have
    such data, or while the update may be refused.
    """
    job = draft.base.jobs[task.job_id]
    group = draft.base.group_of(task)
    assert group is not None, "checked by may_keep_data"
    is_new = _is_valid(written) and not draft.storage.is_adopted(written.engine_name, task.node_id)
    if not (is_new and holds_data_at(group, written.target)):
        return
    of_slot = [one for one in draft.tasks_of_group(job.id, task.group) if one.slot == task.slot]
    unended = [other for other in of_slot if other.id != task.id and not other.ended]
    has_predecessor = any(other.fence < task.fence for other in unended)
    is_undecided = has_predecessor or _may_be_refused(draft, job, group, task)
    if is_undecided and task.live:
        return  # the node will report the volume again
    slot = _slot_of(draft, job, group, task)
    anonymous = _anonymous_volumes(draft, job, group, task.group, slot)
    declared = (draft.volume(job.id, *one) for one in volumes.sticky(job, task.group, group, slot))
    is_slot_elsewhere = any(one and one.node_id != task.node_id for one in (*anonymous, *declared))
    at_same_path = next((one for one in anonymous if one.target == written.target), None)
    record = _new_record(draft, task.node_id, job.name, task.group, slot, written)
    if at_same_path or is_slot_elsewhere or is_undecided or _was_left_behind(task, of_slot):
        name = (at_same_path or record).name
        set_data_aside(draft, _adopted(draft, task.node_id, name, written.engine_name))
        if task.live:  # its later writes would be set aside too; its successor gets the slot's data
            set_desired(draft, task, Desired.STOP, StopReason.VOLUME_MOVED)
    elif len(anonymous) < ANONYMOUS_VOLUMES_MAX:
        _record_adoption(draft, msgspec.structs.replace(record, job_id=job.id), written.engine_name)
        for other in unended:  # it was started without this data
            set_desired(draft, other, Desired.STOP, StopReason.VOLUME_MOVED)
        draft.put_job(job, "volume_kept")


def _anonymous_volumes(
    draft: Draft, job: Job, group: GroupSpec, name: str, slot: int
) -> list[Volume]:
    of_slot = (one for one in draft.volumes_under(job.id) if (one.group, one.slot) == (name, slot))
    return [one for one in of_slot if one.is_anonymous and keeps_volume_at(group, one.target)]


def _slot_of(draft: Draft, job: Job, group: GroupSpec, task: Task) -> int:
    """Return the slot in the task's records. A group that runs everywhere has one for each node."""
    if not job.spec.is_everywhere(group):
        return task.slot
    slots = {
        one.node_id: one.slot for one in draft.volumes_under(job.id) if one.group == task.group
    }
    return slots.get(task.node_id, max(slots.values(), default=-1) + 1)


def _was_left_behind(task: Task, of_slot: Sequence[Task]) -> bool:
    """Return True if the slot has carried on with other data than the task's."""
    is_past = task.state is TaskState.LOST or task.released
    has_successor = any(other.fence > task.fence for other in of_slot)
    return (is_past and has_successor) or task.stop_reason in _LEFT_BEHIND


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


def _record_adoption(draft: Draft, record: Volume, engine_name: str) -> None:
    draft.put_volume(record)
    put_data(draft, _adopted(draft, record.node_id, record.name, engine_name))
    # Assigning a new name would also give the application any other node's volume of that name.
    has_owner = bool(owner_of(draft.apps, NameKind.VOLUME.of(record.name)))
    apps.own_volume(draft, record.job, record.name, is_assigned=has_owner)


def set_data_aside(draft: Draft, data: VolumeData) -> None:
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


def adopt(draft: Draft, body: AdoptVolume) -> Outcome:
    """Make a Docker volume that Compose has left into a named volume, or a slot's anonymous one."""
    if draft.base.storage.is_adopted(body.engine_name, body.node_id):
        return Done(changed=False)
    name = body.name or body.engine_name
    has_slot = bool(body.job and body.group) and body.slot >= 0 and _is_valid(body)
    if is_copy_name(name) or (body.target and not has_slot):
        return Rejected(RejectReason.INVALID, f"volume {name} cannot be adopted")
    if body.target:
        record = _new_record(draft, body.node_id, body.job, body.group, body.slot, body)
        _record_adoption(draft, record, body.engine_name)
        name = record.name
    elif rejection := _adopt_named(draft, body, name):
        return rejection
    announce(draft, "volume_adopted", name, f"on {draft.base.name_of_node(body.node_id)}")
    return Done()


def _adopt_named(draft: Draft, body: AdoptVolume, name: str) -> Rejected | None:
    state = draft.base
    if state.storage.data_of(body.node_id, name).copy_id:
        why = f"node {state.name_of_node(body.node_id)} already has a different volume named {name}"
        return Rejected(RejectReason.REFUSED, why)
    if len(unassigned_copies(state)) >= UNASSIGNED_MAX:
        why = f"too many volumes are not used by any job (the limit is {UNASSIGNED_MAX})"
        return Rejected(RejectReason.LIMIT, why)
    put_data(draft, _adopted(draft, body.node_id, name, body.engine_name))
    # Otherwise the job's application would claim the name, and accept only a new volume.
    app = owner_of(draft.apps, NameKind.JOB.of(body.job))
    if app and apps.free_names(state, app, [NameKind.VOLUME.of(name)], body.job):
        apps.own_volume(draft, body.job, name, is_assigned=True)
    volumes.prune_copies(draft)
    return None
