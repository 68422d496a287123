"""The scheduler, which turns the cluster state into one plan of bounded size.

It does no I/O, and its only state consists of caches.
"""

import hashlib
from collections.abc import Mapping, Sequence
from typing import TYPE_CHECKING

import msgspec

from cube.model.cluster import ClusterState, Job
from cube.model.commands import ApplyPlan
from cube.model.deployment import DeploymentStatus
from cube.model.events import Event
from cube.model.ids import NodeId
from cube.model.reasons import PREEMPTED
from cube.scheduler.agenda import Agenda
from cube.scheduler.handover import Writers
from cube.scheduler.placement import rebalance
from cube.scheduler.placement.preempt import Preemption, avoid_reserved_nodes, may_preempt
from cube.scheduler.plan_draft import Plan, PlanDraft
from cube.scheduler.reconcile import reconcile
from cube.scheduler.standby_room import Room
from cube.scheduler.work import JobWork, PlacementRequest, PullRequest, ReservedCapacity

if TYPE_CHECKING:
    from cube.scheduler.placement.mirror import NodeTable
    from cube.scheduler.placement.place import Placer
    from cube.scheduler.placement.vector import Demand

LATE_REPORTS_MS = 5_000  # nodes retry a failed report at least this often


class Scheduler:
    """A planner that turns the cluster state into plans.

    It caches the job queue, a mirror of the nodes, and the resource demands that did not fit. A
    plan depends only on the arguments, so two schedulers with different histories produce the same
    plan. There are three exceptions. First, jobs beyond the agenda's limits may be handled one plan
    later. Second, only the scheduler that moved a task knows which capacity is reserved for that
    task. Third, a leader that took over at `leads_since_ms` waits for late reports before it lets
    an earlier deployment succeed.
    """

    def __init__(self, leads_since_ms: int = 0) -> None:
        self._leads_since_ms = leads_since_ms
        self._agenda = Agenda()
        self._mirror: NodeTable | None = None
        self._promised = ReservedCapacity()
        self._room = Room(ClusterState())  # that of the plan in progress
        # resource demands that fit on no node; cleared when capacity is freed
        self._blocked: set[Demand] = set()

    def note(self, before: ClusterState, after: ClusterState, events: Sequence[Event]) -> None:
        """Record the complete list of events that turned the state `before` into `after`.

        This is an optional optimisation. The caller of plan() calls this method for each applied
        entry, in order. If no entry is missed between two plans, the scheduler does not have to
        compare the two states.
        """
        self._agenda.note(before, after, events)
        if self._mirror is not None:
            self._mirror.note(before, after, events)

    def plan(
        self,
        state: ClusterState,
        now_ms: int,
        term: int,
        seed: str,
        silent_ms: Mapping[NodeId, int] | None = None,
        ahead: ApplyPlan | None = None,
    ) -> Plan:
        """Return the plan to propose now.

        `seed` determines the ids of new tasks and the first dynamic ports, and must be new for each
        proposed plan. `silent_ms` comes from Liveness and covers the nodes that are down; it is
        None on non-leaders and for previews. `ahead` is the previous plan, if that plan may not
        have been applied yet. The jobs in `ahead` are skipped, and its placements count as using
        capacity.
        """
        self._promised.keep(state, () if ahead is None else {stop.task_id for stop in ahead.stops})
        draft = PlanDraft(term, seed, state.index)
        placer = None
        preemption = None
        writers = Writers(state, now_ms, silent_ms)
        pulls: list[PullRequest] = []
        for job, is_well_placed in self._agenda.due(state, now_ms, draft, ahead):
            compared = self._compared
            work = reconcile(state, job, now_ms, silent_ms, self._promised, is_well_placed)
            pulls += work.pull_requests
            draft.add(job, self._without_early_success(job, work, now_ms))
            for request in work.requests:
                if not draft.full:
                    if placer is None:
                        placer = self._placer(state, seed, ahead)
                        preemption = self._preemption(state, now_ms, placer, seed)
                    self._place(state, placer, draft, writers.closed(request), preemption)
            self._agenda.done(job, work, self._compared - compared)
        # These come last, so that the room which they count on is not kept from any task.
        for wanted in pulls:
            if not wanted.pull.node_id and placer is None:
                placer = self._placer(state, seed, ahead)
                preemption = self._preemption(state, now_ms, placer, seed)
            _request_pull(placer, preemption, draft, writers, wanted)
        if ahead is not None:
            # the previous plan may be rejected, which would free the capacity allocated to its
            # tasks
            self._blocked.clear()
        elif state.rebalance_since_ms and draft.is_empty:
            self._rebalance(state, now_ms, seed, draft, placer)
        return draft.done()

    def _without_early_success(self, job: Job, work: JobWork, now_ms: int) -> JobWork:
        """Put off a success that may rest on a task whose exit was not reported for lack of a leader."""
        due_ms = self._leads_since_ms + LATE_REPORTS_MS
        is_success = work.verdict is not None and work.verdict.status is DeploymentStatus.SUCCESSFUL
        if (
            is_success
            and job.deployments[-1].created_at_ms < self._leads_since_ms <= now_ms < due_ms
        ):
            return msgspec.structs.replace(work, verdict=None, wake_at_ms=due_ms)
        return work

    @property
    def _compared(self) -> int:
        """Return how many times a condition has been evaluated against a node so far."""
        return 0 if self._mirror is None else self._mirror.compared

    def _rebalance(
        self, state: ClusterState, now_ms: int, seed: str, draft: PlanDraft, placer: Placer | None
    ) -> None:
        """Add rebalancing moves to an otherwise empty plan, or mark the cluster as balanced."""
        moves, is_over = rebalance.step(state, now_ms)
        if is_over:
            draft.is_balanced = True
            return
        draft.wake(state.rebalance_since_ms + rebalance.ROUND_MS)
        for move in moves:
            placer = self._placer(state, seed) if placer is None else placer
            self._fit(
                placer, draft, Writers(state, now_ms).closed(rebalance.request_of(state, move))
            )

    def _placer(self, state: ClusterState, seed: str, ahead: ApplyPlan | None = None) -> Placer:
        # imported lazily, because the module imports numpy
        from cube.scheduler.placement.mirror import NodeTable
        from cube.scheduler.placement.place import Placer

        if self._mirror is None:
            self._mirror = NodeTable()
        self._mirror.sync(state)
        if self._mirror.capacity_grew:
            self._blocked.clear()
            self._mirror.capacity_grew = False
        placer = Placer(self._mirror, state.settings.policy, seed)
        if ahead is not None:
            self._mirror.take_plan(state, ahead)
        self._room = Room(state)
        self._mirror.keep_free(self._room.kept)
        return placer

    def _preemption(
        self, state: ClusterState, now_ms: int, placer: Placer, seed: str
    ) -> Preemption | None:
        """Return this plan's Preemption, or None if it would have nothing to do."""
        if not may_preempt(state):
            return None
        ids = placer.node_ids
        first = int.from_bytes(hashlib.blake2b(seed.encode(), digest_size=4).digest(), "big")
        first %= max(1, len(ids))
        return Preemption(state, now_ms, placer.free, [*ids[first:], *ids[:first]])

    # Placement

    def _place(
        self,
        state: ClusterState,
        placer: Placer,
        draft: PlanDraft,
        request: PlacementRequest,
        preemption: Preemption | None,
    ) -> None:
        """Place the slots that fit. Preempt other tasks for the remaining slots, if allowed."""
        assert self._mirror is not None
        if preemption is not None:
            request = avoid_reserved_nodes(state, request, preemption.reserved)
        remaining = self._fit(placer, draft, request)
        if remaining is not None and self._room.kept:
            self._mirror.keep_free(self._room.firm(request))
            remaining = self._fit(placer, draft, remaining)
        if remaining is not None and not draft.full and preemption is not None:
            for task in preemption.choose_victims(remaining, len(remaining.slots)):
                draft.stop(task.id, f"{PREEMPTED}{request.job.name}.{request.group}")
            if preemption.incomplete:
                draft.wake(preemption.retry_at_ms)
        self._mirror.keep_free(self._room.kept)

    def _fit(
        self, placer: Placer, draft: PlanDraft, request: PlacementRequest
    ) -> PlacementRequest | None:
        """Place the slots that fit and return a request for the rest.

        Return None if all slots were placed or the plan is full.
        """
        if request.only_on:
            picks = placer.place_only_on(request, draft.slot_capacity(request))
            draft.place(request, picks, placer.node_ids)
            if len(picks.slots) < len(request.slots) and not draft.full:
                placed = set(picks.slots)
                unplaced = [at for at, slot in enumerate(request.slots) if slot not in placed]
                return msgspec.structs.replace(
                    request,
                    slots=tuple(request.slots[at] for at in unplaced),
                    only_on=tuple(request.only_on[at] for at in unplaced),
                )
            return None
        demand = placer.demand_of(request)
        # If a task's fit depends only on its demand (its resources and node requirements), then a
        # demand that has already failed to fit can be skipped.
        is_cacheable = not (
            request.avoid or request.spec.ports or request.spec.placement.max_per_node
        )
        if is_cacheable and demand in self._blocked:
            return request
        remaining = request
        while remaining.slots and not draft.full:
            most = draft.slot_capacity(remaining)
            picks = placer.place(remaining, most)
            draft.place(remaining, picks, placer.node_ids)
            count = len(picks.slots)
            if count < min(most, len(remaining.slots)):
                if is_cacheable and not (self._mirror and self._mirror.kept):
                    self._blocked.add(demand)
                return msgspec.structs.replace(
                    remaining,
                    slots=remaining.slots[count:],
                    replaces=remaining.replaces[count:],
                    on_node=placer.on_node(remaining),
                )
            remaining = msgspec.structs.replace(
                remaining, slots=remaining.slots[count:], replaces=remaining.replaces[count:]
            )
        return None


def _request_pull(
    placer: Placer | None,
    preemption: Preemption | None,
    draft: PlanDraft,
    writers: Writers,
    wanted: PullRequest,
) -> None:
    """Add the pull to the plan, choosing its node if it has none."""
    if draft.full:
        return
    if placer is None or wanted.pull.node_id:
        draft.pull(wanted.pull)
    elif rows := placer.place(writers.closed(wanted.placement), 1).rows:
        draft.pull(msgspec.structs.replace(wanted.pull, node_id=placer.node_ids[rows[0]]))
    elif preemption and (node_id := preemption.node_for(writers.closed(wanted.placement))):
        draft.pull(msgspec.structs.replace(wanted.pull, node_id=node_id))
    else:
        draft.stop(wanted.pull.task_id, wanted.reason)
