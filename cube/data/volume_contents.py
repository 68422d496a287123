"""Decide which volumes a task mounts, what they must hold, and when their data is missing.

Nobody can see who has deleted a file, so a spool that its task has drained looks like a database that
lost its data. If a task may have emptied the volume, it may therefore start again. The standby's copy
and the backups are kept, and the event is reported, unless it has become a routine.

A volume is *missing*, and no task starts with it, if it was deleted, was replaced by an empty one, or
was emptied while no task could write to it. So is an emptied database with a streaming standby.
"""

from __future__ import annotations

from collections.abc import Container, Mapping

import msgspec

from cube.data.anonymous_volumes import keeps_volume_at
from cube.data.dropped_volumes import dropped_volumes_of
from cube.data.volume_claims import records_named
from cube.model.cluster import ClusterState, Job
from cube.model.commands.storage import SeenVolume
from cube.model.derived import once_per_change
from cube.model.ids import JobId, NodeId, TaskId
from cube.model.job import DriverName, GroupSpec, JobType
from cube.model.launch import LaunchCopy
from cube.model.lifecycle import PARTITIONED, TaskState
from cube.model.network.ingress import INGRESS_JOB
from cube.model.reasons import StopReason
from cube.model.storage.operations import Contents, VolumeData
from cube.model.storage.volumes import Volume, volumes_of, written_by
from cube.model.task import Task

ROUTINE_MS = 8 * 86_400_000  # a spool holds its files for less, even if it is emptied only weekly
_STOPPED = (0, 137, 143)  # the exit codes of a clean stop, SIGKILL and SIGTERM


def anonymous_volumes(
    state: ClusterState, job: Job, name: str, group: GroupSpec, slot: int
) -> list[Volume]:
    """Return the anonymous volumes that a task of `group` mounts in this slot."""
    found = _anonymous_by_slot(state.volumes).get((job.volumes_id, name), {}).get(slot, ())
    return [record for record in found if keeps_volume_at(group, record.target)]


def anonymous_volumes_of(state: ClusterState, task: Task) -> list[Volume]:
    """Return the anonymous volumes that the task mounts.

    In a group that runs on every node, they belong to the node instead of the slot.
    """
    job = state.jobs.get(task.job_id)
    by_slot = job and _anonymous_by_slot(state.volumes).get((job.volumes_id, task.group))
    if job is None or not by_slot or task.is_standby or (group := job.group_of(task)) is None:
        return []
    # An earlier job of this name may have left several slots' volumes on the node. The lowest wins.
    by_target = {
        record.target: record
        for slot in (sorted(by_slot)[::-1] if job.spec.is_everywhere(group) else [task.slot])
        for record in anonymous_volumes(state, job, task.group, group, slot)
        if record.node_id == task.node_id
    }
    return list(by_target.values())


@once_per_change
def _anonymous_by_slot(
    volumes: Mapping[JobId, Mapping[str, Volume]],
) -> dict[tuple[JobId, str], dict[int, list[Volume]]]:
    index: dict[tuple[JobId, str], dict[int, list[Volume]]] = {}
    records = (one for of_job in volumes.values() for one in of_job.values() if one.target)
    for record in sorted(records, key=lambda one: one.name):
        index.setdefault((record.job_id, record.group), {}).setdefault(record.slot, []).append(
            record
        )
    return index


def mounted_by(state: ClusterState, task: Task) -> tuple[str, ...]:
    """Return the names of all of the task's volumes, including the anonymous ones.

    A standby's task has none, because it mounts only the standby's copy.
    """
    group = None if task.is_standby else state.group_of(task)
    declared = () if group is None else volumes_of(group)
    return (*declared, *(record.name for record in anonymous_volumes_of(state, task)))


def may_keep_data(state: ClusterState, task: Task) -> bool:
    """Return True if what the task writes to anonymous volumes outlives it.

    Batch and cron jobs and one-off commands keep nothing, like `docker compose run --rm`.
    """
    job = state.jobs.get(task.job_id)
    group = state.group_of(task)
    if job is None or group is None or job.deleted or job.name == INGRESS_JOB:
        return False
    return job.spec.type in (JobType.SERVICE, JobType.SYSTEM) and not group.disposable


