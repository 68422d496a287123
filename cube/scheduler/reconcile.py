"""Wanted against actual, one job at a time: which slots need a node, which tasks stop, change version
or are forgotten. No placing here, and no numpy: every node can ask for the sake of `why`.

Source of the shape: hashicorp/nomad scheduler/reconciler.
"""

from __future__ import annotations

import itertools
from collections.abc import Iterable, Mapping, Sequence

from cube.model.cluster import ClusterState, Job, Node
from cube.model.ids import NodeId
from cube.model.job import GroupSpec, JobType
from cube.model.reasons import StopReason
from cube.model.task import Task
from cube.scheduler import cron, filters, removed_groups
from cube.scheduler.deployments import judge
from cube.scheduler.failures import failing_nodes
from cube.scheduler.group_pass import NEW, GroupPass, Vacancy, count_by_node, placed_reason
from cube.scheduler.locality import pin_to_partners, pin_to_volumes
from cube.scheduler.slots import Slot, reap_beyond, reap_surplus, slots_of
from cube.scheduler.work import JobWork, PlacementRequest, Promised, WaitCause, Waiting, WorkDraft


def reconcile(
    state: ClusterState,
    job: Job,
    now_ms: int,
    silent_ms: Mapping[NodeId, int] | None = None,
    promised: Promised | None = None,
    is_well_placed: bool = False,
) -> JobWork:
    """What is to do for the job. `silent_ms`: see singleton.leased_slots. `promised`: by the plans before;
    what this one promises is added."""
    draft = WorkDraft(state, job, now_ms, silent_ms, promised, is_well_placed)
    by_group: dict[str, list[Task]] = {}
    tasks_of_job = state.tasks_of_job(job.id)
    for task in tasks_of_job:
        by_group.setdefault(task.group, []).append(task)
    if job.spec.type is JobType.CRON:
        _scheduled(draft)
        return draft.done()
    groups: Mapping[str, GroupSpec] = {} if job.deleted else job.spec.groups
    passes: list[GroupPass] = []
    for name in in_order(groups, by_group):
        tasks = by_group.get(name, [])
        group = groups.get(name)
        if group is None:  # behind those that there are
            removed_groups.stop_unneeded(draft, tasks)
        elif job.stopped:
            _resting(draft, tasks)
        else:
            is_behind = any(
                draft.progress[other].unsettled > 0
                for other in group.depends_on
                if other in draft.progress
            )
            look = _everywhere if job.spec.is_everywhere(group) else _counted
            passes.append(look(draft, name, group, tasks, is_behind))
    pin_to_volumes(draft)
    pin_to_partners(draft, groups, by_group)
    removed_groups.make_room(draft)
    judge(draft, passes, any(task.live for task in tasks_of_job if task.group not in groups))
    if job.parent:
        over = cron.end_of(state, job, tasks_of_job, now_ms)
        if over is not None:
            draft.run_ends.append(over)
    return draft.done()


def _scheduled(draft: WorkDraft) -> None:
    """cron: its runs are jobs of their own."""
    decision = cron.decide(draft.job, draft.now_ms)
    if decision.step is not None:
        draft.run_steps.append(decision.step)
    if decision.problem:
        draft.waiting.append(Waiting("", (), WaitCause.SCHEDULE, 0, decision.problem))
    draft.wake(decision.wake_at_ms)


def in_order(groups: Mapping[str, GroupSpec], others: Iterable[str]) -> list[str]:
    """Groups by name, but what one depends on before it; then what is no group any more."""
    ordered: dict[str, None] = {}
    under_way: set[str] = set()

    def visit(name: str) -> None:
        if name in ordered or name in under_way:
            return
        under_way.add(name)
        for other in groups[name].depends_on:
            if other in groups:
                visit(other)
        ordered[name] = None

    for name in sorted(groups):
        visit(name)
    ordered.update(dict.fromkeys(sorted(set(others) - set(groups))))
    return list(ordered)


def _resting(draft: WorkDraft, tasks: Sequence[Task]) -> None:
    """Nothing is to run (apply has said so to the tasks)."""
    for slot in slots_of(tasks).values():
        reap_surplus(draft, slot)


_Kind = tuple[tuple[tuple[NodeId, int], ...], NodeId | None, int]


