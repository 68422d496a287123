"""Restore the names of running task containers that were renamed outside Cube.

Containers are found by name. Without this, the task would appear to be gone, and a second container
would start alongside the first.
"""

from __future__ import annotations

import logging

import docker.errors

from cube.drivers.docker.engine.engine import Client
from cube.drivers.docker.labels import (
    LABEL_ATTEMPT,
    LABEL_BOOT,
    LABEL_TASK,
    NodeLabels,
    Raw,
    container_name,
)
from cube.model.ids import TaskId

log = logging.getLogger(__name__)


def restore_name(client: Client, marks: NodeLabels, listed: Raw) -> Raw:
    """Restore a renamed task container's name, and return its updated listing item."""
    labels = listed.get("Labels") or {}
    # a user who copies Cube's labels is unlikely to include this one
    has_all_labels = LABEL_BOOT in labels
    if not marks.are_on(labels) or not has_all_labels or marks.found(listed) is not None:
        return listed
    if listed["State"] != "running" or _is_copy(client, listed):
        return listed
    name = container_name(TaskId(labels[LABEL_TASK]), int(labels[LABEL_ATTEMPT]))
    try:
        client.rename(listed["Id"], name)
    except docker.errors.APIError:  # the container has just exited, or the name is taken
        return listed
    log.warning("docker_renamed_back container=%s names=%s", name, listed.get("Names"))
    return {**listed, "Names": [f"/{name}"]}


def _is_copy(client: Client, listed: Raw) -> bool:
    """Return True if the container only inherited its labels from a `docker commit` image."""
    try:
        image: Raw = client.inspect_image(listed["ImageID"])  # type: ignore[no-untyped-call]
    except docker.errors.ImageNotFound:
        return False
    inherited, labels = (image.get("Config") or {}).get("Labels") or {}, listed["Labels"]
    return all(inherited.get(key) == labels[key] for key in (LABEL_TASK, LABEL_ATTEMPT))
