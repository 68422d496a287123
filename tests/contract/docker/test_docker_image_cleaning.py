"""Tests for image garbage collection on a real engine with a small disk."""

import asyncio
import secrets
import shutil
from pathlib import Path

import msgspec
import pytest

from cube.drivers.docker.driver import DockerDriver
from cube.host import machine
from cube.host.file_disk import FileDisk
from cube.host.system_clock import SystemClock
from cube.images.core.image_gc import ImageSettings
from cube.images.image_gc_loop import ImageGc
from tests.contract.docker_rig import DockerRig, shell
from tests.contract.driver_cases import ended, new_task_id
from tests.contract.image_cases import launch_with_image
from tests.contract.private_engine import private_engine
from tests.e2e.registry import Registry, registry
from tests.support.builders import World

DISK_MIB = 192
CONTENT_BYTES = 6 << 20  # size of each image's content, in addition to 2 MiB for busybox
FULL_PERCENT = 40


async def make_collector(rig: DockerRig, disk: FileDisk) -> ImageGc:
    """Return an image collector set up as in the agent, for a cluster with no tasks on this host."""
    info = await rig.driver.fingerprint()
    return ImageGc(
        node_id=rig.node_id,
        disk=disk,
        clock=SystemClock(),
        state=lambda: World().state,
        is_caught_up=lambda: True,
        drivers={"docker": rig.driver},
        path_of=lambda _: info.image_root,
        disk_space=machine.disk_space,
        settings=ImageSettings(unused_for_ms=0, disk_percent=FULL_PERCENT, free_min_bytes=0),
    )


def local_image_names(rig: DockerRig) -> set[str]:
    return {str(tag) for entry in rig.client.images() for tag in entry["RepoTags"] or ()}


async def pull(rig: DockerRig, store: Registry, tag: str) -> str:
    store.push("app", tag, secrets.token_hex(CONTENT_BYTES // 2))
    image = f"{store.address}/app:{tag}"
    await rig.driver.prepare(launch_with_image(rig, image))
    await asyncio.sleep(0.002)  # gives the next image a later timestamp
    return image


@pytest.mark.docker
@pytest.mark.root
async def test_unused_images_are_removed_only_until_disk_has_enough_space(tmp_path: Path) -> None:
    with private_engine("--disk", str(DISK_MIB)) as engine, registry() as store:
        rig = DockerRig(engine.host)
        await rig.open()
        disk = FileDisk(tmp_path)
        try:
            collector = await make_collector(rig, disk)
            assert isinstance(rig.driver, DockerDriver)
            manual = f"{store.address}/app:hand"
            store.push("app", "hand", "by hand")
            rig.client.pull(manual)
            await rig.driver.prepare(launch_with_image(rig, manual, "always"))
            empty = shutil.disk_usage(engine.home / "data")
            used, *unused = [await pull(rig, store, tag) for tag in ("1", "2", "3", "4")]
            # The containerd store keeps each layer both packed and unpacked.
            image_bytes = (empty.free - shutil.disk_usage(engine.home / "data").free) // 4
            launch = shell(launch_with_image(rig, used), "exit 0")
            await rig.driver.start(launch)
            await ended(rig, launch.task_id)
            await collector.save()
            # A restarted agent remembers which images it pulled.
            await rig.restart()
            collector = await make_collector(rig, disk)
            space = machine.disk_space(str(engine.home / "data"))
            assert space is not None
            wanted_bytes = space.total_bytes * (100 - FULL_PERCENT) // 100
            filler = engine.home / "data" / "filler"
            with filler.open("wb") as file:  # Fill the disk so that two images must be removed.
                file.write(b"x" * (space.free_bytes - wanted_bytes + image_bytes * 3 // 2))
            assert await collector.run_once() == 2
            assert local_image_names(rig) >= {used, manual, unused[2]}
            assert local_image_names(rig).isdisjoint(unused[:2])
            after = machine.disk_space(str(engine.home / "data"))
            assert after is not None and after.free_bytes >= wanted_bytes
            filler.write_bytes(b"")
            assert await collector.run_once() == 0
            # Fill the disk again. A task's image can be removed only after the task's logs have
            # been removed.
            await rig.driver.remove(launch.task_id, keep_logs=True)
            with filler.open("wb") as file:
                file.write(b"x" * (after.free_bytes - CONTENT_BYTES))
            assert await collector.run_once() == 1
            assert used in local_image_names(rig)
            await rig.driver.remove(launch.task_id, keep_logs=False)
            assert await collector.run_once() == 1
            assert {name for name in local_image_names(rig) if "/app:" in name} == {manual}
            # When a task needs the removed image, the image is pulled again.
            filler.write_bytes(b"")
            again = msgspec.structs.replace(launch, task_id=new_task_id())
            await rig.driver.prepare(again)
            await rig.driver.start(again)
            await ended(rig, again.task_id)
        finally:
            await rig.close()
            disk.close()