def offered_volumes(state: ClusterState, task: Task) -> list[Volume]:
    """Return the dropped volumes that the task gets if its image declares them."""
    return dropped_volumes_of(state, task) if may_keep_data(state, task) else []


def preceded_by(state: ClusterState, task: Task) -> TaskId:
    """Return the slot's previous task on the same node if it has ended, or else ""."""
    if not task.placed_reason or not may_keep_data(state, task):
        return TaskId("")
    slot = task.job_id, task.group, task.slot
    earlier = [
        other
        for other in state.tasks_of_node(task.node_id)
        if (other.job_id, other.group, other.slot) == slot and other.fence < task.fence
        if other.state is not TaskState.REJECTED  # it never had a container
    ]
    last = max(earlier, key=lambda other: other.fence, default=None)
    return last.id if last is not None and last.ended else TaskId("")


def resumed_by(state: ClusterState, task: Task) -> TaskId:
    """Return the stopped task on the same node that this one carries on from, or ""."""
    last = state.tasks.get(preceded_by(state, task))
    if last is None or not is_resumable(state.jobs[task.job_id], last, task.version):
        return TaskId("")
    return last.id


def is_resumable(job: Job, task: Task, version: int) -> bool:
    """Return True if the slot's next task should get the files in this ended task's container."""
    was_paused = (
        task.stop_reason is StopReason.JOB_STOPPED
        or task.reason == PARTITIONED
        or job.was_restarted(task.group, task.version, version)
    )
    has_container = task.driver == DriverName.DOCKER and (bool(task.handle) or task.attempt > 1)
    is_alike = job.same_but_restarted(task.group, task.version, version)
    return task.ended and was_paused and has_container and is_alike


def expected_contents(state: ClusterState, node_id: NodeId, name: str) -> Contents:
    """Return the least that the volume must hold for a task to start."""
    users = [
        (job, job.spec.groups[record.group])
        for record in records_named(state, name)
        if record.node_id == node_id
        and (job := state.jobs.get(record.job_id)) is not None
        and record.group in job.spec.groups
    ]
    if name.startswith("/") or (users and all(group.disposable for _, group in users)):
        return Contents.ABSENT
    data = state.storage.data_of(node_id, name)
    must_exist = (
        data.must_exist
        or _has_copy(state, data)
        or (not data.copy_id and any(needs_existing(job, name) for job, _ in users))
    )
    return max(data.contents, Contents.EMPTY if must_exist else Contents.ABSENT)


def needs_existing(job: Job, name: str) -> bool:
    """Return True for a compose file's external volume, which Docker Compose never creates."""
    options = job.spec.volumes.get(name)
    return options is not None and options.external and job.versions[-1].format == "compose"


def unrecorded_volumes(state: ClusterState, node_id: NodeId) -> set[str]:
    """Return the node's volumes that have no record, because their group runs on every node."""
    return {
        name
        for task in state.tasks_of_node(node_id)
        if may_keep_data(state, task)
        and (group := state.group_of(task)) is not None
        and state.jobs[task.job_id].spec.is_everywhere(group)
        for name in volumes_of(group)
        if not name.startswith("/")
    }


def after_seeing(
    state: ClusterState, data: VolumeData, seen: SeenVolume, now_ms: int
) -> VolumeData:
    """Return a volume's record, updated with what its node has found in it."""
    is_missing = seen.contents < expected_contents(state, data.node_id, data.name)
    data = msgspec.structs.replace(data, is_unchanged=seen.is_unchanged)
    contents = max(data.contents, seen.contents)
    if is_missing:
        is_same = seen.contents is not Contents.ABSENT and data.identity in ("", seen.identity)
        if not (is_same and seen.is_left_by_task):
            return msgspec.structs.replace(data, missing_since_ms=data.missing_since_ms or now_ms)
        data = after_emptying(data, now_ms)
        contents = seen.contents
    if contents is not data.contents or (contents and not data.contents_at_ms):
        data = msgspec.structs.replace(data, contents=contents, contents_at_ms=now_ms)
    if seen.databases:  # a directory that is merely damaged or unreadable has not been converted
        data = msgspec.structs.replace(data, databases=seen.databases)
    return msgspec.structs.replace(data, missing_since_ms=0, identity=seen.identity)


