"""Decide which running tasks wait for the image of their replacement to be pulled.

A node pulls the new image as soon as it sees that one of its tasks will be replaced, and records
the result in `Task.next_image`. The scheduler stops none of the job's serving tasks for the update
until all of those pulls have succeeded. Secrets and configs need no such step, because they are
part of the state, which every node has.
"""

from __future__ import annotations

from cube.model.cluster import ClusterState, Job
from cube.model.images.references import digest_in
from cube.model.levels import SINCE
from cube.model.task import NextImage, Task

PULLING = "pulling"  # the reason code with which `cube why` reports such a wait
_LEVEL = SINCE["ReportImage"]


def awaits_image(state: ClusterState, job: Job, task: Task) -> bool:
    """Return True if the task serves, and its node has yet to pull the image that replaces it."""
    if task.version == job.version or not (task.live and task.serving) or state.level < _LEVEL:
        return False
    deployment, group = job.deployment, job.spec.groups.get(task.group)
    if deployment is None or deployment.holds or group is None or not group.image:
        return False
    if has_next_image(task, job.version) or job.same_container(
        task.group, task.version, job.version
    ):
        return False
    old = job.group_of(task)
    digest = digest_in(group.image) or job.versions[-1].digests.get(group.image, "")
    if old is None or old.image != group.image or digest != task.image_digest:
        return True
    return not digest and group.docker.pull == "always"


def has_next_image(task: Task, version: int) -> bool:
    """Return True if the task's node has reported that it has the image of the given version."""
    found = task.next_image
    return found is not None and found.version == version and not found.code


def failed_pull(job: Job, task: Task) -> NextImage | None:
    """Return the failure to pull the newest version's image, unless a user has resumed since."""
    found, deployment = task.next_image, job.deployment
    if found is None or deployment is None or found.version != job.version or not found.code:
        return None
    return found if found.at_ms >= deployment.clock_at_ms else None
