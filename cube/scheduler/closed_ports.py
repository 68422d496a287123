"""Fail a deployment before its deadline if the proxy plainly cannot reach a new task.

A slow starter may open other ports first, and a program that sets up its data may run a temporary
server on the loopback interface. Both get the whole deadline.
"""

from cube.model.lifecycle import Health
from cube.model.network.ingress import site_port
from cube.model.task import Task
from cube.scheduler.group_pass import GroupPass
from cube.scheduler.watch import mounts_data

MISDIRECTED_MS = 30_000  # how long a task may listen in the wrong place


def misdirected(group_pass: GroupPass) -> str:
    """Return a failure reason if a new task has listened in the wrong place for long, or ""."""
    draft = group_pass.draft
    deployment = draft.job.deployment
    if deployment is None:
        return ""
    for task in group_pass.tasks:
        closed = task.closed_port
        if closed is None or not task.live or task.version != deployment.version:
            continue
        is_starting = not (task.is_idle or draft.job.is_updated_in_place(task))
        may_set_up = is_starting and mounts_data(draft.state, group_pass.group, task)
        may_recover = may_set_up or not _is_plain_mistake(group_pass, task)
        if may_recover and not closed.is_redirecting:
            continue
        due_ms = max(task.started_at_ms, task.health_at_ms, deployment.clock_at_ms) + MISDIRECTED_MS
        if due_ms <= draft.now_ms:
            return f"{task.name} cannot be reached: {closed.describe()}"
        draft.wake(due_ms)
    return ""


def _is_plain_mistake(group_pass: GroupPass, task: Task) -> bool:
    closed = task.closed_port
    assert closed is not None
    if closed.address or not closed.port:
        return task.is_up or not group_pass.group.checks
    base = group_pass.phase.base
    if base and (port := base.ports.get(site_port(base))) and port.target in closed.other_ports:
        # The site's port has changed and the program's has not, unless it has both.
        return all(other.target != port.target for other in group_pass.group.ports.values())
    # A task that passes a check has finished starting, unless another group is to open the port.
    is_started = task.health is Health.HEALTHY and not group_pass.shares_network
    return is_started and bool(closed.other_ports)
