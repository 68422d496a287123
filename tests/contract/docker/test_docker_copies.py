"""Tests for copying files into volumes when the task or its image interferes with the copy."""

import hashlib
import io
import json
import secrets
from collections.abc import AsyncIterator
from pathlib import Path

import msgspec
import pytest

from cube.drivers.docker.labels import LABEL_CLUSTER
from cube.model.checkouts import Checkout
from cube.model.errors import DriverFailed
from cube.model.job import MountSpec, MountType
from cube.model.launch import Launch, LaunchCopy, LaunchFile, LaunchValue
from cube.model.storage.stored_values import StoredKind, StoredRef
from tests.contract.docker_rig import IMAGE, DockerRig, run, shell
from tests.contract.driver_cases import ended, new_task_id, read, text

pytestmark = pytest.mark.docker

# This image reproduces an attack found in review. When the mount point was predictable, these links
# tricked the agent into reading a manifest from the image and running the image's `rm` on the
# volume. That `rm` left a link behind, which the agent then bind-mounted.
HOSTILE = """
FROM busybox
RUN mkdir -p /v /a/b/c /e && ln -s /v/l/../../e /cube-volume && ln -s /a/b/c /v/l && ln -s /v /a/e \\
 && : > /e/gone && echo '{manifest}' > /e/.cube-copies && rm /bin/rm \\
 && printf '#!/bin/sh\\nln -sfn {loot} /v/file\\n' > /bin/rm && chmod +x /bin/rm
VOLUME /v/l
"""


class Volume:
    """A private volume that a series of tasks use one after another."""

    def __init__(self, rig: DockerRig) -> None:
        self.rig, self.name = rig, f"copies-{secrets.token_hex(4)}"
        self.untracked: tuple[str, ...] = ()
        self.owner: int | None = None

    def launch(self, files: dict[str, str], script: str, image: str = IMAGE) -> Launch:
        """Return a launch spec that copies `files` into /data.

        If a file's name is the empty string, /data itself is that file.
        """
        source = f"{self.name}.cube-file" if "" in files else self.name
        copies = tuple(
            LaunchFile(
                value=LaunchValue(StoredRef(StoredKind.CONFIG, "any"), 1),
                target=f"/data/{name}".rstrip("/"),
                mode=0o644,
                data=content.encode(),
                copy_to="/data",
                uid=self.owner,
            )
            for name, content in files.items()
        )
        launch = shell(self.rig.launch(new_task_id()), script)
        mounts = (MountSpec(MountType.VOLUME, "/data", source, uid=self.owner),)
        checkout = Checkout(untracked={source: self.untracked})
        return msgspec.structs.replace(
            launch, image=image, files=copies, mounts=mounts, checkout=checkout
        )

    async def output(self, files: dict[str, str], script: str, image: str = IMAGE) -> str:
        launch = self.launch(files, script, image)
        await run(self.rig, launch)
        await ended(self.rig, launch.task_id)
        return text(await read(self.rig, launch.task_id))


@pytest.fixture
async def volume(rig: DockerRig) -> AsyncIterator[Volume]:
    fixture_volume = Volume(rig)
    yield fixture_volume
    for container in rig.containers():
        rig.client.remove_container(container["Id"], force=True, v=True)
    for entry in rig.client.volumes(filters={"name": fixture_volume.name})["Volumes"]:
        rig.client.remove_volume(entry["Name"])


async def test_malicious_image_cannot_exploit_copying_into_volume_to_read_host_files(
    volume: Volume, tmp_path: Path
) -> None:
    (tmp_path / "canary").write_text("stolen")
    manifest = json.dumps({"gone": hashlib.sha256(b"").hexdigest()})
    dockerfile = HOSTILE.format(manifest=manifest, loot=tmp_path).encode()
    image = f"{volume.name}:1"
    list(volume.rig.client.build(fileobj=io.BytesIO(dockerfile), tag=image, rm=True))
    assert await volume.output({"": "mine"}, "cat /data/canary /data 2>/dev/null", image) == "mine"


