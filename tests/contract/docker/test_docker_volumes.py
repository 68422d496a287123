"""Tests that the driver lists and removes only the volumes that its own cluster created."""

import contextlib

import docker.errors
import msgspec
import pytest

from cube.drivers.docker.driver import DockerDriver, DockerSettings
from cube.drivers.docker.labels import LABEL_CLUSTER
from cube.drivers.docker.storage import contents
from cube.model.errors import DriverFailed
from cube.model.job import MountSpec, MountType
from cube.model.launch import Launch
from cube.model.storage.operations import Contents
from cube.ports.volumes import FoundVolume, VolumeInspector, VolumeStore
from tests.contract.docker_rig import DockerRig, run, shell
from tests.contract.driver_cases import new_task_id
from tests.support.engine_exec import exec_output

pytestmark = pytest.mark.docker


async def test_volume_created_outside_cluster_is_mounted_only_if_node_allows_it(
    rig: DockerRig,
) -> None:
    """A volume created outside the cluster may hold a database or be bound to a host directory."""
    foreign = f"test-{new_task_id()}"
    launch = msgspec.structs.replace(
        shell(rig.launch(new_task_id()), "ls /data"),
        mounts=(MountSpec(MountType.VOLUME, "/data", source=foreign),),
    )
    rig.client.create_volume(foreign, "local", {"type": "none", "o": "bind", "device": "/etc"})
    try:
        with pytest.raises(DriverFailed, match=r'allow = \["volumes"\]') as caught:
            await rig.driver.prepare(launch)
        assert (caught.value.code, caught.value.transient) == ("not_allowed", False)
        allowing = DockerRig(rig.host, DockerSettings(host=rig.host, allow=("volumes",)))
        await allowing.open()
        try:
            await allowing.driver.prepare(launch)
        finally:
            await allowing.close()
    finally:
        rig.client.remove_volume(foreign)


async def test_volume_outlives_tasks_and_is_removed_only_on_request(rig: DockerRig) -> None:
    store = rig.driver
    assert isinstance(store, VolumeStore)
    name, foreign = f"test-{new_task_id()}", f"test-{new_task_id()}"
    launch = msgspec.structs.replace(
        shell(rig.launch(new_task_id()), "echo kept > /data/file"),
        mounts=(MountSpec(MountType.VOLUME, "/data", source=name),),
    )
    rig.client.create_volume(foreign)
    try:
        await run(rig, launch)
        assert await store.volume_names() == [name]
        with pytest.raises(DriverFailed) as caught:
            await store.remove_volume(name)
        assert caught.value.code == "volume_in_use"
        await rig.driver.stop(launch.task_id, launch.attempt, "SIGKILL", 0)
        await rig.driver.remove(launch.task_id, keep_logs=False)
        assert await store.volume_names() == [name], "it outlives its tasks"
        assert await store.remove_volume(foreign) is False, "what others made is not touched"
        assert rig.client.inspect_volume(foreign)
        assert await store.remove_volume(name) is True
        assert await store.remove_volume(name) is False
        assert await store.volume_names() == []
    finally:
        for volume in (name, foreign):
            with contextlib.suppress(docker.errors.APIError):
                rig.client.remove_volume(volume)


@pytest.mark.parametrize("creator", ["", "shop", "shop-pr"])
async def test_application_removes_only_a_volume_that_was_created_for_it(
    rig: DockerRig, creator: str
) -> None:
    name = f"test-{new_task_id()}"
    launch = msgspec.structs.replace(
        rig.launch(new_task_id()),
        mounts=(MountSpec(MountType.VOLUME, "/data", source=name),),
        app=creator,
        volume_claims={name: creator} if creator else {},
    )
    assert isinstance(rig.driver, VolumeStore)
    await run(rig, launch)
    await rig.driver.stop(launch.task_id, launch.attempt, "SIGKILL", 0)
    await rig.driver.remove(launch.task_id, keep_logs=False)
    assert await rig.driver.remove_volume(name, "shop-pr") is (creator == "shop-pr")
    assert await rig.driver.remove_volume(name) is (creator != "shop-pr")


