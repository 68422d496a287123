"""Compare the desired and actual state of one job.

The result lists the slots that need a node and the tasks to stop, update or forget. This module
does no placement and does not import numpy, so that every node can use it for `cube why`.

The design follows hashicorp/nomad scheduler/reconciler.
"""

import itertools
from collections.abc import Iterable, Mapping, Sequence

from cube.model.cluster import ClusterState, Job, Node
from cube.model.ids import NodeId
from cube.model.job import GroupSpec, JobType
from cube.model.previews import room_for
from cube.model.reasons import StopReason
from cube.model.task import Task
from cube.scheduler import cron, filters, peers, removed_groups, rollout
from cube.scheduler.completions import up_to_date
from cube.scheduler.deployments import evaluate_deployment
from cube.scheduler.failures import last_resorts
from cube.scheduler.group_pass import NEW, GroupPass, Vacancy, count_by_node, placed_reason
from cube.scheduler.group_runs import reconcile_run
from cube.scheduler.locality import pin_to_containers, pin_to_partners, pin_to_volumes
from cube.scheduler.low_disks import stay_on_low_disks
from cube.scheduler.one_offs import reconcile_one_off
from cube.scheduler.projects import pin_to_project
from cube.scheduler.pulls import wait_for_images
from cube.scheduler.restores import wait_for_restore
from cube.scheduler.slots import Slot, reap_surplus, reap_unwanted_slot, slots_of
from cube.scheduler.volume_drains import spare_moving_tasks
from cube.scheduler.work import (
    JobWork,
    PlacementRequest,
    ReservedCapacity,
    WaitCause,
    Waiting,
    WorkDraft,
)


def reconcile(
    state: ClusterState,
    job: Job,
    now_ms: int,
    silent_ms: Mapping[NodeId, int] | None = None,
    promised: ReservedCapacity | None = None,
    is_well_placed: bool = False,
) -> JobWork:
    """Return the work needed to bring the job to its desired state.

    For `silent_ms`, see singleton.leased_slots. `promised` holds the capacity reserved by earlier
    plans; new reservations are added to it.
    """
    draft = WorkDraft(room_for(state, job), job, now_ms, silent_ms, promised, is_well_placed)
    by_group: dict[str, list[Task]] = {}
    tasks_of_job = state.tasks_of_job(job.id)
    for task in tasks_of_job:
        by_group.setdefault(task.group, []).append(task)
    if job.one_off is not None:
        reconcile_one_off(draft, tasks_of_job, is_attached=job.one_off.is_attached or job.deleted)
        return draft.done()
    if job.scheduled_group and not job.stopped:
        reconcile_run(draft, tasks_of_job)
        return draft.done()
    for schedule in job.crons:
        _reconcile_schedule(draft, schedule.group)
    if job.spec.type is JobType.CRON:
        return draft.done()
    groups: Mapping[str, GroupSpec] = {} if job.deleted else job.spec.groups
    passes: list[GroupPass] = []
    for name in dependency_order(groups, by_group):
        tasks = by_group.get(name, [])
        group = groups.get(name)
        if group is None:  # the group was removed from the job; such groups are processed last
            removed_groups.stop_unneeded(draft, tasks)
        elif job.stopped:
            _reconcile_stopped(draft, tasks)
        else:
            is_urgent = peers.has_casualty(state, job, name, tasks if group.depends_on else ())
            is_behind = any(
                draft.progress[other].delays_dependents
                for other in group.depends_on
                if other in draft.progress and (groups[other].one_shot or not is_urgent)
            )
            reconcile_group = (
                _reconcile_everywhere if job.spec.is_everywhere(group) else _reconcile_counted
            )
            passes.append(reconcile_group(draft, name, group, tasks, is_behind))
    peers.take_turns(draft, by_group)
    spare_moving_tasks(draft)
    wait_for_restore(draft, by_group)
    pin_to_volumes(draft)
    pin_to_containers(draft, by_group)
    pin_to_project(draft)
    pin_to_partners(draft, groups, by_group)
    stay_on_low_disks(draft, tasks_of_job)
    peers.spread(draft)
    removed_groups.free_capacity(draft)
    wait_for_images(draft, tasks_of_job)
    evaluate_deployment(
        draft, passes, any(task.live for task in tasks_of_job if task.group not in groups)
    )
    if job.parent:
        run_end = cron.end_of(state, job, tasks_of_job, now_ms)
        if run_end is not None:
            draft.run_ends.append(run_end)
    return draft.done()


