"""Tests for the process from which supervisors are forked."""

import asyncio
import os
import secrets
import signal
from collections.abc import AsyncIterator
from pathlib import Path

import msgspec
import psutil
import pytest

from cube.drivers.process import forking
from cube.model.launch import Launch, RunState
from tests.contract.driver_cases import NEVER_MS, new_task_id, until
from tests.contract.process_rig import ProcessRig, process_rig


@pytest.fixture
async def rig(tmp_path: Path) -> AsyncIterator[ProcessRig]:
    async with process_rig(tmp_path / "tasks") as rig:
        yield rig


async def start(rig: ProcessRig, launch: Launch) -> tuple[psutil.Process, psutil.Process]:
    """Start the task, and return its supervisor and the fork server."""
    observation = await rig.driver.start(launch)
    supervisor, server, agent, *_ = psutil.Process(int(observation.handle)).parents()
    assert agent.pid == os.getpid()
    return supervisor, server


async def wait_until_reaped(rig: ProcessRig, process: psutil.Process) -> None:
    async def is_reaped() -> bool:
        return not process.is_running()  # a zombie counts as running

    await until(is_reaped, rig.patience_s)


def writable_memory(process: psutil.Process) -> bytes:
    parts = []
    with open(f"/proc/{process.pid}/mem", "rb", buffering=0) as memory:
        for line in Path(f"/proc/{process.pid}/maps").read_text().splitlines():
            addresses, mode, *_ = line.split()
            if mode.startswith("rw"):
                first, end = (int(address, 16) for address in addresses.split("-"))
                parts.append(os.pread(memory.fileno(), end - first, first))
    return b"".join(parts)


async def test_supervisors_share_one_server_that_exits_with_the_last_task(rig: ProcessRig) -> None:
    first, second = rig.launch(new_task_id()), rig.launch(new_task_id())
    (supervisor, server), (other, same) = await asyncio.gather(
        start(rig, first), start(rig, second)
    )
    assert same == server
    assert os.getsid(supervisor.pid) == supervisor.pid
    assert supervisor.cmdline()[0] == "cube-supervisor job.group.1#1"
    await rig.driver.stop(first.task_id, 1, "SIGTERM", NEVER_MS)
    await wait_until_reaped(rig, supervisor)
    assert server.children() == [other]
    await rig.driver.stop(second.task_id, 1, "SIGTERM", NEVER_MS)
    await wait_until_reaped(rig, server)


async def test_supervisor_has_no_secrets_or_descriptors_of_agent_or_other_tasks(
    rig: ProcessRig, monkeypatch: pytest.MonkeyPatch
) -> None:
    of_agent, of_first, of_second = (secrets.token_hex(16) for _ in range(3))
    monkeypatch.setenv("PASSWORD", of_agent)
    first, second = (
        msgspec.structs.replace(rig.launch(new_task_id()), env={"PASSWORD": password})
        for password in (of_first, of_second)
    )
    await start(rig, first)
    supervisor, server = await start(rig, second)
    for process, expected in ((supervisor, [of_second]), (server, [])):
        memory = writable_memory(process)
        assert [
            one for one in (of_agent, of_first, of_second) if one.encode() in memory
        ] == expected
        assert not [file for file in process.open_files() if first.task_id in file.path]
    assert supervisor.net_connections("unix") == []


@pytest.mark.parametrize("number", [signal.SIGKILL, signal.SIGSTOP])
async def test_server_is_replaced_without_harm_to_tasks_when_it_dies_or_hangs(
    rig: ProcessRig, number: signal.Signals, monkeypatch: pytest.MonkeyPatch
) -> None:
    first = rig.launch(new_task_id())
    _, server = await start(rig, first)
    server.send_signal(number)
    timeout_ms, spawn = forking.REPLY_TIMEOUT_MS, forking.ForkServer._start

    def start_patiently(self: forking.ForkServer, log_fd: int) -> object:
        monkeypatch.setattr(forking, "REPLY_TIMEOUT_MS", timeout_ms)
        return spawn(self, log_fd)

    # Shorten the timeout for the old server only.
    monkeypatch.setattr(forking, "REPLY_TIMEOUT_MS", 100)
    monkeypatch.setattr(forking.ForkServer, "_start", start_patiently)
    _, replacement = await start(rig, rig.launch(new_task_id()))
    assert replacement != server
    await wait_until_reaped(rig, server)
    assert (await rig.driver.inspect(first.task_id, 1)).state is RunState.RUNNING
    assert (await rig.driver.stop(first.task_id, 1, "SIGTERM", NEVER_MS)).exit_code == 143


async def test_server_exits_when_driver_is_closed(rig: ProcessRig) -> None:
    supervisor, server = await start(rig, rig.launch(new_task_id()))
    await rig.restart()
    await wait_until_reaped(rig, server)
    assert supervisor.status() != psutil.STATUS_ZOMBIE
