"""Tests for the limit on how many tasks one plan scans. Consecutive plans cover all tasks."""

import pytest

from cube.model import commands as c
from cube.model.ids import JobId
from cube.model.job import Constraint, Operator, Placement, PortSpec, UpdatePolicy
from cube.model.outcome import PlanApplied
from cube.model.resources import Resources
from cube.scheduler import agenda, plan_draft
from cube.scheduler.plan import Scheduler
from cube.scheduler.plan_draft import Plan
from cube.scheduler.precheck import quick_check
from cube.scheduler.reconcile import reconcile
from tests.support.builders import GIB, Machine, facts, group, job


def limit_scanned_tasks(monkeypatch: pytest.MonkeyPatch, tasks: int) -> None:
    """Limit each plan to scanning `tasks` tasks, regardless of the number of jobs."""
    monkeypatch.setattr(agenda, "PLAN_COST_MAX", tasks)
    monkeypatch.setattr(agenda, "JOB_COST", 0)


def machine_with_rollouts(jobs: int, count: int) -> Machine:
    """Return a state machine in which all tasks of every job are placed but not yet running."""
    machine = Machine()
    for name in "ab":
        machine.do(c.RegisterNode(facts(name, capacity=Resources(1_000_000, 1 << 50, GIB))))
    for number in range(jobs):
        update = UpdatePolicy(min_healthy_ms=0, deadline_ms=60_000 + 1_000 * number)
        spec = job(f"job-{number}", {"g": group(count=count, update=update)})
        machine.do(c.SubmitJob(spec, JobId(f"{number}")))
    placed = Scheduler().plan(machine.state, machine.now_ms, 1, "first")
    assert placed.command is not None
    machine.do(placed.command)
    assert len(machine.state.tasks) == jobs * count
    return machine


def test_full_reconciliation_is_skipped_until_the_rollout_deadline_while_tasks_are_starting() -> (
    None
):
    machine = machine_with_rollouts(1, 3)
    (only_job,) = machine.state.jobs.values()
    checked = quick_check(machine.state, only_job, machine.now_ms, frozenset())
    assert checked is not None
    assert checked[0].wake_at_ms == machine.now_ms + 60_000
    machine.now_ms += 60_000
    assert quick_check(machine.state, only_job, machine.now_ms, frozenset()) is None
    assert reconcile(machine.state, only_job, machine.now_ms).verdict is not None


