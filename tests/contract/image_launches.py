"""Run the test registry's images on a real engine."""

from typing import Any

import msgspec

from cube.model.job import DockerOptions
from cube.model.launch import Launch
from tests.contract.docker_rig import DockerRig, shell
from tests.contract.driver_cases import ended, new_task_id, read, text


def launch_with_image(rig: DockerRig, image: str, **changes: Any) -> Launch:
    docker_options = DockerOptions(pull=changes.pop("pull", "missing"))
    launch = shell(rig.launch(new_task_id()), "cat /version")
    return msgspec.structs.replace(launch, image=image, docker=docker_options, **changes)


async def run_and_read(rig: DockerRig, launch: Launch) -> tuple[str, str]:
    """Run a task from the launch spec.

    Return the digest of the prepared image and the version that the image prints.
    """
    digest = await rig.driver.prepare(launch)
    await rig.driver.start(msgspec.structs.replace(launch, image_digest=digest))
    await ended(rig, launch.task_id)
    return digest, text(await read(rig, launch.task_id))


def app_launch(rig: DockerRig, app: str, image: str, **changes: Any) -> Launch:
    return launch_with_image(rig, image, app=app, must_prove_access=True, **changes)
