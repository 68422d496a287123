"""Containers of ours that somebody has renamed while they run: by their names they are found, so each gets
its own back, before its task is taken for gone and a second one begins beside it."""

from __future__ import annotations

import logging

import docker.errors

from cube.drivers.docker.engine.engine import Client
from cube.drivers.docker.labels import (
    LABEL_ATTEMPT,
    LABEL_BOOT,
    LABEL_TASK,
    Marks,
    Raw,
    container_name,
)
from cube.model.ids import TaskId

log = logging.getLogger(__name__)


def named_back(client: Client, marks: Marks, listed: Raw) -> Raw:
    """An item of GET /containers/json, with its own name if it is one of them."""
    labels = listed.get("Labels") or {}
    is_whole = LABEL_BOOT in labels  # who marks a container of his own copies what he knows
    if not marks.are_on(labels) or not is_whole or marks.found(listed) is not None:
        return listed
    if listed["State"] != "running" or _is_copy(client, listed):
        return listed
    name = container_name(TaskId(labels[LABEL_TASK]), int(labels[LABEL_ATTEMPT]))
    try:
        client.rename(listed["Id"], name)
    except docker.errors.APIError:  # it has just ended, or another one has the name
        return listed
    log.warning("docker_renamed_back container=%s names=%s", name, listed.get("Names"))
    return {**listed, "Names": [f"/{name}"]}


def _is_copy(client: Client, listed: Raw) -> bool:
    """Somebody runs an image that was made of a task's container (`docker commit`): it has its labels."""
    try:
        image: Raw = client.inspect_image(listed["ImageID"])  # type: ignore[no-untyped-call]
    except docker.errors.ImageNotFound:
        return False
    inherited, labels = (image.get("Config") or {}).get("Labels") or {}, listed["Labels"]
    return all(inherited.get(key) == labels[key] for key in (LABEL_TASK, LABEL_ATTEMPT))
