"""Tasks that have the network of another task of their job, on the same node (GroupSpec.partner).

Such a task starts once its partner runs on this node, in that container's network. When the partner has
another container the task starts again, as its network is gone. That counts as no failure.
"""

from __future__ import annotations

from collections.abc import Iterable

from cube.model.job import JobType
from cube.worker.core.local_task import LocalTask, Phase


def is_partner(other: LocalTask, follower: LocalTask) -> bool:
    """The follower is to have the network of this task, or of another one in its slot."""
    mine, its = follower.task, other.task
    if (
        mine is None
        or its is None
        or (mine.job_id, follower.group.partner) != (its.job_id, its.group)
    ):
        return False
    is_everywhere = follower.group.everywhere or follower.job_type is JobType.SYSTEM
    return is_everywhere or mine.slot == its.slot


def partner_now(tasks: Iterable[LocalTask], follower: LocalTask) -> str:
    """The handle of the container whose network it is to have; empty: none runs. Of two, the newer."""
    running = [
        (other.task.fence, other.view.handle)
        for other in tasks
        if is_partner(other, follower)
        and other.task is not None
        and other.is_wanted
        and other.phase is Phase.RUNNING
        and other.may_run
        and other.cause is None
    ]
    return max(running, default=(0, ""))[1]
