"""Deliberately injected bugs, used to check that the simulation detects them.

Cube either had each of these bugs in the past or is designed to prevent it. Each function injects
one bug by patching Cube's code.
"""

from collections.abc import Callable
from typing import Any

import msgspec
import pytest

from cube.api.handlers import nodes as node_handlers
from cube.cluster import log_follower, proposer
from cube.cluster.core.clocks import Clocks
from cube.data.protection import failovers, leases, project_leases
from cube.data.protection.leases import LATENESS_MS, wait_ms
from cube.data.protection.set_plans import protection_of
from cube.drivers.process.lease import LeaseWatch
from cube.manager.host_loss import HostLoss
from cube.model.commands import ApplyPlan, Command
from cube.model.diagnostics.forecast import Surroundings
from cube.model.encoding.codec import decode_command, encode_command
from cube.model.ids import CommandId
from cube.model.storage.operations import engine_name
from cube.model.storage.standbys import Standby
from cube.notify.core import damping
from cube.ports.log import RaftRole
from cube.scheduler import failovers as failover_decisions
from cube.scheduler import liveness, rollout, singleton
from cube.scheduler.agenda import Agenda
from cube.statemachine.handlers import failovers as failover_handlers
from cube.statemachine.handlers import nodes, plans, versions
from cube.statemachine.handlers.schedules import sync_schedules
from cube.volumes import cleanup_loop
from cube.volumes.core import moves
from cube.volumes.core.leftovers import Leftover
from cube.volumes.standby_loop import StandbyLoop
from cube.worker import worker_loop
from cube.worker.core import advance, answers, endings, machine
from tests.simulation.planted_postgres import PLANTED_IN_POSTGRES
from tests.simulation.year.planted import PLANTED_IN_HAZARDS, PLANTED_IN_THE_YEAR


def lease_not_waited_for(patch: pytest.MonkeyPatch) -> None:
    """Replace a lost singleton task at once, while its partitioned node may still be running it."""
    patch.setattr(singleton, "leased_slots", lambda *_: {})


def interrupted_is_done(patch: pytest.MonkeyPatch) -> None:
    """Treat a task as complete based on its exit code, even if the task was interrupted.

    The interruption may come from the host or the engine. With this bug, a batch task that exits
    with code 0 on SIGTERM is never run again.
    """
    cause_of = endings.cause_of

    def planted_cause_of(observation: Any, memory_max_bytes: int = 0) -> Any:
        return cause_of(msgspec.structs.replace(observation, interrupted=""), memory_max_bytes)

    patch.setattr(answers, "cause_of", planted_cause_of)


def removed_voter_waits(patch: pytest.MonkeyPatch) -> None:
    """Make a voter that was removed while offline wait forever for the leader to contact it."""

    def must_follow(follower: Any) -> bool:
        status = follower._log.status()
        return not status.fault and status.role is RaftRole.LEARNER

    patch.setattr(log_follower.LogFollower, "_must_follow", must_follow)


def own_clock_counts_alone(patch: pytest.MonkeyPatch) -> None:
    """Let a new leader set the cluster time from its own clock before hearing from other nodes."""
    agree = Clocks.agree
    patch.setattr(
        Clocks, "agree", lambda clocks, now_ms, _, last_ms: agree(clocks, now_ms, 1, last_ms)
    )


def new_leader_knows_too_much(patch: pytest.MonkeyPatch) -> None:
    """Make a new leader measure heartbeat timeouts from before its term began.

    The leader then marks healthy nodes as down.
    """

    def leader_since(one: Any, mono_ms: int, leader: Any = None) -> None:
        one._since_ms, one._leader = mono_ms - 60_000, leader

    patch.setattr(liveness.Liveness, "leader_since", leader_since)


def stale_plan_applies(patch: pytest.MonkeyPatch) -> None:
    """Apply a deposed leader's plan in the next leader's term."""
    apply_plan = plans.apply_plan

    def apply_any(draft: Any, plan: ApplyPlan) -> Any:
        return apply_plan(draft, msgspec.structs.replace(plan, term=draft.term))

    patch.setattr(plans, "apply_plan", apply_any)


