"""What a slot's past allows: place now, wait, or never again. A function of the tasks alone.

Restarts in place are the worker's. Here: rescheduling of failed tasks with doubling delays, nodes to
stay away from after a rejection, lost tasks whose node has come back.
"""

from __future__ import annotations

import enum
from collections.abc import Iterable, Mapping, Sequence

import msgspec

from cube.model.backoff import doubling_ms
from cube.model.cluster import Job, Node
from cube.model.diagnostics.refusals import PASSING, PORT_TAKEN
from cube.model.ids import NodeId
from cube.model.job import GroupSpec, JobType, RestartCondition
from cube.model.lifecycle import PARTITIONED, UNHEALTHY, Desired, NodeStatus, TaskState
from cube.model.reasons import StopReason
from cube.model.storage.volumes import volumes_of
from cube.model.task import Task
from cube.scheduler import filters

REJECTED_DELAY_MS = 30_000  # a node that has just refused a task is not asked again at once
REJECTED_DELAY_MAX_MS = 900_000
PORT_DELAY_MS = 2_000  # likewise where a port was taken: the task starts soon after it is free
PORT_DELAY_MAX_MS = 10_000  # as rarely as crash loops are replaced
# Nodes that have refused a task for good: so many cannot all be wrong (reap keeps ten).
ASKED_MAX = 8
REJECTED_AT_ONCE = 5  # in a row, each elsewhere at once; then, on many nodes, with pauses
REJECTED_PAUSE_MS = 1_000  # doubles
REJECTED_PAUSE_MAX_MS = 30_000
LOOP_DELAY_MS = (
    100  # least delay of a replacement, whatever the job says; doubles with each failure
)
LOOP_DELAY_MAX_MS = 10_000  # six replacements a minute at most, in the long run
LOOP_GRID_MS = 1_000  # slots that fail again and again are replaced by one plan a second
BACK_MS = 600_000  # a node that is away for less may be back, and take what others refuse
RETURNED_WAIT_MS = 5_000  # a node that is back says within this what became of its lost tasks
GOOD_RUN_MS = (
    600_000  # a task that ran so long and then failed is a first failure (Kubernetes: 10 min)
)


class Next(enum.Enum):
    """What a slot's past allows."""

    PLACE = "place"
    WAIT = "wait"  # until `until_ms`
    DONE = "done"  # it completed
    OVER = "over"  # attempts used up, or it was stopped for good


class SlotPast(msgspec.Struct, frozen=True):
    """`failed_on`: where it failed last. `avoid`: nodes that rejected it, until when. `is_refused`: no node
    is left that may take it; the next refusal is a failure."""

    verdict: Next
    until_ms: int = 0
    failed_on: NodeId | None = None
    avoid: Mapping[NodeId, int] = {}
    last: Task | None = None
    is_refused: bool = False


_FRESH = SlotPast(Next.PLACE)


def up_to_date(job: Job, task: Task, version: int = 0) -> bool:
    """The task may go on (or count as done) as one of `version`; 0: the newest."""
    return job.same_container(task.group, task.version, version or job.version)


def completed_by_itself(task: Task) -> bool:
    """It ended well and not because it was asked to."""
    if task.state is not TaskState.COMPLETED:
        return False
    if task.desired is Desired.RUN:
        return True
    # The wish came after the end when nothing shows that the task ever began to stop.
    stopping = any(
        entry.state is TaskState.STOPPING and entry.attempt == task.attempt
        for entry in task.history
    )
    return task.exit_code == 0 and not stopping


def has_run_once(job: Job, tasks: Iterable[Task], version: int = 0) -> bool:
    """Check whether a slot of a one-shot group is done for `version` (0: the newest).

    Only the task that completed last counts. After a failed migration the previous one is therefore not
    run again, but going back past a successful one runs the older one, and its dependents wait for it.
    """
    completed = [task for task in tasks if completed_by_itself(task)]
    last = max(completed, key=lambda task: (task.fence, task.created_at_ms), default=None)
    return last is not None and up_to_date(job, last, version)


