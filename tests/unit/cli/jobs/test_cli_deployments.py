"""Tests that `cube run` waits for its deployment and reports the outcome.

If a task fails, the command also shows the task's output.
"""

from typing import Any

import msgspec
import pytest

from cube.cli.exits import FAILED, UNPLACED, CommandError, print_error
from cube.cli.job_state import rollout_summary
from cube.cli.waiting import rollout
from cube.cli.waiting.rollout import Watch
from cube.model.views.jobs import DeploymentGroupView, DeploymentView, GroupCounts, JobView
from cube.model.views.tasks import TaskView
from tests.fakes.clock import FakeTime
from tests.support.cli.deployments import JOB, task

SERVING_JOB = msgspec.structs.replace(
    JOB, groups={"g": GroupCounts(1)}, spec={"groups": {"g": {"update": {"min_healthy": 10.0}}}}
)
ROLLOUT = DeploymentView(
    id="j.v2",
    job="j",
    from_version=1,
    version=2,
    status="running",
    groups={},
    deadline_at=None,
    message="",
    created_at=None,
    replaces=True,
)


class Agent:
    """A fake client that returns the given deployment states in order, repeating the last state."""

    def __init__(self, *answers: dict[str, Any], newest: dict[str, Any] | None = None) -> None:
        self.answers = [msgspec.structs.replace(ROLLOUT, **changes) for changes in answers]
        self.newest = msgspec.structs.replace(ROLLOUT, **(newest or {}))
        self.wanted = JOB
        self.found: tuple[TaskView, ...] = ()

    def job(self, name: str) -> JobView:
        return self.wanted

    def tasks(self, job: str) -> list[TaskView]:
        return list(self.found)

    def quote(self, task: str) -> bytes:
        return f"{task} says\x1b[2J goodbye\n".encode()

    def deployment(self, name: str) -> DeploymentView:
        if name == "j":
            return self.newest
        return self.answers.pop(0) if len(self.answers) > 1 else self.answers[0]


