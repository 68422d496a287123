"""When a slot whose old task was not heard to have ended may be filled again. Pure.

A leased task (on_partition = "stop", at_most_one) runs while a leader acknowledges its node, and
`lost_after` longer, counted on the node's clock from the *sending* of the last heartbeat that was
acknowledged. Then the node stops it, with KILL after `stop_timeout`, whatever it can or cannot reach.
So the leader needs no word of the node to know that the task is gone; it waits.

It waits from the last heartbeat that it heard itself, or from the start of its own leadership. What an
earlier leader acknowledged lies before that: an acknowledgement that carries a lease is given after a
barrier in the leader's own term (LeaderLoop.lease), and no term commits anything once a later one has
begun. Without the barrier a leader that was cut off would go on for as long as it believes to lead:
LEADER_FALLBACK_MS of the raft adapter, 1.5 s, and longer when it was paused. So nothing of the margin
is for elections; it is for clocks and for lateness.

The time is monotonic: a wall clock that is set forward must not end a wait.

What breaks the promise: a container whose agent is dead, an engine that hangs, a supervisor or a host
that was suspended. Tasks get CUBE_FENCE for those.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence

import msgspec

from cube.model.cluster import ClusterState, Job, Node
from cube.model.ids import NodeId
from cube.model.job import DriverName, GroupSpec
from cube.model.leases import silence_ms, wait_ms
from cube.model.lifecycle import NodeStatus, TaskState
from cube.model.task import Task
from cube.model.units import format_duration

_GONE = (NodeStatus.DOWN, NodeStatus.LEFT)


class LeaseWait(msgspec.Struct, frozen=True):
    """Why a slot is not filled. `until_ms`: when it will be, on the leader's clock, if the leader
    stays and the node is silent; 0: only the node's word ends it."""

    until_ms: int
    detail: str


def leased_slots(
    state: ClusterState,
    job: Job,
    group: GroupSpec,
    tasks: Sequence[Task],
    slots: Sequence[int],
    now_ms: int,
    silent_ms: Mapping[NodeId, int] | None,
) -> dict[int, LeaseWait]:
    """Those of the empty `slots` that must stay so. `tasks`: all of the group. `silent_ms`: for how
    long this leader is sure that nobody has acknowledged a node; None: the caller leads nothing, and
    the state's times are what it can go by."""
    found: dict[int, LeaseWait] = {}
    if not group.is_leased:
        return found
    for task in tasks:
        if task.released or not (group.at_most_one or task.state is TaskState.LOST):
            continue
        why = _held_by(state, job, task, now_ms, silent_ms)
        if why is None:
            continue
        for slot in slots if group.at_most_one else (task.slot,):
            if slot in slots and _is_longer(why, found.get(slot)):
                found[slot] = why
    return found


def namesakes(state: ClusterState, job: Job, name: str, group: GroupSpec) -> list[Task]:
    """Tasks that count as the group's own, though they belong to a removed job of the same name, to an
    earlier run of the same cron job, or to a group that was renamed."""
    if not group.is_leased or job.spec.is_everywhere(group):  # there a slot is a node's
        return []
    others = {job_id: state.jobs[job_id] for job_id in state.removed.get(job.name, ())}
    if group.at_most_one:
        parent = state.jobs.get(job.parent)
        runs = [] if parent is None else state.runs_of(parent)
        others |= {run.id: run for run in runs if run.run < job.run}
    found = [
        task
        for other in others.values()
        for task in state.tasks_of_job(other.id)
        if task.group == name or (group.at_most_one and _was_renamed(other, task, job, name))
    ]
    if (
        group.at_most_one
    ):  # those of its own that have not ended are stopped first: see removed_groups
        own = state.tasks_of_job(job.id)
        found += [t for t in own if t.state is TaskState.LOST and _was_renamed(job, t, job, name)]
    return found


def _was_renamed(before: Job, task: Task, job: Job, name: str) -> bool:
    """The task is of a singleton that the job has no more, while the group `name` is new."""
    spec = before.spec_of(task.version)
    if spec is None or name in spec.groups or task.group in job.spec.groups:
        return False
    old = spec.groups.get(task.group)
    return old is not None and old.at_most_one


def may_run(
    state: ClusterState, task: Task, now_ms: int, silent_ms: Mapping[NodeId, int] | None
) -> bool:
    """Whether a task that is to go is waited for. Of one that a dead node left on a host that others use,
    only a lease says when it has ended; without one nobody waits."""
    node = state.nodes.get(task.node_id)
    if node is None or node.status not in _GONE:
        return True
    needed_ms = wait_ms(state.jobs[task.job_id], task)
    return needed_ms is not None and needed_ms > _silence_ms(node, now_ms, silent_ms)


def _is_longer(why: LeaseWait, known: LeaseWait | None) -> bool:
    if known is None or why.until_ms == 0:
        return True
    return known.until_ms != 0 and why.until_ms > known.until_ms


def _held_by(
    state: ClusterState,
    job: Job,
    task: Task,
    now_ms: int,
    silent_ms: Mapping[NodeId, int] | None,
) -> LeaseWait | None:
    """None: the task has ended by now, for sure."""
    node = state.nodes.get(task.node_id)
    where = task.node_id if node is None else node.name
    unsaid = f"{where} has not said that {task.name} ({task.id}) is gone"
    if not task.ended:
        unsaid = f"{task.name} ({task.id}) on {where} has not stopped yet"
    if node is None or node.status not in _GONE:
        return LeaseWait(0, unsaid)
    needed_ms = wait_ms(state.jobs.get(task.job_id, job), task)  # of an earlier run: another job
    if needed_ms is None:
        return LeaseWait(0, f"{unsaid}, and it was placed without a lease: it may run on")
    left_ms = needed_ms - _silence_ms(node, now_ms, silent_ms)
    if left_ms <= 0:
        return None
    detail = f"{unsaid}: unheard, it stops there within {format_duration(needed_ms)}"
    if task.driver == DriverName.DOCKER:
        detail += ", unless the agent there is dead and the container is not (see CUBE_FENCE)"
    return LeaseWait(now_ms + left_ms, detail)


def _silence_ms(node: Node, now_ms: int, silent_ms: Mapping[NodeId, int] | None) -> int:
    if silent_ms is not None:
        return silent_ms.get(node.id, 0)
    return silence_ms(node, now_ms)
