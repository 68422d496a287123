"""Expand Docker Swarm's placeholders, such as `{{.Task.Slot}}`, in host names and variables."""

from __future__ import annotations

import re

from cube.model.job import GroupSpec
from cube.model.task import Task

HOSTNAME_CHARS_MAX = 64  # the kernel's HOST_NAME_MAX
PLACEHOLDER = re.compile(
    r"\{\{ *(?:\.(Service\.(?:ID|Name)|Node\.(?:ID|Hostname)|Task\.(?:ID|Name|Slot))"
    r'|index +\.Service\.Labels +"com\.docker\.stack\.namespace") *\}\}'
)


def expand(text: str, task: Task, node_name: str) -> str:
    """Replace the placeholders in `text`. As in Swarm, slots are counted from 1."""
    service = f"{task.job}_{task.group}"
    values = {
        "Service.ID": f"{task.job_id}-{task.group}",
        "Service.Name": service,
        "Node.ID": task.node_id,
        "Node.Hostname": node_name,
        "Task.ID": task.id,
        "Task.Name": f"{service}.{task.slot + 1}.{task.id}",
        "Task.Slot": str(task.slot + 1),
    }
    return PLACEHOLDER.sub(lambda found: values[found[1]] if found[1] else task.job, text)


def hostname_of(task: Task, group: GroupSpec, node_name: str) -> str:
    """Return the host name that the group gives the task, or "" if the engine chooses it."""
    if not group.templates:
        return group.docker.hostname
    return expand(group.docker.hostname, task, node_name)[:HOSTNAME_CHARS_MAX]