@pytest.mark.parametrize(
    "obstacle",
    [
        "rm -r /data/sub; ln -s /missing /data/sub",
        "rm -r /data/sub; touch /data/sub",
        "rm /data/sub/file; mkfifo /data/sub/file",
        "truncate -s 5M /data/sub/file",
    ],
)
async def test_copy_skips_file_that_cannot_be_replaced_and_retries_later(
    volume: Volume, obstacle: str
) -> None:
    await volume.output({"sub/file": "first", "other": "first"}, obstacle)
    second = {"sub/file": "second", "other": "second"}
    assert await volume.output(second, "cat /data/other; rm -r /data/sub") == "second"
    assert await volume.output(second, "cat /data/sub/file") == "second"


async def test_copy_to_volume_can_replace_file_with_directory_and_directory_with_file(
    volume: Volume,
) -> None:
    assert await volume.output({"x": "1"}, "cat /data/x") == "1"
    assert await volume.output({"x/y": "2"}, "cat /data/x/y") == "2"
    assert await volume.output({"x": "3"}, "cat /data/x") == "3"


async def test_untracked_file_survives_another_checkout_and_causes_no_conflict_later(
    volume: Volume,
) -> None:
    first = {"settings": "1", "old": "1", "key": "1", "log": "1"}
    volume.untracked = ("key", "log")
    await volume.output(first, "echo -n task >/data/log")
    volume.untracked = ()
    assert await volume.output({"settings": "2"}, "cd /data; echo -n *") == "key log settings"
    volume.untracked = ("key", "log")
    assert await volume.output(first, "cd /data; cat *") == "1task11"


async def test_new_owner_takes_over_what_is_roots_and_outlasts_a_checkout_without_owners(
    volume: Volume,
) -> None:
    files = {"sub/file": "1", "theirs": "1"}
    script = "cd /data; echo -n $(stat -c %u . sub sub/file theirs)"
    await volume.output(files, "chown 5 /data/theirs")
    volume.owner = 991
    assert await volume.output(files, script) == "991 991 991 5"
    volume.owner = None
    assert await volume.output(files | {"sub/file": "2"}, script) == "991 991 991 5"


def with_filled_copy(launch: Launch) -> tuple[Launch, str]:
    """Return the launch spec for a task whose volume has been moved, and the new volume's name."""
    name = launch.mounts[0].source
    copy = LaunchCopy(f"{name}.cube-first1", must_exist=True)
    return msgspec.structs.replace(launch, volume_copies={name: copy}), copy.engine_name


@pytest.mark.parametrize("file", ["", "file"])
async def test_files_go_into_the_current_copy_which_is_never_created_empty(
    volume: Volume, file: str
) -> None:
    rig = volume.rig
    script = f"cat /data/{file}".rstrip("/")
    launch, copy = with_filled_copy(volume.launch({file: "mine"}, script))
    with pytest.raises(DriverFailed, match=f"should be in the Docker volume {copy}"):
        await run(rig, launch)
    assert rig.client.volumes(filters={"name": volume.name})["Volumes"] == []
    rig.client.create_volume(copy, labels={LABEL_CLUSTER: rig.cluster_id})
    await run(rig, launch)
    await ended(rig, launch.task_id)
    assert text(await read(rig, launch.task_id)) == "mine"
    assert [
        one["Name"] for one in rig.client.volumes(filters={"name": volume.name})["Volumes"]
    ] == [copy]


async def test_image_files_are_not_copied_into_a_filled_copy_that_is_empty(volume: Volume) -> None:
    rig, mounts = volume.rig, (MountSpec(MountType.VOLUME, "/etc", volume.name),)
    launch = msgspec.structs.replace(volume.launch({}, "ls /etc"), mounts=mounts)
    launch, copy = with_filled_copy(launch)
    rig.client.create_volume(copy, labels={LABEL_CLUSTER: rig.cluster_id})
    await run(rig, launch)
    await ended(rig, launch.task_id)
    assert "passwd" not in text(await read(rig, launch.task_id))
