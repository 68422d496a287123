"""Decide, based on a slot's finished tasks, whether to place a new task now, later or never.

In-place restarts are the worker's responsibility. This module reschedules failed tasks with
exponential backoff, avoids nodes that rejected a task, and handles lost tasks whose node has
returned.
"""

import enum
from collections.abc import Iterable, Mapping, Sequence

import msgspec

from cube.data.deploys.reruns import is_down
from cube.model.backoff import doubling_ms
from cube.model.cluster import ClusterState, Job, Node
from cube.model.diagnostics.refusals import PORT_TAKEN, TRANSIENT
from cube.model.ids import NodeId
from cube.model.job import GroupSpec, JobType, RestartCondition
from cube.model.lifecycle import PARTITIONED, UNHEALTHY, Desired, NodeStatus, TaskState
from cube.model.reasons import DATA_REPLACED, StopReason, TaskReason
from cube.model.storage.volumes import volumes_of
from cube.model.task import Task
from cube.scheduler import filters
from cube.scheduler.completions import completed_by_itself, has_run_once, up_to_date

REJECTED_DELAY_MS = 30_000  # delay before retrying a node that has just rejected a task
REJECTED_DELAY_MAX_MS = 900_000
# shorter delay for a port conflict, so the task starts soon after the port is free
PORT_DELAY_MS = 2_000
# maximum retry delay after a port conflict; equal to the maximum delay in a crash loop
PORT_DELAY_MAX_MS = 10_000
# Once this many nodes have permanently rejected a task, assume that the task is at fault. (Only ten
# failed tasks are retained per slot.)
REJECTING_NODES_MAX = 8
# number of consecutive rejections that are retried immediately on another node, without backoff
IMMEDIATE_RETRIES_MAX = 5
# initial delay once the immediate retries are used up; doubles with each rejection
REJECTED_PAUSE_MS = 1_000
REJECTED_PAUSE_MAX_MS = 30_000
LOOP_DELAY_MS = (
    # minimum delay before replacing a task, regardless of the job's settings; doubles with each
    # failure
    100
)
# limits a crash-looping task to six replacements a minute in the long run
LOOP_DELAY_MAX_MS = 10_000
# retry times are rounded up to a multiple of this, so that crash-looping slots share one plan per
# second
LOOP_GRID_MS = 1_000
# A node that has been offline for less than this time may still come back and accept a rejected
# task.
NODE_RETURN_WINDOW_MS = 600_000
# how long to wait for a reconnected node to report the status of its lost tasks
RETURNED_WAIT_MS = 5_000
RELEASE_WAIT_MS = 30_000  # how long a slot with data waits for its last task's address
# if a task ran this long before failing, the backoff is reset (Kubernetes: 10 min)
GOOD_RUN_MS = 600_000
SET_UP_MS_MAX = 60_000  # a service's task that exits sooner may have been a set-up step


class Next(enum.Enum):
    """The next action for a slot, given its history."""

    PLACE = "place"
    WAIT = "wait"  # place a task later, at SlotHistory.until_ms
    DONE = "done"  # the slot's task completed
    OVER = "over"  # attempts are exhausted, or the task was stopped permanently


class SlotHistory(msgspec.Struct, frozen=True):
    """The scheduling decision derived from a slot's history.

    `failed_on` is the node of the last failure. `avoid` maps each node that rejected the task to
    the time when that node may be tried again. `is_refused` is True if no suitable node is left;
    the next rejection then counts as a failure.
    """

    verdict: Next
    until_ms: int = 0
    failed_on: NodeId | None = None
    avoid: Mapping[NodeId, int] = {}
    last: Task | None = None
    is_refused: bool = False


_FRESH = SlotHistory(Next.PLACE)


def has_quit(job: Job, spec: GroupSpec, completed: Task) -> bool:
    """Return True if a task that has completed was meant to keep serving.

    Compose files often have set-up steps and long imports that nothing marks as such. A task with
    `restart: "no"` is expected to end, unless it has ports or a site.
    """
    if spec.one_shot or job.spec.type not in (JobType.SERVICE, JobType.SYSTEM):
        return False
    if spec.restart.policy is RestartCondition.NEVER:
        return bool(spec.ports or spec.ingress)
    ran_ms = completed.finished_at_ms - (completed.started_at_ms or completed.finished_at_ms)
    is_needed = any(completed.group in other.depends_on for other in job.spec.groups.values())
    was_server = ran_ms >= SET_UP_MS_MAX and (is_needed or bool(completed.listening))
    return spec.has_clients or was_server


def has_finished(state: ClusterState, job: Job, name: str) -> bool:
    """Return True if each of the group's tasks has ended as intended, so that none is missing."""
    group = job.spec.groups[name]
    by_slot: dict[int, list[Task]] = {}
    for task in sorted(state.tasks_of_job(job.id), key=lambda one: (one.live, one.fence)):
        if task.group == name and (task.slot < group.count or job.spec.is_everywhere(group)):
            by_slot.setdefault(task.slot, []).append(task)

    def is_done(tasks: list[Task]) -> bool:
        if not tasks[-1].ended or has_quit(job, group, tasks[-1]):
            return False
        return slot_history(job, group, tasks, state, state.now_ms).verdict is Next.DONE

    wanted = 1 if job.spec.is_everywhere(group) else max(group.count, 1)
    return len(by_slot) >= wanted and all(map(is_done, by_slot.values()))