def test_scheduler_pass_that_hits_its_work_limit_leaves_remaining_jobs_to_the_next_pass(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    """There are ten jobs with five tasks each, and each plan scans twenty tasks. The third plan
    completes the scan. That plan's wake-up time is the earliest deadline of any job.
    """
    limit_scanned_tasks(monkeypatch, 20)
    machine = machine_with_rollouts(10, 5)
    scheduler = Scheduler()
    plans = [scheduler.plan(machine.state, machine.now_ms, 1, str(n)) for n in range(3)]
    assert [plan.more for plan in plans] == [True, True, False]
    assert all(plan.command is None for plan in plans)
    assert plans[-1].wake_at_ms == machine.now_ms + 60_000


def test_many_small_jobs_are_placed_across_several_plans(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(agenda, "REQUESTS_MAX", 3)
    machine = Machine()
    machine.do(c.RegisterNode(facts("a", capacity=Resources(64_000, 64 * GIB, GIB))))
    for number in range(7):
        machine.submit(job(f"job-{number}", {"g": group()}))
    scheduler = Scheduler()
    placed: list[int] = []
    while True:
        plan = scheduler.plan(machine.state, machine.now_ms, 1, str(len(placed)))
        if plan.command is not None:
            placed.append(len(plan.command.placements))
            machine.do(plan.command)
        if not plan.more:
            break
    assert placed == [3, 3, 1]


def test_evaluating_a_new_constraint_counts_against_the_work_limit_of_a_scheduler_pass(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    """If two jobs have the same constraint, only the first evaluation counts against the
    scheduler's work limit.
    """
    monkeypatch.setattr(agenda, "COMPARE_COST", agenda.PLAN_COST_MAX)
    machine = Machine("a")
    for number, name in enumerate(["a", "a", "b", "b"]):
        constraint = Constraint("node.name", Operator.NE, f"not-{name}")
        placement = Placement(constraints=(constraint,))
        machine.submit(job(f"job-{number}", {"g": group(placement=placement)}))
    scheduler, plans = Scheduler(), list[Plan]()
    while not plans or plans[-1].more:
        plan = scheduler.plan(machine.state, machine.now_ms, 1, str(len(plans)))
        plans.append(plan)
        if plan.command is not None:
            machine.do(plan.command)
    assert [len(plan.command.placements) for plan in plans if plan.command] == [1, 2, 1]


def test_task_failure_between_two_partial_plans_is_not_missed(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    """A task fails after its job has been scanned but before the full scan is complete. The task's
    slot is then empty again.
    """
    limit_scanned_tasks(monkeypatch, 20)
    machine = machine_with_rollouts(10, 5)
    scheduler = Scheduler()
    assert scheduler.plan(machine.state, machine.now_ms, 1, "one").more
    (task, *_) = machine.state.tasks_of_job(JobId("0"))
    machine.report(task.id, "failed", released=True)
    machine.now_ms += 5_000
    second_plan = scheduler.plan(machine.state, machine.now_ms, 1, "two")
    assert second_plan.command is not None
    assert [
        (placement.job_id, placement.slots) for placement in second_plan.command.placements
    ] == [("0", (task.slot,))]


@pytest.mark.parametrize("what", ["room", "port"])
def test_pending_plan_reserves_its_capacity_and_ports(
    monkeypatch: pytest.MonkeyPatch, what: str
) -> None:
    """Two jobs compete for either port 80 or node capacity. When they compete for capacity, only
    three of their four tasks fit. The second plan is computed before the first is applied.
    """
    monkeypatch.setattr(agenda, "REQUESTS_MAX", 1)
    machine = Machine()
    machine.do(c.RegisterNode(facts("a", capacity=Resources(3_000, 64 * GIB, GIB))))
    for name in ("first", "second"):
        if what == "room":
            spec = group(count=2, resources=Resources(1_000, 0, 0))
        else:
            spec = group(ports={"http": PortSpec(host=80)})
        machine.submit(job(name, {"g": spec}))
    scheduler = Scheduler()
    first_plan = scheduler.plan(machine.state, machine.now_ms, 1, "one")
    assert first_plan.command is not None and first_plan.more
    second_plan = scheduler.plan(machine.state, machine.now_ms, 1, "two", ahead=first_plan.command)
    placed = (
        []
        if second_plan.command is None
        else [len(p.slots) for p in second_plan.command.placements]
    )
    assert placed == ([1] if what == "room" else [])
    for plan in (first_plan, second_plan):
        if plan.command is not None:
            outcome = machine.do(plan.command)
            assert isinstance(outcome, PlanApplied) and outcome.refused == ()
    # The reservation is forgotten once the first plan's tasks are gone.
    machine.do(c.StopJob("first"))
    first = machine.state.job_named("first")
    assert first is not None
    for task in machine.state.tasks_of_job(first.id):
        machine.report(task.id, "completed", exit_code=0, released=True)
    last = scheduler.plan(machine.state, machine.now_ms, 1, "three")
    assert last.command is not None
    assert [placement.job_id for placement in last.command.placements] == [
        job.id for job in machine.state.jobs.values() if job.name == "second"
    ]


def test_scheduler_skips_a_job_whose_previous_placements_are_not_yet_committed(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(plan_draft, "PLANNED_MAX", 20)
    machine = Machine()
    machine.do(c.RegisterNode(facts("a", capacity=Resources(64_000, 64 * GIB, GIB))))
    machine.submit(job("large", {"g": group(count=50)}))
    machine.submit(job("small", {"g": group(count=5)}))
    scheduler = Scheduler()
    first_plan = scheduler.plan(machine.state, machine.now_ms, 1, "one")
    assert first_plan.command is not None and first_plan.more
    second_plan = scheduler.plan(machine.state, machine.now_ms, 1, "two", ahead=first_plan.command)
    assert second_plan.command is not None
    large, small = first_plan.command.placements, second_plan.command.placements
    assert [len(p.slots) for p in (*large, *small)] == [20, 5]
    assert large[0].job_id != small[0].job_id


def test_low_priority_job_does_not_take_capacity_needed_by_a_partially_placed_job(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    """The first plan reaches its size limit midway through a job that needs all the capacity."""
    monkeypatch.setattr(plan_draft, "PLANNED_MAX", 20)
    machine = Machine()
    machine.do(c.RegisterNode(facts("a", capacity=Resources(30_000, 64 * GIB, GIB))))
    resources = Resources(1_000, 0, 0)
    machine.submit(job("large", {"g": group(count=30, resources=resources)}, priority=80))
    machine.submit(job("small", {"g": group(count=5, resources=resources)}, priority=20))
    scheduler = Scheduler()
    first_plan = scheduler.plan(machine.state, machine.now_ms, 1, "one")
    assert first_plan.command is not None and first_plan.more
    second_plan = scheduler.plan(machine.state, machine.now_ms, 1, "two", ahead=first_plan.command)
    assert second_plan.command is None and second_plan.more
    machine.do(first_plan.command)
    third_plan = scheduler.plan(machine.state, machine.now_ms, 1, "three")
    assert third_plan.command is not None
    machine.do(third_plan.command)
    assert [task.job for task in machine.state.tasks.values()] == ["large"] * 30


def test_large_failing_job_does_not_starve_other_jobs(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    """A task of the large job fails before every plan, and scanning that job uses up the
    scheduler's whole work limit.
    """
    limit_scanned_tasks(monkeypatch, 100)
    machine = Machine()
    machine.do(c.RegisterNode(facts("a", capacity=Resources(64_000, 64 * GIB, GIB))))
    machine.submit(job("large", {"g": group(count=40)}))
    scheduler = Scheduler()
    plan = scheduler.plan(machine.state, machine.now_ms, 1, "first")
    assert plan.command is not None
    machine.do(plan.command)
    for task_id in sorted(machine.state.tasks):
        machine.report(task_id, "running")
    for number in range(3):
        machine.submit(job(f"small-{number}", {"g": group()}))
    ids = sorted(machine.state.tasks)
    for number in range(6):
        machine.report(ids[number], "failed", exit_code=1, released=True)
        machine.now_ms += 5_000
        plan = scheduler.plan(machine.state, machine.now_ms, 1, str(number))
        if plan.command is not None:
            machine.do(plan.command)
    placed = {task.job for task in machine.state.tasks.values()}
    assert placed == {"large", "small-0", "small-1", "small-2"}
    replaced = [task for task in machine.state.tasks.values() if task.id not in ids]
    assert sum(task.job == "large" for task in replaced) >= 3
