"""Tests for one container that hangs in an engine that otherwise works, on private engines."""

import asyncio
import contextlib
import os
import signal
from collections.abc import AsyncIterator, Iterator
from pathlib import Path

import msgspec
import pytest

from cube.drivers.docker.driver import DockerDriver, DockerSettings
from cube.drivers.docker.leases import reach
from cube.model.errors import DriverFailed
from cube.model.launch import Launch, RunState
from tests.contract.docker_rig import WAIT_FOREVER, DockerRig, run, shell
from tests.contract.driver_cases import new_task_id, until, wait_for_output
from tests.contract.private_engine import PrivateEngine, private_engine

pytestmark = [pytest.mark.docker, pytest.mark.root, pytest.mark.promise("P2")]

THREADS = 2
NEVER_MS = 600_000


@pytest.fixture(scope="module")
def engine() -> Iterator[PrivateEngine]:
    with private_engine() as engine:
        yield engine


@pytest.fixture
async def rig(engine: PrivateEngine) -> AsyncIterator[DockerRig]:
    settings = DockerSettings(
        host=engine.host, quick_timeout_ms=2_000, ping_timeout_ms=10_000, pool_size=THREADS
    )
    rig = DockerRig(engine.host, settings)
    await rig.open()
    yield rig
    for container in rig.containers():
        for process in Path("/proc").glob("[0-9]*"):
            with contextlib.suppress(OSError):
                if container["Id"] in (process / "cgroup").read_text():
                    os.kill(int(process.name), signal.SIGKILL)
    await rig.close()


async def with_fifo(rig: DockerRig, name: str, on_term: str = "exit 7") -> Launch:
    script = f"trap '{on_term}' TERM; rm -f {name}; mkfifo {name}; echo ready; {WAIT_FOREVER}"
    launch = shell(rig.launch(new_task_id()), script)
    await run(rig, launch)
    await wait_for_output(rig, launch.task_id, "ready")
    return launch


async def hang(rig: DockerRig, launch: Launch) -> None:
    """Run a health check, as the worker does, until the driver says that the container hangs."""

    async def is_refused() -> bool:
        try:
            await rig.driver.execute(launch.task_id, 1, ("true",), 500)
        except DriverFailed as failure:
            return failure.code == "container_hung"
        return False

    await until(is_refused, rig.patience_s)


async def test_hung_container_blocks_neither_recovery_nor_other_tasks_and_stops_gracefully(
    rig: DockerRig,
) -> None:
    trap, other = await with_fifo(rig, "/etc/passwd"), rig.launch(new_task_id())
    handle = (await rig.driver.inspect(trap.task_id, 1)).handle
    await hang(rig, trap)

    driver = await rig.restart()
    assert isinstance(driver, DockerDriver)
    assert [(one.handle, one.state) for one in await driver.recover()] == [
        (handle, RunState.RUNNING)
    ]
    seen = await asyncio.gather(*(driver.inspect(trap.task_id, 1) for _ in range(50 * THREADS)))
    assert {one.state for one in seen} == {RunState.RUNNING}
    assert (await driver.fingerprint()).healthy
    assert (await run(rig, other)).state is RunState.RUNNING
    assert (await driver.execute(other.task_id, 1, ("true",), NEVER_MS)).exit_code == 0

    assert (await driver.stop(trap.task_id, 1, "", NEVER_MS)).exit_code == 7
    assert (await driver.inspect(other.task_id, 1)).state is RunState.RUNNING
    # The container that has the FIFO would hang for good if it were started again.
    second = msgspec.structs.replace(trap, attempt=2)
    assert (await driver.start(second)).handle != handle


async def test_hung_container_that_ignores_its_signal_is_killed_and_its_fifo_is_not_resumed(
    rig: DockerRig,
) -> None:
    trap = await with_fifo(rig, "/etc/group", on_term="")
    if int(rig.client.version()["Version"].partition(".")[0]) < 29:  # 29 does not hang on this file
        await hang(rig, trap)
    assert (await rig.driver.stop(trap.task_id, 1, "SIGTERM", 100)).exit_code == 137
    await rig.driver.remove(trap.task_id, keep_logs=True)
    successor = msgspec.structs.replace(rig.launch(new_task_id()), resumes=trap.task_id)
    assert (await run(rig, successor)).state is RunState.RUNNING


async def test_hung_container_out_of_reach_never_counts_as_stopped(
    rig: DockerRig, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Its processes are invisible here, as they are with an engine on another host."""
    trap = await with_fifo(rig, "/etc/passwd")
    await hang(rig, trap)
    monkeypatch.setattr(reach, "processes_of", lambda _: [])
    if not rig.client.version()["Version"].startswith("20."):  # newer ones can stop it themselves
        assert (await rig.driver.stop(trap.task_id, 1, "SIGKILL", 0)).exit_code == 137
        return
    for refused in (
        lambda: rig.driver.stop(trap.task_id, 1, "SIGKILL", 0),
        lambda: rig.driver.remove(trap.task_id, keep_logs=True),
        lambda: rig.driver.start(msgspec.structs.replace(trap, attempt=2)),
    ):
        with pytest.raises(DriverFailed, match="hangs in Docker"):
            await refused()