def slot_history(
    job: Job,
    group: GroupSpec,
    ended: Sequence[Task],
    state: ClusterState,
    now_ms: int,
    version: int = 0,
    *,
    is_pinned: bool = False,
) -> SlotHistory:
    """Decide whether and when to place a task of `version`, given the slot's finished tasks.

    The tasks must be sorted oldest first. Version 0 means the newest. `group` is the group's spec
    in that version. `is_pinned` means that an anonymous volume ties the slot to one node.
    """
    if not ended:
        return _FRESH
    last = ended[-1]
    if job.spec.type is JobType.BATCH:
        for task in reversed(ended):
            if completed_by_itself(task) and up_to_date(job, task, version):
                return SlotHistory(Next.DONE, last=task)
        if last.stop_reason is StopReason.TASK_STOPPED and up_to_date(job, last, version):
            return SlotHistory(Next.OVER, last=last)
    if group.one_shot and has_run_once(job, ended, version):
        return SlotHistory(Next.DONE, last=last)
    if not up_to_date(job, last, version):
        return SlotHistory(Next.PLACE, last=last)  # earlier failures belong to a different version
    if job.deployment and last.version < (version or job.version) and is_down(group, last):
        return SlotHistory(Next.PLACE, last=last)  # each deploy makes an attempt of its own
    match last.state:
        case _ if last.stop_reason in DATA_REPLACED:
            return SlotHistory(Next.PLACE, last=last)  # earlier failures belong to other data
        case TaskState.LOST:
            return _after_loss(last, state.nodes.get(last.node_id), now_ms)
        case TaskState.FAILED if last.reason == PARTITIONED:
            return SlotHistory(Next.PLACE, last=last)
        case TaskState.FAILED if last.desired is Desired.RUN:
            return _after_failure(group, last, now_ms)
        case TaskState.REJECTED:
            nodes = () if is_pinned else state.nodes.values()
            platforms = state.platforms_of(job, group, version)
            rejections = _count_final_rejections(job, group, ended, nodes, platforms, now_ms)
            if rejections:
                return _after_final_rejection(group, last, rejections, now_ms)
            return _after_rejection(ended, last, now_ms)
        case TaskState.COMPLETED if last.desired is Desired.RUN:
            if group.restart.policy is RestartCondition.ALWAYS:
                return _after_failure(group, last, now_ms)  # back off to avoid a busy loop
            return SlotHistory(Next.DONE, last=last)
    return SlotHistory(Next.PLACE, avoid=_avoid(ended, now_ms), last=last)


def awaiting_address(past: SlotHistory, nodes: Mapping[NodeId, Node], now_ms: int) -> SlotHistory:
    """Delay the placement of a slot with data until its node has freed the last task's address.

    The new task would otherwise get a second address, and its peers would count it twice. A lost
    task is waited for even without an address, because it may still be writing to the data.
    """
    last = past.last
    if past.verdict is not Next.PLACE or last is None or last.released or last.is_abandoned:
        return past
    if not last.number and last.state is not TaskState.LOST:
        return past
    node = nodes.get(last.node_id)
    if node is None or node.status is not NodeStatus.READY or last.is_given_up:
        return past
    until_ms = max(node.status_at_ms, last.state_at_ms) + RELEASE_WAIT_MS
    if until_ms <= now_ms or last.state not in (TaskState.LOST, TaskState.FAILED):
        return past
    return SlotHistory(Next.WAIT, until_ms, last=last)


def stays_ended(group: GroupSpec, failed: Task) -> bool:
    """Return True if its time limit or restart.policy = "never" forbids starting the task again.

    Despite the policy, a task is replaced if it never ran or its health checks failed.
    """
    if failed.reason == TaskReason.TIME_LIMIT:
        return True
    has_run = bool(failed.started_at_ms) or failed.exit_code is not None
    is_never = group.restart.policy is RestartCondition.NEVER
    return is_never and has_run and failed.reason != UNHEALTHY


