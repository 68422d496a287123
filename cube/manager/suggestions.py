"""Suggest fixes for `cube why` by trying each candidate change on a fork of the state.

The fork uses the real state machine and scheduler, and only changes that actually place a task are
suggested. This module is pure.
"""

from collections.abc import Iterable, Sequence

import msgspec

from cube.manager.simulation import Simulation
from cube.model import commands as c
from cube.model.cluster import ClusterState, Job
from cube.model.diagnostics.explain import Explanation, ExplanationKind
from cube.model.outcome import Rejected
from cube.model.previews import room_for
from cube.model.task import Task
from cube.scheduler import filters
from cube.scheduler.reconcile import reconcile
from cube.scheduler.successors import without_load_of
from cube.scheduler.why import shared_hosts, volumes
from cube.scheduler.why.explain import explain, explain_job
from cube.scheduler.why.suggest import UNDO, Remedy, candidates
from cube.scheduler.work import PlacementRequest, Successor

SUGGESTIONS_MAX = 5  # maximum number of suggestions shown per explanation; more would not help
# maximum number of suggestions per kind of change, so that several kinds are shown
PER_KIND_MAX = 2
TRIES_MAX = 24  # maximum number of simulations per explanation
EXPLAINED_MAX = 8  # maximum number of explanations per job for which suggestions are generated
# Maximum number of scheduler runs per simulation. A change that helps needs only a few.
STEPS_MAX = 200


class Tried(msgspec.Struct, frozen=True):
    """A simulated remedy, and the number of affected slots that it fixes."""

    remedy: Remedy
    placed: int


def why(state: ClusterState, now_ms: int, job_name: str) -> list[Explanation]:
    """Return the result of scheduler.why.explain.explain, with verified suggestions added."""
    found = _with_suggestions(state, now_ms, job_name)
    job = state.job_named(job_name)
    if job is not None and not job.stopped:
        found += volumes.awaiting_peers(state, job, now_ms)
        found += shared_hosts.explain(state, job, now_ms)
    return found


def _with_suggestions(state: ClusterState, now_ms: int, job_name: str) -> list[Explanation]:
    found = explain(state, now_ms, job_name)
    job = state.job_named(job_name)
    if job is None or not any(
        explanation.kind in (ExplanationKind.UNPLACED, ExplanationKind.WAITING)
        for explanation in found
    ):
        return found
    base = Simulation(state, now_ms)
    if job.cron is None:
        return _with_hints(base, job, found)
    # the first explanation is about the cron schedule, and the others are about the job's runs
    explanations = found[:1]
    for run in state.runs_of(job):
        explanations.extend(_with_hints(base, run, explain_job(state, now_ms, run)))
    return explanations


def _with_hints(base: Simulation, job: Job, found: Sequence[Explanation]) -> list[Explanation]:
    work = reconcile(base.state, job, base.now_ms)
    requests = {(request.group, request.slots): request for request in work.requests}
    explanations: list[Explanation] = []
    left = EXPLAINED_MAX
    for explanation in found:
        request = requests.get((explanation.group, explanation.slots))
        successors = [
            blocked.successor
            for blocked in work.blocked
            if request is None and blocked.successor.group == explanation.group
        ]
        request = request or _hypothetical_request(job, explanation, successors)
        remedies = _candidate_remedies(base, job, explanation, request, successors) if left else []
        if remedies:
            left -= 1
            hints = _format_suggestions(
                try_remedies(base, job, explanation, remedies), len(explanation.slots)
            )
            explanation = msgspec.structs.replace(
                explanation, suggestions=(*explanation.suggestions, *hints)
            )
        explanations.append(explanation)
    return explanations


