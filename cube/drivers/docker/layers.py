"""Hand the files in a stopped task's container to the task that resumes it.

A container's labels and variables name its task and cannot change, so the next task needs a new
container. That starts from an untagged image of the old one, which is removed with its last user.
"""

from __future__ import annotations

import contextlib
import logging
import posixpath

import docker.errors
import requests

from cube.drivers.docker.engine.engine import Client
from cube.drivers.docker.labels import Raw

log = logging.getLogger(__name__)

COMMENT = "the files of a stopped Cube task"
LAYERS_MAX = 100  # the engine allows about 125
COMMIT_TIMEOUT_MS = 600_000


def commit_layer(client: Client, container_id: str) -> str:
    """Return the id of an image with the container's files, or "" if its task changed none."""
    try:
        inspected = client.inspect_container(container_id)
        image: Raw = client.inspect_image(inspected["Image"])  # type: ignore[no-untyped-call]
        if not _has_changes(client, inspected):
            return image["Id"] if image.get("Comment") == COMMENT else ""
        if len(image["RootFS"]["Layers"]) >= LAYERS_MAX:
            log.warning("container_files_dropped container=%s cause=layers", container_id[:12])
            return ""
        response = client.post(
            f"{client.base_url}/v{client.api_version}/commit",
            params={"container": container_id, "comment": COMMENT},
            json={},
            timeout=COMMIT_TIMEOUT_MS / 1000,
        )
        response.raise_for_status()
        return str(response.json()["Id"])
    except requests.HTTPError as error:
        log.warning("container_files_dropped container=%s cause=%r", container_id[:12], str(error))
        return ""


def _has_changes(client: Client, inspected: Raw) -> bool:
    """Return True if the container differs from its image by more than its mount points."""
    paths = {change["Path"] for change in client.diff(inspected["Id"]) or ()}
    paths -= {posixpath.dirname(path) for path in paths}
    paths -= {mount["Destination"] for mount in inspected["Mounts"]}
    return any(not path.endswith("/sbin/docker-init") for path in paths)


def remove_layer(client: Client, inspected: Raw) -> None:
    """Remove a deleted container's image if commit_layer() made it and nothing else needs it."""
    if str(inspected["Config"].get("Image")).startswith("sha256:"):
        with contextlib.suppress(docker.errors.APIError):
            image: Raw = client.inspect_image(inspected["Image"])  # type: ignore[no-untyped-call]
            if image.get("Comment") == COMMENT and not image.get("RepoTags"):
                client.remove_image(image["Id"])
