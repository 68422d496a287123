"""The leader makes the next plan while one is on its way."""

from __future__ import annotations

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
from tests.support.waiting import until
from tests.unit.manager.test_leader_loop import ME, leading


class SlowLog(FakeLog):
    """Takes a tenth of a second to commit."""

    async def propose(self, data: bytes, timeout_ms: int) -> Committed:
        await asyncio.sleep(0.1)
        return await super().propose(data, timeout_ms)


class Ahead:
    """Plans are small, and the next one is made while one of three placements is on its way. `made`:
    how many jobs each plan was to reckon with that were not placed yet, and how many it placed."""

    def __init__(self, monkeypatch: pytest.MonkeyPatch) -> None:
        self.made: list[tuple[int, int]] = []
        monkeypatch.setattr(leader_loop, "AHEAD_PLACEMENTS_MIN", 3)
        monkeypatch.setattr(agenda, "REQUESTS_MAX", 3)
        plan, made = Scheduler.plan, self.made

        def noted(scheduler: Scheduler, state: ClusterState, *given: Any, **named: Any) -> Plan:
            found = plan(scheduler, state, *given, **named)
            ahead = given[-1]
            waiting = () if ahead is None else ahead.placements
            placed = () if found.command is None else found.command.placements
            made.append((sum(one.job_id not in state.tasks_by_job for one in waiting), len(placed)))
            return found

        monkeypatch.setattr(Scheduler, "plan", noted)

    async def jobs(self, leader: Leader, count: int) -> None:
        """All submitted before anything is planned."""
        plan, leader.loop._make_plan = leader.loop._make_plan, lambda *_: Plan(None)  # type: ignore[method-assign]
        await leader.do(c.RegisterNode(facts("n1")))
        bodies = [c.SubmitJob(job(f"job-{n}"), JobId(f"j{n}")) for n in range(count)]
        await asyncio.gather(*(leader.do(body) for body in bodies))
        leader.loop._make_plan = plan  # type: ignore[method-assign]


def test_the_next_plan_is_made_while_one_is_on_its_way(monkeypatch: pytest.MonkeyPatch) -> None:
    async def test(leader: Leader) -> None:
        ahead = Ahead(monkeypatch)
        await ahead.jobs(leader, 9)
        await until(lambda: len(leader.feed.state.tasks) == 9)
        assert (3, 3) in ahead.made
        for proposed in leader.outcomes:
            if isinstance(proposed.outcome, PlanApplied):
                assert proposed.outcome.refused == ()

    leading(test, SlowLog)


def test_no_large_entry_is_applied_while_a_plan_is_made(monkeypatch: pytest.MonkeyPatch) -> None:
    held: list[bool] = []
    plan = Scheduler.plan

    async def test(leader: Leader) -> None:
        def noted(*given: Any, **named: Any) -> Plan:
            held.append(leader.feed.large_entries.locked())
            return plan(*given, **named)

        monkeypatch.setattr(Scheduler, "plan", noted)
        await leader.with_job(count=3)
        await until(lambda: len(leader.feed.state.tasks) == 3)
        assert held
        assert all(held)
        assert not leader.feed.large_entries.locked()

    leading(test)


def test_when_the_plan_ahead_is_refused_the_next_one_is_made_anew(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    async def test(leader: Leader) -> None:
        ahead = Ahead(monkeypatch)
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

    leading(test, SlowLog)


def test_where_tasks_may_be_preempted_no_plan_is_made_ahead(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    """Once the plan before is in the state, its room counts twice: tasks would have to go for that."""

    async def test(leader: Leader) -> None:
        ahead = Ahead(monkeypatch)
        await leader.do(c.ChangeSettings(preemption=True))
        await ahead.jobs(leader, 9)
        await until(lambda: len(leader.feed.state.tasks) == 9)
        assert {waiting for waiting, _ in ahead.made} == {0}

    leading(test, SlowLog)


def test_a_lease_does_not_wait_for_the_end_of_all_planning(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    async def test(leader: Leader) -> None:
        ahead = Ahead(monkeypatch)
        await ahead.jobs(leader, 30)
        await until(lambda: len(leader.feed.state.tasks) >= 3)
        assert await leader.loop.lease(ME) is not None
        assert len(leader.feed.state.tasks) < 30
        await until(lambda: len(leader.feed.state.tasks) == 30)
        assert (3, 3) in ahead.made

    leading(test, SlowLog)


def test_a_look_at_everything_goes_on_though_nothing_is_to_be_done(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    """Ten slices of three jobs: a new leader must not take ten ticks until it knows the last one."""
    monkeypatch.setattr(agenda, "LOOKED_MAX", 3)
    plan, more = Scheduler.plan, list[bool]()

    def noted(*given: Any, **named: Any) -> Plan:
        found = plan(*given, **named)
        more.append(found.more)
        return found

    async def test(leader: Leader) -> None:
        await Ahead(monkeypatch).jobs(leader, 30)
        await until(lambda: len(leader.feed.state.tasks) == 30)
        await asyncio.sleep(1)
        monkeypatch.setattr(Scheduler, "plan", noted)
        leader.log.cluster.elect(leader.log.address)
        leader.log.cluster.settle()
        await asyncio.sleep(2 * TICK_MS / 1000)
        assert len(more) > 9 and not more[-1]

    leading(test)
