"""The scheduler: the whole state in, one bounded plan out. Pure; what it remembers are caches."""

from __future__ import annotations

import hashlib
from collections.abc import Mapping, Sequence
from typing import TYPE_CHECKING

import msgspec

from cube.model.cluster import ClusterState
from cube.model.commands import ApplyPlan
from cube.model.events import Event
from cube.model.ids import NodeId
from cube.model.reasons import PREEMPTED
from cube.scheduler.agenda import Agenda
from cube.scheduler.handover import Writers
from cube.scheduler.placement import rebalance
from cube.scheduler.placement.preempt import Preemption, respecting
from cube.scheduler.plan_draft import Plan, PlanDraft
from cube.scheduler.reconcile import reconcile
from cube.scheduler.work import PlacementRequest, Promised

if TYPE_CHECKING:
    from cube.scheduler.placement.mirror import Mirror
    from cube.scheduler.placement.place import Placer
    from cube.scheduler.placement.vector import Demand


class Scheduler:
    """What it remembers are caches: the agenda, a mirror of the nodes, and what found no place.

    A plan depends on its arguments only; two schedulers with different pasts make the same one, but for
    two things. One may come to jobs beyond the agenda's bounds a plan later, and only the one that has
    moved a task knows the room that is meant for it."""

    def __init__(self) -> None:
        self._agenda = Agenda()
        self._mirror: Mirror | None = None
        self._promised = Promised()
        self._blocked: set[Demand] = set()  # found no place; nothing has become free since

    def note(self, before: ClusterState, after: ClusterState, events: Sequence[Event]) -> None:
        """`after` came from `before` with these events, all of them. Optional, and only a short
        cut: while the notes make an unbroken chain from the last planned state to the next one,
        states need not be compared. Called for each applied entry in order, by plan's caller."""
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
        """What to propose now. `seed` makes the ids of new tasks and where dynamic ports begin; it
        must be new for each plan that is proposed. `silent_ms`: of nodes that are down, Liveness's;
        None: of who does not lead, and plans for show. `ahead`: the plan before, when it is not known
        to have been applied. Its jobs have to wait, and what it places takes its room."""
        self._promised.keep(state, () if ahead is None else {one.task_id for one in ahead.stops})
        draft = PlanDraft(term, seed, state.index)
        placer, preemption = None, None
        writers = Writers(state, now_ms, silent_ms)
        for job, is_well_placed in self._agenda.due(state, now_ms, draft, ahead):
            compared = self._compared
            work = reconcile(state, job, now_ms, silent_ms, self._promised, is_well_placed)
            draft.add(job, work)
            for request in work.requests:
                if not draft.full:
                    if placer is None:
                        placer = self._placer(state, seed, ahead)
                        preemption = self._preemption(state, now_ms, placer, seed)
                    self._place(placer, draft, writers.closed(request), preemption)
            self._agenda.done(job, work, self._compared - compared)
        if ahead is not None:
            self._blocked.clear()  # what is ahead may be refused, and leave its room
        elif state.rebalance_since_ms and draft.is_empty:
            self._rebalance(state, now_ms, seed, draft, placer)
        return draft.done()

    @property
    def _compared(self) -> int:
        """Nodes with conditions, ever."""
        return 0 if self._mirror is None else self._mirror.compared

    def _rebalance(
        self, state: ClusterState, now_ms: int, seed: str, draft: PlanDraft, placer: Placer | None
    ) -> None:
        """When nothing else is to be done: second thoughts, until there are none."""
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
        from cube.scheduler.placement.mirror import Mirror  # numpy: only where a node plans
        from cube.scheduler.placement.place import Placer

        if self._mirror is None:
            self._mirror = Mirror()
        self._mirror.sync(state)
        if self._mirror.grew:
            self._blocked.clear()
            self._mirror.grew = False
        placer = Placer(self._mirror, state.settings.policy, seed)
        if ahead is not None:
            self._mirror.take_plan(state, ahead)
        return placer

    def _preemption(
        self, state: ClusterState, now_ms: int, placer: Placer, seed: str
    ) -> Preemption | None:
        """None: nobody preempts, and nothing is reserved for anybody."""
        if not (state.settings.preemption or state.preempted):
            return None
        ids = placer.node_ids
        first = int.from_bytes(hashlib.blake2b(seed.encode(), digest_size=4).digest(), "big")
        first %= max(1, len(ids))
        return Preemption(state, now_ms, placer.free, [*ids[first:], *ids[:first]])

    # Placing

    def _place(
        self,
        placer: Placer,
        draft: PlanDraft,
        request: PlacementRequest,
        preemption: Preemption | None,
    ) -> None:
        """What fits is placed; for what does not, others may have to go."""
        if preemption is None:
            self._fit(placer, draft, request)
            return
        left = self._fit(placer, draft, respecting(request, preemption.reserved))
        if left is None or draft.full or not preemption.enabled:
            return
        for task in preemption.make_room(left, len(left.slots)):
            draft.stop(task.id, f"{PREEMPTED}{request.job.name}.{request.group}")
        if preemption.incomplete:
            draft.wake(preemption.retry_at_ms)

    def _fit(
        self, placer: Placer, draft: PlanDraft, request: PlacementRequest
    ) -> PlacementRequest | None:
        """Returns what fits nowhere; None: nothing is left, or the plan is full."""
        if request.only_on:
            picks = placer.place_only_on(request, draft.room_for(request))
            draft.place(request, picks, placer.node_ids)
            if len(picks.slots) < len(request.slots) and not draft.full:
                placed = set(picks.slots)
                left_out = [at for at, slot in enumerate(request.slots) if slot not in placed]
                return msgspec.structs.replace(
                    request,
                    slots=tuple(request.slots[at] for at in left_out),
                    only_on=tuple(request.only_on[at] for at in left_out),
                )
            return None
        demand = placer.demand_of(request)
        # Nothing else decides whether it fits: what is like it need not be tried again.
        is_all = not (request.avoid or request.spec.ports or request.spec.placement.max_per_node)
        if is_all and demand in self._blocked:
            return request
        left = request
        while left.slots and not draft.full:
            most = draft.room_for(left)
            picks = placer.place(left, most)
            draft.place(left, picks, placer.node_ids)
            count = len(picks.slots)
            if count < min(most, len(left.slots)):
                if is_all:
                    self._blocked.add(demand)
                return msgspec.structs.replace(
                    left,
                    slots=left.slots[count:],
                    replaces=left.replaces[count:],
                    on_node=placer.on_node(left),
                )
            left = msgspec.structs.replace(
                left, slots=left.slots[count:], replaces=left.replaces[count:]
            )
        return None
