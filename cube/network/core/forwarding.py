"""Decide which addresses a group's name resolves to, and where its kept addresses lead.

A client may use an address for as long as it likes, so a kept address acts like the group's virtual
one whenever its own task does not serve. See cube.statemachine.handlers.task_addresses.
"""

from collections.abc import Mapping, Sequence

from cube.model.lifecycle import TaskState
from cube.model.task import Task

_WITH_CONTAINER = (TaskState.STARTING, TaskState.RUNNING, TaskState.STOPPING)


def own_addresses(
    kept: Mapping[str, int], tasks: Mapping[str, Task], serving: Sequence[str], *, is_single: bool
) -> tuple[str, ...]:
    """Return the answer for a name that stands for the tasks, or () for the virtual address.

    `kept` maps the group's kept addresses to their slots, oldest first. `tasks` holds the tasks that
    have not ended by address, and `serving` the addresses to which the virtual one leads.
    """
    found = serving or [address for address, task in tasks.items() if task.live]
    if not is_single:
        by_age = sorted(found, key=lambda address: tasks[address].fence)
        return tuple({tasks[address].slot: address for address in by_age}.values())
    if found:
        newest = max(found, key=lambda address: (-tasks[address].slot, tasks[address].fence))
        return (newest,) if newest in kept else ()
    return tuple([address for address, slot in kept.items() if slot == 0][-1:])


def forwards(
    kept: Mapping[str, int], tasks: Mapping[str, Task], serving: Sequence[str], *, has_data: bool
) -> tuple[tuple[str, str], ...]:
    """Return (address, target) for each kept address that does not lead to a task of its own.

    An empty target refuses connections. If the slots have data of their own, they are not
    interchangeable, and an address leads only to its own slot.
    """
    running = [address for address, task in tasks.items() if task.state in _WITH_CONTAINER]
    running.sort(key=lambda address: tasks[address].live)
    fallbacks = {tasks[address].slot: address for address in running}
    successors = {tasks[address].slot: address for address in serving}
    found = []
    for address, slot in kept.items():
        if address in serving:
            continue
        other = "" if has_data or not serving else serving[slot % len(serving)]
        own = address if address in running else fallbacks.get(slot, "")
        target = successors.get(slot) or other or own
        if target != address:
            found.append((address, target))
    return tuple(found)
