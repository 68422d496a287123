"""Tests for applying stale plans to cron jobs, and for state that a cron job's runs share."""

from typing import Any

import pytest

from cube.model import commands as c
from cube.model.cron_runs import RUNS_ACTIVE_MAX, RUNS_KEPT, RunStatus
from cube.model.ids import JobId
from cube.model.job import (
    CronSpec,
    JobType,
    MountSpec,
    MountType,
    OnPartition,
    Overlap,
    ReschedulePolicy,
)
from cube.model.outcome import PlanApplied
from cube.model.spelling import JOB_FILE
from cube.scheduler import dependencies
from cube.scheduler.why.explain import explain
from tests.fakes.cron_cluster import HOUR_MS, MINUTE_MS, Crontab, nightly
from tests.fakes.scheduler_cluster import one
from tests.support.builders import START_MS, group, job

# Applying stale plans


def step_of(cluster: Crontab, **changes: Any) -> c.ApplyPlan:
    cron_job = cluster.job
    assert cron_job.cron is not None
    values: dict[str, Any] = {
        "job_id": cron_job.id,
        "version": cron_job.version,
        "after_ms": cron_job.cron.after_ms,
        "scheduled_at_ms": cron_job.cron.after_ms + MINUTE_MS,
        "starts": True,
    }
    return c.ApplyPlan(cluster.term, "late", run_steps=(c.RunStep(**(values | changes)),))


def test_plan_that_starts_a_cron_run_is_applied_only_once_if_proposed_twice() -> None:
    cluster = Crontab()
    cluster.submit(nightly(overlap=Overlap.ALLOW))
    cluster.now_ms += MINUTE_MS
    step = step_of(cluster)
    assert cluster.do(step) == cluster.do(step) == PlanApplied(0)
    assert cluster.run_summaries() == [(1, "running", 1)]


@pytest.mark.parametrize(
    "changes",
    [
        {"job_id": JobId("nobody")},
        {"version": 2},
        {"after_ms": 5},
        {"scheduled_at_ms": 5},
        {"scheduled_at_ms": START_MS * 2},
    ],
)
def test_stale_plan_to_start_a_cron_run_changes_nothing(changes: dict[str, Any]) -> None:
    cluster = Crontab()
    cluster.submit(nightly())
    cluster.now_ms += MINUTE_MS
    before = cluster.job
    cluster.do(step_of(cluster, **changes))
    assert cluster.job is before


def test_plan_to_start_a_cron_run_has_no_effect_if_the_job_is_stopped_or_deleted() -> None:
    cluster = Crontab()
    cluster.submit(nightly())
    cluster.now_ms += MINUTE_MS
    step = step_of(cluster)
    cluster.do(c.StopJob("nightly"))
    cluster.do(step)
    assert cluster.runs == ()
    cluster.do(c.StartJob("nightly"))
    cluster.do(step)  # The schedule now begins at the time when the job was started again.
    assert cluster.runs == ()
    cluster.do(c.DeleteJob("nightly"))
    cluster.do(step)
    assert len(cluster.state.jobs) == 0


def test_state_machine_skips_a_planned_cron_run_that_would_overlap_an_active_run() -> None:
    cluster = Crontab()
    cluster.submit(nightly())
    cluster.now_ms += MINUTE_MS
    cluster.do(step_of(cluster))
    cluster.now_ms += MINUTE_MS
    cluster.do(step_of(cluster))  # This plan assumes that the first run has finished.
    assert cluster.run_summaries() == [(1, "running", 1), (0, "skipped", 1)]


def test_plan_to_end_a_cron_run_is_ignored_if_run_is_active_or_already_finished() -> None:
    cluster = Crontab()
    cluster.submit(nightly())
    cluster.after(MINUTE_MS)
    cluster.settle()
    run = cluster.runs[0]
    end = c.RunEnd(run.job_id, RunStatus.COMPLETED, 1, 0)
    cluster.do(c.ApplyPlan(cluster.term, "early", run_ends=(end,)))
    assert cluster.runs == (run,)
    cluster.finish(1)
    finished_runs = cluster.runs
    cluster.now_ms += 1_000
    cluster.do(c.ApplyPlan(cluster.term, "again", run_ends=(end,)))
    assert cluster.runs == finished_runs


def test_history_of_missed_cron_runs_is_bounded() -> None:
    cluster = Crontab()
    cluster.submit(nightly(overlap=Overlap.ALLOW))
    for number in range(RUNS_ACTIVE_MAX + RUNS_KEPT + 3):
        cluster.after(2 * MINUTE_MS)  # one run is missed each time
        if number >= RUNS_ACTIVE_MAX - 1:
            cluster.settle()
            cluster.finish(number - RUNS_ACTIVE_MAX + 2)
    notes = [run for run in cluster.runs if not run.job_id]
    assert len(notes) == RUNS_KEPT
    assert notes[-1].scheduled_at_ms == cluster.now_ms - MINUTE_MS


def test_all_runs_of_a_cron_job_share_its_volumes() -> None:
    cluster = Crontab("a", "b", "c")
    mount = MountSpec(MountType.VOLUME, "/data", "backups")
    cluster.submit(nightly(mounts=(mount,)))
    node_ids = set()
    for run in range(1, 5):
        cluster.after(MINUTE_MS)
        cluster.settle()
        node_ids.add(cluster.state.tasks_under(cluster.job)[-1].node_id)
        if run == 1:
            cluster.do(c.SetEligibility(cluster.node("c"), False))
        if run == 4:
            # The active run keeps its own spec, so its volume stays registered.
            cluster.submit(nightly())
            assert cluster.job.id in cluster.state.volumes
        cluster.finish(run)
    assert len(node_ids) == 1
    cluster.do(c.DeleteJob("nightly"))
    assert list(cluster.state.volumes) == ["retired/nightly"]