def after_emptying(data: VolumeData, now_ms: int) -> VolumeData:
    """Return the record of a volume that its tasks have emptied. A routine changes nothing."""
    was_long_filled = 0 < data.contents_at_ms < now_ms - ROUTINE_MS
    if data.may_be_empty and not was_long_filled:
        return data
    is_suspicious = was_long_filled and not data.may_be_empty
    return msgspec.structs.replace(
        data, may_be_empty=True, emptied_at_ms=now_ms, is_suspicious=is_suspicious
    )


def may_be_emptying(state: ClusterState, data: VolumeData, started: Container[TaskId] = ()) -> bool:
    """Return True if a task may have emptied the volume since its node last looked.

    A node looks before it reports the end of a task, but cannot do so for one that is lost.
    `started` holds the tasks whose start the state may not show yet.
    """
    if data.is_replicated:
        return False

    def has_run(task: Task) -> bool:
        # A start that is refused for lack of the data uses up an attempt too.
        has_restarted = task.attempt > 1 and not data.missing_since_ms
        return bool(task.started_at_ms) or task.id in started or has_restarted

    writers = [
        task
        for task in sorted(state.tasks_of_node(data.node_id), key=lambda task: task.fence)
        if has_run(task) and _writes_to(state, task, data.name)
    ]
    newest = {(task.job_id, task.group, task.slot): task for task in writers}
    is_lost = any(task.state is TaskState.LOST for task in newest.values())
    return is_lost or not all(task.ended for task in writers)


class Ending(msgspec.Struct, frozen=True):
    """The end of an attempt that the state does not show yet.

    If the node has stopped it, `intact` names the volumes that had their data just before.
    """

    task: Task
    exit_code: int | None
    intact: frozenset[str] = frozenset()


def may_have_emptied(state: ClusterState, data: VolumeData, ending: Ending) -> bool:
    """Return True if the way in which an attempt ended shows that the volume may be empty."""
    task = ending.task
    if task.ended or not _writes_to(state, task, data.name):
        return False
    if _runs_to_completion(state, task):
        return ending.exit_code == 0
    return data.name in ending.intact and ending.exit_code in _STOPPED


def _has_copy(state: ClusterState, data: VolumeData) -> bool:
    standby = state.storage.standby_of(data.node_id, data.name)
    copy = None if standby is None else standby.copy
    has_standby = copy is not None and copy.size_bytes > 0 and data.name in copy.names
    return has_standby or data.backup is not None


def _writes_to(state: ClusterState, task: Task, name: str) -> bool:
    group = state.group_of(task)
    anonymous = (record.name for record in anonymous_volumes_of(state, task))
    return group is not None and (name in written_by(group) or name in anonymous)


def _runs_to_completion(state: ClusterState, task: Task) -> bool:
    group = state.group_of(task)
    is_service = state.jobs[task.job_id].spec.type in (JobType.SERVICE, JobType.SYSTEM)
    return not is_service or bool(task.one_off) or (group is not None and group.one_shot)


def launch_copies(state: ClusterState, task: Task) -> dict[str, LaunchCopy]:
    """Return the Docker volumes to mount, except for those that the engine may simply create."""
    job = state.jobs.get(task.job_id)
    group = state.group_of(task)
    if group and task.is_upgrade:
        current = (state.storage.data_of(task.node_id, name) for name in volumes_of(group))
        return {data.name: LaunchCopy(data.engine_name) for data in current if data.copy_id}
    if job and group and job.one_off and job.one_off.standby_volume:
        copy = LaunchCopy(job.one_off.standby_volume, must_exist=True, expected=Contents.EMPTY)
        return dict.fromkeys(volumes_of(group), copy)
    anonymous = (*anonymous_volumes_of(state, task), *offered_volumes(state, task))
    targets = {record.name: record.target for record in anonymous}
    copies = {}
    for name in (*mounted_by(state, task), *targets):
        data = state.storage.data_of(task.node_id, name)
        expected = expected_contents(state, task.node_id, name)
        must_exist = data.must_exist and expected is not Contents.ABSENT
        copy = LaunchCopy(data.engine_name, must_exist, expected, targets.get(name, ""))
        if copy != LaunchCopy(name):
            copies[name] = copy
    return copies
