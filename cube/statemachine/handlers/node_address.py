"""Move a node's tasks and their ports when the node comes back with a new address."""

import msgspec

from cube.model.cluster import Node, port_key
from cube.model.ids import TaskId
from cube.model.job import DriverName, JobType
from cube.model.lifecycle import TaskState
from cube.model.task import Task
from cube.statemachine.draft import Draft


def change_address(draft: Draft, node: Node, address: str) -> None:
    """Move the node's tasks to `address`.

    A task stays at the old address if another task is using one of its ports at the new address.
    This does not apply if the other task's node has also moved: when two nodes swap addresses, so
    do their tasks.
    """
    for task in draft.tasks_of_node(node.id):
        if task.released or task.address == address:
            continue
        holders = [draft.task(id_) for id_ in sorted(_port_holders(draft, task, address))]
        strays = [
            (holder, _node_address(draft, holder)) for holder in holders if holder is not None
        ]
        if all(
            home != address and _port_holders(draft, holder, home) <= {task.id}
            for holder, home in strays
        ):
            for holder, home in strays:
                _move_task(draft, holder, home)
            _move_task(draft, task, address)


def rebind_tasks(draft: Draft, node: Node) -> None:
    """Restart the tasks that are bound to the former local address of a node behind NAT."""
    for task in draft.tasks_of_node(node.id):
        if not task.released and _is_bound(draft, task):
            _move_task(draft, task, task.address)


def _port_holders(draft: Draft, task: Task, address: str) -> set[TaskId]:
    """Return the ids of the tasks that use any of this task's host ports at `address`."""
    keys = [port_key(port.host, port.protocol) for port in task.ports]
    return {id_ for key in keys if (id_ := draft.port_holder(address, key)) is not None}


def _node_address(draft: Draft, task: Task) -> str:
    node = draft.node(task.node_id)
    return task.address if node is None else node.facts.advertise


def _move_task(draft: Draft, task: Task, address: str) -> None:
    """Set the task's address, and restart the task in place if its ports use the old address."""
    after = task.attempt if _is_bound(draft, task) else task.restart_after
    after = max(after, task.restart_after)
    draft.put_task(msgspec.structs.replace(task, address=address, restart_after=after), "desired")


def _is_bound(draft: Draft, task: Task) -> bool:
    """Return True if the task is a service container bound to its node's old address.

    Such a task is unreachable until it restarts. Batch tasks are excluded so that their work is not
    lost.
    """
    job = draft.job(task.job_id)
    spec = None if job is None else job.spec_of(task.version)
    if spec is None or spec.type not in (JobType.SERVICE, JobType.SYSTEM):
        return False
    published = {name: port.publish for name, port in spec.groups[task.group].ports.items()}
    return (
        task.driver == DriverName.DOCKER
        and task.state is TaskState.RUNNING
        and task.live
        # The task's remaining ports are unaffected, because they are bound to an explicit address
        # or to all of the host's addresses.
        and any(not port.address and published.get(port.name) != port.host for port in task.ports)
    )