def past_of(
    job: Job,
    group: GroupSpec,
    ended: Sequence[Task],
    nodes: Mapping[NodeId, Node],
    now_ms: int,
    version: int = 0,
) -> SlotPast:
    """What the slot's ended tasks, oldest first, mean for a new one of `version` (0: the newest),
    whose template `group` is."""
    if not ended:
        return _FRESH
    last = ended[-1]
    if job.spec.type is JobType.BATCH:
        for task in reversed(ended):
            if completed_by_itself(task) and up_to_date(job, task, version):
                return SlotPast(Next.DONE, last=task)
        if last.stop_reason is StopReason.TASK_STOPPED and up_to_date(job, last, version):
            return SlotPast(Next.OVER, last=last)
    if not up_to_date(job, last, version):
        if group.one_shot and has_run_once(job, ended, version):
            return SlotPast(Next.DONE, last=last)
        return SlotPast(Next.PLACE, last=last)  # what failed before was something else
    match last.state:
        case TaskState.LOST:
            return _after_loss(last, nodes.get(last.node_id), now_ms)
        case TaskState.FAILED if last.reason == PARTITIONED:
            return SlotPast(Next.PLACE, last=last)
        case TaskState.FAILED if last.desired is Desired.RUN:
            return _after_failure(group, last, now_ms)
        case TaskState.REJECTED:
            again = _refused_again(job, group, ended, nodes, now_ms)
            if again:
                return _after_refusal(group, last, again, now_ms)
            return _after_rejection(ended, last, now_ms)
        case TaskState.COMPLETED if last.desired is Desired.RUN:
            if group.restart.policy is RestartCondition.ALWAYS:
                return _after_failure(group, last, now_ms)  # must not spin
            return SlotPast(Next.DONE, last=last)
    return SlotPast(Next.PLACE, avoid=_avoid(ended, now_ms), last=last)


def stays_ended(group: GroupSpec, failed: Task) -> bool:
    """With restart.policy = "never" a program that ended is not started again, here or elsewhere. One that
    never ran is, and one that was stopped because its checks failed."""
    has_run = bool(failed.started_at_ms) or failed.exit_code is not None
    is_never = group.restart.policy is RestartCondition.NEVER
    return is_never and has_run and failed.reason != UNHEALTHY