async def test_container_kept_for_its_logs_does_not_block_the_removal_of_its_volume(
    rig: DockerRig,
) -> None:
    name = f"test-{new_task_id()}"
    mounts = (MountSpec(MountType.VOLUME, "/data", source=name),)
    launch = msgspec.structs.replace(rig.launch(new_task_id()), mounts=mounts)
    assert isinstance(rig.driver, VolumeStore)
    await run(rig, launch)
    await rig.driver.stop(launch.task_id, launch.attempt, "SIGKILL", 0)
    with pytest.raises(DriverFailed, match="still used"):
        await rig.driver.remove_volume(name)
    await rig.driver.remove(launch.task_id, keep_logs=True)
    assert await rig.driver.remove_volume(name) is True


async def test_application_cannot_mount_existing_volume_that_was_not_created_for_that_application(
    rig: DockerRig,
) -> None:
    new, composed, forgotten = (f"test-{new_task_id()}" for _ in range(3))

    def mounting(name: str, app: str) -> Launch:
        mounts = (MountSpec(MountType.VOLUME, "/data", source=name),)
        return msgspec.structs.replace(
            rig.launch(new_task_id()), mounts=mounts, app=app, volume_claims={name: "shop"}
        )

    assert isinstance(rig.driver, DockerDriver)
    rig.driver.permit(("volumes",))
    rig.client.create_volume(composed)
    rig.client.create_volume(forgotten, labels={LABEL_CLUSTER: rig.cluster_id})
    try:
        for name in (composed, forgotten):
            with pytest.raises(DriverFailed, match=f"cube app assign shop volume={name}"):
                await rig.driver.prepare(mounting(name, "shop"))
            await rig.driver.prepare(mounting(name, ""))
        # an operator's backup job may use the volume on this node before the application does
        for app in ("", "shop"):
            await rig.driver.prepare(mounting(new, app))
        assert new in await rig.driver.volume_names()
    finally:
        for name in (new, composed, forgotten):
            with contextlib.suppress(docker.errors.NotFound):
                rig.client.remove_volume(name)


@pytest.mark.parametrize("is_root", [True, False])
async def test_contents_are_found_with_or_without_access_to_the_engines_directory(
    rig: DockerRig, monkeypatch: pytest.MonkeyPatch, is_root: bool
) -> None:
    inspector = rig.driver
    assert isinstance(inspector, VolumeInspector)
    if not is_root:
        monkeypatch.setattr(contents, "_is_readable", lambda _: False)
    name = f"test-{new_task_id()}"
    launch = msgspec.structs.replace(
        shell(rig.launch(new_task_id()), "exec sleep 3000"),
        mounts=(MountSpec(MountType.VOLUME, "/data", source=name),),
    )
    started = await run(rig, launch)
    identity = (await inspector.volume_contents([name]))[name].identity
    for script, expected in (
        ("true", Contents.EMPTY),
        ("touch db.pid; mkfifo pipe", Contents.EMPTY),
        ("mkdir base; head -c 1000000 /dev/zero >base/table; touch .profile", Contents.FILLED),
        ("rm -rf *", Contents.HIDDEN),
    ):
        command = rig.client.exec_create(started.handle, ["sh", "-c", f"cd /data; {script}"])
        exec_output(rig.client, command["Id"])
        assert await inspector.volume_contents([name]) == {name: FoundVolume(expected, identity)}, (
            script
        )
    await rig.driver.stop(launch.task_id, launch.attempt, "SIGKILL", 0)
    assert await inspector.volume_contents([name]) == {name: FoundVolume(Contents.HIDDEN, identity)}
    await rig.driver.remove(launch.task_id, keep_logs=False)
    rig.client.remove_volume(name)
    assert await inspector.volume_contents([name]) == {name: FoundVolume(Contents.ABSENT, "")}
    if is_root:  # the engine's own record of the time is only accurate to a second
        rig.client.create_volume(name)
        assert (await inspector.volume_contents([name]))[name].identity != identity
        rig.client.remove_volume(name)
