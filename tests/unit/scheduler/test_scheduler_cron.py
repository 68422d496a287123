"""Tests for cron schedules and the lifecycle of cron runs, with manually triggered planning."""

import datetime
from collections.abc import Sequence
from typing import Any
from zoneinfo import ZoneInfo

import pytest

from cube.jobfile.read import parse_tree
from cube.model import commands as c
from cube.model.cron_runs import DUE_COUNTED_MAX, RUNS_ACTIVE_MAX, RUNS_KEPT, Run, RunStatus
from cube.model.errors import BadConfig
from cube.model.job import CronSpec, JobType, Overlap, ReschedulePolicy
from cube.model.outcome import Rejected, RunStarted
from cube.scheduler import cron
from cube.scheduler.why.explain import explain
from cube.statemachine import snapshot
from tests.fakes.cron_cluster import HOUR_MS, MINUTE_MS, Crontab, nightly
from tests.fakes.scheduler_cluster import one
from tests.support.builders import group, job

UTC = datetime.UTC


def utc_ms(text: str) -> int:
    return int(datetime.datetime.fromisoformat(text).replace(tzinfo=UTC).timestamp()) * 1000


# Cron schedules


def times(spec: CronSpec, start: str, count: int) -> list[str]:
    found = []
    for at_ms in cron.times_after(spec, utc_ms(start)):
        found.append(datetime.datetime.fromtimestamp(at_ms / 1000, UTC).isoformat()[:16])
        if len(found) == count:
            break
    return found


@pytest.mark.parametrize(
    ("schedule", "hours", "minutes"),
    [("50 */3 * * *", range(0, 24, 3), [50]), ("*/45 3 * * *", [3], [0, 45])],
)
@pytest.mark.parametrize("start", ["2027-04-02", "2027-09-24", "2027-10-01"])
@pytest.mark.parametrize("name", ["Pacific/Chatham", "Australia/Lord_Howe", "America/Santiago"])
def test_schedule_follows_clocks_that_change_at_odd_times(
    name: str, start: str, schedule: str, hours: Sequence[int], minutes: list[int]
) -> None:
    first = datetime.datetime.fromisoformat(start).replace(tzinfo=UTC)
    instants = (first + datetime.timedelta(minutes=count) for count in range(5, 3 * 24 * 60, 5))
    due = [
        at.isoformat()[:16]
        for at in instants
        if (local := at.astimezone(ZoneInfo(name))).hour in hours and local.minute in minutes
    ]
    assert times(CronSpec(schedule, name), start, len(due)) == due


def test_schedule_gets_past_clocks_that_go_back_across_midnight() -> None:
    # At 00:01 on that Sunday, the clocks went back to 23:01 on Saturday.
    spec = CronSpec("*/30 5 * * SUN", "America/St_Johns")
    assert times(spec, "2006-10-28", 2) == ["2006-10-29T08:30", "2006-10-29T09:00"]


@pytest.mark.parametrize(
    ("schedule", "start", "due"),
    [
        # Clocks go forward from 2:00 to 3:00 (1:00 UTC). Runs in the skipped hour are due at 3:00.
        (
            "30 2 * * *",
            "2025-03-29T00:00",
            ["2025-03-29T01:30", "2025-03-30T01:00", "2025-03-31T00:30"],
        ),
        ("*/20 * * * *", "2025-03-30T00:30", ["2025-03-30T00:40", "2025-03-30T01:00", "2025-03-30T01:20"]),
        ("5-5/10 * * * *", "2025-01-01T00:00", ["2025-01-01T00:05", "2025-01-01T01:05"]),
        # Clocks go back from 3:00 to 2:00 (1:00 UTC). A job with a fixed time runs once, and an
        # hourly job still runs every hour.
        (
            "30 2 * * *",
            "2025-10-25T00:00",
            ["2025-10-25T00:30", "2025-10-26T00:30", "2025-10-27T01:30"],
        ),
        ("0 * * * *", "2025-10-25T23:30", ["2025-10-26T00:00", "2025-10-26T01:00", "2025-10-26T02:00"]),
        # The search starts in the repeated hour, after 2:30 has already occurred once.
        ("30 2 * * *", "2025-10-26T01:10", ["2025-10-27T01:30"]),
    ],
)  # fmt: skip
def test_cron_schedule_handles_daylight_saving_transitions(
    schedule: str, start: str, due: list[str]
) -> None:
    assert times(CronSpec(schedule, "Europe/Berlin"), start, len(due)) == due


