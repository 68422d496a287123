"""Tests for file systems that the engine mounts, and for the options of mounts."""

import secrets
from collections.abc import AsyncIterator
from pathlib import Path

import msgspec
import pytest

from cube.drivers.docker.engine.settings import DockerSettings
from cube.drivers.docker.mounts import check_subpaths
from cube.model.errors import DriverFailed
from cube.model.job import MountSpec, MountType
from cube.model.launch import Launch, LaunchFile, LaunchValue
from cube.model.storage.stored_values import StoredKind, StoredRef
from tests.contract.docker_rig import DockerRig, run, shell
from tests.contract.driver_cases import ended, new_task_id, read, text

pytestmark = pytest.mark.docker


@pytest.fixture
async def rig(docker_host: str) -> AsyncIterator[DockerRig]:
    settings = DockerSettings(host=docker_host, allow=("bind", "network_volumes"))
    allowing = DockerRig(docker_host, settings)
    await allowing.open()
    yield allowing
    await allowing.close()


def launch_of(rig: DockerRig, script: str, *mounts: MountSpec, secret: str = "") -> Launch:
    value = LaunchValue(StoredRef(StoredKind.SECRET, "login"), 1)
    file = LaunchFile(value=value, target=mounts[0].target, mode=0, data=secret.encode())
    launch = shell(rig.launch(new_task_id()), script)
    return msgspec.structs.replace(launch, mounts=mounts, files=(file,) if secret else ())


async def output(rig: DockerRig, launch: Launch) -> list[str]:
    await run(rig, launch)
    await ended(rig, launch.task_id)
    return text(await read(rig, launch.task_id)).split()


async def test_tmpfs_has_its_owner_and_mode(rig: DockerRig) -> None:
    mount = MountSpec(MountType.TMPFS, "/run/app", mode=0o700, uid=1000, gid=1001)
    launch = launch_of(rig, "stat -c '%u %g %a' /run/app", mount)
    assert await output(rig, launch) == ["1000", "1001", "700"]


async def test_file_system_gets_secret_options_and_outlives_its_container(
    rig: DockerRig, tmp_path: Path
) -> None:
    # An overlay stands in for NFS: the engine mounts both alike, and it needs no server.
    for name in ("lower", "upper", "work"):
        (tmp_path / name).mkdir()
    mount = MountSpec(
        MountType.FILESYSTEM,
        "/data",
        "/overlay",
        fs_type="overlay",
        options=f"lowerdir={tmp_path}/lower,upperdir={tmp_path}/upper",
        options_secret="login",
    )
    secret = f"workdir={tmp_path}/work\n"
    await output(rig, launch_of(rig, "echo kept > /data/file", mount, secret=secret))
    (container,) = rig.containers()
    (volume,) = rig.client.inspect_container(container["Id"])["Mounts"]
    rig.client.remove_container(container["Id"], force=True, v=True)
    assert not rig.client.volumes(filters={"name": volume["Name"]})["Volumes"]
    assert (tmp_path / "upper" / "file").read_text() == "kept\n"


async def test_secret_cannot_turn_network_volume_into_bind_mount(rig: DockerRig) -> None:
    mount = MountSpec(MountType.FILESYSTEM, "/data", "/etc", fs_type="nfs", options_secret="login")
    with pytest.raises(DriverFailed, match="bind mount"):
        await run(rig, launch_of(rig, "true", mount, secret="password=a,,rbind"))


@pytest.mark.parametrize("option", ["addr=192.0.2.2", " ip=192.0.2.2", "prefixpath=192"])
async def test_secret_cannot_select_the_data_of_a_volume(rig: DockerRig, option: str) -> None:
    mount = MountSpec(MountType.FILESYSTEM, "/data", ":/a", fs_type="nfs", options_secret="login")
    with pytest.raises(DriverFailed, match="put it in the mount's options") as caught:
        await run(rig, launch_of(rig, "true", mount, secret=f"password=a,{option}"))
    assert "192" not in str(caught.value)


async def test_volumes_mount_inside_an_empty_read_only_directory(rig: DockerRig) -> None:
    name = f"mounts-{secrets.token_hex(4)}"
    outer = MountSpec(MountType.TMPFS, "/etc/x", read_only=True)
    inner = MountSpec(MountType.VOLUME, "/etc/x/in", name, no_copy=True)
    try:
        launch = launch_of(rig, "ls /etc/x; touch /etc/x/a 2>/dev/null || echo ro", outer, inner)
        assert await output(rig, launch) == ["in", "ro"]
    finally:
        for container in rig.containers():
            rig.client.remove_container(container["Id"], force=True, v=True)
        rig.client.remove_volume(name)


async def test_subpath_is_rejected_by_engine_that_would_ignore_it(rig: DockerRig) -> None:
    launch = launch_of(rig, "true", MountSpec(MountType.VOLUME, "/a", "data", subpath="b"))
    check_subpaths(launch, "1.45")
    with pytest.raises(DriverFailed, match="Engine 26"):
        check_subpaths(launch, "1.44")
