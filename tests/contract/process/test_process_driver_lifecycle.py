"""Tests for process identity, crash recovery and cleanup in the process driver."""

import asyncio
import json
import os
import shutil
import signal
import subprocess
import sys
from collections.abc import Callable
from pathlib import Path

import msgspec
import psutil
import pytest

from cube.drivers.process import starting
from cube.drivers.process.host import start_time, stat_of
from cube.drivers.process.orders import exec_order
from cube.drivers.process.processes import is_process, read_pipe
from cube.drivers.process.records import Claim, Exit, Run, read_record
from cube.drivers.process.spawning import PACKAGE_ROOT
from cube.drivers.process.wire import pack, unpack
from cube.host import trees
from cube.model.errors import DriverFailed
from cube.model.ids import TaskId
from cube.model.launch import Launch, RunState
from tests.contract.driver_cases import NEVER_MS, ended, new_task_id, read, text, until
from tests.contract.process_rig import ProcessRig, pids_of
from tests.support.drivers.driver_lifecycle import (
    attempt_dir,
    claim_of,
    daemon_launch,
    leased,
    plain_rig,
    rig,
    wait_for_no_processes,
    wait_for_text,
)

__all__ = ["plain_rig", "rig"]  # fixtures


def rewrite(path: Path, **changes: object) -> None:
    path.write_text(json.dumps(json.loads(path.read_text()) | changes))


async def supervisor_ended(rig: ProcessRig, claim: Claim) -> None:
    async def has_ended() -> bool:
        return not is_process(claim.supervisor_pid, claim.supervisor_start_time)

    await until(has_ended, rig.patience_s)


# -- identity ---------------------------------------------------------------------------------------


async def test_driver_reports_pid_of_task_command_rather_than_of_its_supervisor(
    rig: ProcessRig,
) -> None:
    launch = rig.launch(new_task_id())
    observed = await rig.driver.start(launch)
    pid = int(observed.handle)
    assert Path(f"/proc/{pid}/cmdline").read_bytes() == b"sleep\x001000\x00"
    assert os.getpgid(pid) == os.getsid(pid) == pid
    stat = stat_of(pid)
    assert stat is not None
    assert stat[1] == claim_of(rig, launch.task_id).supervisor_pid


async def test_reused_pid_is_not_mistaken_for_task(rig: ProcessRig) -> None:
    launch = rig.exits(rig.launch(new_task_id()), 0)
    await rig.driver.start(launch)
    await ended(rig, launch.task_id)
    # Simulate a supervisor crash after which an unrelated process reuses the recorded pids.
    unrelated = subprocess.Popen(["sleep", "1000"], start_new_session=True)
    try:
        directory = attempt_dir(rig, launch.task_id)
        await supervisor_ended(rig, claim_of(rig, launch.task_id))
        (directory / "exit.json").unlink()
        rewrite(directory / "claim.json", supervisor_pid=unrelated.pid)
        rewrite(directory / "run.json", pid=unrelated.pid)
        await rig.restart()
        (observed,) = await rig.driver.recover()
        assert (observed.state, observed.reason) == (RunState.EXITED, "supervisor_lost")
        assert "was killed" in observed.message
        assert observed.exit_code is None
        assert await rig.driver.stop(launch.task_id, 1, "SIGKILL", 0) == observed
        assert unrelated.poll() is None
    finally:
        unrelated.kill()
        unrelated.wait()


async def test_task_is_reported_as_exited_after_reboot_without_killing_process_that_reuses_its_pid(
    rig: ProcessRig,
) -> None:
    launch = rig.exits(rig.launch(new_task_id()), 0)
    await rig.driver.start(launch)
    await ended(rig, launch.task_id)
    unrelated = subprocess.Popen(["sleep", "1000"], start_new_session=True)
    try:
        directory = attempt_dir(rig, launch.task_id)
        await supervisor_ended(rig, claim_of(rig, launch.task_id))
        (directory / "exit.json").unlink()
        rewrite(
            directory / "claim.json",
            boot_id="11111111-2222-3333-4444-555555555555",
            supervisor_pid=unrelated.pid,
            supervisor_start_time=start_time(unrelated.pid),
        )
        rewrite(directory / "run.json", pid=unrelated.pid, start_time=start_time(unrelated.pid))
        await rig.restart()
        (observed,) = await rig.driver.recover()
        assert (observed.state, observed.exit_code, observed.reason) == (
            RunState.EXITED,
            None,
            "host_rebooted",
        )
        assert observed.interrupted == "its host was rebooted"
        assert await rig.driver.start(launch) == observed
        assert unrelated.poll() is None
    finally:
        unrelated.kill()
        unrelated.wait()


