"""Get the images that a failover or a move needs onto the node that is to run them."""

import logging
from collections.abc import Awaitable, Callable

from cube.data.volumes.sets import set_or_alone, tasks_of_set
from cube.model.cluster import ClusterState
from cube.model.errors import DriverFailed
from cube.model.images.references import canonical
from cube.model.task import Task
from cube.volumes.moves import PullImage

# A function of a node's address, a task's id and its image. It raises DriverFailed.
CopyImage = Callable[[str, str, str], Awaitable[None]]

IMAGE_DIFFERS = "image_differs"  # the code for a user's image that only has the same name

_log = logging.getLogger(__name__)


async def fetch_image(pull: PullImage, copy: CopyImage, state: ClusterState, task: Task) -> str:
    """Pull the task's image, or copy it from the task's node if it has no digest.

    Return its digest here, or "" if it has none. Raise DriverFailed if the task could not start on
    this node, or only with another image.
    """
    group = state.group_of(task)
    primary = state.nodes.get(task.node_id)
    # The image was built or loaded on the primary. A registry's image of that name would be another.
    is_local = task.started_at_ms and not state.digest_for(task)
    if is_local and group and group.image and primary:
        try:
            await copy(primary.facts.http_address, task.id, canonical(group.image))
        except DriverFailed as error:
            if error.code == IMAGE_DIFFERS:
                raise
            # A primary that does not answer neither shows a difference nor disproves one.
            if _is_known_to_differ(state, task, group.image):
                raise DriverFailed(IMAGE_DIFFERS, error.message, transient=True) from None
            _log.info("standby_image_not_copied task=%s cause=%r", task.name, str(error))
    return await pull(state, task) or ""


def _is_known_to_differ(state: ClusterState, task: Task, image: str) -> bool:
    return any(
        one.image_differs
        and one.missing_image == image
        and task in tasks_of_set(state, set_or_alone(state, *one.key))
        for one in state.storage.standbys
    )
