"""Tests for progress output while a job starts, and for printing to unusual output streams."""

import contextlib
import os
import pty
import socket
import subprocess
import sys
import types
from collections.abc import Callable, Iterator, Sequence
from pathlib import Path

import msgspec
import pytest

from cube.agent.run import _cli_export_lines
from cube.agent.run import run as run_agent
from cube.cli.commands.jobs.job import first_job
from cube.cli.commands.tasks.cp import _remote_stderr
from cube.cli.errors import report
from cube.cli.exits import CommandError
from cube.cli.explanations import _format_reason, print_explanations
from cube.cli.job_state import display_state, is_done
from cube.cli.output import note, out, raw, table, write
from cube.cli.waiting import rollout
from cube.cli.waiting.progress import Lines
from cube.cli.waiting.rollout import Watch
from cube.client.errors import ApiProblem
from cube.model.views.answers import ProblemView
from cube.model.views.jobs import GroupCounts, JobView
from cube.model.views.nodes import DriverView
from cube.model.views.tasks import TaskView
from cube.model.views.why import ExplanationView, NodeReasons, ReasonView, WhyView
from tests.fakes.client import FakeClient
from tests.fakes.clock import FakeTime
from tests.support.cli.progress_output import TASK, task
from tests.support.command_line import cube_alone

ROOT = Path(__file__).resolve().parents[4]
LONG_S = 2 * rollout.NO_PROGRESS_S


def job(count: int) -> JobView:
    return JobView(
        name="j",
        type="service",
        version=1,
        status="running",
        spec={},
        created_at=None,
        groups={"g": GroupCounts(count)},
        modified_index=1,
    )


# Progress output without a terminal


def test_many_tasks_in_the_same_state_share_one_progress_line(
    capsys: pytest.CaptureFixture[str],
) -> None:
    lines = Lines()
    lines.update([task(0), *(task(slot, "pending", "no room") for slot in range(1, 100))])
    lines.update([task(0), *(task(slot, "pending", "no room") for slot in range(1, 100))])
    err = capsys.readouterr().err.splitlines()
    assert err == ["  j.g.0  n1  running", "  j.g.1, j.g.2, … (99 tasks)  –  pending: no room"]


def test_each_task_gets_its_own_progress_line_when_there_are_few_tasks(
    capsys: pytest.CaptureFixture[str],
) -> None:
    Lines().update([task(slot) for slot in range(3)])
    assert len(capsys.readouterr().err.splitlines()) == 3


def test_progress_line_is_not_reprinted_when_only_a_countdown_in_the_task_status_changes(
    capsys: pytest.CaptureFixture[str],
) -> None:
    lines = Lines()
    slot = msgspec.structs.replace(task(1, "pending"), node_id=None, reason="failing")
    for left in range(900, 100, -100):
        message = f"image missing; next attempt in {left}ms"
        slot = msgspec.structs.replace(slot, message=message)
        lines.update([task(0, "preparing", f"{left} layers left"), slot])
    lines.update([task(0), msgspec.structs.replace(slot, reason="unplaced", message="no room")])
    assert capsys.readouterr().err.splitlines() == [
        "  j.g.0  n1  preparing: 900 layers left",
        "  j.g.1  –  pending: image missing; next attempt in 900ms",
        "  j.g.0  n1  running",
        "  j.g.1  –  pending: no room",
    ]


@pytest.mark.parametrize(
    ("health", "word"), [(None, "running"), ("healthy", "healthy"), ("unhealthy", "unhealthy")]
)
def test_task_is_shown_as_healthy_only_after_passing_its_checks(
    health: str | None, word: str
) -> None:
    assert display_state(msgspec.structs.replace(TASK, health=health)) == word


# Detecting when a command has finished waiting


def test_scale_down_is_done_once_surplus_tasks_have_stopped() -> None:
    wanted, surplus = task(0), task(1, desired="stop")
    assert display_state(wanted) == "running"
    assert not is_done(job(1), [wanted, surplus])
    assert is_done(job(1), [wanted, task(1, "completed", desired="stop")])
    assert not is_done(job(2), [wanted])