def _reconcile_schedule(draft: WorkDraft, group: str) -> None:
    """Reconcile the schedule of a cron job or a group, whose runs are separate jobs."""
    decision = cron.decide(draft.job, draft.now_ms, group)
    if decision.step is not None:
        draft.run_steps.append(decision.step)
    if decision.problem:
        draft.waiting.append(Waiting(group, (), WaitCause.SCHEDULE, 0, decision.problem))
    draft.wake(decision.wake_at_ms)


def dependency_order(groups: Mapping[str, GroupSpec], others: Iterable[str]) -> list[str]:
    """Return the group names in dependency order, followed by the names of removed groups."""
    ordered: dict[str, None] = {}
    visiting: set[str] = set()

    def visit(name: str) -> None:
        if name in ordered or name in visiting:
            return
        visiting.add(name)
        for other in groups[name].depends_on:
            if other in groups:
                visit(other)
        ordered[name] = None

    for name in sorted(groups):
        visit(name)
    ordered.update(dict.fromkeys(sorted(set(others) - set(groups))))
    return list(ordered)


def _reconcile_stopped(draft: WorkDraft, tasks: Sequence[Task]) -> None:
    """Remove the records of a stopped job's excess or expired finished tasks.

    The state machine has already marked the job's tasks for stopping.
    """
    for slot in slots_of(tasks).values():
        reap_surplus(draft, slot)


_Kind = tuple[tuple[tuple[NodeId, int], ...], NodeId | None, int]


def _reconcile_counted(
    draft: WorkDraft, name: str, group: GroupSpec, tasks: Sequence[Task], is_behind: bool
) -> GroupPass:
    """Reconcile a service or batch group, whose slots are numbered from 0 to count - 1."""
    slots = slots_of(tasks)
    group_pass = GroupPass(draft, name, group, slots, tasks)
    for number, slot in slots.items():
        if number < group.count:
            group_pass.classify_slot(number)
        else:
            draft.stops.extend((task.id, StopReason.SCALE_DOWN) for task in slot.live)
            group_pass.progress.unsettled += bool(slot.live)
            reap_unwanted_slot(draft, slot)
    group_pass.fresh = range(group.count)
    if slots:
        group_pass.fresh = [number for number in group_pass.fresh if number not in slots]
    group_pass.finish(is_behind)
    if not group_pass.may_start():
        return group_pass
    on_node = count_by_node(tasks)
    failing = last_resorts(draft.state, draft.job, group, tasks, draft.now_ms)
    # Slots that avoid the same nodes are placed together.
    batches: dict[_Kind, tuple[Vacancy, list[int]]] = {}
    if group_pass.fresh:
        newest = draft.job.version
        batches[(), None, newest] = (Vacancy(NEW, newest), list(group_pass.fresh))
    for number, vacancy in group_pass.empty.items():
        past = vacancy.past
        kind = (tuple(past.avoid.items()), past.failed_on, vacancy.version)
        batches.setdefault(kind, (vacancy, []))[1].append(number)
    for vacancy, numbers in batches.values():
        past = vacancy.past
        draft.requests.append(
            PlacementRequest(
                job=draft.job,
                group=name,
                spec=group_pass.template(vacancy.version),
                version=vacancy.version,
                slots=tuple(sorted(numbers)),
                avoid=past.avoid,
                failed_on=() if past.failed_on is None else (past.failed_on,),
                failing_nodes=failing,
                on_node=on_node,
                reason=placed_reason(past),
            )
        )
        for until_ms in past.avoid.values():
            draft.wake(until_ms)
    return group_pass