def old_state_is_obeyed(patch: pytest.MonkeyPatch) -> None:
    """Let a restarted node act on its stale state before it has caught up."""
    original = worker_loop.assignments_of
    patch.setattr(
        worker_loop,
        "assignments_of",
        lambda state, found, id_, _: original(state, found, id_, True),
    )


def parked_jobs_are_never_woken(patch: pytest.MonkeyPatch) -> None:
    """Do not retry unplaced tasks when a node comes back up."""
    patch.setattr(Agenda, "_wake_for_nodes", lambda *_: None)


def all_replaced_at_once(patch: pytest.MonkeyPatch) -> None:
    """Make a rollout ignore slots whose new tasks are not serving yet."""
    next_steps = rollout.next_steps

    def count_none(job: Any, name: str, stance: Any, candidates: Any, _: int, *rest: Any) -> Any:
        candidates.unreliable = set()
        return next_steps(job, name, stance, candidates, 0, *rest)

    patch.setattr(rollout, "next_steps", count_none)


def retried_as_another(patch: pytest.MonkeyPatch) -> None:
    """Retry a write under a new command id after a leader change, so that it is applied twice."""
    until = proposer.Proposer._propose_until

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

    patch.setattr(proposer.Proposer, "_propose_until", propose_again)


def results_go_with_their_node(patch: pytest.MonkeyPatch) -> None:
    """Forget which batch tasks completed on a removed node, so that those tasks run again."""
    patch.setattr(nodes, "_is_completed_work", lambda *_: False)


def removal_ends_a_lease(patch: pytest.MonkeyPatch) -> None:
    """Allow removing a node that runs a singleton task, so that a second copy starts at once."""
    for module in (node_handlers, nodes):
        patch.setattr(module, "removal_blocker", lambda *_: "")


def each_version_starts_the_clock(patch: pytest.MonkeyPatch) -> None:
    """Reset a cron job's schedule on each new version, causing a due run to be skipped."""
    patch.setattr(
        versions, "sync_schedules", lambda draft, _, job: sync_schedules(draft, None, job)
    )


def last_pass_before_the_stop(patch: pytest.MonkeyPatch) -> None:
    """Let a volume move start its final copy pass while the tasks are still shutting down."""
    patch.setattr(machine, "may_use", lambda *_: False)


def move_ends_with_a_live_pass(patch: pytest.MonkeyPatch) -> None:
    """Let a volume move finish without stopping the tasks for the final copy pass."""
    patch.setattr(advance, "is_on_hold", lambda *_: False)
    patch.setattr(machine, "may_use", lambda *_: False)


def finished_copy_is_cleaned_up(patch: pytest.MonkeyPatch) -> None:
    """Delete the target volume of every finished operation, even a successful one."""

    def of_ended(state: Any, node_id: Any, _: int) -> list[Leftover]:
        ended = [one.request for one in state.storage.operations if not one.is_active]
        own = [request for request in ended if request.target == node_id]
        return [Leftover(engine_name(one.names[0], one.id), one.id) for one in own]

    patch.setattr(cleanup_loop, "leftovers", of_ended)


def source_waits_forever(patch: pytest.MonkeyPatch) -> None:
    """Keep the tasks on a move's source node stopped forever if the target node hangs."""
    patch.setattr(moves, "HOLD_IDLE_MS", 1 << 50)


def fence_ignores_the_lease(patch: pytest.MonkeyPatch) -> None:
    """Fence a failover as soon as it starts, while the old task's lease may still be valid."""
    patch.setattr(failovers, "wait_ms", lambda job, task: wait_ms(job, task) and 1)


def fence_forgets_the_stop_timeout(patch: pytest.MonkeyPatch) -> None:
    """Fence a failover when the lease ends, although the old task may still be shutting down."""
    patch.setattr(leases, "stopped_within_ms", lambda group: group.lost_after_ms + LATENESS_MS)


def guard_does_not_kill(patch: pytest.MonkeyPatch) -> None:
    """Let a lease's guard send the stop signal, but never SIGKILL."""
    due_action = LeaseWatch.due_action
    patch.setattr(LeaseWatch, "due_action", lambda *args: due_action(*args).replace("kill", ""))