def test_wait_for_job_does_not_expect_a_completed_task_to_be_running() -> None:
    once = msgspec.structs.replace(job(2), groups={"g": GroupCounts(count=2, completed=1)})
    assert is_done(once, [task(0), task(1, "completed")])


def test_waiting_for_a_stopped_job_fails(capsys: pytest.CaptureFixture[str]) -> None:
    """Simulate another user stopping the job while the command is waiting for it."""
    client = FakeClient(
        job=msgspec.structs.replace(job(1), status="stopping"),
        tasks=[task(0, "stopping", desired="stop")],
    )
    with pytest.raises(CommandError, match="j is stopped"):
        Watch(client=client, job="j", version=1, timeout_s=5.0).until_done()


class UnplacedJobClient:
    """A fake client whose job has an unplaced task from `since_s` to `until_s` on the fake clock."""

    def __init__(self, clock: FakeTime, since_s: float, until_s: float) -> None:
        self._clock = clock
        self._since_s, self._until_s = since_s, until_s
        self.asked = 0

    def job(self, _name: str) -> JobView:
        return job(2)

    def tasks(self, _job: str) -> list[TaskView]:
        now_s = self._clock.monotonic()
        if now_s < self._since_s:
            return [task(0), task(1, "starting")]
        if now_s < self._until_s:
            return [task(0), msgspec.structs.replace(task(1, "pending"), node_id=None)]
        return [task(0), task(1)]

    def why(self, name: str) -> WhyView:
        self.asked += 1
        item = ExplanationView(
            job=name,
            group="g",
            slots=(1,),
            kind="unplaced",
            summary="1 task not placed",
            reasons=(),
            nodes=(),
            suggestions=("cube node uncordon n1",),
            since=None,
        )
        return WhyView(name, "degraded", (item,), 1)


def watched(
    since_s: float, until_s: float, timeout_s: float | None, monkeypatch: pytest.MonkeyPatch
) -> tuple[Watch, UnplacedJobClient]:
    clock = FakeTime()
    monkeypatch.setattr(rollout, "time", clock)
    client = UnplacedJobClient(clock, since_s, until_s)
    return Watch(client=client, job="j", version=1, timeout_s=timeout_s), client  # type: ignore[arg-type]


def test_cli_explains_an_unplaced_task_once_and_keeps_waiting(
    capsys: pytest.CaptureFixture[str], monkeypatch: pytest.MonkeyPatch
) -> None:
    """The wait can exceed the health deadline, because capacity may become free at any time."""
    watch, client = watched(0, LONG_S, None, monkeypatch)
    watch.until_done()
    err = capsys.readouterr().err
    assert client.asked == 1
    assert err.count("1 task of j cannot be placed yet") == 1
    assert "  try: cube node uncordon n1" in err


def test_cli_prints_no_explanation_for_a_briefly_unplaced_task(
    capsys: pytest.CaptureFixture[str], monkeypatch: pytest.MonkeyPatch
) -> None:
    """A replica is briefly unplaced during a rolling update.

    This happens after its old task stops and before its new task is placed.
    """
    watch, client = watched(60, 64, None, monkeypatch)
    watch.until_done()
    assert client.asked == 0
    assert "cannot be placed" not in capsys.readouterr().err


def test_cli_explains_unplaced_replacement_while_old_task_still_runs(
    capsys: pytest.CaptureFixture[str], monkeypatch: pytest.MonkeyPatch
) -> None:
    """When an update starts new tasks first, the old task keeps running.

    As a result, none of the listed tasks appears to be unplaced.
    """

    class OldStays(UnplacedJobClient):
        def tasks(self, _job: str) -> list[TaskView]:
            return [msgspec.structs.replace(task(slot), version=0) for slot in (0, 1)]

    clock = FakeTime()
    monkeypatch.setattr(rollout, "time", clock)
    watch = Watch(client=OldStays(clock, 0, 0), job="j", version=1, timeout_s=30.0)  # type: ignore[arg-type]
    with pytest.raises(CommandError, match="could not be placed") as caught:
        watch.until_done()
    assert caught.value.code == 3
    assert capsys.readouterr().err.count("1 task of j cannot be placed yet") == 1