def retry_at_ms(group: GroupSpec, failed: Task) -> int | None:
    """When a failed task's replacement is due; None: never, its attempts are used up, or the group's
    restart policy says so."""
    if stays_ended(group, failed):
        return None
    policy = group.reschedule
    is_over = policy.attempts and failed.reschedules >= policy.attempts
    if is_over and failed.reason not in PASSING:
        return None
    good = failed.started_at_ms and failed.finished_at_ms - failed.started_at_ms >= GOOD_RUN_MS
    number = 1 if good else failed.reschedules + 1
    due_ms = failed.finished_at_ms + _delay_ms(group, number)
    return due_ms if number == 1 else -(-due_ms // LOOP_GRID_MS) * LOOP_GRID_MS


def _delay_ms(group: GroupSpec, number: int) -> int:
    policy = group.reschedule
    return max(
        doubling_ms(number, policy.delay_ms, policy.max_delay_ms),
        doubling_ms(number, LOOP_DELAY_MS, LOOP_DELAY_MAX_MS),
    )


def _after_failure(group: GroupSpec, last: Task, now_ms: int) -> SlotPast:
    due_ms = retry_at_ms(group, last)
    if due_ms is None:
        return SlotPast(Next.OVER, failed_on=last.node_id, last=last)
    if due_ms > now_ms:
        return SlotPast(Next.WAIT, due_ms, last.node_id, last=last)
    return SlotPast(Next.PLACE, failed_on=last.node_id, last=last)


def _refused_again(
    job: Job,
    group: GroupSpec,
    ended: Sequence[Task],
    nodes: Mapping[NodeId, Node],
    now_ms: int,
) -> int:
    """How often the slot's task was refused since no node is left that may take it: each has refused it,
    and not for what passes. 0: some node may."""
    if ended[-1].reason in PASSING:
        return 0
    asked: set[NodeId] = set()
    count = 1
    for task in reversed(ended):
        if task.state is not TaskState.REJECTED or not up_to_date(job, task):
            break
        if task.reason not in PASSING:
            count += task.node_id in asked
            asked.add(task.node_id)
    if (
        len(asked) >= ASKED_MAX
        or volumes_of(group)
        or group.partner
        or job.spec.is_everywhere(group)
    ):
        return count  # the last ones: it has no other node
    since_ms = now_ms - BACK_MS
    others = [node for node in nodes.values() if node.id not in asked]
    return 0 if any(filters.may_ever_take(group, node, since_ms) for node in others) else count


def _after_refusal(group: GroupSpec, last: Task, count: int, now_ms: int) -> SlotPast:
    """As after a failure: what the group's policy allows is tried, then it is over. Beside a task that
    serves it is never over, and tried ever more rarely."""
    due_ms = last.state_at_ms + _delay_ms(group, count)
    verdict = Next.WAIT if due_ms > now_ms else Next.PLACE
    until_ms = due_ms if verdict is Next.WAIT else 0
    return SlotPast(verdict, until_ms, last.node_id, last=last, is_refused=True)


def _after_rejection(ended: Sequence[Task], last: Task, now_ms: int) -> SlotPast:
    """Elsewhere at once. But where every one of many nodes refuses it, the way round is not run."""
    in_a_row = 0
    for task in reversed(ended):
        if task.state is not TaskState.REJECTED:
            break
        in_a_row += 1
    if in_a_row >= REJECTED_AT_ONCE:
        number = in_a_row - REJECTED_AT_ONCE + 1
        most_ms = PORT_DELAY_MAX_MS if last.reason == PORT_TAKEN else REJECTED_PAUSE_MAX_MS
        pause_ms = doubling_ms(number, REJECTED_PAUSE_MS, most_ms)
        until_ms = last.state_at_ms + pause_ms
        if until_ms > now_ms:
            return SlotPast(Next.WAIT, until_ms, last=last)
    return SlotPast(Next.PLACE, avoid=_avoid(ended, now_ms), last=last)


def _after_loss(last: Task, node: Node | None, now_ms: int) -> SlotPast:
    """At once, unless its node is back and may still say that the task never stopped."""
    if last.released or last.desired is not Desired.RUN or node is None:
        return SlotPast(Next.PLACE, last=last)
    if node.status in (NodeStatus.DOWN, NodeStatus.LEFT):
        return SlotPast(Next.PLACE, last=last)
    until_ms = node.status_at_ms + RETURNED_WAIT_MS
    if until_ms > now_ms and node.status_at_ms > last.state_at_ms:
        return SlotPast(Next.WAIT, until_ms, last=last)
    return SlotPast(Next.PLACE, last=last)


def _avoid(ended: Sequence[Task], now_ms: int) -> dict[NodeId, int]:
    """Nodes that rejected this slot's tasks: 30 s after the first time, then doubling; sooner where a port
    was taken."""
    rejections: dict[NodeId, list[Task]] = {}
    for task in ended:
        if task.state is TaskState.REJECTED:
            rejections.setdefault(task.node_id, []).append(task)
    until = {
        node_id: tasks[-1].state_at_ms + _rejected_ms(tasks[-1], len(tasks))
        for node_id, tasks in rejections.items()
    }
    return {node_id: ms for node_id, ms in sorted(until.items()) if ms > now_ms}


def _rejected_ms(last: Task, count: int) -> int:
    if last.reason == PORT_TAKEN:
        return doubling_ms(count, PORT_DELAY_MS, PORT_DELAY_MAX_MS)
    return doubling_ms(count, REJECTED_DELAY_MS, REJECTED_DELAY_MAX_MS)