@pytest.fixture(autouse=True)
def no_pause(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(rollout, "POLL_S", 0)


def watch(agent: Agent, job: JobView = JOB) -> Watch:
    agent.wanted = job
    watcher = Watch(client=agent, job="j", version=2, timeout_s=None, deployment="j.v2")  # type: ignore[arg-type]
    watcher.until_done()
    return watcher


def test_run_command_waits_until_deployment_of_an_update_succeeds() -> None:
    agent = Agent({}, {}, {"status": "successful"})
    watch(agent)
    assert len(agent.answers) == 1, "not before"


def test_run_command_waits_until_deployment_of_first_version_succeeds(
    capsys: pytest.CaptureFixture[str],
) -> None:
    """Seeing the tasks running does not prove success, because a task may exit half a second later."""
    agent = Agent({"replaces": False}, {"replaces": False}, {"status": "successful"})
    agent.found = (task("t1"),)
    assert watch(agent, SERVING_JOB).summary == "1 task running"
    assert len(agent.answers) == 1, "not before"
    err = capsys.readouterr().err
    assert err == "  j.g.0  n1  running\n  1 task running; watching for 10s\n"


def test_cli_keeps_watching_new_tasks_even_if_deployment_has_already_succeeded(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    """Running `cube start` or resubmitting an unchanged file creates no new version, so the job's
    deployment has already succeeded.
    """
    clock = FakeTime()
    monkeypatch.setattr(rollout, "time", clock)
    agent = Agent({"status": "successful"})
    agent.found = (task("t1"),)
    watch(agent, SERVING_JOB)
    assert clock.monotonic() >= 10
    clock.at_s = 0.0
    agent.found = (msgspec.structs.replace(task("t1"), started_at="2020-01-01T00:00:00Z"),)
    watch(agent, SERVING_JOB)
    assert clock.monotonic() == 0.0, "it has run for years"


@pytest.mark.parametrize(
    ("changes", "watched_s"),
    [({"health": "healthy"}, 2), ({}, 10), ({"health": "healthy", "attempt": 2}, 10)],
)
def test_cli_watches_started_tasks_briefly_only_if_they_are_healthy_at_the_first_attempt(
    changes: dict[str, Any], watched_s: int, monkeypatch: pytest.MonkeyPatch
) -> None:
    clock = FakeTime()
    monkeypatch.setattr(rollout, "time", clock)
    agent = Agent({"status": "successful"})
    agent.found = (task("t1", **changes),)
    spec = {"groups": {"g": {"update": {"min_healthy": None}}}}
    watch(agent, msgspec.structs.replace(SERVING_JOB, spec=spec))
    assert watched_s <= clock.monotonic() <= watched_s + 1


def test_cli_watches_an_unchecked_task_briefly_if_another_replica_has_run_for_long(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    clock = FakeTime()
    monkeypatch.setattr(rollout, "time", clock)
    agent = Agent({"status": "successful"})
    agent.found = (task("t1"), task("t2", name="j.g.1", slot=1, started_at="2020-01-01T00:00:00Z"))
    spec = {"groups": {"g": {"update": {"min_healthy": None}}}}
    watch(agent, msgspec.structs.replace(JOB, groups={"g": GroupCounts(2)}, spec=spec))
    assert 3 <= clock.monotonic() <= 4


def test_cli_waits_for_a_stopping_task_until_its_grace_period_is_long_over(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    clock = FakeTime()
    monkeypatch.setattr(rollout, "time", clock)
    monkeypatch.setattr(rollout, "POLL_S", 1)
    agent = Agent({"status": "successful"})
    agent.found = (task("t1", state="stopping", desired="stop"),)
    spec = {"groups": {"g": {"stop_timeout": 600}}}
    with pytest.raises(CommandError, match="has made no progress"):
        watch(agent, msgspec.structs.replace(JOB, spec=spec))
    assert 600 < clock.monotonic() < 1_000


def test_failed_deployment_shows_last_output_of_the_failed_task(
    capsys: pytest.CaptureFixture[str],
) -> None:
    failed = {"status": "failed", "replaces": False, "message": "j.g.0 failed: exited with code 3"}
    agent = Agent({"replaces": False}, failed)
    agent.found = (
        task("t1", state="failed", finished_at="2026-01-01T00:00:00Z"),
        task("t2", state="failed", finished_at="2026-01-01T00:00:09Z", exit_code=3),
        task("t3", state="failed", finished_at="2026-01-01T00:00:10Z", version=1),
        task("t4", state="starting", created_at="2026-01-01T00:00:11Z"),
    )
    with pytest.raises(CommandError) as raised:
        watch(agent)
    error = raised.value
    capsys.readouterr()
    print_error(error.what, error.why, error.hint)
    assert error.code == FAILED
    assert capsys.readouterr().err.splitlines() == [
        "error: j v2 failed",
        "  why: j.g.0 failed: exited with code 3",
        "       last output of j.g.0:",
        "         t2 says?[2J goodbye",
        "  try: cube logs j --version 2",
        "       cube why j",
    ]


@pytest.mark.parametrize("status", ["failed", "rolled_back", "paused"])
def test_task_output_is_shown_if_the_task_fails_between_two_polls(status: str) -> None:
    class FailsMeanwhile(Agent):
        def deployment(self, name: str) -> DeploymentView:
            self.found = (task("t1", state="failed"),)
            return super().deployment(name)

    agent = FailsMeanwhile({"status": status})
    agent.found = (task("t1"),)
    with pytest.raises(CommandError) as raised:
        watch(agent, msgspec.structs.replace(JOB, groups={"g": GroupCounts(2)}))
    assert "last output of j.g.0" in raised.value.why


def test_message_of_a_successful_deployment_is_a_warning(
    capsys: pytest.CaptureFixture[str],
) -> None:
    watch(Agent({}, {"status": "successful", "message": "j.static.0 failed"}))
    assert capsys.readouterr().err == "warning: j.static.0 failed\n"


def test_offer_of_a_restore_precedes_the_wait_for_an_automatic_rollback(
    capsys: pytest.CaptureFixture[str],
) -> None:
    failed = {"status": "failed", "data_advice": "an offer"}
    newest = {"version": 3, "rolls_back": 2}
    agent = Agent(failed, failed, failed | {"status": "rolled_back"}, newest=newest)
    agent.found = (task("t", version=3, state="starting"),)
    with pytest.raises(CommandError):
        watch(agent)
    err = capsys.readouterr().err
    assert "rolling back to v1\nnote: an offer\n" in err and err.count("an offer") == 1


def test_failure_is_reported_only_once_during_rollback(
    monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    monkeypatch.setattr(rollout, "time", FakeTime())
    agent = Agent(
        *[{"status": "failed"}] * 100,
        {"status": "rolled_back"},
        newest={"version": 3, "rolls_back": 2},
    )
    agent.found = (
        task("t1", state="failed"),
        task("t2", version=3, created_at="2026-01-01T00:00:11Z"),
    )
    with pytest.raises(CommandError):
        watch(agent)
    err = capsys.readouterr().err
    assert ("rolling back to v1" in err, "are failing" in err) == (True, False)


@pytest.mark.parametrize(
    ("reason", "hint"),
    [
        ("", "cube why j"),
        ("engine_refused", "check groups.g in the job file"),
        ("pull_refused", "check the name and tag of groups.g.image in the job file"),
        ("pull_failed", "check that the registry in groups.g.image is correct and reachable"),
    ],
)
def test_hint_does_not_suggest_logs_for_a_task_that_never_started(reason: str, hint: str) -> None:
    failed = {"status": "failed", "replaces": False, "message": "j.g.0 failed: no"}
    agent = Agent({"replaces": False}, failed)
    agent.found = (
        task("t1", state="failed", reason=reason),
        task("t2", name="j.h.0", group="h", started_at="2026-01-01T00:00:00Z"),
    )
    with pytest.raises(CommandError) as raised:
        watch(agent)
    assert raised.value.hint.splitlines()[0] == hint


def test_run_command_exits_with_code_3_when_task_is_never_placed() -> None:
    agent = Agent({"status": "failed", "replaces": False, "message": "no new task for 5m"})
    agent.found = (task("j.g.0", state="pending", node_id=None, reason="unplaced"),)
    with pytest.raises(CommandError) as raised:
        watch(agent)
    assert raised.value.code == UNPLACED


def test_run_command_stops_waiting_when_canaries_await_manual_promotion() -> None:
    assert watch(Agent({}, {"awaits_promotion": True})).awaits_promotion


@pytest.mark.parametrize(
    ("answers", "newest", "what"),
    [
        (
            [{"status": "failed"}, {"status": "failed"}, {"status": "rolled_back"}],
            {"version": 3, "rolls_back": 2},
            "j v2 failed; rolled back to v1",
        ),
        (
            [{"status": "failed", "message": "replaced by v3"}],
            {"version": 3},
            "superseded by v3",
        ),
        ([{"status": "paused"}], None, "j v2 is paused"),
    ],
)
def test_run_command_fails_when_deployment_is_rolled_back_superseded_or_paused(
    answers: list[dict[str, Any]], newest: dict[str, Any] | None, what: str
) -> None:
    with pytest.raises(CommandError) as raised:
        watch(Agent(*answers, newest=newest))
    assert raised.value.code == FAILED
    assert what in str(raised.value)


@pytest.mark.parametrize(
    ("changes", "expected"),
    [
        ({}, "rolling out v2: 2 of 6 tasks updated"),
        ({"status": "paused"}, "rollout of v2 is paused: 2 of 6"),
        ({"awaits_promotion": True}, "canaries of v2 are healthy and awaiting promotion: 2 of 6"),
        ({"status": "successful"}, ""),
        ({"replaces": False}, ""),
    ],
)
def test_rollout_summary_shows_status_and_progress(changes: dict[str, Any], expected: str) -> None:
    groups = {"a": DeploymentGroupView(desired=4, healthy=2), "b": DeploymentGroupView(desired=2)}
    assert rollout_summary(msgspec.structs.replace(ROLLOUT, groups=groups, **changes)) == expected


def test_deployment_warning_names_the_failed_task_even_after_it_was_replaced(
    monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    """A failed task may already have been replaced by one that is serving. The warning must still
    name the task that failed.
    """
    monkeypatch.setattr(rollout, "time", FakeTime())
    agent = Agent(*[{}] * 30, {"status": "successful"})
    failed = task("t1", state="failed", created_at="1", reason="command_missing")
    agent.found = (failed, task("t2", created_at="2"))
    watch(agent, SERVING_JOB)
    err = capsys.readouterr().err
    assert "tasks of j are failing:\nj.g.0: failed" in err
    assert "next: check groups.g.command in the job file" in err


@pytest.mark.parametrize(
    ("reason", "exit_code", "hint"),
    [
        ("working_dir_missing", None, "check services.g.working_dir in the compose file"),
        ("image_missing", None, "cube image push NAME"),
        ("", 3, "cube logs j --version 2\ncube why j"),
    ],
)
def test_deployment_failure_includes_a_hint_for_its_cause(
    reason: str, exit_code: int | None, hint: str
) -> None:
    """Suggesting the logs is only useful if the task produced output."""
    agent = Agent({"status": "failed"})
    failed = task("t1", state="failed", reason=reason, exit_code=exit_code)
    agent.found = (failed, task("t2", state="starting"))
    agent.wanted = msgspec.structs.replace(JOB, format="compose")
    watcher = Watch(client=agent, job="j", version=2, timeout_s=None, deployment="j.v2")  # type: ignore[arg-type]
    with pytest.raises(CommandError) as caught:
        watcher.until_done()
    assert hint in caught.value.hint


def test_rollback_is_mentioned_only_once_in_the_error() -> None:
    message = "j.g.0 failed: exited with code 3"
    with pytest.raises(CommandError) as raised:
        watch(Agent({"status": "rolled_back", "message": message}))
    assert str(raised.value) == "j v2 failed; rolled back to v1"
    assert raised.value.why == "j.g.0 failed: exited with code 3"