@pytest.mark.parametrize("timeout_s", [1.0, 20.0, LONG_S])
def test_timeout_with_an_unplaced_task_exits_with_code_3_and_prints_the_reasons(
    timeout_s: float, capsys: pytest.CaptureFixture[str], monkeypatch: pytest.MonkeyPatch
) -> None:
    watch, client = watched(0, 9_000, timeout_s, monkeypatch)
    with pytest.raises(CommandError, match="could not be placed") as caught:
        watch.until_done()
    assert caught.value.code == 3
    assert client.asked == 1
    assert "1 task not placed" in capsys.readouterr().err


# Placement explanations


def test_reason_for_a_failed_placement_includes_the_required_and_available_resources(
    capsys: pytest.CaptureFixture[str],
) -> None:
    reason = ReasonView("cpu", "not enough cpu", "0.1", "0.067 free")
    item = ExplanationView(
        job="j",
        group="g",
        slots=(0,),
        kind="unplaced",
        summary="1 task not placed",
        reasons=(),
        nodes=(NodeReasons("a", "n1", (reason,)),),
        suggestions=(),
        since=None,
    )
    print_explanations([item], print)
    assert "not enough cpu (needs 0.1, 0.067 free)" in capsys.readouterr().out


def test_scheduling_failure_message_shows_the_value_of_a_node_attribute_if_known(
    capsys: pytest.CaptureFixture[str],
) -> None:
    message = "constraint node.name == c is not met"
    for have, expected in (("a", f"{message} (a)"), ("", message)):
        item = ExplanationView(
            job="j",
            group="g",
            slots=(0,),
            kind="unplaced",
            summary="1 task not placed",
            reasons=(),
            nodes=(NodeReasons("a", "n1", (ReasonView("constraint", message, "", have),)),),
            suggestions=(),
            since=None,
        )
        print_explanations([item], print)
        assert capsys.readouterr().out.splitlines()[-1] == f"  n1  {expected}"


# Errors


def problem(status: int, code: str, detail: str, hint: str = "") -> ApiProblem:
    view = ProblemView(
        type="about:blank", title="t", status=status, detail=detail, code=code, hint=hint
    )
    return ApiProblem(view)


def test_api_error_is_printed_with_its_hint(capsys: pytest.CaptureFixture[str]) -> None:
    code = report(problem(404, "not_found", "there is no job x", "cube job ls"))
    assert code == 4
    assert capsys.readouterr().err == "error: there is no job x\n  try: cube job ls\n"


def test_cli_reports_when_the_server_is_not_a_cube_agent(
    capsys: pytest.CaptureFixture[str],
) -> None:
    assert report(problem(404, "not_an_agent", "status 404: <html>")) == 7
    err = capsys.readouterr().err
    assert "not a Cube agent" in err
    assert "<html>" not in err


# Output streams


def shell(script: str, **environment: str) -> subprocess.CompletedProcess[str]:
    script = f'cube() {{ "$PYTHON" -m cube "$@"; }}; {script}'
    return subprocess.run(
        ["bash", "-c", script],
        timeout=60,
        check=False,
        cwd=ROOT,
        text=True,
        capture_output=True,
        env={**os.environ, "PYTHON": sys.executable, **environment},
    )


def test_cube_without_a_command_prints_help() -> None:
    bare, asked = cube_alone(), cube_alone("help")
    assert (bare.code, asked.code) == (2, 0)
    assert bare.err.startswith("Usage: cube")
    assert asked.out.startswith("Usage: cube")


def test_non_utf8_locale_causes_no_traceback() -> None:
    done = shell(
        "printf 'name = \"x–y\"' | cube run -",
        LC_ALL="C",
        PYTHONUTF8="0",
        PYTHONCOERCECLOCALE="0",
        PYTHONIOENCODING="",
    )
    assert "Traceback" not in done.stderr