@pytest.mark.parametrize("is_late", [False, True])
async def test_only_one_process_runs_when_two_agents_start_the_same_attempt(
    rig: ProcessRig, is_late: bool, monkeypatch: pytest.MonkeyPatch
) -> None:
    """This race happens when an agent dies right after forking and its successor starts quickly.

    With `is_late`, the driver notices that the second supervisor has exited before it reads that
    supervisor's message.
    """

    async def read_late(fd: int, buffer: bytearray, size: int) -> None:
        await read_pipe(fd, buffer, size)
        await asyncio.sleep(0.2 * is_late)

    monkeypatch.setattr(starting, "read_pipe", read_late)
    launch = rig.launch(new_task_id())
    other = ProcessRig(rig.directory, rig.settings)
    other.node_id, other.settings = rig.node_id, rig.settings
    other.process_driver = rig._new(launch.cluster_id, rig.node_id)
    await other.open()
    try:
        for attempt in range(1, 6):
            launch = msgspec.structs.replace(launch, attempt=attempt)
            first, second = await asyncio.gather(
                rig.driver.start(launch), other.process_driver.start(launch)
            )
            assert first == second
            assert len(pids_of(launch.task_id)) == 1
            await other.process_driver.stop(launch.task_id, attempt, "SIGTERM", NEVER_MS)
    finally:
        await other.process_driver.close()


@pytest.mark.parametrize("evil", ["../evil", "..", "a/b", "", ".", "a" * 200, "-x", "a\0b"])
async def test_malicious_task_id_cannot_escape_driver_directory(
    plain_rig: ProcessRig, evil: str
) -> None:
    rig, task_id = plain_rig, TaskId(evil)
    launch = rig.launch(task_id)
    for call in (rig.driver.prepare, rig.driver.start):
        with pytest.raises(DriverFailed) as failed:
            await call(launch)
        assert (failed.value.code, failed.value.transient) == ("bad_id", False)
    assert (await rig.driver.inspect(task_id, 1)).state is RunState.GONE
    assert (await rig.driver.stop(task_id, 1, "SIGKILL", 0)).state is RunState.GONE
    assert await read(rig, task_id) == []
    await rig.driver.remove(task_id, keep_logs=False)
    assert sorted(p.name for p in rig.directory.iterdir()) == [rig.node_id]


# -- agent crashes ---------------------------------------------------------------------------------

AGENT = """
import asyncio, sys
from pathlib import Path
import msgspec
from cube.drivers.process.driver import ProcessDriver
from cube.drivers.process.settings import ProcessSettings
from cube.model.launch import Launch

async def main():
    launch = msgspec.json.decode(sys.argv[1].encode(), type=Launch)
    settings = msgspec.json.decode(sys.argv[2].encode(), type=ProcessSettings)
    driver = ProcessDriver(launch.cluster_id, launch.node_id, Path(sys.argv[3]), None, settings)
    await driver.open(lambda seen: None)
    print((await driver.start(launch)).handle, flush=True)
    await asyncio.sleep(1000)

asyncio.run(main())
"""


async def run_and_kill_an_agent(rig: ProcessRig, launch: Launch) -> int:
    """Start the task from an agent subprocess, kill the agent, and return the command's pid.

    The agent's fork server must exit too, even though it is suspended.
    """
    agent = await asyncio.create_subprocess_exec(
        sys.executable,
        "-c",
        AGENT,
        msgspec.json.encode(launch).decode(),
        msgspec.json.encode(rig.settings).decode(),
        str(rig.directory / rig.node_id),
        stdout=asyncio.subprocess.PIPE,
        cwd=Path(__file__).parents[3],
    )
    assert agent.stdout is not None
    try:
        async with asyncio.timeout(rig.patience_s):
            pid = int(await agent.stdout.readline())
        (server,) = psutil.Process(agent.pid).children()
        started = start_time(server.pid)
        server.suspend()
    finally:
        agent.kill()
        await agent.communicate()

    async def has_server_exited() -> bool:
        return not is_process(server.pid, started)

    await until(has_server_exited, rig.patience_s)
    return pid