def _reconcile_everywhere(
    draft: WorkDraft, name: str, group: GroupSpec, tasks: Sequence[Task], is_behind: bool
) -> GroupPass:
    """Reconcile a group that runs one task on every suitable node, as in a system job."""
    slots = slots_of(tasks)
    nodes = filters.nodes_of_everywhere(draft.state, draft.job, group, tasks)
    nodes.sort(key=lambda node: (node.name, node.id))
    numbers = _slots_of_nodes(tasks, nodes)
    group_pass = GroupPass(draft, name, group, slots, tasks)
    known: list[int] = []
    fresh: list[int] = []
    for node in nodes:
        number = numbers[node.id]
        if number not in slots:
            if node.accepts_tasks:
                fresh.append(number)
        elif _awaits_node(draft, node, slots[number]):
            draft.wake(rollout.drain_deadline_ms(draft.job, node))
        elif node.accepts_tasks or slots[number].live:
            known.append(number)
    group_pass.canaries = frozenset(sorted([*known, *fresh])[: group.canaries])
    for number in known:
        group_pass.classify_slot(number)
    group_pass.fresh = sorted(fresh)
    node_of = {number: node_id for node_id, number in numbers.items()}
    for number, slot in slots.items():
        if number not in node_of:
            _stop_elsewhere(draft, slot, numbers)
            reap_unwanted_slot(draft, slot)
    group_pass.finish(is_behind)
    if group_pass.may_start():
        _place_everywhere(draft, group_pass, node_of)
    return group_pass


def _awaits_node(draft: WorkDraft, node: Node, slot: Slot) -> bool:
    """Return True if an update leaves the slot alone, because its node is closed to new tasks."""
    is_closed = not node.eligible or rollout.is_draining(node)
    is_outdated = any(task.serving and not up_to_date(draft.job, task) for task in slot.live)
    return is_closed and is_outdated and not rollout.drain_due(draft.job, node, draft.now_ms)


def _slots_of_nodes(tasks: Sequence[Task], nodes: Sequence[Node]) -> dict[NodeId, int]:
    """Return the slot number of each node.

    A node keeps its number as long as the job retains a task on it. A new node gets the smallest
    unused number.
    """
    known: dict[NodeId, int] = {}
    taken: set[int] = set()
    for task in sorted(tasks, key=lambda task: (task.ended, -task.created_at_ms, task.id)):
        if task.node_id not in known and task.slot not in taken:
            known[task.node_id] = task.slot
            taken.add(task.slot)
    free = (number for number in itertools.count() if number not in taken)
    return {node.id: known[node.id] if node.id in known else next(free) for node in nodes}


def _stop_elsewhere(draft: WorkDraft, slot: Slot, numbers: Mapping[NodeId, int]) -> None:
    """Stop the tasks in slots that do not belong to any suitable node.

    A node that is merely unreachable or cordoned keeps its task. A node may have several tasks left
    over from when the group had a fixed count; only one of them keeps running.
    """
    for task in slot.live:
        if task.node_id in numbers:
            draft.stops.append((task.id, StopReason.SCALE_DOWN))
        elif task.node_id in draft.state.nodes:
            draft.stops.append((task.id, StopReason.NOT_ELIGIBLE))


def _place_everywhere(
    draft: WorkDraft, group_pass: GroupPass, node_of: Mapping[int, NodeId]
) -> None:
    batches: dict[tuple[int, StopReason], list[int]] = {}
    if group_pass.fresh:
        batches[draft.job.version, StopReason.NONE] = list(group_pass.fresh)
    for number, vacancy in sorted(group_pass.empty.items()):
        until_ms = vacancy.past.avoid.get(node_of[number], 0)
        # wait, because the slot is tied to this node and cannot use another
        if until_ms > draft.now_ms:
            draft.waiting.append(Waiting(group_pass.name, (number,), WaitCause.BACKOFF, until_ms))
            draft.wake(until_ms)
        else:
            kind = vacancy.version, placed_reason(vacancy.past)
            batches.setdefault(kind, []).append(number)
    for (version, reason), numbers in sorted(batches.items()):
        draft.requests.append(
            PlacementRequest(
                job=draft.job,
                group=group_pass.name,
                spec=group_pass.template(version),
                version=version,
                slots=tuple(sorted(numbers)),
                on_node=count_by_node(group_pass.tasks),
                only_on=tuple(node_of[number] for number in sorted(numbers)),
                reason=reason,
                is_in_place=reason is not StopReason.NONE,
            )
        )
