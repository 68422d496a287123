"""Tests that an image's own health check, stop signal and volumes work on a real engine."""

import asyncio
import contextlib
import secrets

import docker.errors
import msgspec
import pytest

from cube.model.errors import DriverFailed
from cube.model.job import DockerOptions
from cube.model.launch import Launch, Observation, RunState
from cube.model.lifecycle import Health
from cube.model.security.apps import App
from cube.worker.core.launch import with_app_limits
from tests.contract.docker_rig import IMAGE, DockerRig, run, shell
from tests.contract.driver_cases import new_task_id, read, text, until

pytestmark = pytest.mark.docker

SECOND_NS = 1_000_000_000
IMAGE_CONFIG = {
    "Healthcheck": {
        "Test": ["CMD-SHELL", "ls /well"],
        "Interval": SECOND_NS // 5,
        "Timeout": 10 * SECOND_NS,
        "Retries": 1,
    },
    "StopSignal": "SIGQUIT",
    "Volumes": {"/data": {}},
    "ExposedPorts": {"53/udp": {}, "443/tcp": {}, "80/tcp": {}},
    "Labels": {"traefik.enable": "true"},
}
SCRIPT = (
    "trap 'echo got QUIT; exit' QUIT; trap 'echo got TERM; exit' TERM; while :; do sleep 0.1; done"
)


@pytest.fixture
def image(rig: DockerRig) -> str:
    name = f"says-{secrets.token_hex(4)}"
    container_id = rig.client.create_container(IMAGE, ["true"])["Id"]
    rig.client.commit(container_id, name, "1", conf=IMAGE_CONFIG)
    rig.client.remove_container(container_id)
    return f"{name}:1"


@pytest.fixture(autouse=True)
def tidy(rig: DockerRig, image: str) -> object:
    yield
    for container in rig.containers():
        with contextlib.suppress(docker.errors.NotFound):
            rig.client.remove_container(container["Id"], force=True, v=True)
    rig.client.remove_image(image)


def launch_from_image(rig: DockerRig, image: str, stop_signal: str = "") -> Launch:
    launch = shell(rig.launch(new_task_id()), SCRIPT)
    return msgspec.structs.replace(launch, image=image, stop_signal=stop_signal)


async def test_lowest_exposed_tcp_port_is_reported(rig: DockerRig, image: str) -> None:
    assert (await run(rig, launch_from_image(rig, image))).image_port == 80
    await rig.restart()
    assert [found.image_port for found in await rig.driver.recover()] == [80]


async def test_image_health_check_changes_are_reported(rig: DockerRig, image: str) -> None:
    launch = launch_from_image(rig, image)

    async def wait_for_health(health: Health) -> Observation:
        async def was_reported() -> bool:
            return any(entry.health is health for entry in rig.changes)

        await until(was_reported, rig.patience_s)
        return rig.changes[-1]

    observation = await run(rig, launch)
    assert (observation.state, observation.health, observation.health_message) == (
        RunState.RUNNING,
        Health.UNKNOWN,
        "",
    )
    reported = await wait_for_health(Health.UNHEALTHY)
    assert reported.health_message.startswith("ls /well → exit code 1: ls: /well: No such file")
    await rig.restart()
    [found] = await rig.driver.recover()
    assert found.health is Health.UNHEALTHY
    done = await rig.driver.execute(launch.task_id, 1, ("touch", "/well"), 10_000)
    assert done.exit_code == 0
    await wait_for_health(Health.HEALTHY)
    assert (await rig.driver.inspect(launch.task_id, 1)).health_message == ""
    off = msgspec.structs.replace(
        launch_from_image(rig, image), docker=DockerOptions(healthcheck=False)
    )
    assert (await run(rig, off)).health is Health.NONE
    assert "Health" not in rig.inspected(off.task_id)["State"]


async def test_pause_does_not_make_a_container_unhealthy(rig: DockerRig, image: str) -> None:
    launch = shell(launch_from_image(rig, image), "touch /well; sleep 600")
    handle = (await run(rig, launch)).handle

    async def is_healthy() -> bool:
        return (await rig.driver.inspect(launch.task_id, 1)).health is Health.HEALTHY

    await until(is_healthy, rig.patience_s)
    rig.client.pause(handle)
    assert (await rig.driver.inspect(launch.task_id, 1)).health is not Health.UNHEALTHY
    with pytest.raises(DriverFailed, match="a backup may have frozen"):
        await rig.driver.execute(launch.task_id, 1, ("true",), 10_000)
    assert await is_healthy()
    rig.client.unpause(handle)
    await until(is_healthy, rig.patience_s)


async def test_image_check_can_be_run_by_the_agent(rig: DockerRig, image: str) -> None:
    launch = shell(launch_from_image(rig, image), "sleep 600")
    check = (await run(rig, launch)).image_check
    assert check is not None
    commands = (check.command, ("touch", "/well"), check.command)
    results = [await rig.driver.execute(launch.task_id, 1, argv, 30_000) for argv in commands]
    assert [result.exit_code == 0 for result in results] == [False, True, True]


async def test_image_stop_signal_is_used_unless_job_overrides_it(
    rig: DockerRig, image: str
) -> None:
    launches = [
        (launch_from_image(rig, image, named), received)
        for named, received in (("", "QUIT"), ("TERM", "TERM"))
    ]
    await asyncio.gather(*(run(rig, launch) for launch, _ in launches))
    mounts = [rig.inspected(launch.task_id)["Mounts"] for launch, _ in launches]
    volumes = {mount["Name"] for each in mounts for mount in each}
    assert len(volumes) == 2
    # The stop signals must also work after an agent restart, when the driver no longer knows the
    # image's stop signal.
    await rig.restart()
    for launch, received in launches:
        observation = await rig.driver.stop(launch.task_id, 1, launch.stop_signal, 30_000)
        assert observation.exit_code == 0
        assert text(await read(rig, launch.task_id)) == f"got {received}\n"
        await rig.driver.remove(launch.task_id, keep_logs=False)
    left = {entry["Name"] for entry in rig.client.volumes()["Volumes"] or ()}
    assert not volumes & left, "nobody else would remove it"


@pytest.mark.parametrize(("granted", "value"), [((), ""), (("allow=labels",), "true")])
async def test_application_needs_permission_to_set_container_labels_through_its_image(
    rig: DockerRig, image: str, granted: tuple[str, ...], value: str
) -> None:
    launch = msgspec.structs.replace(rig.launch(new_task_id()), image=image)
    app = App(owned=(f"job={launch.job}",), granted=("registry=local", *granted))
    launch = with_app_limits(launch, {"shop": app})
    await rig.driver.prepare(launch)
    started = await rig.driver.start(launch)
    labels = rig.client.inspect_container(started.handle)["Config"]["Labels"]
    assert (labels["traefik.enable"], labels["cube.task"]) == (value, launch.task_id)
