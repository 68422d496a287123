"""Tests for what the driver knows about its containers while the engine does not respond."""

import os
import shutil
import signal
from collections.abc import AsyncIterator, Iterator
from pathlib import Path

import docker.errors
import pytest

from cube.drivers.docker.driver import DockerDriver, DockerSettings
from cube.model.ids import TaskId
from cube.model.launch import RunState
from tests.contract.docker_rig import DockerRig, run, shell
from tests.contract.driver_cases import new_task_id, until
from tests.contract.private_engine import PrivateEngine, private_engine

pytestmark = [pytest.mark.docker, pytest.mark.root]


@pytest.fixture(scope="module")
def engine() -> Iterator[PrivateEngine]:
    with private_engine() as engine:
        yield engine


@pytest.fixture
async def rig(engine: PrivateEngine, tmp_path: Path) -> AsyncIterator[DockerRig]:
    settings = DockerSettings(host=engine.host, data_dir=str(tmp_path), ping_timeout_ms=500)
    rig = DockerRig(engine.host, settings)
    await rig.open()
    await rig.driver.recover()
    yield rig
    await rig.close()


def driver_of(rig: DockerRig) -> DockerDriver:
    assert isinstance(rig.driver, DockerDriver)
    return rig.driver


async def started(rig: DockerRig) -> tuple[TaskId, int]:
    """Start a task, and return its id and the pid of its first process."""
    seen = await run(rig, shell(rig.launch(new_task_id()), "exec sleep 1000"))
    return seen.task_id, rig.client.inspect_container(seen.handle)["State"]["Pid"]


async def test_restarted_driver_tells_dead_containers_from_live_ones_while_the_engine_hangs(
    engine: PrivateEngine, rig: DockerRig, tmp_path: Path
) -> None:
    (dies, pid), (lives, _) = await started(rig), await started(rig)

    async def has_died() -> bool:
        return await driver_of(rig).survey([dies, lives]) == frozenset({dies})

    with engine.hung():
        await rig.restart()
        assert await driver_of(rig).survey([dies, lives]) == frozenset()
        os.kill(pid, signal.SIGKILL)
        await until(has_died, rig.patience_s)
        shutil.rmtree(tmp_path / "containers")
        assert await driver_of(rig).survey([dies, lives]) == frozenset(), "nothing is certain"


async def test_container_that_dies_without_containerd_is_noticed_then_and_afterwards(
    engine: PrivateEngine, rig: DockerRig, monkeypatch: pytest.MonkeyPatch
) -> None:
    task_id, pid = await started(rig)

    def fail_vaguely(*_: object, **__: object) -> None:
        """Answer once as the engine does until it has noticed that containerd is gone."""
        monkeypatch.undo()
        raise docker.errors.APIError("", explanation="transport is closing: unavailable")

    monkeypatch.setattr(docker.APIClient, "top", fail_vaguely)

    async def is_given_up() -> bool:
        info = await rig.driver.fingerprint()
        return "containerd" in info.reason and await driver_of(rig).survey([task_id]) == frozenset(
            {task_id}
        )

    async def has_exited() -> bool:
        is_healthy = (await rig.driver.fingerprint()).healthy
        return is_healthy and (await rig.driver.inspect(task_id, 1)).state is RunState.EXITED

    os.kill(int((engine.home / "containerd.pid").read_text()), signal.SIGKILL)
    try:
        os.kill(pid, signal.SIGKILL)
        await until(is_given_up, rig.patience_s)
    finally:
        engine.start()
    await until(has_exited, rig.patience_s)
