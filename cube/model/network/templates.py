"""Expand Docker Swarm's placeholders, such as `{{.Task.Slot}}`, in host names and variables."""

import hashlib
import re

from cube.model.job import DriverName, GroupSpec, JobType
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


def hostname_of(task: Task, group: GroupSpec, node_name: str, job_type: JobType) -> str:
    """Return the task's host name, or "" if the engine chooses it."""
    if not group.docker.hostname:
        # The data of a group that runs on every node stays with the node, whose slot can change.
        is_everywhere = group.everywhere or job_type is JobType.SYSTEM
        owner = f"{task.job}.{task.group}@{node_name}" if is_everywhere else task.name
        return _default_hostname(task, group, owner)
    if not group.templates:
        return group.docker.hostname
    return expand(group.docker.hostname, task, node_name)[:HOSTNAME_CHARS_MAX]


def _default_hostname(task: Task, group: GroupSpec, owner: str) -> str:
    """Return a name that all tasks of `owner` share, because RabbitMQ finds its data by it.

    It looks like Docker's default, and so cannot collide with the name of a service.
    """
    options = group.docker
    is_shared = "host" in (options.network_mode, options.uts) or ":" in options.network_mode
    # Programs that talk to the engine take their host name for the id of their container.
    needs_id = any(mount.source.endswith("/docker.sock") for mount in group.mounts)
    if task.one_off or task.driver != DriverName.DOCKER or is_shared or needs_id:
        return ""
    return hashlib.blake2b(owner.encode(), digest_size=6).hexdigest()
