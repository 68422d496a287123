"""Tests for races when killing an exec command in a container, without a Docker Engine."""

import asyncio
import os
import secrets
import subprocess
import sys
import time
from collections.abc import Callable, Iterator
from typing import Any
from unittest.mock import AsyncMock

import psutil
import pytest

from cube.drivers.docker import exec as execs
from cube.drivers.docker import session as sessions
from cube.drivers.docker.exec import Prepared, kill_exec, kill_tree
from cube.model.errors import DriverFailed
from cube.model.ids import TaskId
from cube.model.sessions import INTERRUPTIBLE, ExecOrder
from cube.postgres.core import scripts

# Run a script as a container's first process would see it, and print how many orphans it leaves.
SUBREAPER = """
import contextlib, ctypes, os, subprocess, sys
ctypes.CDLL(None).prctl(36, 1)  # PR_SET_CHILD_SUBREAPER
subprocess.run(["sh", "-c", sys.argv[1], "sh"])
orphans = []
with contextlib.suppress(ChildProcessError):
    while True:
        orphans.append(os.wait())
print(len(orphans))
"""


def live_pids(mark: str) -> list[int]:
    """Return the pids of live processes whose CUBE_TEST_MARK variable equals `mark`."""
    found = []
    for process in psutil.process_iter():
        try:
            if process.environ().get("CUBE_TEST_MARK") == mark:
                found.append(process.pid)
        except psutil.Error:
            continue
    return found


def start_script(script: str) -> tuple[subprocess.Popen[bytes], str]:
    """Start a shell script and wait for its first line of output.

    Return the process and the marker set in its environment.
    """
    mark = secrets.token_hex(8)
    environment = {**os.environ, "CUBE_TEST_MARK": mark}
    process = subprocess.Popen(["sh", "-c", script], stdout=subprocess.PIPE, env=environment)
    assert process.stdout is not None
    process.stdout.readline()
    return process, mark


def reap(process: subprocess.Popen[bytes]) -> None:
    assert process.stdout is not None
    process.stdout.close()
    process.wait()


def kill_all(mark: str) -> None:
    for pid in live_pids(mark):
        os.kill(pid, 9)