async def test_task_keeps_running_with_same_pid_after_agent_is_killed(rig: ProcessRig) -> None:
    launch = rig.prints_forever(rig.launch(new_task_id()), "tick")
    pid = await run_and_kill_an_agent(rig, launch)
    (observed,) = await rig.driver.recover()
    assert (observed.state, observed.handle) == (RunState.RUNNING, str(pid))
    # The task's output must still have a reader, or the task would die of a broken pipe.
    before = len(text(await read(rig, launch.task_id)))

    async def has_more() -> bool:
        return len(text(await read(rig, launch.task_id))) > before

    await until(has_more, rig.patience_s)
    observed = await rig.driver.stop(launch.task_id, 1, "SIGTERM", NEVER_MS)
    assert (observed.state, observed.exit_code) == (RunState.EXITED, 143)
    await wait_for_no_processes(launch.task_id)


async def test_exit_code_is_recorded_while_no_agent_is_running(rig: ProcessRig) -> None:
    script = "while [ ! -e go ]; do sleep 0.01; done; exit 41"
    launch = rig.shell(rig.launch(new_task_id()), script)
    await run_and_kill_an_agent(rig, launch)
    (rig.work(launch.task_id) / "go").touch()
    await wait_for_no_processes(launch.task_id)
    await supervisor_ended(rig, claim_of(rig, launch.task_id))
    (observed,) = await rig.driver.recover()
    assert (observed.state, observed.exit_code) == (RunState.EXITED, 41)


# -- upgrades --------------------------------------------------------------------------------------