def test_cron_schedule_is_evaluated_and_displayed_in_its_time_zone() -> None:
    spec = CronSpec("0 3 * * *", "Asia/Kolkata")
    assert times(spec, "2025-06-01T00:00", 1) == ["2025-06-01T21:30"]
    assert cron.local_time(spec, utc_ms("2025-06-01T21:30")) == "2025-06-02 03:00 IST"


def test_cron_due_times_exclude_the_previous_check_time_and_include_the_current_time() -> None:
    spec, at = CronSpec("* * * * *"), utc_ms("2025-06-01T12:00")
    assert cron.due_since(spec, at, at) == cron.Due(0, 0, 0, at + MINUTE_MS)
    assert cron.due_since(spec, at - 1, at) == cron.Due(1, at, 0, at + MINUTE_MS)
    assert cron.due_since(spec, at, at + 2 * MINUTE_MS + 999) == cron.Due(
        2, at + 2 * MINUTE_MS, at + MINUTE_MS, at + 3 * MINUTE_MS
    )


@pytest.mark.parametrize(
    ("schedule", "days"), [("* * * * *", 5), ("*/7 0-5 * * *", 50), ("* * 1 * *", 100)]
)
def test_count_of_overdue_cron_runs_is_capped_but_the_most_recent_scheduled_times_are_exact(
    schedule: str, days: int
) -> None:
    spec, at = CronSpec(schedule, "Europe/Berlin"), utc_ms("2025-01-15T12:34")
    now_ms = at + days * 24 * HOUR_MS
    due_times = _until(cron.times_after(spec, at), now_ms)
    past = [ms for ms in due_times if ms <= now_ms]
    assert len(past) > DUE_COUNTED_MAX
    assert cron.due_since(spec, at, now_ms) == cron.Due(
        DUE_COUNTED_MAX, past[-1], past[-2], due_times[len(past)]
    )


def _until(times: Any, end_ms: int) -> list[int]:
    found = []
    for ms in times:
        found.append(ms)
        if ms > end_ms:
            return found
    return found


def test_unknown_cron_time_zone_produces_an_explanation_instead_of_an_exception() -> None:
    cluster = Crontab()
    cluster.submit(nightly(zone="Mars/Olympus"))
    assert cluster.plan().command is None
    assert "Mars/Olympus" in explain(cluster.state, cluster.now_ms, "nightly")[0].summary


# Cron runs


def test_cron_run_starts_when_due_and_its_completion_is_recorded() -> None:
    cluster = Crontab()
    cluster.submit(nightly())
    plan = cluster.plan()
    assert (plan.command, plan.wake_at_ms) == (None, cluster.now_ms + MINUTE_MS)
    cluster.after(MINUTE_MS - 1)
    assert not cluster.runs
    cluster.after(1)
    due_ms = cluster.now_ms
    cluster.settle()
    (task,) = cluster.state.tasks_under(cluster.job)
    assert (task.name, task.job, task.version) == ("nightly.g.0", "nightly", 1)
    assert cluster.run_summaries() == [(1, "running", 1)]
    cluster.now_ms += 5_000
    cluster.finish(1)
    assert cluster.runs == (
        Run(
            run=1, job_id=task.job_id, version=1, status=RunStatus.COMPLETED, completed=1,
            scheduled_at_ms=due_ms, started_at_ms=due_ms, finished_at_ms=due_ms + 5_000,
        ),
    )  # fmt: skip
    assert list(cluster.state.job_names) == ["nightly"]
    assert snapshot.load(snapshot.dump(cluster.state)) == cluster.state
    assert cluster.plan().command is None


