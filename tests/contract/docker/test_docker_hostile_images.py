"""Tests that an application's image or volume cannot harm the engine or the host."""

import contextlib
import io
import secrets
import tarfile
from collections.abc import Iterator
from typing import Any

import msgspec
import pytest

from cube.drivers.docker.storage.image_checks import LABELS_BYTES_MAX, VOLUMES_MAX, check_image
from cube.drivers.docker.storage.scratch import scratch_container
from cube.model.errors import DriverFailed
from cube.model.job import MountSpec, MountType
from cube.model.launch import Launch, RunState
from tests.contract.docker_rig import IMAGE, DockerRig, run
from tests.contract.driver_cases import new_task_id

pytestmark = pytest.mark.docker

FIFO = ""


@contextlib.contextmanager
def application_launch(
    rig: DockerRig, config: dict[str, Any], links: dict[str, str], volume_at: str = ""
) -> Iterator[Launch]:
    """Yield a launch spec for an image that has the given configuration and symbolic links.

    A link with an empty target is created as a FIFO instead.
    """
    archive = io.BytesIO()
    with tarfile.open(fileobj=archive, mode="w") as tar:
        for name, target in links.items():
            header = tarfile.TarInfo(name)
            header.type, header.linkname = tarfile.SYMTYPE if target else tarfile.FIFOTYPE, target
            tar.addfile(header)
    name = f"hostile-{secrets.token_hex(4)}"
    container_id = rig.client.create_container(IMAGE, ["true"])["Id"]
    rig.client.put_archive(container_id, "/", archive.getvalue())
    rig.client.commit(container_id, name, "1", conf=config)
    rig.client.remove_container(container_id)
    mounts = (MountSpec(MountType.VOLUME, volume_at, name),) if volume_at else ()
    launch = rig.launch(new_task_id())
    try:
        yield msgspec.structs.replace(launch, image=f"{name}:1", app="shop", mounts=mounts)
    finally:
        for container in rig.containers():
            rig.client.remove_container(container["Id"], force=True, v=True)
        rig.client.remove_image(f"{name}:1")


@pytest.mark.parametrize(
    ("config", "links", "volume_at", "reason"),
    [
        ({"Labels": {"k" * LABELS_BYTES_MAX: ""}}, {}, "", "labels"),
        ({"Volumes": {f"/v{n}": {} for n in range(VOLUMES_MAX + 1)}}, {}, "", "volumes"),
        ({"Volumes": {"/dev": {}}}, {}, "", "/dev"),
        ({}, {}, "/dev/", "/dev"),
        ({}, {"data": "/dev"}, "/data", "/dev"),
        ({}, {"up": "/"}, "/up/dev", "/dev"),
        ({"Volumes": {"/data/link": {}}}, {}, "/data", "inside the volume at /data"),
        ({"Volumes": {"/data": {}}}, {}, "/data/a/link", "inside the volume at /data"),
        ({"Volumes": {"/data": {}}}, {"via": "/data/link/../../b"}, "/via", "link to /b"),
        ({}, {}, "/etc", "/etc/passwd"),
        ({}, {"etc/group": FIFO}, "", "/etc/group"),
        ({}, {"pipe": FIFO, "etc/passwd": "/pipe"}, "", "/etc/passwd"),
        ({}, {"etc/passwd": "/dev/ptmx"}, "", "/etc/passwd"),
    ],
)
async def test_application_container_that_would_harm_the_engine_is_rejected(
    rig: DockerRig, config: dict[str, Any], links: dict[str, str], volume_at: str, reason: str
) -> None:
    with application_launch(rig, config, links, volume_at) as launch:
        with pytest.raises(DriverFailed, match=reason) as raised:
            await run(rig, launch)
        assert not raised.value.transient
        assert not rig.containers()


async def test_application_container_starts_when_it_has_volumes_and_etc_group_is_a_symlink(
    rig: DockerRig,
) -> None:
    config: dict[str, Any] = {"Volumes": {"/etc/app/": {}, "/etc/apple": {}}}
    with application_launch(rig, config, {"etc/group": "/none"}, "/etc/app") as launch:
        assert (await run(rig, launch)).state is RunState.RUNNING


async def test_single_file_volume_may_be_inside_another_volume(rig: DockerRig) -> None:
    volumes = (
        MountSpec(MountType.VOLUME, "/data", "shop_data"),
        MountSpec(MountType.VOLUME, "/data/app.conf", "shop_conf.cube-file"),
    )
    with application_launch(rig, {}, {}) as launch:
        check_image(rig.client, rig.node_id, rig.client.inspect_image(launch.image), volumes)


async def test_scratch_container_does_not_inherit_label_values(rig: DockerRig) -> None:
    with (
        application_launch(rig, {"Labels": {"traefik.enable": "true"}}, {}) as launch,
        scratch_container(rig.client, rig.node_id, launch.image, command=["rm"]) as scratch,
    ):
        assert rig.client.inspect_container(scratch)["Config"]["Labels"]["traefik.enable"] == ""