def test_pipe_closed_early_is_not_an_error() -> None:
    done = shell("cube job init | true; echo ${PIPESTATUS[0]}")
    assert done.stdout.strip() == "0"
    assert done.stderr == ""


@pytest.mark.skipif(not Path("/dev/full").exists(), reason="needs /dev/full")
def test_writing_output_to_a_full_disk_is_reported() -> None:
    done = shell("cube job init > /dev/full")
    assert done.returncode == 1
    assert done.stderr == "error: cannot write the output: No space left on device\n"


@pytest.mark.parametrize(
    ("command", "code"),
    [("no-such-command", 2), ("job validate /nonexistent", 4), ("--addr 127.0.0.1:1 ps", 7)],
)
def test_exit_code_is_kept_when_stderr_cannot_be_written(command: str, code: int) -> None:
    assert shell(f"cube {command} 2> /dev/full").returncode == code


@pytest.mark.parametrize("closed", ["<&-", ">&-", "2>&-"])
def test_closed_standard_streams_cause_no_traceback(closed: str) -> None:
    done = shell(
        f"cube job validate - {closed} < /dev/null"
        if closed != "<&-"
        else f"cube job validate - {closed}"
    )
    assert done.returncode == 2
    assert "Traceback" not in done.stderr


# The agent's ports


