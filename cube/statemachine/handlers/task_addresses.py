"""Assign addresses to tasks, and keep those that clients may remember for their slots.

Programs such as nginx resolve a name once, and Redis Sentinel saves its peers' addresses. A slot
therefore keeps each such address after its task has ended, and even after its job or node has been
removed. Its later tasks on that node use the address again, and until then the nodes forward it
(cube.network.core.forwarding). Only a node that runs short of addresses takes some back.
"""

from collections.abc import Sequence

from cube.model.cluster import Job, Node, in_mesh
from cube.model.diagnostics.refusals import PORT_TAKEN
from cube.model.exposure import newest_group
from cube.model.job import DriverName, GroupSpec
from cube.model.network.addressing import TASK_NUMBER_MAX, TASK_NUMBER_MIN, KeptAddress
from cube.model.task import Task
from cube.statemachine.draft import Draft

_COUNT = TASK_NUMBER_MAX - TASK_NUMBER_MIN + 1
# A node takes back kept addresses until this many are free, so that none is reused right away.
SPARE_MIN = 8


def task_number(draft: Draft, node: Node, group: GroupSpec, ordinal: int) -> int:
    """Return the number of a new task's overlay address on the node, or 0 if it gets no address.

    A task without its own address is reached through its host ports, like a process. This also
    happens when all numbers are taken. The search starts at a different number for each log entry,
    so that freed addresses are not reused right away.
    """
    if not has_address(draft, node, group):
        return 0
    taken = draft.task_numbers(node.id)
    kept = draft.kept_addresses.fold(node.number)
    idle = [one for one in kept.values() if not taken >> one.number & 1] if kept else ()
    if idle and (lacking := SPARE_MIN - (_COUNT - taken.bit_count() - len(idle))) > 0:
        for one in sorted(idle, key=lambda one: _worth(draft, one))[:lacking]:
            draft.kept_addresses.discard(node.number, one.number)
    for step in range(_COUNT):
        number: int = TASK_NUMBER_MIN + (draft.index + ordinal + step) % _COUNT
        if not (taken >> number & 1 or number in kept):
            return number
    return task_number(draft, node, group, ordinal) if idle else 0


def _worth(draft: Draft, kept: KeptAddress) -> tuple[bool, int, int]:
    """Rank an address by how likely it is to be missed: those of removed groups first, then by age."""
    job = draft.job_named(kept.job)
    return job is not None and kept.group in job.spec.groups, kept.index, kept.number


def has_address(draft: Draft, node: Node, group: GroupSpec) -> bool:
    """Return True if the group's tasks get their own network address on this node.

    Only containers without a custom network mode get an address, and only on nodes in the mesh.
    """
    return (
        in_mesh(draft.settings, node)
        and group.driver is not DriverName.PROCESS
        and not group.docker.network_mode
    )


def former_number(
    draft: Draft, node: Node, slot: tuple[str, str, int], before: Sequence[Task], *, has_data: bool
) -> int:
    """Return the number of the latest free address that a slot had on the node, or 0.

    `slot` is a (job name, group, slot) tuple, and `before` holds the slot's earlier tasks.
    """
    kept = draft.kept_addresses.fold(node.number)
    own = [(one.index, one.number) for one in kept.values() if one.owner == slot]
    here = [task for task in before if task.node_id == node.id and task.number]
    if has_data:  # an anonymous volume is not known yet when its first task is placed
        own += [(task.fence, task.number) for task in here if task.number not in kept]
    # The engine may have a leftover that holds the address.
    refused = {task.number for task in here if task.reason == PORT_TAKEN}
    taken = draft.task_numbers(node.id)
    free = [one for one in own if not taken >> one[1] & 1 and one[1] not in refused]
    return max(free, default=(0, 0))[1]


def keep_address(draft: Draft, job: Job, task: Task, *, has_data: bool = False) -> None:
    """Keep the task's address for its slot, if its group's name gives it out or it has data."""
    if not task.number:
        return
    node = draft.node(task.node_id)
    if node is not None and (
        has_data
        or job.spec.names_tasks(newest_group(job, task.group))
        or draft.kept_addresses.get(node.number, task.number)
    ):
        kept = KeptAddress(node.number, task.number, task.job, task.group, task.slot, task.fence)
        draft.kept_addresses.set(node.number, task.number, kept)
