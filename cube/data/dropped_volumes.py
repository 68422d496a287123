"""Decide when a slot gives up an anonymous volume that nothing declares, and when it gets it back.

Only a node knows an image's VOLUMEs. Its driver leaves out the volumes that neither the image nor the
job declares, and it reports what the task has mounted. The slot stays on the node until that version
is stable, so a failed update goes back to its data. The volume is then *dropped*: its record is
retired, and its data is kept.

The slot gets the volume back if the job declares it again or returns to an earlier image. If only a
new image declares it, a task gets it on the volume's node, and otherwise starts without it.
"""

from __future__ import annotations

from collections.abc import Container, Iterable

from msgspec.structs import replace

from cube.data.anonymous_volumes import clean_path, is_scratch, keeps_volume_at
from cube.data.plan import asks_for_stream, streamed_volume
from cube.model.cluster import ClusterState, Job, JobVersion
from cube.model.job import GroupSpec
from cube.model.lifecycle import NodeStatus
from cube.model.storage.volumes import Volume, retired_id, shared_by, volumes_of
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

    own = state.volumes.get(job.volumes_id, {}).values()
    taken = {record.target for record in own if is_of_slot(record)}
    by_target = {
        record.target: record
        for record in sorted(
            retired.values(), key=lambda record: (record.created_at_ms, record.key)
        )
        if record.is_dropped and is_of_slot(record) and record.node_id == task.node_id
        if record.target not in taken and _may_mount(state, group, record)
    }
    return list(by_target.values())


def _may_mount(state: ClusterState, group: GroupSpec, record: Volume) -> bool:
    is_data = keeps_volume_at(group, record.target) and not is_scratch(group, record.target)
    return is_data and not state.storage.missing(record.node_id, [record.name])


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
        else:
            after = record if record.is_dropped else replace(record, unmounted_in=task.version)
        if after != record:
            changes.append((record, after))
    return changes


def is_due_to_drop(job: Job, record: Volume) -> bool:
    """Return True if the job's newest version has proved to work without the volume."""
    return record.unmounted_in == job.version and job.versions[-1].stable


def replaced_volumes(job: Job, records: Iterable[Volume]) -> list[Volume]:
    """Return the job's records of the named volumes that its groups have exchanged for others.

    They are retired once the newest version is stable, so that they leave their slots' sets.
    """
    own = [record for record in records if not record.target]
    replaced = [record for record in own if _is_replaced(job, record)]
    names = {record.name for record in replaced}
    names -= {name for group in job.spec.groups.values() for name in shared_by(group)}
    return replaced + [record for record in own if record.is_for_all and record.name in names]


def _is_replaced(job: Job, record: Volume) -> bool:
    group = job.spec.groups.get(record.group)
    mounted = set(volumes_of(group)) if group else set[str]()
    if record.is_for_all or record.name in mounted:
        return False
    if asks_for_stream(job, record.name) or streamed_volume(job, record.group):
        return True  # the record would tie a project's database to other volumes
    if not mounted:
        return False
    # A rollback needs the volumes of its version on one node, so those keep moving together.
    earlier = filter(None, (entry.spec.groups.get(record.group) for entry in job.versions))
    return all(mounted.isdisjoint(one) for one in map(volumes_of, earlier) if record.name in one)


def is_being_given_up(state: ClusterState, record: Volume) -> bool:
    """Return True if the volume will leave its slot when the deployment in progress succeeds."""
    job = state.jobs.get(record.job_id)
    if not (job and job.deployment and job.deployment.is_open):
        return False
    return record.unmounted_in == job.version if record.target else _is_replaced(job, record)


def is_due_back(state: ClusterState, job: Job, record: Volume) -> bool:
    """Return True if the job's newest version is known to want a dropped volume, and can reach it.

    Otherwise the slot starts without the volume, as it would under Docker Compose.
    """
    group = job.spec.groups.get(record.group)
    node = state.nodes.get(record.node_id)
    if group is None or node is None or not _may_mount(state, group, record):
        return False
    is_open = node.eligible and node.status in (NodeStatus.READY, NodeStatus.SUSPECT)
    is_apart = not job.spec.is_everywhere(group) and any(
        (other.group, other.slot) == (record.group, record.slot) and other.node_id != node.id
        for other in state.volumes.get(job.id, {}).values()
    )
    is_declared = record.target in map(clean_path, group.docker.volumes)
    return is_open and not is_apart and (is_declared or _has_earlier_image(job, record))


def _has_earlier_image(job: Job, record: Volume) -> bool:
    """Return True if the job has gone back to an image from before the volume was dropped."""

    def image_in(entry: JobVersion) -> tuple[str, str]:
        group = entry.spec.groups.get(record.group)
        image = "" if group is None else group.image
        return image, entry.digests[image] if image in entry.pinned else ""

    earlier = {image_in(entry) for entry in job.versions if entry.version < record.unmounted_in}
    dropping = {image_in(entry) for entry in job.versions if entry.version == record.unmounted_in}
    return bool(dropping) and image_in(job.versions[-1]) in earlier - dropping
