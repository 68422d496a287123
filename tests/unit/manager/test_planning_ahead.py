"""Tests for computing the next plan while the previous plan is being committed."""

import asyncio
from typing import Any

import pytest

from cube.manager import leader_loop
from cube.manager.leader_loop import TICK_MS
from cube.model import commands as c
from cube.model.cluster import ClusterState
from cube.model.errors import OutcomeUnknown
from cube.model.ids import JobId
from cube.model.outcome import PlanApplied
from cube.ports.cluster import Proposed
from cube.ports.log import Committed
from cube.scheduler import agenda
from cube.scheduler.plan import Scheduler
from cube.scheduler.plan_draft import Plan
from tests.fakes.log import FakeLog
from tests.fakes.log_node import Leader
from tests.support.builders import facts, job
from tests.support.scheduler.leader_loop import ME, run_with_leader
from tests.support.waiting import until


class SlowLog(FakeLog):
    """A log that takes 100 ms to commit each entry."""

    async def propose(self, data: bytes, timeout_ms: int) -> Committed:
        await asyncio.sleep(0.1)
        return await super().propose(data, timeout_ms)


class PlanRecorder:
    """A fixture that records scheduling plans and limits each plan to three placements.

    After a plan of that size, the leader computes the next plan without waiting for the commit.
    `made` records two numbers for each plan: how many uncommitted placements it had to allow for,
    and how many tasks it placed.
    """

    def __init__(self, monkeypatch: pytest.MonkeyPatch) -> None:
        self.made: list[tuple[int, int]] = []
        monkeypatch.setattr(leader_loop, "AHEAD_PLACEMENTS_MIN", 3)
        monkeypatch.setattr(agenda, "REQUESTS_MAX", 3)
        plan, made = Scheduler.plan, self.made

        def recording_plan(
            scheduler: Scheduler, state: ClusterState, *given: Any, **named: Any
        ) -> Plan:
            found = plan(scheduler, state, *given, **named)
            ahead = given[-1]
            waiting = () if ahead is None else ahead.placements
            placed = () if found.command is None else found.command.placements
            made.append(
                (
                    sum(placement.job_id not in state.tasks_by_job for placement in waiting),
                    len(placed),
                )
            )
            return found

        monkeypatch.setattr(Scheduler, "plan", recording_plan)

    async def jobs(self, leader: Leader, count: int) -> None:
        """Submit `count` jobs while planning is paused."""
        plan, leader.loop._make_plan = leader.loop._make_plan, lambda *_: Plan(None)  # type: ignore[method-assign]
        await leader.do(c.RegisterNode(facts("n1")))
        bodies = [c.SubmitJob(job(f"job-{n}"), JobId(f"j{n}")) for n in range(count)]
        await asyncio.gather(*(leader.do(body) for body in bodies))
        leader.loop._make_plan = plan  # type: ignore[method-assign]


def test_next_plan_is_made_while_the_previous_one_is_being_committed(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    async def test(leader: Leader) -> None:
        ahead = PlanRecorder(monkeypatch)
        await ahead.jobs(leader, 9)
        await until(lambda: len(leader.feed.state.tasks) == 9)
        assert (3, 3) in ahead.made
        for proposed in leader.outcomes:
            if isinstance(proposed.outcome, PlanApplied):
                assert proposed.outcome.refused == ()

    run_with_leader(test, SlowLog)


def test_large_raft_entries_are_not_applied_while_the_scheduler_is_planning(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    held: list[bool] = []
    plan = Scheduler.plan

    async def test(leader: Leader) -> None:
        def recording_plan(*given: Any, **named: Any) -> Plan:
            held.append(leader.feed.large_entries.locked())
            return plan(*given, **named)

        monkeypatch.setattr(Scheduler, "plan", recording_plan)
        await leader.with_job(count=3)
        await until(lambda: len(leader.feed.state.tasks) == 3)
        assert held
        assert all(held)
        assert not leader.feed.large_entries.locked()

    run_with_leader(test)


def test_next_plan_is_recomputed_when_the_preceding_plan_fails(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    async def test(leader: Leader) -> None:
        ahead = PlanRecorder(monkeypatch)
        propose = leader.loop._propose

        async def late(body: c.Body, *, actor: str = "") -> Proposed:
            is_first = isinstance(body, c.ApplyPlan) and not leader.plans
            if is_first:
                leader.proposed.append(body)
                await leader.do(c.SetEligibility(ME, False))
                await leader.do(c.SetEligibility(ME, True))
                raise OutcomeUnknown("lost")
            return await propose(body, actor=actor)

        leader.loop._propose = late
        await ahead.jobs(leader, 9)
        await until(lambda: len(leader.feed.state.tasks) == 9)
        assert len({plan.seed for plan in leader.plans}) == len(leader.plans)

    run_with_leader(test, SlowLog)


def test_planning_ahead_is_disabled_when_preemption_is_enabled(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    """After the previous plan is applied, its placements would be counted twice. That would cause
    needless preemption.
    """

    async def test(leader: Leader) -> None:
        ahead = PlanRecorder(monkeypatch)
        await leader.do(c.ChangeSettings(preemption=True))
        await ahead.jobs(leader, 9)
        await until(lambda: len(leader.feed.state.tasks) == 9)
        assert {waiting for waiting, _ in ahead.made} == {0}

    run_with_leader(test, SlowLog)


def test_leader_grants_a_lease_without_waiting_for_all_queued_jobs_to_be_scheduled(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    async def test(leader: Leader) -> None:
        ahead = PlanRecorder(monkeypatch)
        await ahead.jobs(leader, 30)
        await until(lambda: len(leader.feed.state.tasks) >= 3)
        assert await leader.loop.lease(ME) is not None
        assert len(leader.feed.state.tasks) < 30
        await until(lambda: len(leader.feed.state.tasks) == 30)
        assert (3, 3) in ahead.made

    run_with_leader(test, SlowLog)


def test_new_leader_scans_already_placed_jobs_without_pausing_between_batches(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    """A new leader scans 30 jobs in ten batches. It must not wait for a tick between batches."""
    monkeypatch.setattr(agenda, "PLAN_COST_MAX", 3)
    plan, more = Scheduler.plan, list[bool]()

    def recording_plan(*given: Any, **named: Any) -> Plan:
        found = plan(*given, **named)
        more.append(found.more)
        return found

    async def test(leader: Leader) -> None:
        await PlanRecorder(monkeypatch).jobs(leader, 30)
        await until(lambda: len(leader.feed.state.tasks) == 30)
        await asyncio.sleep(1)
        monkeypatch.setattr(Scheduler, "plan", recording_plan)
        leader.log.cluster.elect(leader.log.address)
        leader.log.cluster.settle()
        await asyncio.sleep(2 * TICK_MS / 1000)
        assert len(more) > 9 and not more[-1]

    run_with_leader(test)
