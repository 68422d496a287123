"""Faults that Cube once had, or that a rule of its design keeps out, put back to see them found.

Each function plants one until the patch is undone, and says what was wrong.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

import msgspec
import pytest

from cube.api.handlers import nodes as node_handlers
from cube.cluster import log_follower, proposer
from cube.cluster.core.clocks import Clocks
from cube.model.commands import ApplyPlan, Command
from cube.model.encoding.codec import decode_command, encode_command
from cube.model.ids import CommandId
from cube.ports.log import RaftRole
from cube.scheduler import liveness, rollout, singleton
from cube.scheduler.agenda import Agenda
from cube.statemachine.handlers import nodes, plans, runs
from cube.worker import worker_loop
from cube.worker.core import answers, endings


def lease_not_waited_for(patch: pytest.MonkeyPatch) -> None:
    """A lost singleton was replaced at once, while the node that was cut off still ran it."""
    patch.setattr(singleton, "leased_slots", lambda *_: {})


def interrupted_is_done(patch: pytest.MonkeyPatch) -> None:
    """What its host or engine had ended was judged by its exit code: a batch task that exited with 0 on
    SIGTERM never ran again."""
    cause_of = endings.cause_of

    def judge(seen: Any, memory_max_bytes: int = 0) -> Any:
        return cause_of(msgspec.structs.replace(seen, interrupted=""), memory_max_bytes)

    patch.setattr(answers, "cause_of", judge)


def removed_voter_waits(patch: pytest.MonkeyPatch) -> None:
    """A voter that was removed while it was away waited for a leader that no longer spoke to it."""

    def must_follow(follower: Any) -> bool:
        status = follower._log.status()
        return not status.fault and status.role is RaftRole.LEARNER

    patch.setattr(log_follower.LogFollower, "_must_follow", must_follow)


def own_clock_counts_alone(patch: pytest.MonkeyPatch) -> None:
    """A new leader set the cluster's time by its own clock, before it had heard the others'."""
    agree = Clocks.agree
    patch.setattr(
        Clocks, "agree", lambda clocks, now_ms, _, last_ms: agree(clocks, now_ms, 1, last_ms)
    )


def new_leader_knows_too_much(patch: pytest.MonkeyPatch) -> None:
    """A new leader counted silence from before its term, and took healthy nodes for down."""

    def leader_since(one: Any, mono_ms: int, leader: Any = None) -> None:
        one._since_ms, one._leader = mono_ms - 60_000, leader

    patch.setattr(liveness.Liveness, "leader_since", leader_since)


def stale_plan_applies(patch: pytest.MonkeyPatch) -> None:
    """A plan of a leader that had been deposed was applied in the next one's term."""
    apply_plan = plans.apply_plan

    def apply_any(draft: Any, plan: ApplyPlan) -> Any:
        return apply_plan(draft, msgspec.structs.replace(plan, term=draft.term))

    patch.setattr(plans, "apply_plan", apply_any)


def old_state_is_obeyed(patch: pytest.MonkeyPatch) -> None:
    """A node that had just started acted by a state from before its absence."""
    wanted_of = worker_loop.wanted_of
    patch.setattr(
        worker_loop, "wanted_of", lambda state, found, id_, _: wanted_of(state, found, id_, True)
    )


def nobody_wakes_the_parked(patch: pytest.MonkeyPatch) -> None:
    """A task that had no place was not tried again when a node came back."""
    patch.setattr(Agenda, "_wake_for_nodes", lambda *_: None)


def all_replaced_at_once(patch: pytest.MonkeyPatch) -> None:
    """A rollout did not count the slots whose new tasks did not serve yet."""
    next_steps = rollout.next_steps

    def count_none(job: Any, name: str, stance: Any, candidates: Any, _: int, *rest: Any) -> Any:
        candidates.shaky = set()
        return next_steps(job, name, stance, candidates, 0, *rest)

    patch.setattr(rollout, "next_steps", count_none)


def retried_as_another(patch: pytest.MonkeyPatch) -> None:
    """A write whose leader was lost on the way was proposed again under a new id, and happened twice."""
    until = proposer.Proposer._until

    async def propose_again(one: Any, deadline_ms: int, data: bytes) -> Any:
        tries = 0
        log_propose = one._log.propose

        class Log:
            async def propose(self, data: bytes, timeout_ms: int) -> Any:
                nonlocal tries
                tries += 1
                if tries > 1:
                    command: Command = decode_command(data)
                    id_ = CommandId(f"{command.id}-{tries}")
                    data = encode_command(msgspec.structs.replace(command, id=id_))
                return await log_propose(data, timeout_ms)

        original, one._log = one._log, Log()
        try:
            return await until(one, deadline_ms, data)
        finally:
            one._log = original

    patch.setattr(proposer.Proposer, "_until", propose_again)


def results_go_with_their_node(patch: pytest.MonkeyPatch) -> None:
    """A batch job did again what it had done on a node that was removed."""
    patch.setattr(nodes, "_is_result", lambda *_: False)


def removal_ends_a_lease(patch: pytest.MonkeyPatch) -> None:
    """A node could be removed while its singleton still ran there, and another one started at once."""
    for judge in (node_handlers, nodes):
        patch.setattr(judge, "why_kept", lambda *_: "")


def each_version_starts_the_clock(patch: pytest.MonkeyPatch) -> None:
    """A cron job's schedule counted anew with each version: what was due just then was forgotten."""
    follow = runs.follow
    patch.setattr(runs, "follow", lambda draft, _, job: follow(draft, None, job))


def plant(name: str) -> None:
    """For the rest of this process."""
    {one.__name__: one for one in PLANTED}[name](pytest.MonkeyPatch())


Plant = Callable[[pytest.MonkeyPatch], None]
PLANTED: tuple[Plant, ...] = (
    lease_not_waited_for, interrupted_is_done, removed_voter_waits, own_clock_counts_alone,
    new_leader_knows_too_much, stale_plan_applies,
    old_state_is_obeyed, nobody_wakes_the_parked, all_replaced_at_once, retried_as_another,
    results_go_with_their_node, removal_ends_a_lease, each_version_starts_the_clock,
)  # fmt: skip
