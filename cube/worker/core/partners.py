"""Support for tasks that share the network of another task in the same job (GroupSpec.partner).

Such a task starts once its partner is running on the same node, and joins the network of the
partner's container. If the partner starts again, the task loses its network and is
restarted. This does not count as a failure.
"""

from collections.abc import Iterable

from cube.model.job import JobType
from cube.worker.core.local_task import LocalTask, Phase


def is_partner(other: LocalTask, follower: LocalTask) -> bool:
    """Return True if `other` is the task that should provide the network for `follower`."""
    follower_task, other_task = follower.task, other.task
    if follower_task is None or other_task is None or other_task.one_off:
        return False
    # A one-off is a separate job with the name of its parent.
    is_same_job = follower_task.job_id == other_task.job_id or (
        follower_task.one_off and follower_task.job == other_task.job
    )
    if not is_same_job or follower.group.partner != other_task.group:
        return False
    is_everywhere = follower.group.everywhere or follower.job_type is JobType.SYSTEM
    return is_everywhere or follower_task.slot == other_task.slot


def partner_now(tasks: Iterable[LocalTask], follower: LocalTask) -> str:
    """Return the handle of the running container that should provide the network for `follower`.

    Return the newest container if there are several, and an empty string if there is none.
    """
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
