"""Tests for adapters in a process that has run out of file descriptors.

Adapters must report a transient error, and never conclude that a process or resource no longer
exists.
"""

import os
import resource
import socket
from collections.abc import AsyncIterator
from pathlib import Path

import pytest

from cube.drivers.process.host import start_time
from cube.drivers.process.processes import is_process
from cube.drivers.process.settings import ProcessSettings
from cube.host import descriptors, machine
from cube.model.errors import DriverFailed, Unavailable
from cube.model.ids import NodeId
from cube.model.job import Protocol
from cube.model.launch import RunState
from cube.worker.adapters.host_ports import port_free
from cube.worker.adapters.prober import SocketProber
from tests.contract.driver_cases import ended, new_task_id, until
from tests.contract.process_rig import ProcessRig, process_rig
from tests.support.descriptors import no_descriptors
from tests.support.drivers.driver_launch import output_of

HOST = "127.0.0.1"


async def is_true(value: object) -> bool:
    return bool(value)


@pytest.fixture
async def rig(tmp_path: Path) -> AsyncIterator[ProcessRig]:
    async with process_rig(tmp_path / "tasks", ProcessSettings(files_max=77)) as instance:
        yield instance


def test_simulated_shortage_continues_when_another_descriptor_is_closed() -> None:
    with socket.socket() as other, no_descriptors():
        other.close()
        with pytest.raises(OSError, match="open files"):
            socket.socket().close()


def test_host_stats_are_unavailable_when_file_descriptors_run_out(tmp_path: Path) -> None:
    with no_descriptors(), pytest.raises(Unavailable):
        machine.stats(tmp_path)


def test_port_check_raises_transient_error_when_file_descriptors_run_out() -> None:
    with no_descriptors(), pytest.raises(DriverFailed) as failed:
        port_free(HOST, 1234, Protocol.TCP)
    assert failed.value.transient


async def test_health_check_is_inconclusive_when_file_descriptors_run_out() -> None:
    prober = SocketProber()
    with socket.create_server((HOST, 0)) as listening:
        port = listening.getsockname()[1]
        with no_descriptors():
            probed = [
                await prober.tcp(HOST, port, 1_000),
                await prober.http(HOST, port, "/", 1_000),
            ]
    await prober.close()
    assert [result.is_healthy for result in probed] == [None, None]


@pytest.mark.parametrize("left", [0, 1])
def test_live_process_is_not_reported_dead_when_file_descriptors_run_out(left: int) -> None:
    """The shortage of descriptors may prevent opening either the process handle or the /proc entry."""
    own_pid = os.getpid()
    started = start_time(own_pid)
    with no_descriptors(left), pytest.raises(OSError, match="open files"):
        is_process(own_pid, started)
    assert is_process(own_pid, started)


async def test_process_driver_reports_task_exit_once_file_descriptors_are_available_again(
    rig: ProcessRig,
) -> None:
    launch = rig.launch(new_task_id())
    observation = await rig.driver.start(launch)
    with no_descriptors():
        with pytest.raises(DriverFailed) as failed:
            await rig.driver.inspect(launch.task_id, 1)
        assert failed.value.transient
        os.kill(int(observation.handle), 9)
        await until(lambda: is_true(not rig.process_driver._watches), rig.patience_s)
        assert rig.changes == []
    assert (await ended(rig, launch.task_id)).exit_code == 137
    await until(lambda: is_true(rig.changes), rig.patience_s)
    assert [result.state for result in rig.changes] == [RunState.EXITED]


async def test_stopping_tasks_of_removed_nodes_fails_when_file_descriptors_run_out(
    rig: ProcessRig,
) -> None:
    with no_descriptors(), pytest.raises(DriverFailed):
        await rig.process_driver.reap({NodeId("removed")})


async def test_tasks_inherit_the_original_open_file_limit_of_the_agent(rig: ProcessRig) -> None:
    """The agent raises its own open file limit, and tasks must not inherit the raised limit."""
    hard = resource.getrlimit(resource.RLIMIT_NOFILE)[1]
    output = await output_of(rig, rig.shell(rig.launch(new_task_id()), "ulimit -Sn; ulimit -Hn"))
    assert output.split() == ["77", str(hard)]


def test_agent_raises_open_file_limit_to_hard_limit() -> None:
    soft, hard = resource.getrlimit(resource.RLIMIT_NOFILE)
    resource.setrlimit(resource.RLIMIT_NOFILE, (soft // 2, hard))
    try:
        assert descriptors.raise_limit() == soft // 2
        assert descriptors.limit() == hard
    finally:
        resource.setrlimit(resource.RLIMIT_NOFILE, (soft, hard))