def test_cron_run_fails_and_explains_why_when_its_task_runs_out_of_attempts() -> None:
    cluster = Crontab()
    cluster.submit(nightly("0 * * * *", count=2, reschedule=ReschedulePolicy(attempts=1)))
    cluster.after(HOUR_MS)
    cluster.settle()
    first, second = cluster.state.tasks_under(cluster.job)
    cluster.report(first.id, "completed", exit_code=0, released=True)
    cluster.fail(second, exit_code=3)
    cluster.plan()
    assert cluster.run_summaries() == [(1, "running", 1)]  # the task is retried once after a delay
    cluster.now_ms += 5_000
    cluster.settle()
    cluster.fail(cluster.state.tasks_under(cluster.job)[-1], exit_code=3)
    cluster.plan()
    assert cluster.run_summaries() == [(1, "failed", 1)]
    run = cluster.runs[0]
    assert (run.completed, run.failed, run.message) == (1, 1, "nightly.g.1: exit code 3")
    cluster.now_ms += 60_000
    (found,) = explain(cluster.state, cluster.now_ms, "nightly")
    assert "the next run is due in" in found.summary
    assert found.summary.endswith("UTC")
    assert found.reasons[0].message == "run 1 failed 1m ago: nightly.g.1: exit code 3"
    assert cluster.plan().command is None


def test_cron_run_with_no_tasks_completes_immediately() -> None:
    cluster = Crontab()
    cluster.submit(nightly(count=0))
    cluster.after(MINUTE_MS)
    cluster.plan()
    assert cluster.run_summaries() == [(1, "completed", 1)]


def test_cron_run_honours_group_dependencies_qualified_with_the_job_name() -> None:
    cluster = Crontab()
    groups = {"a": group(), "b": group(depends_on=("nightly/a",))}
    cron_spec = CronSpec("0 * * * *")
    cluster.submit(job("nightly", groups, type=JobType.CRON, cron=cron_spec))
    cluster.after(HOUR_MS)
    cluster.settle()
    assert [task.group for task in cluster.state.tasks_under(cluster.job)] == ["a"]
    cluster.finish(1)
    cluster.settle()
    assert [task.group for task in cluster.state.tasks_under(cluster.job)] == ["a", "b"]
    cluster.finish(1)
    assert cluster.run_summaries() == [(1, "completed", 1)]


# Overlapping runs


def test_cron_runs_skipped_to_avoid_overlap_share_one_history_entry() -> None:
    cluster = Crontab()
    cluster.submit(nightly(overlap=Overlap.FORBID))
    for _ in range(4):
        cluster.after(MINUTE_MS)
        cluster.settle()
    assert cluster.run_summaries() == [(1, "running", 1), (0, "skipped", 3)]
    assert cluster.runs[-1].scheduled_at_ms == cluster.now_ms
    assert cluster.runs[-1].message == "run 1 is still active, and overlap is set to forbid"
    (waiting,) = explain(cluster.state, cluster.now_ms, "nightly")
    assert "skipped if run 1 is still active (overlap: forbid)" in waiting.summary
    assert waiting.reasons[0].message.startswith("3 scheduled runs were skipped")
    cluster.finish(1)
    cluster.after(MINUTE_MS)
    assert cluster.run_summaries() == [(1, "completed", 1), (0, "skipped", 3), (2, "running", 1)]


def test_overlap_policy_allow_permits_concurrent_cron_runs_up_to_a_limit() -> None:
    cluster = Crontab()
    cluster.submit(nightly(overlap=Overlap.ALLOW))
    for _ in range(RUNS_ACTIVE_MAX + 2):
        cluster.after(MINUTE_MS)
        cluster.settle()
    assert len(cluster.state.tasks) == RUNS_ACTIVE_MAX
    assert cluster.run_summaries()[-1] == (0, "skipped", 2)
    cluster.finish(4)
    cluster.after(MINUTE_MS)
    assert cluster.run_summaries()[-1] == (RUNS_ACTIVE_MAX + 1, "running", 1)


def test_overlap_policy_replace_starts_new_tasks_only_after_the_old_run_stops() -> None:
    cluster = Crontab()
    cluster.submit(nightly(overlap=Overlap.REPLACE))
    cluster.after(MINUTE_MS)
    cluster.settle()
    cluster.after(MINUTE_MS)
    cluster.plan()
    assert cluster.run_summaries() == [(1, "stopped", 1), (2, "running", 1)]
    (old,) = cluster.state.tasks_under(cluster.job)
    assert (old.desired, old.desired_reason) == ("stop", "run_replaced")
    why = [one.summary for one in explain(cluster.state, cluster.now_ms, "nightly")]
    assert "run 1 is still stopping" in " ".join(why)
    cluster.settle()
    _, new = cluster.state.tasks_under(cluster.job)
    assert (new.state, new.live) == ("running", True)
    assert cluster.runs[0].message == "replaced by a newer run"
    assert not cluster.runs[0].active


