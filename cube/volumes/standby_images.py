"""Get the images that a failover would need onto a standby's node."""

import logging
from collections.abc import Awaitable, Callable

from cube.data.volumes.sets import set_or_alone, tasks_of_set
from cube.model.cluster import ClusterState
from cube.model.errors import DriverFailed
from cube.model.images.references import canonical, digest_in
from cube.model.task import Task
from cube.volumes.moves import PullImage

# A function of a node's address, a task's id and its image. It raises DriverFailed.
CopyImage = Callable[[str, str, str], Awaitable[None]]

IMAGE_DIFFERS = "image_differs"  # the code for a user's image that only has the same name

_log = logging.getLogger(__name__)


async def fetch_image(pull: PullImage, copy: CopyImage, state: ClusterState, task: Task) -> str:
    """Pull the task's image, or copy it from the task's node if that is the only way.

    Return its digest here, or "" if it has none. The task must have started, so that its digest is
    known. Raise DriverFailed if it could not start on this node, or only with another image.
    """
    group = state.group_of(task)
    primary = state.nodes.get(task.node_id)

    async def copy_from_primary() -> None:
        # A copy would lose its digest, and only a tag may be used in place of one.
        if group and primary and group.image and not digest_in(group.image):
            try:
                await copy(primary.facts.http_address, task.id, canonical(group.image))
            except DriverFailed as error:
                if error.code == IMAGE_DIFFERS:
                    raise
                # A primary that does not answer neither shows a difference nor disproves one.
                if _is_known_to_differ(state, task, group.image):
                    raise DriverFailed(IMAGE_DIFFERS, error.message, transient=True) from None
                _log.info("standby_image_not_copied task=%s cause=%r", task.name, str(error))

    # The image was built or loaded on the primary. A registry's image of that name would be another.
    is_local = not state.digest_for(task)
    if is_local:
        await copy_from_primary()
    try:
        digest = await pull(state, task)
    except DriverFailed:
        if is_local:
            raise
        await copy_from_primary()
        return await pull(state, task) or ""
    if not is_local and digest != state.digest_for(task):
        await copy_from_primary()  # no registry has the digest, so the task would run by its tag
    return digest or ""


def _is_known_to_differ(state: ClusterState, task: Task, image: str) -> bool:
    return any(
        one.image_differs
        and one.missing_image == image
        and task in tasks_of_set(state, set_or_alone(state, *one.key))
        for one in state.storage.standbys
    )
