"""Tests that the process driver obeys the driver contract, with and without cgroups."""

import asyncio
import os
from collections.abc import AsyncIterator
from pathlib import Path

import msgspec
import pytest

from cube.model.sessions import ExecOrder
from tests.contract.driver_cases import DriverContract, Rig, ended, new_task_id, read, text
from tests.contract.file_cases import SECRET_TEXT, FileContract, file_of, with_files
from tests.contract.process_rig import ProcessRig, process_rig, settings_for
from tests.contract.session_cases import SessionContract


@pytest.fixture(params=["groups", "no groups"])
async def rig(request: pytest.FixtureRequest, tmp_path: Path) -> AsyncIterator[ProcessRig]:
    settings = settings_for(request.param, tmp_path)
    async with process_rig(tmp_path / "tasks", settings) as rig:
        if request.param != "no groups" and rig.process_driver.cgroup_version == "none":
            pytest.skip("no writable cgroups here")
        yield rig


class TestProcessDriver(DriverContract, SessionContract):
    """The driver and session contract tests, run against the process driver."""


class TestProcessFiles(FileContract):
    """The contract tests for secrets and configs, run against the process driver."""


@pytest.mark.skipif(os.geteuid() != 0, reason="only root runs tasks as others")
@pytest.mark.root
async def test_task_can_read_secret_file_only_if_its_user_owns_the_file(rig: ProcessRig) -> None:
    script = 'cat "$S/words" || echo refused; stat -c "%u %g %a" "$S/words"'
    outputs = []
    # the secret file is owned first by the task's own user, then by another user
    for uid in (None, 12345):
        task_id = new_task_id()
        secret = msgspec.structs.replace(file_of(rig, "words", SECRET_TEXT.encode()), uid=uid)
        launch = with_files(rig, task_id, script, secret)
        _ = await rig.driver.start(msgspec.structs.replace(launch, user="nobody"))
        _ = await ended(rig, task_id)
        outputs.append(text(await read(rig, task_id, ("stdout",))))
        await rig.driver.remove(task_id, keep_logs=False)
    assert outputs == [f"{SECRET_TEXT}65534 65534 400\n", "refused\n12345 65534 400\n"]


async def test_exec_session_is_killed_with_task_even_if_it_has_no_cgroup_or_environment_variables(
    tmp_path: Path,
) -> None:
    """The session is in no cgroup and has removed the task id from its environment."""
    async with process_rig(tmp_path / "tasks", settings_for("no groups", tmp_path)) as rig:
        launch = rig.launch(new_task_id())
        await rig.driver.start(launch)
        argv = ("env", "-i", "/bin/sh", "-c", "echo ready; read never")
        session = await rig.driver.open_exec(launch.task_id, 1, ExecOrder(argv=argv))
        try:
            output = aiter(session.output())
            async with asyncio.timeout(rig.patience_s):
                assert (await anext(output)).data == b"ready\n"
                await rig.driver.stop(launch.task_id, 1, "SIGKILL", 0)
                assert [piece async for piece in output] == []
                assert await session.exit_code() == 137
        finally:
            await session.close()


def test_process_driver_harness_implements_common_harness_interface(tmp_path: Path) -> None:
    rig: Rig = ProcessRig(tmp_path)
    assert rig.driver.name == "process"