# Missed runs


def test_only_the_latest_overdue_cron_run_starts_after_an_outage_and_the_rest_are_marked_missed() -> (
    None
):
    cluster = Crontab()
    cluster.submit(nightly("*/10 * * * *"))
    cluster.now_ms += 3 * HOUR_MS + 5 * MINUTE_MS
    cluster.change_leader()
    latest_ms = cluster.now_ms - cluster.now_ms % (10 * MINUTE_MS)
    cluster.plan()
    cluster.settle()
    assert cluster.run_summaries() == [(0, "missed", 17), (1, "running", 1)]
    missed, run = cluster.runs
    assert (missed.scheduled_at_ms, run.scheduled_at_ms) == (latest_ms - 10 * MINUTE_MS, latest_ms)
    assert missed.message == "there was no leader when they were due"
    assert run.message == "started 5m late"
    cluster.finish(1)
    assert cluster.plan().command is None


def test_runs_that_became_due_while_a_cron_job_was_stopped_are_not_started_later() -> None:
    cluster = Crontab()
    cluster.submit(nightly())
    cluster.after(MINUTE_MS)
    cluster.settle()
    cluster.do(c.StopJob("nightly"))
    assert cluster.plan().wake_at_ms is None
    cluster.settle()
    assert [(run.status, run.active) for run in cluster.runs] == [(RunStatus.STOPPED, False)]
    cluster.now_ms += HOUR_MS + 1
    assert cluster.plan().command is None
    cluster.do(c.StartJob("nightly"))
    plan = cluster.plan()
    assert (plan.command, plan.wake_at_ms) == (None, cluster.now_ms - 1 + MINUTE_MS)


