"""What an image says of itself is heard on a real engine: health check, stop signal, volumes."""

from __future__ import annotations

import asyncio
import contextlib
import secrets

import docker.errors
import msgspec
import pytest

from cube.model.job import DockerOptions
from cube.model.launch import Launch, Observation, RunState
from cube.model.lifecycle import Health
from tests.contract.docker_rig import IMAGE, DockerRig, run, shell
from tests.contract.driver_cases import new_task_id, read, text, until

pytestmark = pytest.mark.docker

SECOND_NS = 1_000_000_000
SAYS = {
    "Healthcheck": {
        "Test": ["CMD-SHELL", "ls /well"],
        "Interval": SECOND_NS // 5,
        "Timeout": 10 * SECOND_NS,
        "Retries": 1,
    },
    "StopSignal": "SIGQUIT",
    "Volumes": {"/data": {}},
}
SCRIPT = (
    "trap 'echo got QUIT; exit' QUIT; trap 'echo got TERM; exit' TERM; while :; do sleep 0.1; done"
)


@pytest.fixture
def image(rig: DockerRig) -> str:
    name = f"says-{secrets.token_hex(4)}"
    made = rig.client.create_container(IMAGE, ["true"])["Id"]
    rig.client.commit(made, name, "1", conf=SAYS)
    rig.client.remove_container(made)
    return f"{name}:1"


@pytest.fixture(autouse=True)
def tidy(rig: DockerRig, image: str) -> object:
    yield
    for container in rig.containers():
        with contextlib.suppress(docker.errors.NotFound):
            rig.client.remove_container(container["Id"], force=True, v=True)
    rig.client.remove_image(image)


def saying(rig: DockerRig, image: str, stop_signal: str = "") -> Launch:
    launch = shell(rig.launch(new_task_id()), SCRIPT)
    return msgspec.structs.replace(launch, image=image, stop_signal=stop_signal)


async def test_its_health_is_told_when_it_changes(rig: DockerRig, image: str) -> None:
    launch = saying(rig, image)

    async def turns(health: Health) -> Observation:
        async def is_told() -> bool:
            return any(one.health is health for one in rig.changes)

        await until(is_told, rig.patience_s)
        return rig.changes[-1]

    seen = await run(rig, launch)
    assert (seen.state, seen.health, seen.health_message) == (RunState.RUNNING, Health.UNKNOWN, "")
    told = await turns(Health.UNHEALTHY)
    assert told.health_message.startswith("ls /well → exit code 1: ls: /well: No such file")
    await rig.restart()
    [found] = await rig.driver.recover()
    assert found.health is Health.UNHEALTHY
    done = await rig.driver.execute(launch.task_id, 1, ("touch", "/well"), 10_000)
    assert done.exit_code == 0
    await turns(Health.HEALTHY)
    assert (await rig.driver.inspect(launch.task_id, 1)).health_message == ""
    off = msgspec.structs.replace(saying(rig, image), docker=DockerOptions(healthcheck=False))
    assert (await run(rig, off)).health is Health.NONE
    assert "Health" not in rig.inspected(off.task_id)["State"]


async def test_its_stop_signal_is_sent_unless_the_job_names_one(rig: DockerRig, image: str) -> None:
    launches = [(saying(rig, image, named), got) for named, got in (("", "QUIT"), ("TERM", "TERM"))]
    await asyncio.gather(*(run(rig, launch) for launch, _ in launches))
    mounts = [rig.inspected(launch.task_id)["Mounts"] for launch, _ in launches]
    volumes = {mount["Name"] for each in mounts for mount in each}
    assert len(volumes) == 2
    await rig.restart()  # whoever adopts it knows as little
    for launch, got in launches:
        seen = await rig.driver.stop(launch.task_id, 1, launch.stop_signal, 30_000)
        assert seen.exit_code == 0
        assert text(await read(rig, launch.task_id)) == f"got {got}\n"
        await rig.driver.remove(launch.task_id, keep_logs=False)
    left = {one["Name"] for one in rig.client.volumes()["Volumes"] or ()}
    assert not volumes & left, "nobody else would remove it"