def _hypothetical_request(
    job: Job, explanation: Explanation, successors: Sequence[Successor]
) -> PlacementRequest | None:
    """Build a placement request for slots that the scheduler did not try to place.

    There are three such cases: an `everywhere` group that matches no node, a task that fits only
    on its current node, and tasks that keep running because their `successors` have no place.
    """
    spec = job.spec.groups.get(explanation.group)
    if spec is None or explanation.kind is not ExplanationKind.UNPLACED or not explanation.nodes:
        return None
    homes = tuple(successor.home for successor in successors if successor.home)
    return PlacementRequest(
        job=job, group=explanation.group, spec=spec, slots=explanation.slots, only_on=homes
    )


def _candidate_remedies(
    base: Simulation,
    job: Job,
    explanation: Explanation,
    request: PlacementRequest | None,
    successors: Sequence[Successor],
) -> list[Remedy]:
    if explanation.kind is ExplanationKind.UNPLACED and request is not None:
        state = room_for(base.state, job)
        for successor in successors:
            state = without_load_of(state, successor.task)
        return candidates(state, base.now_ms, request)
    if any(reason.code == "depends_on" for reason in explanation.reasons):
        return list(_start_dependencies(base.state, job, explanation.group))
    return []


def _start_dependencies(state: ClusterState, job: Job, group: str) -> Iterable[Remedy]:
    spec = job.spec.groups.get(group)
    for name in spec.depends_on if spec is not None else ():
        other = state.job_named(name.rpartition("/")[0])
        if other is not None and other.stopped:
            yield Remedy(c.StartJob(other.name), f"cube start {other.name}", (UNDO, 0))


def try_remedies(
    base: Simulation, job: Job, explanation: Explanation, remedies: Sequence[Remedy]
) -> list[Tried]:
    """Simulate the remedies, smallest first, and return those that place all affected slots.

    If no remedy places all of the slots, return the remedies that place the most slots.
    """
    whole: list[Tried] = []
    partly: list[Tried] = []
    kinds: dict[int, int] = {}
    tries = 0
    for remedy in remedies:
        kind = remedy.size[0]
        if kinds.get(kind, 0) >= PER_KIND_MAX:
            continue
        if tries >= TRIES_MAX or len(whole) >= SUGGESTIONS_MAX:
            break
        tries += 1
        count = _placed_by(base, job, explanation, remedy)
        if count == len(explanation.slots):
            whole.append(Tried(remedy, count))
            kinds[kind] = kinds.get(kind, 0) + 1
        elif count:
            partly.append(Tried(remedy, count))
    partly.sort(key=lambda found: (-found.placed, found.remedy.size))
    return whole or partly[:PER_KIND_MAX]


def _placed_by(base: Simulation, job: Job, explanation: Explanation, remedy: Remedy) -> int:
    fork = base.fork()
    if isinstance(fork.do(remedy.body), Rejected):
        return 0
    count = len(explanation.slots)
    fork.run(
        [job.id],
        lambda state: placed(base.state, state, job, explanation) == count,
        steps=STEPS_MAX,
    )
    return placed(base.state, fork.state, job, explanation)


def placed(before: ClusterState, after: ClusterState, job: Job, explanation: Explanation) -> int:
    """Count the explanation's slots that the simulated change has fixed.

    A slot is fixed if it has a new task, or if its existing task fits on its node again.
    """
    slots = set(explanation.slots)
    return len(
        {
            task.slot
            for task in after.tasks_of_job(job.id)
            if task.group == explanation.group
            and task.slot in slots
            and task.live
            and (task.id not in before.tasks or _fits_again(before, after, task))
        }
    )


def _fits_again(before: ClusterState, after: ClusterState, task: Task) -> bool:
    def fits(state: ClusterState) -> bool:
        group = state.jobs[task.job_id].spec.groups.get(task.group)
        node = state.nodes.get(task.node_id)
        return bool(group and node and not filters.unsuited(group, node))

    return fits(after) and not fits(before)


def _format_suggestions(found: Sequence[Tried], count: int) -> list[str]:
    return [
        explanation.remedy.description
        + (f" (places {explanation.placed} of {count})" if explanation.placed < count else "")
        for explanation in found
    ]
