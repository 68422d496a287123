"""Tests for how the CLI displays cron jobs and their runs."""

import datetime
from typing import Any

import msgspec
import pytest

from cube.cli import output
from cube.cli.commands.jobs import job_runs, run
from cube.cli.context import Settings
from cube.cli.exits import CommandError
from cube.cli.next_runs import next_run
from cube.model.views.jobs import GroupCounts, JobChanged, JobView, RunView
from tests.fakes.client import FakeClient

NOW = datetime.datetime(2026, 3, 29, 0, 30, tzinfo=datetime.UTC)

RUN = RunView(
    run=2,
    status="completed",
    trigger="schedule",
    version=1,
    scheduled_at="2026-03-29T00:00:00.000Z",
    started_at="2026-03-29T00:00:01.000Z",
    finished_at="2026-03-29T00:04:01.000Z",
    count=1,
    completed=3,
    failed=1,
    message="",
)
SKIPPED = RunView(
    run=None,
    status="skipped",
    trigger="schedule",
    version=1,
    scheduled_at="2026-03-28T00:00:00.000Z",
    started_at=None,
    finished_at=None,
    count=4,
    completed=0,
    failed=0,
    message="run 1 has not ended",
)
JOB = JobView(
    name="nightly",
    type="cron",
    version=1,
    status="completed",
    spec={},
    created_at=None,
    groups={"g": GroupCounts(1)},
    modified_index=1,
    next_run_at="2026-03-30T00:00:00.000Z",
    runs=(RUN, SKIPPED),
)


@pytest.fixture(autouse=True)
def _now(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(output, "now", lambda: NOW)


def settings(job: JobView = JOB) -> Settings:
    cli_settings = Settings()
    cli_settings.no_color = True
    cli_settings._client = FakeClient(job=job, tasks=[], services=[])
    return cli_settings


def test_each_cron_run_is_printed_as_a_row_with_its_outcome(
    capsys: pytest.CaptureFixture[str],
) -> None:
    manual = msgspec.structs.replace(
        RUN, run=3, status="running", trigger="hand", finished_at=None, message="slow"
    )
    job_runs.print_runs(settings(), (manual, RUN, SKIPPED))
    rows = [" ".join(line.split()) for line in capsys.readouterr().out.splitlines()]
    assert rows == [
        "RUN STATUS DUE TOOK TASKS VERSION MESSAGE",
        "3 running 30m ago 29m59s – v1 manual, slow",
        "2 completed 30m ago 4m 3 completed, 1 failed v1",
        "– skipped ×4 1d ago – – v1 run 1 has not ended",
    ]


def test_submitting_a_cron_job_prints_its_next_run_time_without_waiting(
    capsys: pytest.CaptureFixture[str],
) -> None:
    changed = JobChanged(name="nightly", version=1, changed=True, index=1)
    given = settings()
    run.follow(given, given.client, changed, "submitted", began=0.0, detach=False)
    err = capsys.readouterr().err
    assert "the next run of nightly is due in 23h30m, at 2026-03-30 00:00 UTC" in err
    assert "cube job trigger nightly" in err


@pytest.mark.parametrize(
    ("changes", "words"),
    [
        ({"status": "stopped", "next_run_at": None}, "so no runs are scheduled. next: cube start"),
        ({"next_run_at": None}, "nightly has no scheduled runs"),
        ({"next_run_at": "2026-03-29T00:29:59.000Z"}, "is due in 0s"),
    ],
)
def test_message_about_the_next_cron_run_handles_stopped_unscheduled_and_overdue_jobs(
    changes: dict[str, Any], words: str
) -> None:
    assert words in next_run(msgspec.structs.replace(JOB, **changes))


def test_listing_runs_of_a_non_cron_job_fails() -> None:
    service = msgspec.structs.replace(JOB, type="service", runs=())
    assert job_runs.job_runs.callback is not None
    with pytest.raises(CommandError, match="nightly has no schedule"):
        job_runs.job_runs.callback(settings=settings(service), name="nightly")
