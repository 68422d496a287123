"""A node that comes back at another address: its tasks and their ports are there, too."""

from __future__ import annotations

import msgspec

from cube.model.cluster import Node, port_key
from cube.model.ids import TaskId
from cube.model.job import DriverName, JobType
from cube.model.lifecycle import TaskState
from cube.model.task import Task
from cube.statemachine.draft import Draft


def change_address(draft: Draft, node: Node, address: str) -> None:
    """What the node runs is found at `address`. A task one of whose ports is another's there stays at the
    old one; unless that other's node is elsewhere by now: where two nodes swap addresses, so do their
    tasks."""
    for task in draft.tasks_of_node(node.id):
        if task.released or task.address == address:
            continue
        there = [draft.task(id_) for id_ in sorted(_holders(draft, task, address))]
        strays = [(one, _home(draft, one)) for one in there if one is not None]
        if all(home != address and _holders(draft, one, home) <= {task.id} for one, home in strays):
            for one, home in strays:
                _put_at(draft, one, home)
            _put_at(draft, task, address)


def _holders(draft: Draft, task: Task, address: str) -> set[TaskId]:
    """Who has its ports at the address."""
    keys = [port_key(port.host, port.protocol) for port in task.ports]
    return {id_ for key in keys if (id_ := draft.port_holder(address, key)) is not None}


def _home(draft: Draft, task: Task) -> str:
    node = draft.node(task.node_id)
    return task.address if node is None else node.facts.advertise


def _put_at(draft: Draft, task: Task, address: str) -> None:
    """An engine has a container's ports at the old address: it is started again, in place."""
    after = task.attempt if _is_bound(draft, task) else task.restart_after
    after = max(after, task.restart_after)
    draft.put_task(msgspec.structs.replace(task, address=address, restart_after=after), "desired")


def _is_bound(draft: Draft, task: Task) -> bool:
    """Nobody reaches it any more, unless it is started again. The work of a batch counts for more."""
    job = draft.job(task.job_id)
    spec = None if job is None else job.spec_of(task.version)
    if spec is None or spec.type not in (JobType.SERVICE, JobType.SYSTEM):
        return False
    published = {name: port.publish for name, port in spec.groups[task.group].ports.items()}
    return (
        task.driver == DriverName.DOCKER
        and task.state is TaskState.RUNNING
        and task.live
        # The others are at an address of their own, or at all that the host has.
        and any(not port.address and published.get(port.name) != port.host for port in task.ports)
    )
