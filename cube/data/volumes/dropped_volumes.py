"""Decide when a slot gives up an anonymous volume that nothing declares, and when it gets it back.

Only a node knows an image's VOLUMEs, so it reports which of them a task has mounted.

    mounted ──a new version's task does without it──► unmounted ──that version is stable──► dropped

An *unmounted* volume (Volume.unmounted_in) keeps its slot on the node, so that a failed update goes
back to its data. A *dropped* one has a retired record, and its data is kept.

The slot gets the volume back if the job declares it again or returns to an earlier image. If only a
new image declares it, a task gets it on the volume's node, and otherwise starts without it.
"""

from collections.abc import Container, Iterable

from msgspec.structs import replace

from cube.data.specs.anonymous_volumes import clean_path, holds_data_at, is_scratch
from cube.model.cluster import ClusterState, Job, JobVersion
from cube.model.job import GroupSpec
from cube.model.lifecycle import NodeStatus
from cube.model.storage.volumes import Volume, retired_id
from cube.model.task import Task


def dropped_volumes_of(state: ClusterState, task: Task) -> list[Volume]:
    """Return the slot's dropped volumes on the task's node, which it mounts if they are declared."""
    job = state.jobs.get(task.job_id)
    group = state.group_of(task)
    if job is None or group is None or not (retired := state.volumes.get(retired_id(job.name))):
        return []
    is_everywhere = job.spec.is_everywhere(group)

    def is_of_slot(record: Volume) -> bool:
        is_own = record.node_id == task.node_id if is_everywhere else record.slot == task.slot
        return record.group == task.group and is_own

    current = filter(is_of_slot, state.volumes.get(job.volumes_id, {}).values())
    taken_paths = {record.target for record in current}
    dropped = [
        record
        for record in filter(is_of_slot, retired.values())
        if record.is_dropped and record.node_id == task.node_id
        if record.target not in taken_paths and _may_mount(state, group, record)
    ]
    dropped.sort(key=lambda record: (record.created_at_ms, record.key))
    newest_by_path = {record.target: record for record in dropped}
    return list(newest_by_path.values())


def _may_mount(state: ClusterState, group: GroupSpec, record: Volume) -> bool:
    is_missing = state.storage.data_of(record.node_id, record.name).is_missing
    return holds_data_at(group, record.target) and not is_missing


def after_mounting(
    state: ClusterState, task: Task, records: Iterable[Volume], targets: Container[str]
) -> list[tuple[Volume, Volume]]:
    """Return the records that change because the task has volumes at `targets`, as (old, new)."""
    job = state.jobs[task.job_id]
    group = state.group_of(task)
    if group is None or not task.live:
        return []
    changes = []
    for record in records:
        if record.target in targets and not is_scratch(group, record.target):
            after = replace(record, job_id=job.id, unmounted_in=0, is_dropped=False)
        elif record.is_dropped:
            continue
        else:
            after = replace(record, unmounted_in=task.version)
        if after != record:
            changes.append((record, after))
    return changes


def is_due_to_drop(job: Job, record: Volume) -> bool:
    """Return True if the job's newest version has proved to work without the volume."""
    return record.unmounted_in == job.version and job.versions[-1].stable


def is_due_back(state: ClusterState, job: Job, record: Volume) -> bool:
    """Return True if the job's newest version is known to want a dropped volume, and can reach it.

    Otherwise the slot starts without the volume, as it would under Docker Compose.
    """
    group = job.spec.groups.get(record.group)
    node = state.nodes.get(record.node_id)
    if group is None or node is None or not _may_mount(state, group, record):
        return False
    takes_tasks = node.eligible and node.status in (NodeStatus.READY, NodeStatus.SUSPECT)
    has_slot_moved = not job.spec.is_everywhere(group) and any(
        (other.group, other.slot) == (record.group, record.slot) and other.node_id != node.id
        for other in state.volumes.get(job.id, {}).values()
    )
    is_declared = record.target in map(clean_path, group.docker.volumes)
    return takes_tasks and not has_slot_moved and (is_declared or _has_earlier_image(job, record))


def _has_earlier_image(job: Job, record: Volume) -> bool:
    """Return True if the job has gone back to an image from before the volume was dropped."""

    def image_in(entry: JobVersion) -> tuple[str, str]:
        group = entry.spec.groups.get(record.group)
        image = "" if group is None else group.image
        return image, entry.digests[image] if image in entry.pinned else ""

    earlier = {image_in(entry) for entry in job.versions if entry.version < record.unmounted_in}
    dropping = {image_in(entry) for entry in job.versions if entry.version == record.unmounted_in}
    return bool(dropping) and image_in(job.versions[-1]) in earlier - dropping
