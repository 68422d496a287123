"""Decide what a volume must hold, and when its data is missing. See DataState for the states.

Nobody can see who has deleted a file, so a spool that its task has drained looks like a database that
lost its data. If a task may have emptied the volume, it may therefore start again. The standby's copy
and the backups are kept, and the event is reported, unless it has become a routine.

A volume is *missing*, and no task starts with it, if it was deleted, was replaced by an empty one, or
was emptied while no task could write to it. So is an emptied database with a streaming standby.
"""

from collections.abc import Container

import msgspec
from msgspec.structs import replace

from cube.data.volumes.claims import records_named
from cube.data.volumes.task_volumes import anonymous_volumes_of, mounted_by, offered_volumes
from cube.model.cluster import ClusterState, Job
from cube.model.commands.storage import SeenVolume
from cube.model.ids import NodeId, TaskId
from cube.model.job import JobType
from cube.model.launch import LaunchCopy
from cube.model.lifecycle import TaskState
from cube.model.storage.operations import Contents, VolumeData
from cube.model.storage.volumes import is_host_directory, volumes_of, written_by
from cube.model.task import Task

ROUTINE_MS = 8 * 86_400_000  # a spool holds its files for less, even if it is emptied only weekly
_STOPPED = (0, 137, 143)  # the exit codes of a clean stop, SIGKILL and SIGTERM


def expected_contents(state: ClusterState, node_id: NodeId, name: str) -> Contents:
    """Return the least that the volume must hold for a task to start."""
    users = [
        (job, job.spec.groups[record.group])
        for record in records_named(state, name)
        if record.node_id == node_id
        and (job := state.jobs.get(record.job_id)) is not None
        and record.group in job.spec.groups
    ]
    is_disposable = bool(users) and all(group.disposable for _, group in users)
    if is_disposable or is_host_directory(name):
        return Contents.ABSENT
    data = state.storage.data_of(node_id, name)
    is_external = not data.copy_id and any(needs_existing(job, name) for job, _ in users)
    must_exist = data.must_exist or is_external or _has_copy(state, data)
    return max(data.contents, Contents.EMPTY if must_exist else Contents.ABSENT)


def needs_existing(job: Job, name: str) -> bool:
    """Return True for a compose file's external volume, which Docker Compose never creates."""
    options = job.spec.volumes.get(name)
    return options is not None and options.external and job.versions[-1].format == "compose"


def after_seeing(
    state: ClusterState, data: VolumeData, seen: SeenVolume, now_ms: int
) -> VolumeData:
    """Return a volume's record, updated with what its node has found in it."""
    has_too_little = seen.contents < expected_contents(state, data.node_id, data.name)
    data = replace(data, is_unchanged=seen.is_unchanged)
    if not has_too_little:
        return _after_finding(data, seen, max(data.contents, seen.contents), now_ms)
    is_same_volume = seen.contents is not Contents.ABSENT and data.identity in ("", seen.identity)
    if is_same_volume and seen.is_left_by_task:
        return _after_finding(after_emptying(data, now_ms), seen, seen.contents, now_ms)
    return replace(data, missing_since_ms=data.missing_since_ms or now_ms)


def _after_finding(
    data: VolumeData, seen: SeenVolume, contents: Contents, now_ms: int
) -> VolumeData:
    """Return the record of a volume that is not missing, and must hold `contents` from now on."""
    is_undated = contents is not Contents.ABSENT and not data.contents_at_ms
    if contents is not data.contents or is_undated:
        data = replace(data, contents=contents, contents_at_ms=now_ms)
    # A database's directory that is merely damaged or unreadable has not been converted.
    databases = seen.databases or data.databases
    return replace(data, missing_since_ms=0, identity=seen.identity, databases=databases)


def after_emptying(data: VolumeData, now_ms: int) -> VolumeData:
    """Return the record of a volume that its tasks have emptied.

    It is WIPED if this is the first time, and its data was older than ROUTINE_MS, or else a SPOOL.
    """
    was_long_filled = 0 < data.contents_at_ms < now_ms - ROUTINE_MS
    if data.may_be_empty and not was_long_filled:
        return data  # this is its routine, and is not reported
    is_wiped = was_long_filled and not data.may_be_empty
    return replace(data, may_be_empty=True, emptied_at_ms=now_ms, is_suspicious=is_wiped)


def has_unchecked_writer(
    state: ClusterState, data: VolumeData, started: Container[TaskId] = ()
) -> bool:
    """Return True if a task may have emptied the volume since its node last looked.

    A node looks before it reports the end of a task, but cannot do so for one that is lost.
    `started` holds the tasks whose start the state may not show yet.
    """
    if data.is_replicated:
        return False

    def has_run(task: Task) -> bool:
        # A start that is refused for lack of the data uses up an attempt too.
        has_restarted = task.attempt > 1 and not data.is_missing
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


def ending_explains_emptiness(state: ClusterState, data: VolumeData, ending: Ending) -> bool:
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