def test_agent_reports_every_port_conflict_before_creating_its_data_directory(
    tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    with (
        socket.create_server(("127.0.0.1", 0)) as one,
        socket.create_server(("127.0.0.1", 0)) as two,
        socket.create_server(("127.0.0.1", 0)) as free,
    ):
        ports = [each.getsockname()[1] for each in (one, two, free)]
        free.close()
        directory = tmp_path / "d"
        flags = {"insecure": True, "data_dir": str(directory)}
        flags |= dict(zip(("raft", "gossip", "http"), ports, strict=True))
        assert run_agent(None, flags) == 1
    err = capsys.readouterr().err
    assert f"127.0.0.1:{ports[0]}" in err
    assert f"127.0.0.1:{ports[1]}" in err
    assert f"127.0.0.1:{ports[2]}" not in err
    assert not directory.exists()


# Batch jobs


class BatchJobClient:
    """A fake client whose batch job finishes after `lasts_s` on the fake clock."""

    def __init__(
        self, clock: FakeTime, lasts_s: float, ended: Sequence[TaskView], status: str
    ) -> None:
        self._clock = clock
        self._until_s = clock.monotonic() + lasts_s
        self._ended, self._status = ended, status

    @property
    def _is_over(self) -> bool:
        return self._clock.monotonic() >= self._until_s

    def job(self, _name: str) -> JobView:
        status = self._status if self._is_over else "running"
        return msgspec.structs.replace(job(2), type="batch", status=status)

    def tasks(self, _job: str) -> Sequence[TaskView]:
        return self._ended if self._is_over else [task(0), task(1)]

    def quote(self, _task: str) -> bytes:
        return b""


def test_batch_job_may_run_longer_than_the_service_startup_timeout(
    capsys: pytest.CaptureFixture[str], monkeypatch: pytest.MonkeyPatch
) -> None:
    clock = FakeTime()
    monkeypatch.setattr(rollout, "time", clock)
    client = BatchJobClient(
        clock, LONG_S, [task(0, "completed"), task(1, "completed")], "completed"
    )
    watch = Watch(client=client, job="j", version=1, timeout_s=None)  # type: ignore[arg-type]
    assert watch.until_done().status == "completed"


def test_failed_batch_job_lists_its_tasks_and_exit_codes(
    capsys: pytest.CaptureFixture[str], monkeypatch: pytest.MonkeyPatch
) -> None:
    clock = FakeTime()
    monkeypatch.setattr(rollout, "time", clock)
    failed = msgspec.structs.replace(task(1, "failed", "exited with code 3"), exit_code=3)
    stopped = msgspec.structs.replace(
        task(2, "failed", "exited with code 4", desired="stop"), exit_code=4
    )
    client = BatchJobClient(clock, 1, [task(0, "completed"), failed, stopped], "failed")
    with pytest.raises(CommandError, match="j v1 failed") as raised:
        Watch(client=client, job="j", version=1, timeout_s=None).until_done()  # type: ignore[arg-type]
    assert raised.value.code == 1
    assert raised.value.why.splitlines() == [
        "j.g.1: failed, exited with code 3",
        "j.g.2: failed, exited with code 4",
    ]


# Printing untrusted text to a terminal

EVIL = "a\x1b]0;title\x07\x9b2J\tb \x1b[31mred\x1b[0m\r\n"
SANITIZED = "a?]0;title??2J\tb \x1b[31mred\x1b[0m"


@contextlib.contextmanager
def terminal() -> Iterator[Callable[[str], None]]:
    """Attach stdout and stderr to a terminal, and yield a function that checks the next output."""
    master, slave = pty.openpty()

    def shows(wanted: str) -> None:
        output = b""
        # a terminal may deliver output in chunks of any size
        while len(output) < len(wanted.encode()):
            output += os.read(master, 1 << 16)
        assert output.decode() == wanted

    with os.fdopen(slave, "w", encoding="utf-8") as screen, pytest.MonkeyPatch.context() as patch:
        patch.setattr(sys, "stdout", screen)
        patch.setattr(sys, "stderr", screen)
        yield shows
    os.close(master)


def test_control_characters_in_lines_and_tables_are_sanitized_on_a_terminal() -> None:
    with terminal() as shows:
        for printer in (out, note):
            printer(EVIL.rstrip())
            shows(SANITIZED + "\r\n")
        table(["DESCRIPTION"], [[EVIL.rstrip()]])
        shows(f"DESCRIPTION\r\n{SANITIZED}\r\n")


def test_control_characters_in_raw_output_are_replaced_only_on_a_terminal(
    capfdbinary: pytest.CaptureFixture[bytes],
) -> None:
    """Outside a terminal, `cube config show` and `-o json` write their bytes unchanged."""
    with terminal() as shows:
        write(EVIL.encode() + b"\xff")
        shows(f"{SANITIZED}\r\r\n\ufffd")
        raw(b'{"description":"\xc2\x9b2J"}')
        shows('{"description":"?2J"}\r\n')
    write(EVIL.encode() + b"\xff")
    assert capfdbinary.readouterr().out == EVIL.encode() + b"\xff"


def test_tar_errors_from_a_task_are_sanitized_on_a_terminal() -> None:
    with terminal() as shows:
        with _remote_stderr() as complaints:
            os.write(complaints, b"tar: \x1b]0;title\x07\nno such file")
        shows("tar: ?]0;title?\r\nno such file\r\n")


def test_scheduling_failure_message_shows_needed_and_available_values_only_if_numeric() -> None:
    reason = ReasonView("driver", "no process driver: switched off", "process", "none")
    assert _format_reason(reason) == "no process driver: switched off"
    reason = ReasonView("cpu", "not enough cpu", "0.1", "0.067 free")
    assert _format_reason(reason) == "not enough cpu (needs 0.1, 0.067 free)"


def test_agent_prints_data_directory_as_absolute_path_for_use_in_other_terminals() -> None:
    config = types.SimpleNamespace(node=types.SimpleNamespace(data_dir="d1"), is_behind_nat=False)
    agent = types.SimpleNamespace(http_address="127.0.0.1:7700")
    (hint,) = _cli_export_lines(config, agent)  # type: ignore[arg-type]
    assert hint.endswith(f"export CUBE_DATA_DIR={Path.cwd() / 'd1'}")


def test_getting_started_hint_suggests_a_job_that_uses_an_available_driver() -> None:
    """An agent installed as a service does not run process tasks unless its configuration enables them."""
    works, fails = DriverView(True, "", {}), DriverView(False, "not responding", {})
    assert first_job([{"docker": works}, {}]) == "cube job init --driver docker > job.toml"
    assert first_job([{"docker": works, "process": works}]) == "cube job init > job.toml"
    assert first_job([{"docker": fails}]) == "cube job init > job.toml"
