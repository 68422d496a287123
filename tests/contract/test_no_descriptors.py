"""What an adapter says when this process can open nothing: weather, and never that something is gone."""

from __future__ import annotations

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
from tests.contract.test_process_driver_launch import output_of
from tests.support.descriptors import no_descriptors

HOST = "127.0.0.1"


async def is_true(value: object) -> bool:
    return bool(value)


@pytest.fixture
async def rig(tmp_path: Path) -> AsyncIterator[ProcessRig]:
    async with process_rig(tmp_path / "tasks", ProcessSettings(files_max=77)) as made:
        yield made


def test_the_host_cannot_be_measured(tmp_path: Path) -> None:
    with no_descriptors(), pytest.raises(Unavailable):
        machine.stats(tmp_path)


def test_a_port_cannot_be_tested_and_is_not_taken() -> None:
    with no_descriptors(), pytest.raises(DriverFailed) as failed:
        port_free(HOST, 1234, Protocol.TCP)
    assert failed.value.transient


async def test_a_check_that_could_not_ask_says_nothing_of_the_task() -> None:
    prober = SocketProber()
    with socket.create_server((HOST, 0)) as listening:
        port = listening.getsockname()[1]
        with no_descriptors():
            probed = [
                await prober.tcp(HOST, port, 1_000),
                await prober.http(HOST, port, "/", 1_000),
            ]
    await prober.close()
    assert [one.is_healthy for one in probed] == [None, None]


@pytest.mark.parametrize("left", [0, 1])
def test_who_lives_is_not_taken_for_dead(left: int) -> None:
    """Whether it is the handle or what /proc says that cannot be opened."""
    me = os.getpid()
    started = start_time(me)
    with no_descriptors(left), pytest.raises(OSError, match="open files"):
        is_process(me, started)
    assert is_process(me, started)


async def test_the_process_driver_waits_until_it_can_read_an_end(rig: ProcessRig) -> None:
    launch = rig.launch(new_task_id())
    seen = await rig.driver.start(launch)
    with no_descriptors():
        with pytest.raises(DriverFailed) as failed:
            await rig.driver.inspect(launch.task_id, 1)
        assert failed.value.transient
        os.kill(int(seen.handle), 9)
        await until(lambda: is_true(not rig.process_driver._watches), rig.patience_s)
        assert rig.changes == []
    assert (await ended(rig, launch.task_id)).exit_code == 137
    await until(lambda: is_true(rig.changes), rig.patience_s)
    assert [one.state for one in rig.changes] == [RunState.EXITED]


async def test_removed_nodes_are_looked_for_later(rig: ProcessRig) -> None:
    with no_descriptors(), pytest.raises(DriverFailed):
        await rig.process_driver.reap({NodeId("removed")})


async def test_tasks_have_the_limit_that_the_agent_had(rig: ProcessRig) -> None:
    """Which raises its own."""
    hard = resource.getrlimit(resource.RLIMIT_NOFILE)[1]
    told = await output_of(rig, rig.shell(rig.launch(new_task_id()), "ulimit -Sn; ulimit -Hn"))
    assert told.split() == ["77", str(hard)]


def test_an_agent_may_open_what_its_hard_limit_lets_it() -> None:
    soft, hard = resource.getrlimit(resource.RLIMIT_NOFILE)
    resource.setrlimit(resource.RLIMIT_NOFILE, (soft // 2, hard))
    try:
        assert descriptors.raise_limit() == soft // 2
        assert descriptors.limit() == hard
    finally:
        resource.setrlimit(resource.RLIMIT_NOFILE, (soft, hard))