def round_overwrites_the_good_copy(patch: pytest.MonkeyPatch) -> None:
    """Write every round of a standby straight into its copy."""
    patch.setattr(Standby, "own_names", ())


def unknown_round_counts_as_lost(patch: pytest.MonkeyPatch) -> None:
    """Run another round while a delayed proposal can still commit the last one."""
    record = StandbyLoop._record

    async def record_or_assume(loop: Any, body: Any) -> Any:
        return await record(loop, body) or body.round - 1

    patch.setattr(StandbyLoop, "_record", record_or_assume)


def copy_is_dated_at_its_end(patch: pytest.MonkeyPatch) -> None:
    """Claim that a standby's copy has all writes made before its transfer ended."""
    fill = StandbyLoop._fill

    async def fill_and_date(loop: Any, *args: Any, **options: Any) -> Any:
        record: Any = await fill(loop, *args, **options)
        copy = msgspec.structs.replace(record.copy, at_ms=loop._node.clock.now_ms())
        return msgspec.structs.replace(record, copy=copy, age_ms=0)

    patch.setattr(StandbyLoop, "_fill", fill_and_date)


def max_loss_is_not_checked(patch: pytest.MonkeyPatch) -> None:
    """Fail over automatically however old the standby's copy is."""

    def options(*args: Any) -> Any:
        found = protection_of(*args)
        return msgspec.structs.replace(found, max_loss_ms=found.max_loss_ms and 1 << 50)

    for module in (failover_decisions, failover_handlers, project_leases):
        patch.setattr(module, "protection_of", options)


def forecast_ignores_the_quorum(patch: pytest.MonkeyPatch) -> None:
    """Promise that tasks are replaced even if the lost host is the only voter."""
    patch.setattr(Surroundings, "keeps_quorum", lambda *_: True)


def forecast_ignores_images(patch: pytest.MonkeyPatch) -> None:
    """Promise that a task comes back on a host that cannot get its image."""
    patch.setattr(HostLoss, "lacks", lambda *_: "")


def outage_is_announced_late(patch: pytest.MonkeyPatch) -> None:
    """Let every problem last for two minutes before it is announced."""
    patch.setattr(damping, "_delay_ms", lambda _finding: 120_000)


def all_clear_is_forgotten(patch: pytest.MonkeyPatch) -> None:
    patch.setattr(damping, "clear_after_ms", lambda *_: 1 << 50)


def plant(name: str) -> None:
    """Inject the named bug for the rest of this process's lifetime."""
    bugs = PLANTED + PLANTED_IN_VOLUMES + PLANTED_IN_FAILOVERS + PLANTED_IN_OUTAGES
    bugs += (*PLANTED_IN_POSTGRES, *PLANTED_IN_THE_YEAR, *PLANTED_IN_HAZARDS)
    {bug.__name__: bug for bug in bugs}[name](pytest.MonkeyPatch())


Plant = Callable[[pytest.MonkeyPatch], None]
PLANTED: tuple[Plant, ...] = (
    lease_not_waited_for, interrupted_is_done, removed_voter_waits, own_clock_counts_alone,
    new_leader_knows_too_much, stale_plan_applies,
    old_state_is_obeyed, parked_jobs_are_never_woken, all_replaced_at_once, retried_as_another,
    results_go_with_their_node, removal_ends_a_lease, each_version_starts_the_clock,
)  # fmt: skip
# These bugs need the scenario with volumes.
PLANTED_IN_VOLUMES: tuple[Plant, ...] = (
    last_pass_before_the_stop,
    move_ends_with_a_live_pass,
    finished_copy_is_cleaned_up,
    source_waits_forever,
)
# These bugs need the scenario with failovers.
PLANTED_IN_FAILOVERS: tuple[Plant, ...] = (
    fence_ignores_the_lease,
    fence_forgets_the_stop_timeout,
    guard_does_not_kill,
    round_overwrites_the_good_copy,
    unknown_round_counts_as_lost,
    copy_is_dated_at_its_end,
    max_loss_is_not_checked,
)
# These bugs need the scenario with outages.
PLANTED_IN_OUTAGES: tuple[Plant, ...] = (
    forecast_ignores_the_quorum,
    forecast_ignores_images,
    outage_is_announced_late,
    all_clear_is_forgotten,
)