async def test_task_keeps_running_when_upgrade_deletes_source_files_of_its_supervisor(
    rig: ProcessRig, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """A package upgrade deletes the supervisor's source files, so the supervisor must import
    everything at startup.
    """
    old = tmp_path / "old-release"
    shutil.copytree(Path(PACKAGE_ROOT) / "cube/drivers/process", old / "cube/drivers/process")
    for name in ("cube/__init__.py", "cube/newer_glibc.py", "cube/drivers/__init__.py"):
        shutil.copy(Path(PACKAGE_ROOT) / name, old / name)
    monkeypatch.setattr("cube.drivers.process.spawning.PACKAGE_ROOT", str(old))
    wait = "while [ ! -e go ]; do sleep 0.01; done; echo late; exit 7"
    first = daemon_launch(rig, rig.launch(new_task_id()), wait)
    other = leased(rig, rig.ignores_sigterm(rig.launch(new_task_id())), lost_after_ms=3_600_000)
    for launch in (first, other):
        await rig.driver.start(launch)
        await wait_for_text(rig, launch.task_id, "ready\n")
    shutil.rmtree(old)
    monkeypatch.undo()
    await rig.restart()
    (rig.work(first.task_id) / "go").touch()
    assert (await ended(rig, first.task_id)).exit_code == 7
    assert text(await read(rig, first.task_id)) == "ready\nlate\n"
    result = await rig.driver.execute(other.task_id, 1, ("echo", "beside"), NEVER_MS)
    assert result.output == b"beside\n"
    assert (await rig.driver.stop(other.task_id, 1, "SIGTERM", 100)).exit_code == 137
    for launch in (first, other):
        await wait_for_no_processes(launch.task_id)
        log = attempt_dir(rig, launch.task_id) / "supervisor.log"
        assert log.read_text() == ""


def test_supervisor_state_files_from_older_and_newer_releases_are_readable(
    tmp_path: Path,
) -> None:
    """New releases may add fields to attempt records and to a supervisor's launch instructions, but
    never remove any.

    If an agent could not read the records of an older or newer supervisor, it would consider the
    task lost and kill it.
    """
    claim = (
        '{"version":1,"cluster_id":"c","node_id":"n","task_id":"t","attempt":3,"boot_id":"b",'
        '"supervisor_pid":7,"supervisor_start_time":8}'
    )
    run = '{"version":1,"pid":9,"start_time":10,"started_at_ms":11}'
    end = (
        '{"version":1,"exit_code":137,"oom_killed":true,"finished_at_ms":12,"failure":"",'
        '"message":"","is_transient":false}'
    )
    path = tmp_path / "record.json"
    for added in ("", ',"of_the_future":[1,{}]'):
        path.write_text(claim[:-1] + added + "}")
        assert read_record(path, Claim) == Claim(1, "c", "n", "t", 3, "b", 7, 8)
        path.write_text(run[:-1] + added + "}")
        assert read_record(path, Run) == Run(1, 9, 10, 11)
        path.write_text((end[:-1] + added + "}").ljust(4096))
        assert read_record(path, Exit) == Exit(1, 137, True, 12)
    first_order = [
        ("mode", b"supervise"), ("cluster_id", b"c"), ("node_id", b"n"), ("task_id", b"t"),
        ("attempt", b"3"), ("dir", b"/d"), ("logs", b"/l"), ("segment_bytes", b"1000"),
        ("segments", b"2"), ("cwd", b"/w"), ("argv", b"sleep"), ("env", b"A=b"), ("cgroup", b"/g"),
    ]  # fmt: skip
    beside = unpack(exec_order(unpack(pack(first_order)), ("id",)))
    assert beside["argv"] == [b"id"]
    assert [beside[key] for key in ("cwd", "env", "cgroup")] == [[b"/w"], [b"A=b"], [b"/g"]]


# -- supervisor crashes ----------------------------------------------------------------------------


@pytest.mark.parametrize("is_watched", [True, False])
async def test_task_is_killed_when_its_supervisor_dies(rig: ProcessRig, is_watched: bool) -> None:
    launch = daemon_launch(
        rig, rig.forks(rig.launch(new_task_id())), "sleep 1000 & setsid sleep 1000"
    )
    await rig.driver.start(launch)
    await wait_for_text(rig, launch.task_id, "ready\n")
    if not is_watched:
        await rig.kill_agent()
    claim = claim_of(rig, launch.task_id)
    os.kill(claim.supervisor_pid, signal.SIGKILL)
    if is_watched:

        async def was_reported() -> bool:
            return bool(rig.changes)

        await until(was_reported, rig.patience_s)
        observed = rig.changes[-1]
    else:
        await supervisor_ended(rig, claim)
        await rig.restart()
        (observed,) = await rig.driver.recover()
    assert (observed.state, observed.exit_code, observed.reason) == (
        RunState.EXITED,
        None,
        "supervisor_lost",
    )
    assert pids_of(launch.task_id) == set()
    assert await rig.driver.start(launch) == await rig.driver.inspect(launch.task_id, 1) == observed


async def test_command_never_runs_if_supervisor_fails_during_startup(
    rig: ProcessRig, monkeypatch: pytest.MonkeyPatch
) -> None:
    launch = rig.prints(rig.launch(new_task_id()), "never\n")
    # A directory in place of run.json makes the supervisor fail before it lets the command run.
    (attempt_dir(rig, launch.task_id) / "run.json").mkdir(parents=True)
    with pytest.raises(DriverFailed) as failed:
        await rig.driver.start(launch)
    assert failed.value.transient
    assert await read(rig, launch.task_id) == []
    assert pids_of(launch.task_id) == set()
    (attempt_dir(rig, launch.task_id) / "run.json").rmdir()
    await rig.driver.start(launch)
    assert (await ended(rig, launch.task_id)).exit_code == 0
    assert text(await read(rig, launch.task_id)) == "never\n"


async def test_supervisor_startup_failure_is_reported_with_its_message(
    plain_rig: ProcessRig, monkeypatch: pytest.MonkeyPatch
) -> None:
    rig = plain_rig
    monkeypatch.setattr("cube.drivers.process.forking.BOOTSTRAP", "raise SystemExit('no luck')")
    with pytest.raises(DriverFailed) as failed:
        await rig.driver.start(rig.launch(new_task_id()))
    assert (failed.value.code, failed.value.transient) == ("supervisor_failed", True)
    assert "no luck" in failed.value.message


async def test_stop_works_when_supervisor_and_command_are_suspended(
    rig: ProcessRig,
) -> None:
    launch = rig.launch(new_task_id())
    observed = await rig.driver.start(launch)
    pids = (int(observed.handle), claim_of(rig, launch.task_id).supervisor_pid)
    for pid in pids:
        os.kill(pid, signal.SIGSTOP)

    async def are_stopped() -> bool:
        return all(stat is not None and stat[0] == "T" for stat in map(stat_of, pids))

    await until(are_stopped, rig.patience_s)
    observed = await rig.driver.stop(launch.task_id, 1, "SIGTERM", NEVER_MS)
    assert (observed.state, observed.exit_code) == (RunState.EXITED, 143)


def cut_short(path: Path) -> None:
    path.write_bytes(path.read_bytes()[:20])


def empty(path: Path) -> None:
    path.write_bytes(b"")


def noise(path: Path) -> None:
    path.write_bytes(b"\x00\xff{{{")


def bump_version(path: Path) -> None:
    rewrite(path, version=2)


@pytest.mark.parametrize("harm", [cut_short, empty, noise, bump_version])
async def test_corrupt_attempt_record_is_treated_as_missing(
    plain_rig: ProcessRig, harm: Callable[[Path], None]
) -> None:
    """Only a host crash leaves corrupt records. Every affected attempt must still count as exited."""
    rig, ended_ids = plain_rig, []
    for name in ("claim.json", "run.json", "exit.json"):
        launch = rig.exits(rig.launch(new_task_id()), 5)
        await rig.driver.start(launch)
        await ended(rig, launch.task_id)
        ended_ids.append(launch.task_id)
        await supervisor_ended(rig, claim_of(rig, launch.task_id))
        harm(attempt_dir(rig, launch.task_id) / name)
    await rig.restart()
    found = {observed.task_id: observed for observed in await rig.driver.recover()}
    reports = [(found[t].state, found[t].exit_code, found[t].reason) for t in ended_ids]
    assert reports == [
        (RunState.EXITED, 5, ""),
        (RunState.EXITED, 5, ""),
        (RunState.EXITED, None, "supervisor_lost"),
    ]
    for task_id in ended_ids:
        await rig.driver.remove(task_id, keep_logs=False)
    assert await rig.driver.recover() == []


async def test_running_task_is_killed_if_record_of_its_supervisor_is_lost(
    plain_rig: ProcessRig,
) -> None:
    rig = plain_rig
    if rig.process_driver.cgroup_version == "none":
        pytest.skip("needs writable cgroups: without its records a process is found by group alone")
    launch = rig.launch(new_task_id())
    await rig.driver.start(launch)
    await rig.kill_agent()
    empty(attempt_dir(rig, launch.task_id) / "claim.json")
    await rig.restart()
    (observed,) = await rig.driver.recover()
    assert observed.state is RunState.EXITED
    await wait_for_no_processes(launch.task_id)


async def test_recovery_kills_processes_in_cgroup_that_has_no_task_records(
    plain_rig: ProcessRig,
) -> None:
    rig = plain_rig
    if rig.process_driver.cgroup_version == "none":
        pytest.skip("no writable cgroups here")
    launch = rig.launch(new_task_id())
    await rig.driver.start(launch)
    await rig.kill_agent()
    home = rig.directory / rig.node_id
    (home / launch.task_id).rename(rig.directory / "moved-away-by-hand")
    await rig.restart()
    assert await rig.driver.recover() == []
    await wait_for_no_processes(launch.task_id)


async def test_task_lookup_during_removal_finds_nothing_instead_of_reporting_a_crash(
    plain_rig: ProcessRig, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Partly deleted records would otherwise look like a supervisor crash."""
    rig = plain_rig
    launch = rig.exits(rig.launch(new_task_id()), 0)
    await rig.driver.start(launch)
    await ended(rig, launch.task_id)
    observed = []

    def empty(top: int) -> None:
        observed.append(rig.process_driver._attempts.read((launch.task_id, 1)))
        really_empty(top)

    really_empty = trees._empty
    monkeypatch.setattr(trees, "_empty", empty)
    await rig.driver.remove(launch.task_id, keep_logs=False)
    assert set(observed) == {None}
    assert list((rig.directory / rig.node_id).iterdir()) == []


async def test_retired_node_removes_its_cgroups_once_they_are_empty(rig: ProcessRig) -> None:
    launch = rig.launch(new_task_id())
    await rig.driver.start(launch)
    homes = [Path(group).parent for group in rig.process_driver.cgroup_directories(TaskId("t"), 1)]
    await rig.process_driver.give_up()
    assert all(home.exists() for home in homes), "something runs in them"
    await rig.driver.stop(launch.task_id, 1, "SIGKILL", 0)
    await rig.driver.remove(launch.task_id, keep_logs=False)
    await rig.process_driver.give_up()
    assert not any(home.exists() for home in homes)
