"""Files that are copied into volumes, when a task or its image has put something in the way."""

from __future__ import annotations

import hashlib
import io
import json
import secrets
from collections.abc import AsyncIterator
from pathlib import Path

import msgspec
import pytest

from cube.model.job import MountSpec, MountType
from cube.model.launch import Launch, LaunchFile, LaunchValue
from cube.model.storage.stored_values import StoredKind, StoredRef
from tests.contract.docker_rig import IMAGE, DockerRig, run, shell
from tests.contract.driver_cases import ended, new_task_id, read, text

pytestmark = pytest.mark.docker

# Found in a review: with a known mount point, these links made the agent read the image's own manifest, run
# the image's `rm` on the volume, and bind-mount the link that `rm` had left there.
HOSTILE = """
FROM busybox
RUN mkdir -p /v /a/b/c /e && ln -s /v/l/../../e /cube-volume && ln -s /a/b/c /v/l && ln -s /v /a/e \\
 && : > /e/gone && echo '{manifest}' > /e/.cube-copies && rm /bin/rm \\
 && printf '#!/bin/sh\\nln -sfn {loot} /v/file\\n' > /bin/rm && chmod +x /bin/rm
VOLUME /v/l
"""


class Volume:
    """Runs one task after the other on a volume of its own."""

    def __init__(self, rig: DockerRig) -> None:
        self.rig, self.name = rig, f"copies-{secrets.token_hex(4)}"

    def launch(self, files: dict[str, str], script: str, image: str = IMAGE) -> Launch:
        """`files` are below /data; the name "" makes /data a single file."""
        source = f"{self.name}.cube-file" if "" in files else self.name
        copies = tuple(
            LaunchFile(
                value=LaunchValue(StoredRef(StoredKind.CONFIG, "any"), 1),
                target=f"/data/{name}".rstrip("/"),
                mode=0o644,
                data=content.encode(),
                copy_to="/data",
            )
            for name, content in files.items()
        )
        launch = shell(self.rig.launch(new_task_id()), script)
        mounts = (MountSpec(MountType.VOLUME, "/data", source),)
        return msgspec.structs.replace(launch, image=image, files=copies, mounts=mounts)

    async def output(self, files: dict[str, str], script: str, image: str = IMAGE) -> str:
        launch = self.launch(files, script, image)
        await run(self.rig, launch)
        await ended(self.rig, launch.task_id)
        return text(await read(self.rig, launch.task_id))


@pytest.fixture
async def volume(rig: DockerRig) -> AsyncIterator[Volume]:
    made = Volume(rig)
    yield made
    for container in rig.containers():
        rig.client.remove_container(container["Id"], force=True, v=True)
    for one in rig.client.volumes(filters={"name": made.name})["Volumes"]:
        rig.client.remove_volume(one["Name"])


async def test_image_cannot_turn_a_single_file_into_a_path_of_the_host(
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
async def test_file_that_cannot_be_replaced_is_skipped_until_it_can(
    volume: Volume, obstacle: str
) -> None:
    await volume.output({"sub/file": "first", "other": "first"}, obstacle)
    second = {"sub/file": "second", "other": "second"}
    assert await volume.output(second, "cat /data/other; rm -r /data/sub") == "second"
    assert await volume.output(second, "cat /data/sub/file") == "second"


async def test_file_and_directory_can_take_each_others_place(volume: Volume) -> None:
    assert await volume.output({"x": "1"}, "cat /data/x") == "1"
    assert await volume.output({"x/y": "2"}, "cat /data/x/y") == "2"
    assert await volume.output({"x": "3"}, "cat /data/x") == "3"