def test_dependencies_that_may_never_be_satisfied_produce_warnings() -> None:
    cluster = Crontab()
    cluster.submit(nightly())
    cluster.submit(job("seed", {"load": group()}))
    names = ("nightly/g", "seed/laod", "seed/load", "later/x", "web/other")
    spec = job("web", {"g": group(depends_on=names), "other": group()})
    assert dependencies.warnings(cluster.state, spec, JOB_FILE) == [
        "groups.g.depends_on: job nightly is a cron job and is never healthy, "
        "so the tasks will never start",
        "groups.g.depends_on: job seed has no group laod (did you mean `seed/load`?); "
        "the tasks wait for it to be added",
        "groups.g.depends_on: there is no job later yet; the tasks wait for it to be created",
    ]
    cluster.do(c.StopJob("seed"))
    assert "job seed is stopped" in dependencies.warnings(cluster.state, spec, JOB_FILE)[2]


def test_singleton_cron_run_waits_for_the_previous_runs_task_on_an_unreachable_node() -> None:
    """If the old run's node is unreachable, the new run waits like any replacement task."""
    cluster = Crontab("a", "b")
    cluster.submit(
        nightly(overlap=Overlap.REPLACE, at_most_one=True, on_partition=OnPartition.STOP)
    )
    cluster.after(MINUTE_MS)
    cluster.settle()
    (old,) = cluster.state.tasks_under(cluster.job)
    cluster.now_ms += MINUTE_MS - 1
    cluster.down(cluster.state.nodes[old.node_id].name)
    cluster.now_ms += 1
    cluster.plan()
    cluster.plan()
    assert cluster.run_summaries() == [(1, "stopped", 1), (2, "running", 1)]
    assert len(cluster.state.tasks) == 1
    why = [one.summary for one in explain(cluster.state, cluster.now_ms, "nightly")]
    assert any("nightly.g.0" in one and "may still be running" in one for one in why)
    cluster.now_ms += MINUTE_MS  # longer than the lease of the previous run's task
    cluster.change_leader()
    cluster.settle()
    assert len({task.node_id for task in cluster.state.tasks.values()}) == 2


def test_cron_run_fails_when_remaining_groups_depend_on_a_failed_group() -> None:
    """If the run never ended, a job with overlap = forbid would never run again."""
    cluster = Crontab()
    groups = {
        "a": group(reschedule=ReschedulePolicy(attempts=1)),
        "b": group(depends_on=("a",)),
        "c": group(depends_on=("nightly/b",)),
        "d": group(),
    }
    cluster.submit(job("nightly", groups, type=JobType.CRON, cron=CronSpec("0 * * * *")))
    cluster.after(HOUR_MS)
    cluster.settle()
    for _ in range(2):
        task = next(one for one in cluster.state.tasks.values() if one.group == "a" and one.live)
        cluster.fail(task, exit_code=7)
        cluster.now_ms += 6_000
        cluster.settle()
    assert cluster.run_summaries() == [(1, "running", 1)]  # group d is still running
    cluster.finish(1)
    assert cluster.run_summaries() == [(1, "failed", 1)]
    run = cluster.runs[0]
    assert (run.completed, run.failed) == (1, 1)
    assert run.message == "nightly.a.0: exit code 7, b: never started, c: never started"


def test_cron_schedules_are_evaluated_in_bounded_batches(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("cube.scheduler.agenda.SCHEDULES_MAX", 2)
    cluster = Crontab()
    for number in range(5):
        spec = CronSpec("* * * * *")
        cluster.submit(job(f"j{number}", one(count=0), type=JobType.CRON, cron=spec))
    for has_more in (True, True, False):
        plan = cluster.plan()
        assert plan.command is None
        assert plan.wake_at_ms == cluster.now_ms + (0 if has_more else MINUTE_MS)
    cluster.now_ms += MINUTE_MS
    started = 0
    # A schedule is evaluated again whenever one of its runs starts or finishes.
    for _ in range(12):
        before, started = started, 0
        cluster.plan()
        started = sum(bool(one.parent) for one in cluster.state.jobs.values())
        assert started - before <= 2
    assert started == 5
    cluster.plan()
    assert cluster.plan().wake_at_ms == cluster.now_ms + MINUTE_MS


def test_placing_a_task_directly_under_a_cron_job_instead_of_a_run_is_rejected() -> None:
    cluster = Crontab()
    cluster.submit(nightly())
    outcome = cluster.place("nightly", "g", (0, "a", ()))
    assert isinstance(outcome, PlanApplied)
    assert (outcome.placed, outcome.refused_count) == (0, 1)


@pytest.mark.parametrize("status", [RunStatus.RUNNING, RunStatus.SKIPPED, RunStatus.MISSED])
def test_plan_to_end_a_cron_run_is_ignored_unless_status_is_final(
    status: RunStatus,
) -> None:
    cluster = Crontab()
    cluster.submit(nightly())
    cluster.do(c.TriggerJob("nightly"))
    before = cluster.runs
    end = c.RunEnd(before[0].job_id, status, 0, 0)
    cluster.do(c.ApplyPlan(cluster.term, "odd", run_ends=(end,)))
    assert cluster.runs == before
