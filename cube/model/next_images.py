"""Decide which running tasks wait for the image of their replacement to be pulled.

Most updates replace a task on its own node. That node pulls the new image as soon as it sees the
update, and the scheduler stops none of the job's serving tasks for the update until all of those
pulls have succeeded. If the replacement will run on another node or belongs to another group, the
scheduler chooses the node and requests the pull when the task's turn comes. Both the request and
the result are kept in `Task.next_image`.

The node is asked even if the image is unchanged, because it may have been removed. The same step
checks that no other program has the new task's fixed ports.

Secrets and configs need no such step, because they are part of the state, which every node has.
"""

from typing import NamedTuple

from cube.model.cluster import ClusterState, Job
from cube.model.diagnostics.refusals import LOW_DISK, PORT_TAKEN
from cube.model.ids import JobId, NodeId
from cube.model.reasons import StopReason
from cube.model.task import NextImage, Task

# The reasons for stopping a task that wait for the image of its replacement.
STOPS_AFTER_PULL = frozenset(
    {StopReason.UPDATE, StopReason.DRAIN, StopReason.NOT_ELIGIBLE, StopReason.GROUP_REMOVED}
)


class Pull(NamedTuple):
    """A node's pull of the image of one version of a group."""

    node_id: NodeId
    job_id: JobId
    group: str
    version: int


def wanted_pull(state: ClusterState, task: Task) -> Pull | None:
    """Return the pull whose result the task is waiting for, if any."""
    job = state.jobs.get(task.job_id)
    found = task.next_image
    if job is not None and awaits_image(job, task) and failed_pull(job, task) is None:
        return Pull(task.node_id, job.id, task.group, job.version)
    if found is not None and task.awaits_pull:
        return Pull(found.node_id, task.job_id, found.group, found.version)
    return None


def awaits_image(job: Job, task: Task) -> bool:
    """Return True if the task serves, and its node has yet to pull the image that replaces it."""
    if task.version == job.version or not (task.live and task.serving):
        return False
    deployment = job.deployment
    group = job.spec.groups.get(task.group)
    if deployment is None or deployment.holds or group is None or not group.is_checked_ahead:
        return False
    found = task.next_image
    if found is not None and found.version == job.version and (found.node_id or not found.code):
        return False
    return not job.same_container(task.group, task.version, job.version)


def is_refused_in_place(task: Task, version: int) -> bool:
    """Return True if the version cannot start on the task's own node, but might on another."""
    found = task.next_image
    if found is None or found.version != version:
        return False
    return found.node_id not in ("", task.node_id) or found.code in (LOW_DISK, PORT_TAKEN)


def node_with_image(task: Task, group: str, version: int) -> NodeId | None:
    """Return the node that has pulled this group's image to replace the task, if any."""
    found = task.next_image
    if (
        found is None
        or found.code
        or (found.group or task.group, found.version) != (group, version)
    ):
        return None
    return found.node_id or task.node_id


def failed_pull(job: Job, task: Task) -> NextImage | None:
    """Return the failure to pull the newest version's image, unless a user has resumed since."""
    found = task.next_image
    deployment = job.deployment
    if found is None or deployment is None or found.version != job.version or not found.has_failed:
        return None
    return found if found.at_ms >= deployment.clock_at_ms else None
