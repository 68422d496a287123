"""Decide which ports a task without health checks must open before it gets traffic.

A job file does not say that, because it may declare ports that nothing uses, and omit ports that
other tasks call. Nodes therefore report the ports on which their tasks listen (Task.listening), and
a new task waits for those of the replicas that already serve. A task without such replicas does not
wait, because its clients have nowhere else to go.
"""

from cube.model.cluster import ClusterState
from cube.model.job import Protocol
from cube.model.task import Task

ANY_PORT = ""  # stands for any TCP port, declared or not; a declared port has a non-empty name


def port_names(task: Task) -> frozenset[str]:
    """Return the names that the task's `listening` can hold."""
    return frozenset({ANY_PORT, *(one.name for one in task.ports if one.protocol is Protocol.TCP)})


def awaited_ports(state: ClusterState, task: Task) -> frozenset[str]:
    """Return the names of the ports on which the task must listen before it serves."""
    replicas = [
        other
        for other in state.tasks_of_job(task.job_id)
        if other.group == task.group and other.id != task.id and not other.one_off
        if other.live and other.serving
        # tasks that start together do not wait for each other
        if task.attempt > 1 or other.started_at_ms <= task.created_at_ms
    ]
    # If a release has dropped a port, only its first task waits in vain.
    alike = [other for other in replicas if other.version == task.version] or replicas
    return port_names(task) & {name for other in alike for name in other.listening}
