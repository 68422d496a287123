"""Decide which volumes a task mounts, what they must hold, and when their data is missing.

Cube never starts a task on empty storage where data is known or expected. A volume that a task has
emptied looks like one that lost its data, so it counts as missing until the task has filled it
again, or has kept running for EMPTY_RUN_MS.
"""

from __future__ import annotations

from collections.abc import Mapping

import msgspec

from cube.model.cluster import ClusterState, Job
from cube.model.derived import once_per_change
from cube.model.ids import JobId, NodeId, TaskId
from cube.model.job import DriverName, GroupSpec, JobType
from cube.model.launch import LaunchCopy
from cube.model.lifecycle import PARTITIONED
from cube.model.network.ingress import INGRESS_JOB
from cube.model.reasons import StopReason
from cube.model.storage.anonymous import keeps_volume_at
from cube.model.storage.operations import Contents, VolumeData
from cube.model.storage.volumes import Volume, volumes_of
from cube.model.task import Task
from cube.model.volume_claims import records_named

EMPTY_RUN_MS = 600_000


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
    if job is None or not by_slot or (group := job.group_of(task)) is None:
        return []
    return [
        record
        for slot in (sorted(by_slot) if job.spec.is_everywhere(group) else [task.slot])
        for record in anonymous_volumes(state, job, task.group, group, slot)
        if record.node_id == task.node_id
    ]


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
    """Return the names of all of the task's volumes, including the anonymous ones."""
    group = state.group_of(task)
    declared = () if group is None else volumes_of(group)
    return (*declared, *(record.name for record in anonymous_volumes_of(state, task)))


def may_keep_data(state: ClusterState, task: Task) -> bool:
    """Return True if what the task writes to anonymous volumes outlives it.

    Batch and cron jobs and one-off commands keep nothing, like `docker compose run --rm`.
    """
    job, group = state.jobs.get(task.job_id), state.group_of(task)
    if job is None or group is None or job.deleted or job.name == INGRESS_JOB:
        return False
    return job.spec.type in (JobType.SERVICE, JobType.SYSTEM) and not group.disposable


def resumed_by(state: ClusterState, task: Task) -> TaskId:
    """Return the stopped task on the same node that this one carries on from, or ""."""
    if not task.placed_reason or not may_keep_data(state, task):
        return TaskId("")
    slot = task.job_id, task.group, task.slot
    earlier = [
        other
        for other in state.tasks_of_node(task.node_id)
        if (other.job_id, other.group, other.slot) == slot and other.fence < task.fence
    ]
    last = max(earlier, key=lambda other: other.fence, default=None)
    if last is None or not is_resumable(state.jobs[task.job_id], last, task.version):
        return TaskId("")
    return last.id


def is_resumable(job: Job, task: Task, version: int) -> bool:
    """Return True if the slot's next task should get the files in this ended task's container."""
    was_paused = (
        task.stop_reason is StopReason.JOB_STOPPED
        or task.reason == PARTITIONED
        or job.was_restarted(task.version, version)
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
    data, standby = state.storage.data_of(node_id, name), state.storage.standby_of(node_id, name)
    copy = None if standby is None else standby.copy
    must_exist = (
        data.must_exist
        or data.backup is not None
        or (copy is not None and copy.size_bytes > 0 and name in copy.names)
        or (not data.copy_id and any(needs_existing(job, name) for job, _ in users))
    )
    return max(data.contents, Contents.EMPTY if must_exist else Contents.ABSENT)


def needs_existing(job: Job, name: str) -> bool:
    """Return True for a compose file's external volume, which Docker Compose never creates."""
    options = job.spec.volumes.get(name)
    return options is not None and options.external and job.versions[-1].format == "compose"


def after_seeing(state: ClusterState, data: VolumeData, found: Contents, now_ms: int) -> VolumeData:
    """Return a volume's record, updated with what its node has found in it."""
    is_missing = found < expected_contents(state, data.node_id, data.name)
    since_ms, may_be_empty = data.missing_since_ms, data.may_be_empty
    if since_ms and found is not Contents.ABSENT and _has_survivor(state, data):
        is_missing = is_missing and now_ms < since_ms + EMPTY_RUN_MS
        may_be_empty = not is_missing
    return msgspec.structs.replace(
        data,
        contents=Contents.EMPTY if may_be_empty else max(data.contents, found),
        missing_since_ms=(since_ms or now_ms) if is_missing else 0,
        may_be_empty=may_be_empty,
    )


def _has_survivor(state: ClusterState, data: VolumeData) -> bool:
    """Return True if a task has been serving ever since the volume's data went missing."""
    return any(
        task.serving
        and task.started_at_ms <= data.missing_since_ms
        and data.name in mounted_by(state, task)
        for task in state.tasks_of_node(data.node_id)
    )


def launch_copies(state: ClusterState, task: Task) -> dict[str, LaunchCopy]:
    """Return the Docker volumes to mount, except for those that the engine may simply create."""
    targets = {record.name: record.target for record in anonymous_volumes_of(state, task)}
    copies = {}
    for name in mounted_by(state, task):
        data = state.storage.data_of(task.node_id, name)
        expected = expected_contents(state, task.node_id, name)
        must_exist = data.must_exist and expected is not Contents.ABSENT
        copy = LaunchCopy(data.engine_name, must_exist, expected, targets.get(name, ""))
        if copy != LaunchCopy(name):
            copies[name] = copy
    return copies
