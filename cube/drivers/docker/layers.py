"""Hand the files in a stopped task's container to the task that resumes it.

A container's labels and variables name its task and cannot change, so the next task needs a new
container. That starts from an untagged image of the old one, which is removed with its last user.
"""

import contextlib
import logging
import posixpath

import docker.errors
import requests

from cube.drivers.docker.engine.engine import Client
from cube.drivers.docker.engine.hangs import ContainerHung
from cube.drivers.docker.labels import Raw

log = logging.getLogger(__name__)

COMMENT_PREFIX = "cube-files-on:"  # followed by the id of the job's own image
LAYERS_MAX = 100  # the engine allows about 125
COMMIT_TIMEOUT_MS = 600_000


def commit_layer(client: Client, container_id: str, image: str) -> str:
    """Return an image that adds the container's files to `image`.

    Return `image` itself if there are no such files, or if the container ran another image.
    """
    try:
        inspected = client.inspect_container(container_id)
        used = _inspect(client, inspected["Image"])
        base_id = _inspect(client, image)["Id"]
        comment = COMMENT_PREFIX + base_id
        if used["Id"] != base_id and used.get("Comment") != comment:
            return image
        if not _has_changes(client, inspected):
            return image if used["Id"] == base_id else used["Id"]
        if len(used["RootFS"]["Layers"]) >= LAYERS_MAX:
            log.warning("container_files_dropped container=%s cause=layers", container_id[:12])
            return image
        response = client.post(
            f"{client.base_url}/v{client.api_version}/commit",
            params={"container": container_id, "comment": comment},
            json={},
            timeout=COMMIT_TIMEOUT_MS / 1000,
        )
        response.raise_for_status()
        return str(response.json()["Id"])
    except requests.HTTPError as error:
        log.warning("container_files_dropped container=%s cause=%r", container_id[:12], str(error))
        return image


def _inspect(client: Client, image: str) -> Raw:
    inspected: Raw = client.inspect_image(image)  # type: ignore[no-untyped-call]
    return inspected


def _has_changes(client: Client, inspected: Raw) -> bool:
    """Return True if the container differs from its image by more than its mount points."""
    paths = {change["Path"] for change in client.diff(inspected["Id"]) or ()}
    paths -= {posixpath.dirname(path) for path in paths}
    paths -= {mount["Destination"] for mount in inspected["Mounts"]}
    return any(not path.endswith("/sbin/docker-init") for path in paths)


def remove_layer(client: Client, inspected: Raw) -> None:
    """Remove a deleted container's image if commit_layer() made it and nothing else needs it."""
    if str(inspected["Config"].get("Image")).startswith("sha256:"):
        with contextlib.suppress(docker.errors.APIError, ContainerHung):
            image = _inspect(client, inspected["Image"])
            if image.get("Comment", "").startswith(COMMENT_PREFIX) and not image.get("RepoTags"):
                client.remove_image(image["Id"])