def test_overdue_cron_run_is_dropped_by_a_schedule_change_but_not_by_other_job_changes() -> None:
    cluster = Crontab()
    cluster.submit(nightly("0 0 1 1 *"))
    cluster.now_ms += 90_000
    cluster.submit(nightly("* * * * *"))
    plan = cluster.plan()
    assert (plan.command, plan.wake_at_ms) == (None, cluster.now_ms + MINUTE_MS // 2)
    cluster.now_ms += MINUTE_MS  # a run is now due
    cluster.submit(nightly("* * * * *", command=("other",)))
    cluster.plan()
    cluster.settle()
    (run,) = cluster.runs
    assert run.version == 3
    child = cluster.state.jobs[run.job_id]
    assert (child.spec.type, child.spec.groups["g"].command) == (JobType.BATCH, ("other",))


def test_cron_run_is_not_repeated_when_the_clock_goes_backwards() -> None:
    cluster = Crontab()
    cluster.submit(nightly(overlap=Overlap.ALLOW))
    cluster.after(2 * MINUTE_MS)
    cluster.settle()
    due = [run.scheduled_at_ms for run in cluster.runs]
    cluster.now_ms -= 2 * MINUTE_MS
    cluster.change_leader()
    assert cluster.plan().command is None
    cluster.after(2 * MINUTE_MS)
    assert [run.scheduled_at_ms for run in cluster.runs] == due
    cluster.after(MINUTE_MS)
    assert len(cluster.runs) == len(due) + 1


# Run history, and stopping or deleting a cron job


def test_only_the_most_recent_cron_runs_and_their_tasks_are_kept() -> None:
    cluster = Crontab()
    cluster.submit(nightly())
    for run in range(1, RUNS_KEPT + 6):
        cluster.after(MINUTE_MS)
        cluster.settle()
        cluster.finish(run)
    assert [run.run for run in cluster.runs] == list(range(6, RUNS_KEPT + 6))
    assert len(cluster.state.tasks) == RUNS_KEPT
    assert len(cluster.state.jobs) == RUNS_KEPT + 1
    assert cluster.plan().command is None


def test_old_cron_run_is_kept_until_the_node_that_went_down_confirms_that_its_task_is_gone() -> (
    None
):
    cluster = Crontab("a", "b")
    cluster.submit(nightly())
    cluster.after(MINUTE_MS)
    cluster.settle()
    (task,) = cluster.state.tasks_under(cluster.job)
    node_name = cluster.state.nodes[task.node_id].name
    cluster.down(node_name)
    cluster.settle()
    cluster.finish(1)
    for run in range(2, RUNS_KEPT + 2):
        cluster.after(MINUTE_MS)
        cluster.settle()
        cluster.finish(run)
    # The node has not yet confirmed that the task is gone.
    assert task.job_id in cluster.state.jobs
    assert cluster.state.tasks[task.id].desired == "remove"
    cluster.report(task.id, "completed", released=True)
    assert task.job_id not in cluster.state.jobs
    assert cluster.plan().command is None


def test_deleting_a_cron_job_stops_and_removes_all_its_runs() -> None:
    cluster = Crontab()
    cluster.submit(nightly(overlap=Overlap.ALLOW))
    for _ in range(3):
        cluster.after(MINUTE_MS)
        cluster.settle()
    cluster.do(c.DeleteJob("nightly"))
    assert len(cluster.state.job_names) == 0
    assert {task.desired for task in cluster.state.tasks.values()} == {"remove"}
    cluster.submit(nightly("0 0 1 1 *"))  # the name can be reused immediately
    cluster.settle()
    assert [one.name for one in cluster.state.jobs.values()] == ["nightly"]
    assert dict(cluster.state.tasks) == {}


def test_cron_runs_do_not_count_towards_the_job_limit(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("cube.statemachine.handlers.jobs.JOBS_MAX", 2)
    cluster = Crontab()
    cluster.submit(nightly(overlap=Overlap.ALLOW))
    for _ in range(3):
        cluster.after(MINUTE_MS)
    assert not isinstance(cluster.submit(job("web", one())), Rejected)
    assert isinstance(cluster.submit(job("more", one())), Rejected)


# Manual runs


def test_manual_cron_run_does_not_affect_the_schedule() -> None:
    cluster = Crontab()
    cluster.submit(nightly())
    cluster.now_ms += 30_000
    started = cluster.do(c.TriggerJob("nightly"))
    assert isinstance(started, RunStarted)
    assert (started.name, started.run) == ("nightly", 1)
    cluster.settle()
    cluster.finish(1)
    cluster.after(30_000)
    assert cluster.run_summaries() == [(1, "completed", 1), (2, "running", 1)]
    assert [run.by_hand for run in cluster.runs] == [True, False]


def test_overlap_policy_also_applies_to_manual_runs() -> None:
    cluster = Crontab()
    cluster.submit(nightly("0 0 1 1 *", overlap=Overlap.FORBID))
    cluster.do(c.TriggerJob("nightly"))
    assert (
        trigger_rejection(cluster, "nightly")
        == "nightly: run 1 is still active, and overlap is set to forbid"
    )
    cluster.submit(nightly("0 0 1 1 *", overlap=Overlap.REPLACE))
    for _ in range(RUNS_ACTIVE_MAX - 1):
        cluster.do(c.TriggerJob("nightly"))
    assert "which is the limit" in trigger_rejection(cluster, "nightly")
    cluster.settle()
    assert cluster.run_summaries()[-1] == (RUNS_ACTIVE_MAX, "running", 1)
    assert len([run for run in cluster.runs if run.active]) == 1


def test_triggering_a_job_is_rejected_if_it_is_missing_or_stopped_or_not_a_cron_job() -> None:
    cluster = Crontab()
    cluster.submit(job("web", one()))
    cluster.submit(nightly())
    cluster.do(c.StopJob("nightly"))
    assert trigger_rejection(cluster, "nothing") == "there is no job nothing"
    assert "web has no schedule" in trigger_rejection(cluster, "web")
    assert "cube start nightly" in trigger_rejection(cluster, "nightly")


def trigger_rejection(cluster: Crontab, name: str) -> str:
    outcome = cluster.do(c.TriggerJob(name))
    assert isinstance(outcome, Rejected)
    return outcome.message


@pytest.mark.parametrize("name", ["__init__/x", "Europe", "../UTC"])
def test_name_of_something_other_than_a_time_zone_is_refused(name: str) -> None:
    schedule = {"schedule": "0 3 * * *", "timezone": name}
    with pytest.raises(BadConfig, match="timezone"):
        parse_tree({"name": "a", "type": "cron", "cron": schedule, "groups": {"g": {"image": "a"}}})
