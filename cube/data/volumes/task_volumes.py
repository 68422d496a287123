"""Find the volumes that a task mounts, and the earlier task whose files it takes over."""

from collections.abc import Mapping

from cube.data.specs.anonymous_volumes import keeps_volume_at
from cube.data.volumes.dropped_volumes import dropped_volumes_of
from cube.model.cluster import ClusterState, Job
from cube.model.derived import once_per_change
from cube.model.ids import JobId, NodeId, TaskId
from cube.model.job import DriverName, GroupSpec, JobType
from cube.model.lifecycle import PARTITIONED, TaskState
from cube.model.network.ingress import INGRESS_JOB
from cube.model.reasons import StopReason
from cube.model.storage.copy_names import is_test_copy
from cube.model.storage.volumes import Volume, is_host_directory, volumes_of
from cube.model.task import Task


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
    if job is None or task.is_standby:
        return []
    by_slot = _anonymous_by_slot(state.volumes).get((job.volumes_id, task.group))
    if not by_slot or (group := job.group_of(task)) is None:
        return []
    # An earlier job of this name may have left several slots' volumes on the node. The lowest wins.
    slots = sorted(by_slot, reverse=True) if job.spec.is_everywhere(group) else [task.slot]
    by_target = {
        record.target: record
        for slot in slots
        for record in anonymous_volumes(state, job, task.group, group, slot)
        if record.node_id == task.node_id
    }
    return list(by_target.values())


@once_per_change
def _anonymous_by_slot(
    volumes: Mapping[JobId, Mapping[str, Volume]],
) -> dict[tuple[JobId, str], dict[int, list[Volume]]]:
    index: dict[tuple[JobId, str], dict[int, list[Volume]]] = {}
    records = (one for of_job in volumes.values() for one in of_job.values() if one.is_anonymous)
    for record in sorted(records, key=lambda one: one.name):
        by_slot = index.setdefault((record.job_id, record.group), {})
        by_slot.setdefault(record.slot, []).append(record)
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
    if is_test_copy(job.name):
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


def unrecorded_volumes(state: ClusterState, node_id: NodeId) -> set[str]:
    """Return the node's volumes that have no record, because their group runs on every node."""
    return {
        name
        for task in state.tasks_of_node(node_id)
        if may_keep_data(state, task)
        and (group := state.group_of(task)) is not None
        and state.jobs[task.job_id].spec.is_everywhere(group)
        for name in volumes_of(group)
        if not is_host_directory(name)
    }
