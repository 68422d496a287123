"""Predict a command's effects by running it on a copy of the cluster state.

The states before and after are compared slot by slot. This module is pure, so it can run on any
node.
"""

from collections.abc import Iterable

import msgspec

from cube.manager.simulation import Simulation
from cube.model import commands as c
from cube.model.cluster import ClusterState, Job
from cube.model.diagnostics.dry_run import DryRun, GroupEffect, JobEffect, Move
from cube.model.diagnostics.explain import Explanation, ExplanationKind
from cube.model.ids import JobId
from cube.model.levels import usable
from cube.model.outcome import JobAccepted, Rejected, RejectReason
from cube.model.task import Task
from cube.scheduler.completions import completed_by_itself
from cube.scheduler.why.explain import explain, explain_job

NEW_JOB = JobId("dry-run")  # cannot collide with a real job id, since those are random

Foreseeable = c.SubmitJob | c.SetDrain
Slots = dict[tuple[str, int], list[Task]]


def dry_run(state: ClusterState, now_ms: int, body: Foreseeable) -> DryRun:
    """Return the predicted result of a command after the cluster has finished reacting to it."""
    refused = usable(state, body)
    if isinstance(refused, str):
        return DryRun(Rejected(RejectReason.REFUSED, refused), state.index)
    fork = Simulation(state, now_ms)
    submitted = None
    if isinstance(body, c.SubmitJob):
        outcome = fork.do(msgspec.structs.replace(body, new_id=NEW_JOB))
        about = {outcome.job_id} if isinstance(outcome, JobAccepted) else set()
        submitted = next((fork.state.jobs[job_id].versions[-1] for job_id in about), None)
    else:
        tasks = state.tasks_of_node(body.node_id)
        about = {task.job_id for task in tasks if not task.ended}
        outcome = fork.do(body)
    if isinstance(outcome, Rejected):
        return DryRun(outcome, state.index)
    fork.run(about, to_completion=isinstance(body, c.SubmitJob))
    return DryRun(outcome, state.index, effects(state, fork, about), fork.cut, submitted)


def effects(
    before: ClusterState, fork: Simulation, about: Iterable[JobId]
) -> tuple[JobEffect, ...]:
    """Return the effects on the jobs in `about` and on any other changed jobs, sorted by name."""
    target_jobs = set(about)
    job_effects: list[JobEffect] = []
    for job_id in target_jobs | fork.touched:
        job = fork.state.jobs.get(job_id)
        if job is None:
            continue
        effect = _effect(before, fork, job)
        is_changed = effect.displaced or any(group.changes for group in effect.groups.values())
        if job_id in target_jobs or is_changed:
            job_effects.append(effect)
    return tuple(sorted(job_effects, key=lambda effect: effect.job))


def _effect(before: ClusterState, fork: Simulation, job: Job) -> JobEffect:
    explanations = _explanations(fork, job)
    old_slots, new_slots = _slots(before, job.id), _slots(fork.state, job.id)
    placeless = _unplaced_slots(explanations, new_slots)
    counts: dict[str, dict[str, int]] = {}
    moves: list[Move] = []
    displaced = 0
    for group, slot in sorted({*old_slots, *new_slots, *placeless}):
        old = _live(old_slots.get((group, slot), []))
        new = _newest(new_slots.get((group, slot), []))
        kind = _kind(before, old, new, (group, slot) in placeless)
        if kind is None:
            continue
        counted = counts.setdefault(group, {})
        counted[kind] = counted.get(kind, 0) + 1
        displaced += kind == "unplaced" and old is not None and new is None
        if kind != "update_in_place" and (new is None or new is not old):
            to = new if kind in ("create", "replace") else None
            moves.append(Move(group, slot, _node_name(before, old), _node_name(fork.state, to)))
    groups = {group: GroupEffect(**counted) for group, counted in sorted(counts.items())}
    fails = fork.halted.get(job.id, "")
    return JobEffect(job.name, groups, tuple(moves), explanations, displaced, fails)


def _explanations(fork: Simulation, job: Job) -> tuple[Explanation, ...]:
    if job.deleted:
        return ()
    # Do not look up a cron run by name, because it shares the name of its parent job.
    if job.parent:
        return tuple(explain_job(fork.state, fork.now_ms, job))
    found = explain(fork.state, fork.now_ms, job.name)
    return tuple(
        explanation for explanation in found if explanation.kind is not ExplanationKind.ROLLED_BACK
    )  # past rollbacks are irrelevant


def _kind(before: ClusterState, old: Task | None, new: Task | None, placeless: bool) -> str | None:
    """Return the name of the GroupEffect counter that the slot belongs to, or None."""
    if new is not None and new.id not in before.tasks:
        return "create" if old is None else "replace"
    if placeless:
        return "unplaced"
    if new is None:
        return None if old is None else "stop"
    if old is not None and old.id == new.id and old.version != new.version:
        return "update_in_place"
    return None


def _unplaced_slots(explanations: Iterable[Explanation], slots: Slots) -> set[tuple[str, int]]:
    """Return the slots whose task cannot be placed or is blocked indefinitely."""
    return {
        (explanation.group, slot)
        for explanation in explanations
        for slot in explanation.slots
        if explanation.kind is ExplanationKind.UNPLACED
        or (
            explanation.kind in (ExplanationKind.WAITING, ExplanationKind.FAILING)
            and _live(slots.get((explanation.group, slot), [])) is None
        )
    }


def _slots(state: ClusterState, job_id: JobId) -> Slots:
    found: Slots = {}
    for task in state.tasks_of_job(job_id):
        if not task.is_standby:  # it would be shown as the database itself
            found.setdefault((task.group, task.slot), []).append(task)
    return found


def _live(tasks: list[Task]) -> Task | None:
    """Return the slot's live task, or the newest one if a replacement is in progress."""
    return max((task for task in tasks if task.live), key=lambda task: task.fence, default=None)


def _newest(tasks: list[Task]) -> Task | None:
    """Return the slot's live task, or else its completed batch task, or None."""
    live = _live(tasks)
    if live is None and tasks and completed_by_itself(tasks[-1]):
        return tasks[-1]
    return live


def _node_name(state: ClusterState, task: Task | None) -> str:
    if task is None:
        return ""
    node = state.nodes.get(task.node_id)
    return task.node_id if node is None else node.name
