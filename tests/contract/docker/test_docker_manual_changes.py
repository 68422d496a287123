"""Tests for containers that a user stops, removes, restarts or renames outside Cube."""

import asyncio
import logging

import msgspec
import pytest

from cube.model.launch import RunState
from tests.contract.docker_rig import DockerRig, run
from tests.contract.driver_cases import NEVER_MS, ended, new_task_id, until

OUTSIDE = "it was stopped outside Cube"
pytestmark = pytest.mark.docker


async def test_container_is_reported_as_interrupted_only_if_stopped_outside_cube(
    rig: DockerRig,
) -> None:
    own, signalled, manual = (rig.launch(new_task_id()) for _ in range(3))
    done = rig.exits(rig.launch(new_task_id()), 0)
    await asyncio.gather(*(run(rig, launch) for launch in (own, signalled, manual, done)))
    await rig.driver.stop(own.task_id, 1, "SIGTERM", NEVER_MS)
    await rig.driver.signal(signalled.task_id, 1, "SIGTERM")
    rig.client.stop(f"{manual.task_name}.cube-{manual.task_id}-1")
    for launch, interruption in ((own, ""), (signalled, ""), (done, ""), (manual, OUTSIDE)):
        assert (await ended(rig, launch.task_id)).interrupted == interruption


async def test_restarted_agent_learns_of_manual_stop_from_engine(rig: DockerRig) -> None:
    manual = rig.launch(new_task_id())
    done = rig.runs(rig.launch(new_task_id()), "sleep 0.5")
    await asyncio.gather(run(rig, manual), run(rig, done))
    await rig.kill_agent()
    rig.client.stop(f"{manual.task_name}.cube-{manual.task_id}-1")
    rig.client.wait(f"{done.task_name}.cube-{done.task_id}-1")
    found = {
        observation.task_id: observation for observation in await (await rig.restart()).recover()
    }
    assert (found[manual.task_id].exit_code, found[manual.task_id].interrupted) == (0, OUTSIDE)
    assert (found[done.task_id].exit_code, found[done.task_id].interrupted) == (0, "")


async def test_driver_stops_an_old_container_that_a_user_restarts(
    rig: DockerRig, caplog: pytest.LogCaptureFixture
) -> None:
    """The container was kept only for its logs, and a newer attempt may be using its volume."""
    launch = rig.launch(new_task_id())
    await run(rig, launch)
    await rig.driver.stop(launch.task_id, 1, "SIGTERM", NEVER_MS)
    changed = msgspec.structs.replace(launch, attempt=2, env={"NEEDS": "a new container"})
    second = await run(rig, changed)
    old_container = f"cube-logs-{launch.task_id}-1"
    caplog.set_level(logging.WARNING)

    async def is_stopped() -> bool:
        return not rig.client.inspect_container(old_container)["State"]["Running"]

    rig.client.start(old_container)
    await until(is_stopped, rig.patience_s)
    assert len([message for message in caplog.messages if "docker_started_by_hand" in message]) == 1
    await rig.kill_agent()
    rig.client.start(old_container)
    assert await (await rig.restart()).recover() == [second]
    await until(is_stopped, rig.patience_s)
    rig.client.start(old_container)
    await rig.driver.stop(launch.task_id, 2, "SIGTERM", NEVER_MS)
    await rig.driver.remove(launch.task_id, keep_logs=False)
    assert rig.containers(launch.task_id) == []


async def test_driver_stops_manually_restarted_container_so_that_its_replacement_can_start(
    rig: DockerRig,
) -> None:
    """This happens with `docker restart`, which starts a container that has just exited."""
    launch = rig.launch(new_task_id())
    await run(rig, launch)
    await rig.driver.stop(launch.task_id, 1, "SIGTERM", NEVER_MS)

    async def was_reported() -> bool:
        return any(observation.state is RunState.EXITED for observation in rig.changes)

    await until(was_reported, rig.patience_s)
    rig.client.start(f"{launch.task_name}.cube-{launch.task_id}-1")

    async def has_exited() -> bool:
        return (await rig.driver.inspect(launch.task_id, 1)).state is RunState.EXITED

    await until(has_exited, rig.patience_s)
    assert (await run(rig, rig.launch(launch.task_id, 2))).state is RunState.RUNNING


async def test_renamed_container_gets_its_name_back(rig: DockerRig) -> None:
    launch = rig.launch(new_task_id())
    observation = await run(rig, launch)
    name = f"{launch.task_name}.cube-{launch.task_id}-1"
    rig.client.rename(name, f"{name}-mine")
    assert await rig.driver.inspect(launch.task_id, 1) == observation
    rig.client.rename(name, f"{name}-mine")
    assert await rig.driver.recover() == [observation]
    # A container created from a `docker commit` of the task's container inherits the task's labels,
    # but is not managed by Cube.
    image = rig.client.commit(name, f"copy-of-{launch.task_id}")["Id"]
    copy = rig.client.create_container(image, ["sleep", "1000"])["Id"]
    rig.client.start(copy)
    try:
        await rig.driver.stop(launch.task_id, 1, "SIGTERM", NEVER_MS)
        await rig.driver.remove(launch.task_id, keep_logs=False)
        assert (await rig.driver.inspect(launch.task_id, 1)).state is RunState.GONE
        assert rig.client.inspect_container(copy)["State"]["Running"]
    finally:
        rig.client.remove_container(copy, force=True)
        rig.client.remove_image(image, force=True)