def _counted(
    draft: WorkDraft, name: str, group: GroupSpec, tasks: Sequence[Task], is_behind: bool
) -> GroupPass:
    """service and batch: slots 0..count-1."""
    slots = slots_of(tasks)
    one = GroupPass(draft, name, group, slots, tasks)
    for number, slot in slots.items():
        if number < group.count:
            one.look_at(number)
        else:
            draft.stops.extend((task.id, StopReason.SCALE_DOWN) for task in slot.live)
            one.progress.unsettled += bool(slot.live)
            reap_beyond(draft, slot)
    one.fresh = range(group.count)
    if slots:
        one.fresh = [number for number in one.fresh if number not in slots]
    one.finish(is_behind)
    if not one.may_start():
        return one
    on_node = count_by_node(tasks)
    failing = tuple(failing_nodes(draft.job, group, tasks, draft.now_ms))
    # Slots that are closed to the same nodes are placed together.
    alike: dict[_Kind, tuple[Vacancy, list[int]]] = {}
    if one.fresh:
        newest = draft.job.version
        alike[(), None, newest] = (Vacancy(NEW, newest), list(one.fresh))
    for number, vacancy in one.empty.items():
        past = vacancy.past
        kind = (tuple(past.avoid.items()), past.failed_on, vacancy.version)
        alike.setdefault(kind, (vacancy, []))[1].append(number)
    for vacancy, numbers in alike.values():
        past = vacancy.past
        draft.requests.append(
            PlacementRequest(
                job=draft.job,
                group=name,
                spec=one.template(vacancy.version),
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
    return one


def _everywhere(
    draft: WorkDraft, name: str, group: GroupSpec, tasks: Sequence[Task], is_behind: bool
) -> GroupPass:
    """system, and groups that run everywhere: one task on each node that is of the right kind."""
    slots = slots_of(tasks)
    nodes = [node for node in draft.state.nodes.values() if filters.suits(group, node)]
    nodes.sort(key=lambda node: (node.name, node.id))
    numbers = _slots_of_nodes(tasks, nodes)
    one = GroupPass(draft, name, group, slots, tasks)
    known: list[int] = []
    fresh: list[int] = []
    for node in nodes:
        number = numbers[node.id]
        if number not in slots:
            if node.accepts_tasks:
                fresh.append(number)
        elif node.accepts_tasks or slots[number].live:
            known.append(number)
    one.canaries = frozenset(sorted([*known, *fresh])[: group.canaries])
    for number in known:
        one.look_at(number)
    one.fresh = sorted(fresh)
    node_of = {number: node_id for node_id, number in numbers.items()}
    for number, slot in slots.items():
        if number not in node_of:
            _stop_elsewhere(draft, slot, numbers)
            reap_beyond(draft, slot)
    one.finish(is_behind)
    if one.may_start():
        _place_everywhere(draft, one, node_of)
    return one


def _slots_of_nodes(tasks: Sequence[Task], nodes: Sequence[Node]) -> dict[NodeId, int]:
    """A node keeps its slot number while the job remembers a task of it there; a new node gets the
    smallest number that nobody has."""
    known: dict[NodeId, int] = {}
    taken: set[int] = set()
    for task in sorted(tasks, key=lambda task: (task.ended, -task.created_at_ms, task.id)):
        if task.node_id not in known and task.slot not in taken:
            known[task.node_id] = task.slot
            taken.add(task.slot)
    free = (number for number in itertools.count() if number not in taken)
    return {node.id: known[node.id] if node.id in known else next(free) for node in nodes}


def _stop_elsewhere(draft: WorkDraft, slot: Slot, numbers: Mapping[NodeId, int]) -> None:
    """Tasks on nodes that are no longer of the right kind; a node that is merely out of reach or
    cordoned keeps its own. Of several on one node, from when the group had a count, one stays."""
    for task in slot.live:
        if task.node_id in numbers:
            draft.stops.append((task.id, StopReason.SCALE_DOWN))
        elif task.node_id in draft.state.nodes:
            draft.stops.append((task.id, StopReason.NOT_ELIGIBLE))


def _place_everywhere(draft: WorkDraft, one: GroupPass, node_of: Mapping[int, NodeId]) -> None:
    alike: dict[tuple[int, StopReason], list[int]] = {}
    if one.fresh:
        alike[draft.job.version, StopReason.NONE] = list(one.fresh)
    for number, vacancy in sorted(one.empty.items()):
        until_ms = vacancy.past.avoid.get(node_of[number], 0)
        if until_ms > draft.now_ms:  # there is no other node for it
            draft.waiting.append(Waiting(one.name, (number,), WaitCause.BACKOFF, until_ms))
            draft.wake(until_ms)
        else:
            kind = vacancy.version, placed_reason(vacancy.past)
            alike.setdefault(kind, []).append(number)
    for (version, reason), numbers in sorted(alike.items()):
        draft.requests.append(
            PlacementRequest(
                job=draft.job,
                group=one.name,
                spec=one.template(version),
                version=version,
                slots=tuple(sorted(numbers)),
                on_node=count_by_node(one.tasks),
                only_on=tuple(node_of[number] for number in sorted(numbers)),
                reason=reason,
            )
        )