def retry_at_ms(group: GroupSpec, failed: Task) -> int | None:
    """Return when a failed task's replacement is due.

    Return None if its attempts are exhausted or the group's restart policy forbids a replacement.
    """
    if stays_ended(group, failed):
        return None
    policy = group.reschedule
    is_over = policy.attempts and failed.reschedules >= policy.attempts
    if is_over and failed.reason not in TRANSIENT:
        return None
    ran_long = failed.started_at_ms and failed.finished_at_ms - failed.started_at_ms >= GOOD_RUN_MS
    number = 1 if ran_long else failed.reschedules + 1
    due_ms = failed.finished_at_ms + _delay_ms(group, number)
    return due_ms if number == 1 else -(-due_ms // LOOP_GRID_MS) * LOOP_GRID_MS


def _delay_ms(group: GroupSpec, number: int) -> int:
    policy = group.reschedule
    return max(
        doubling_ms(number, policy.delay_ms, policy.max_delay_ms),
        doubling_ms(number, LOOP_DELAY_MS, LOOP_DELAY_MAX_MS),
    )


def _after_failure(group: GroupSpec, last: Task, now_ms: int) -> SlotHistory:
    due_ms = retry_at_ms(group, last)
    if due_ms is None:
        return SlotHistory(Next.OVER, failed_on=last.node_id, last=last)
    if due_ms > now_ms:
        return SlotHistory(Next.WAIT, due_ms, last.node_id, last=last)
    return SlotHistory(Next.PLACE, failed_on=last.node_id, last=last)


def _count_final_rejections(
    job: Job,
    group: GroupSpec,
    ended: Sequence[Task],
    nodes: Iterable[Node],
    platforms: tuple[str, ...],
    now_ms: int,
) -> int:
    """Count the rejections of the slot's task since the last suitable node was ruled out.

    Return 0 if a suitable node remains. A node is ruled out once it has rejected the task with a
    non-transient error.
    """
    if ended[-1].reason in TRANSIENT:
        return 0
    rejecting_nodes: set[NodeId] = set()
    count = 1
    for task in reversed(ended):
        if task.state is not TaskState.REJECTED or not up_to_date(job, task):
            break
        if task.reason not in TRANSIENT:
            count += task.node_id in rejecting_nodes
            rejecting_nodes.add(task.node_id)
    if (
        len(rejecting_nodes) >= REJECTING_NODES_MAX
        or volumes_of(group)
        or group.partner
        or job.spec.is_everywhere(group)
    ):
        # A task cannot move to another node if its group has volumes, shares another group's
        # network or runs on every node.
        return count
    since_ms = now_ms - NODE_RETURN_WINDOW_MS
    others = [node for node in nodes if node.id not in rejecting_nodes]
    is_left = any(filters.may_ever_take(group, node, platforms, since_ms) for node in others)
    return 0 if is_left else count


def _after_final_rejection(group: GroupSpec, last: Task, count: int, now_ms: int) -> SlotHistory:
    """Apply the failure backoff once all suitable nodes have rejected the task.

    Retries continue for as long as the group's policy allows. While another task is serving in the
    slot, retries continue indefinitely with growing delays.
    """
    due_ms = last.state_at_ms + _delay_ms(group, count)
    verdict = Next.WAIT if due_ms > now_ms else Next.PLACE
    until_ms = due_ms if verdict is Next.WAIT else 0
    return SlotHistory(verdict, until_ms, last.node_id, last=last, is_refused=True)


def _after_rejection(ended: Sequence[Task], last: Task, now_ms: int) -> SlotHistory:
    """Retry a rejected task on another node at once, but back off after repeated rejections."""
    in_a_row = 0
    for task in reversed(ended):
        if task.state is not TaskState.REJECTED:
            break
        in_a_row += 1
    if in_a_row >= IMMEDIATE_RETRIES_MAX:
        number = in_a_row - IMMEDIATE_RETRIES_MAX + 1
        most_ms = PORT_DELAY_MAX_MS if last.reason == PORT_TAKEN else REJECTED_PAUSE_MAX_MS
        pause_ms = doubling_ms(number, REJECTED_PAUSE_MS, most_ms)
        until_ms = last.state_at_ms + pause_ms
        if until_ms > now_ms:
            return SlotHistory(Next.WAIT, until_ms, last=last)
    return SlotHistory(Next.PLACE, avoid=_avoid(ended, now_ms), last=last)


def _after_loss(last: Task, node: Node | None, now_ms: int) -> SlotHistory:
    """Replace a lost task at once, unless its node is back and may report it as still running."""
    if last.released or last.desired is not Desired.RUN or node is None:
        return SlotHistory(Next.PLACE, last=last)
    if node.status in (NodeStatus.DOWN, NodeStatus.LEFT):
        return SlotHistory(Next.PLACE, last=last)
    if last.is_given_up:
        # Its node resumes it as soon as it can, with the files that a new task would lack.
        info = node.facts.drivers.get(last.driver)
        avoid = {node.id: now_ms + RETURNED_WAIT_MS} if info is not None and info.works else {}
        return SlotHistory(Next.PLACE, avoid=avoid, last=last)
    until_ms = node.status_at_ms + RETURNED_WAIT_MS
    if until_ms > now_ms and node.status_at_ms > last.state_at_ms:
        return SlotHistory(Next.WAIT, until_ms, last=last)
    return SlotHistory(Next.PLACE, last=last)


def _avoid(ended: Sequence[Task], now_ms: int) -> dict[NodeId, int]:
    """Return a mapping from each node that rejected this slot's tasks to its next retry time.

    The delay starts at 30 s and doubles with each rejection. It is shorter for port conflicts.
    """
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
