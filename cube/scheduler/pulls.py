"""Find the image pulls that an update waits for. See cube.model.next_images."""

from __future__ import annotations

from collections.abc import Iterable

from cube.model.cluster import ClusterState, Job
from cube.model.next_images import awaits_image
from cube.model.task import Task
from cube.scheduler.filters import is_suitable_for


def awaited_pulls(state: ClusterState, job: Job, tasks: Iterable[Task]) -> list[Task]:
    """Return the tasks whose nodes must pull an image before the update may stop a serving task.

    A node that the newest version cannot run on does not count, because it may be unable to pull
    the image.
    """
    return [
        task
        for task in tasks
        if awaits_image(state, job, task)
        and (node := state.nodes.get(task.node_id)) is not None
        and is_suitable_for(job.spec.groups[task.group], node)
    ]