@pytest.mark.parametrize(
    ("script", "exit_code"),
    [
        ("yes || exit 7", 7),
        ("yes 3>&1 || exit 7", 7),
        ("yes | cat || exit 7", 7),
        ("true && yes && echo more || exit 7", 7),
        ("yes 'select 1;' \"count(*)\" || exit 7", 7),
        ("yes; exit 7", -9),
        ("yes || true", -9),
        ("yes\nexit 7", -9),
        ("! yes && exit 7", -9),
        ("yes & wait; exit 7", -9),
        ("yes \\'; exit 7 \\'", -9),
        ("yes | cat && exit 7", -9),
    ],
)
def test_shell_reaps_its_killed_command_only_if_it_has_nothing_else_to_run(
    script: str, exit_code: int, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(execs, "STOP_POLLS", 6_000)  # enough for a busy machine
    process, mark = start_script(script)
    try:
        kill_tree(process.pid)
        reap(process)
        assert process.returncode == exit_code
    finally:
        kill_all(mark)


@pytest.mark.parametrize("round_number", range(5))
def test_killing_a_process_tree_leaves_no_children_even_if_it_keeps_forking(
    round_number: int,
) -> None:
    script = "echo go; i=0; while [ $i -lt 400 ]; do sleep 1234 & i=$((i+1)); done; wait"
    process, mark = start_script(script)
    try:
        # in each round, kill the script at a different point in its fork loop
        time.sleep(0.01 * round_number)
        kill_tree(process.pid)
        reap(process)
        deadline = time.monotonic() + 30
        while live_pids(mark) and time.monotonic() < deadline:
            time.sleep(0.05)
        assert live_pids(mark) == []
    finally:
        kill_all(mark)


class FakeEngine:
    """A fake engine that returns the given exec statuses in order, repeating the last status."""

    def __init__(self, *inspections: dict[str, Any]) -> None:
        self.inspections = list(inspections)
        self.asked = 0
        self.commands: set[str] = set()

    async def call(self, function: Callable[[Any], Any], timeout_ms: int = 0) -> Any:
        self.asked += 1
        return function(self)

    def exec_inspect(self, exec_id: str) -> dict[str, Any]:
        return self.inspections.pop(0) if len(self.inspections) > 1 else self.inspections[0]


def exec_inspection(running: bool, pid: int, code: int | None = None) -> dict[str, Any]:
    return {"Running": running, "Pid": pid, "ExitCode": code}


async def killed(monkeypatch: pytest.MonkeyPatch, *inspections: dict[str, Any]) -> list[int]:
    """Run `kill_exec` against a fake engine and return the pids that it tried to kill."""
    victims: list[int] = []
    monkeypatch.setattr(execs, "kill_tree", victims.append)
    monkeypatch.setattr(execs, "_is_in", lambda pid, container_id: pid > 1)
    monkeypatch.setattr(execs, "KILL_POLL_S", 0.001)
    monkeypatch.setattr(execs, "KILL_S", 0.05)

    engine: Any = FakeEngine(*inspections)
    async with asyncio.timeout(60):
        await kill_exec(engine, Prepared("container", "exec"))
    return victims


@pytest.fixture
def command() -> Iterator[psutil.Process]:
    """Yield a real process whose pid the fake engine can report."""
    process = subprocess.Popen(["sleep", "1238"])
    yield psutil.Process(process.pid)
    process.kill()
    process.wait()


@pytest.mark.parametrize(
    "before",
    [
        [],
        [exec_inspection(running=True, pid=0)],  # the command is starting, but has no process yet
        # the command has been requested, but has not started yet
        [exec_inspection(running=False, pid=0), exec_inspection(running=True, pid=0)],
    ],
)
async def test_exec_command_that_is_still_starting_is_killed(
    monkeypatch: pytest.MonkeyPatch, before: list[dict[str, Any]], command: psutil.Process
) -> None:
    pid = command.pid
    assert await killed(monkeypatch, *before, exec_inspection(running=True, pid=pid)) == [pid]


async def test_process_that_reuses_the_pid_of_an_exec_command_is_not_killed(
    monkeypatch: pytest.MonkeyPatch, command: psutil.Process
) -> None:
    """The pid reported by the engine may be stale, so the driver checks again before killing."""
    pid = command.pid
    ended, replaced = (
        exec_inspection(running=False, pid=pid, code=0),
        exec_inspection(running=True, pid=pid + 1),
    )
    for now in (ended, replaced):
        assert await killed(monkeypatch, exec_inspection(running=True, pid=pid), now) == []
    assert command.status() != psutil.STATUS_STOPPED


async def test_exec_command_that_exited_or_never_started_is_not_killed(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    assert await killed(monkeypatch, exec_inspection(running=False, pid=4242, code=0)) == []
    assert await killed(monkeypatch, exec_inspection(running=False, pid=0, code=126)) == []
    assert await killed(monkeypatch, exec_inspection(running=False, pid=0)) == []


class UnresponsiveConnection:
    """A connection to an engine that accepts the start request and never responds."""

    def __init__(self) -> None:
        self.asked = asyncio.Event()
        self.is_closed = False

    async def request(self, *_: object) -> None:
        self.asked.set()
        await asyncio.Event().wait()

    async def close(self) -> None:
        self.is_closed = True


@pytest.mark.parametrize("who", ["the client goes", "the engine is too late"])
async def test_exec_command_is_killed_when_session_is_cancelled_or_times_out(
    monkeypatch: pytest.MonkeyPatch, who: str
) -> None:
    connection, killed = UnresponsiveConnection(), list[str]()

    async def connect(_: Any) -> UnresponsiveConnection:
        return connection

    async def kill(_: Any, prepared: Prepared) -> None:
        killed.append(prepared.exec_id)

    async def call(_: Any) -> tuple[Prepared, str]:
        return Prepared("c1", "e1"), "1.41"

    monkeypatch.setattr(sessions, "connect", connect)
    monkeypatch.setattr(sessions, "kill_exec", kill)
    engine: Any = type("Engine", (), {"call": staticmethod(call), "commands": {"e1"}})
    marks: Any = None
    if who == "the engine is too late":
        monkeypatch.setattr(sessions, "ANSWER_S", 0.0)
        with pytest.raises(DriverFailed):
            await sessions.open_session(engine, marks, TaskId("t"), 1, ExecOrder(argv=("x",)))
    else:
        opening = asyncio.create_task(
            sessions.open_session(engine, marks, TaskId("t"), 1, ExecOrder(argv=("x",)))
        )
        await connection.asked.wait()
        opening.cancel()
        with pytest.raises(asyncio.CancelledError):
            await opening
    assert (connection.is_closed, killed, engine.commands) == (True, ["e1"], set())


@pytest.mark.promise("P2")
async def test_command_whose_name_is_not_utf8_is_killed_from_inside() -> None:
    process, _ = start_script(r"printf '\377' >/proc/$$/comm; echo; while :; do sleep 1; done")
    with process:
        try:
            engine = AsyncMock()
            await execs._kill_inside(engine, Prepared("container", "exec"), process.pid)
        finally:
            kill_tree(process.pid)
    engine.call.assert_awaited_once()


@pytest.mark.parametrize("shape", ["{}", "x=$({}; true)", "({}; sleep 600)", "{} | cat", "exec {}"])
def test_interruptible_script_leaves_no_orphans(
    shape: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(execs, "KILL_S", 60.0)  # enough for a busy machine
    command = shape.format("sh -c 'echo >&3; exec sleep 600'")
    script = f"{INTERRUPTIBLE}exec 3>&1; {command}; echo continued"
    with subprocess.Popen(
        [sys.executable, "-c", SUBREAPER, script], stdout=subprocess.PIPE
    ) as first:
        assert first.stdout is not None
        first.stdout.readline()
        [shell] = psutil.Process(first.pid).children()
        shell.suspend()
        kill_tree(shell.pid)
        assert first.stdout.read() == b"0\n"


def test_scripts_that_run_beside_a_database_are_interruptible() -> None:
    for name in ("PSQL", "BASE_BACKUP", "CONFIGURE", "RELEASE", "LOOK", "ADMIT", "PROBE"):
        assert getattr(scripts, name).startswith(INTERRUPTIBLE), name
