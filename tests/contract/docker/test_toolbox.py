"""Tests of the volume tools' containers and of VolumeDisk, against a real engine."""

import asyncio
import os
import secrets
import shutil
import socket
import sys
from collections.abc import AsyncIterator
from dataclasses import replace
from pathlib import Path
from typing import Any
from unittest import mock

import docker
import pytest

from cube.drivers.docker.engine.engine import Engine
from cube.drivers.docker.engine.frames import Frames
from cube.drivers.docker.engine.settings import DockerSettings
from cube.model.errors import VolumeFailed
from cube.model.ids import NodeId
from cube.model.storage.operations import FailureCode, VolumeFailure
from cube.volumes.adapters import toolbox_image
from cube.volumes.adapters.toolbox import LABEL_TOOL, Tool, Toolbox, ToolMount, ToolResult
from cube.volumes.adapters.toolbox_disk import EngineVolumeDisk
from cube.volumes.core.tools import Purpose
from tests.contract.docker_rig import IMAGE, DockerRig

pytestmark = pytest.mark.docker

PATIENCE_S = 120
CAP_NET_BIND_SERVICE = bytes.fromhex("0100000200040000") + bytes(12)  # a file capability, version 2
AGENT = """
import asyncio, sys
from cube.drivers.docker.engine.engine import Engine
from cube.drivers.docker.engine.settings import DockerSettings
from cube.volumes.adapters.toolbox import Tool, Toolbox
from cube.volumes.core.tools import Purpose

async def main(host, cluster_id):
    toolbox = Toolbox(Engine(DockerSettings(host=host)), cluster_id, "killed")
    async with toolbox.prepare(Tool(purpose=Purpose.STAGE, argv=("sleep", "1000"))):
        tool = Tool(purpose=Purpose.STAGE, argv=("sh", "-c", "trap '' INT; echo running; sleep 1000"))
        await toolbox.run(tool, timeout_s=None, on_line=lambda line: print(line, flush=True))

asyncio.run(main(*sys.argv[1:]))
"""


@pytest.fixture
async def toolbox(rig: DockerRig) -> AsyncIterator[Toolbox]:
    engine = Engine(rig.settings)
    yield Toolbox(engine, rig.cluster_id, rig.node_id)
    await engine.close()


def script(text: str, *mounts: ToolMount) -> Tool:
    return Tool(purpose=Purpose.STAGE, argv=("sh", "-c", text), mounts=mounts)


async def new_volume(rig: DockerRig, toolbox: Toolbox) -> tuple[str, Path]:
    """Create a volume, and return its name and its directory on the host."""
    name = f"test-{secrets.token_hex(4)}"
    await EngineVolumeDisk(toolbox).create(name)
    return name, Path(rig.client.inspect_volume(name)["Mountpoint"])


async def test_run_returns_exit_code_and_end_of_output_when_input_exceeds_every_buffer(
    rig: DockerRig, toolbox: Toolbox
) -> None:
    sent = [b"%06d\0\xff" % number * 100 for number in range(4000)]
    lines: list[bytes] = []
    result = await toolbox.run(
        script("cat; echo oops >&2; exit 3"),
        b"\n".join(sent),
        timeout_s=PATIENCE_S,
        on_line=lines.append,
        stdout_bytes_max=8,
    )
    assert result == ToolResult(3, b"003999\0\xff", b"oops\n", is_truncated=True)
    assert lines == sent
    assert rig.containers() == []


async def test_run_returns_exit_code_when_tool_ignores_its_input(toolbox: Toolbox) -> None:
    result = await toolbox.run(script("echo early; exit 4"), bytes(4 << 20), timeout_s=PATIENCE_S)
    assert (result.exit_code, result.stdout) == (4, b"early\n")


async def test_prepared_tool_starts_its_command_only_when_it_is_run(
    rig: DockerRig, toolbox: Toolbox
) -> None:
    name, directory = await new_volume(rig, toolbox)
    async with toolbox.prepare(script("cat /volumes/v/file", ToolMount(name, "v"))) as prepared:
        assert await rig.driver.recover() == []
        assert not await EngineVolumeDisk(toolbox).is_in_use(name)
        (directory / "file").write_text("written later")
        assert (await prepared.run(timeout_s=PATIENCE_S)).stdout == b"written later"


async def test_tool_reaches_nothing_outside_its_volumes_when_task_planted_links_and_devices(
    rig: DockerRig, toolbox: Toolbox, tmp_path: Path
) -> None:
    (name, directory), (other, _) = await new_volume(rig, toolbox), await new_volume(rig, toolbox)
    (tmp_path / "secret").write_text("secret")
    (directory / "absolute").symlink_to(tmp_path)
    (directory / "relative").symlink_to("../" * 20 + str(tmp_path))
    (directory / "root").symlink_to("/bin")
    os.mknod(directory / "device", 0o020666, os.makedev(1, 11))  # /dev/kmsg
    attempts = (
        "cat absolute/secret",
        "cat relative/secret",
        "touch absolute/new",
        "touch root/new",
        "touch ../other/new",
        ": >device",
        "grep -v -e lo: -e '|' /proc/net/dev | grep -e eth -e cubetest",
        "touch allowed",
    )
    text = 'cd /volumes/v; while read -r line; do sh -c "$line" >&2 && echo "$line"; done'
    result = await toolbox.run(
        script(text, ToolMount(name, "v", is_writable=True), ToolMount(other, "other")),
        "".join(f"{line}\n" for line in attempts).encode(),
        timeout_s=PATIENCE_S,
    )
    assert result.stdout == b"touch allowed\n"
    assert [path.name for path in tmp_path.iterdir()] == ["secret"]


@pytest.mark.needs("rsync")
async def test_rsync_keeps_owner_mode_attributes_and_devices_when_confined(
    rig: DockerRig, toolbox: Toolbox
) -> None:
    (source, old), (target, new) = await new_volume(rig, toolbox), await new_volume(rig, toolbox)
    attributes = {"user.note": b"kept", "security.capability": CAP_NET_BIND_SERVICE}
    (old / "file").write_text("data")
    os.chown(old / "file", 999, 998)
    (old / "file").chmod(0o6710)
    for key, value in attributes.items():
        os.setxattr(old / "file", key, value)
    os.mknod(old / "device", 0o060600, os.makedev(7, 0))
    os.chown(old, 999, 998)
    old.chmod(0o700)
    tool = Tool(
        purpose=Purpose.STAGE,
        argv=("rsync", "-aHAX", "--numeric-ids", "/volumes/old/", "/volumes/new/"),
        mounts=(ToolMount(source, "old"), ToolMount(target, "new", is_writable=True)),
    )
    assert await toolbox.run(tool, timeout_s=PATIENCE_S) == ToolResult(0)
    for name in (".", "file", "device"):
        before, after = (old / name).stat(), (new / name).stat()
        for field in ("st_mode", "st_uid", "st_gid", "st_rdev"):
            assert getattr(after, field) == getattr(before, field), (name, field)
    assert {key: os.getxattr(new / "file", key) for key in attributes} == attributes


async def test_cancelled_tool_is_interrupted_and_then_removed(
    rig: DockerRig, toolbox: Toolbox, tmp_path: Path
) -> None:
    text = f"trap 'echo >{tmp_path}/cleaned; exit' INT; echo ready; while :; do sleep 0.1; done"
    tool = replace(script(text), purpose=Purpose.RESTORE_CLUSTER, host_directories=(str(tmp_path),))
    is_ready = asyncio.Event()
    running = asyncio.create_task(
        toolbox.run(tool, timeout_s=PATIENCE_S, on_line=lambda _: is_ready.set())
    )
    await asyncio.wait_for(is_ready.wait(), PATIENCE_S)
    running.cancel()
    with pytest.raises(asyncio.CancelledError):
        await running
    assert (tmp_path / "cleaned").exists()
    assert rig.containers() == []


async def test_run_fails_when_tool_exceeds_its_timeout(rig: DockerRig, toolbox: Toolbox) -> None:
    with pytest.raises(VolumeFailed, match="did not finish"):
        await toolbox.run(Tool(purpose=Purpose.STAGE, argv=("sleep", "1000")), timeout_s=0.2)
    assert rig.containers() == []


async def test_helper_containers_are_removed_when_the_agent_is_killed(rig: DockerRig) -> None:
    agent = await asyncio.create_subprocess_exec(
        sys.executable, "-c", AGENT, rig.host, rig.cluster_id, stdout=asyncio.subprocess.PIPE
    )
    try:
        assert agent.stdout is not None
        await asyncio.wait_for(agent.stdout.readline(), PATIENCE_S)
        assert len(rig.containers()) == 2
    finally:
        agent.kill()
        await agent.communicate()
    async with asyncio.timeout(PATIENCE_S):
        while rig.containers():  # noqa: ASYNC110 - the engine removes them
            await asyncio.sleep(0.1)


async def test_remove_leftovers_spares_other_nodes_tools_and_tasks_with_the_label(
    rig: DockerRig, toolbox: Toolbox
) -> None:
    def create(prefix: str, node_id: str) -> Any:
        labels = {"cube.cluster": rig.cluster_id, LABEL_TOOL: node_id}
        name = f"{prefix}-{secrets.token_hex(4)}"
        return rig.client.create_container(IMAGE, "true", name=name, labels=labels)["Id"]

    create("cube-tool", rig.node_id)
    spared = {create("cube-tool", "another"), create("cube-task", rig.node_id)}
    await toolbox.remove_leftovers()
    assert {container["Id"] for container in rig.containers()} == spared


async def test_attached_tool_exchanges_data_on_its_socket_and_exits_at_end_of_input(
    toolbox: Toolbox,
) -> None:
    loop, received = asyncio.get_running_loop(), b""
    async with asyncio.timeout(PATIENCE_S), toolbox.attach(script("cat; exit 5")) as attached:
        await loop.sock_sendall(attached.socket, b"hello")
        attached.socket.shutdown(socket.SHUT_WR)
        while data := await loop.sock_recv(attached.socket, 1024):
            received += data
        assert await attached.wait() == 5
    assert Frames().feed(received) == [("stdout", b"hello")]


@pytest.mark.parametrize(
    ("tool", "failure"),
    [
        (
            Tool(purpose=Purpose.STAGE, argv=("sh",), programs=("absent",)),
            VolumeFailure(FailureCode.NO_TOOLS, "absent"),
        ),
        (script("", ToolMount("absent.cube-1", "db")), VolumeFailure(FailureCode.NO_DATA, "db")),
    ],
)
async def test_run_names_what_is_missing_and_creates_nothing(
    rig: DockerRig, toolbox: Toolbox, tool: Tool, failure: VolumeFailure
) -> None:
    with pytest.raises(VolumeFailed) as caught:
        await toolbox.run(tool, timeout_s=PATIENCE_S)
    assert caught.value.failure == failure
    assert not rig.client.volumes(filters={"name": "absent"})["Volumes"]


async def test_disk_raises_volume_failed_when_engine_is_down(rig: DockerRig) -> None:
    engine = Engine(DockerSettings(host="unix:///nonexistent.sock"))
    with pytest.raises(VolumeFailed, match=r"^engine: .*socket not found"):
        await EngineVolumeDisk(Toolbox(engine, rig.cluster_id, NodeId("n"))).size_bytes("db")
    await engine.close()


async def test_deleted_image_is_imported_again_and_replaces_earlier_versions(
    rig: DockerRig, toolbox: Toolbox
) -> None:
    name = await toolbox.image()
    rig.client.tag(name, "cube-tools", "earlier")
    rig.client.remove_image(name)
    assert await toolbox.image() == name
    assert [image["RepoTags"] for image in rig.client.images("cube-tools")] == [[name]]


async def test_engine_does_not_have_to_compress_the_image(rig: DockerRig, toolbox: Toolbox) -> None:
    rig.client.remove_image(await toolbox.image())
    send = docker.APIClient.import_image_from_data
    heads = []

    def note_head(client, archive, *args, **options):
        heads.append(os.pread(archive.fileno(), 2, 0))
        return send(client, archive, *args, **options)

    with mock.patch.object(docker.APIClient, "import_image_from_data", note_head):
        await toolbox.image()
    assert heads == [b"\x1f\x8b"]  # RFC 1952


async def test_agents_that_share_an_engine_import_the_image_once(
    rig: DockerRig, toolbox: Toolbox
) -> None:
    rig.client.remove_image(await toolbox.image())
    agents = [Toolbox(toolbox.engine, rig.cluster_id, NodeId(name)) for name in "abc"]
    with mock.patch.object(toolbox_image, "flush_store") as flush:
        await asyncio.gather(*(agent.image() for agent in agents))
    assert flush.call_count == 1


async def test_disk_creates_measures_and_removes_a_volume(rig: DockerRig, toolbox: Toolbox) -> None:
    disk = EngineVolumeDisk(toolbox)
    name, directory = await new_volume(rig, toolbox)
    (directory / "data\n1 2").write_bytes(os.urandom(1 << 20))
    (directory / "link").symlink_to("/lib")
    os.mkfifo(directory / "fifo")
    await disk.create(name)  # changes nothing
    size_bytes = await disk.size_bytes(name)
    assert size_bytes is not None
    assert size_bytes >> 20 == 1
    volumes = rig.client.volumes()["Volumes"]
    assert 0 < await disk.free_bytes() <= shutil.disk_usage(directory).total
    assert len(rig.client.volumes()["Volumes"]) == len(volumes)
    assert await disk.names() == [name]
    await disk.remove(name)
    await disk.remove(name)
    assert (await disk.names(), await disk.size_bytes(name)) == ([], None)


async def test_disk_copies_a_volume_with_its_owners_links_and_attributes(
    rig: DockerRig, toolbox: Toolbox
) -> None:
    disk = EngineVolumeDisk(toolbox)
    (source, old), (target, new) = await new_volume(rig, toolbox), await new_volume(rig, toolbox)
    (old / ".rows").write_text("rows")
    os.setxattr(old / ".rows", "user.note", b"kept")
    (old / "twin").hardlink_to(old / ".rows")
    (old / "link").symlink_to("/etc")
    os.chown(old, 70, 71)
    await disk.copy(source, target)
    assert (new.stat().st_uid, (new / "link").readlink()) == (70, Path("/etc"))
    assert ((new / "twin").read_text(), os.getxattr(new / "twin", "user.note")) == ("rows", b"kept")
    assert (new / "twin").samefile(new / ".rows")
    with pytest.raises(VolumeFailed, match="no_data"):
        await disk.copy("missing", target)


async def test_disk_neither_adopts_nor_removes_a_volume_that_cluster_did_not_create(
    rig: DockerRig, toolbox: Toolbox
) -> None:
    disk, name = EngineVolumeDisk(toolbox), f"test-{secrets.token_hex(4)}"
    rig.client.create_volume(name)
    for change in (disk.create, disk.remove):
        with pytest.raises(VolumeFailed, match="name_taken"):
            await change(name)
    rig.client.remove_volume(name)


async def test_volume_is_in_use_and_cannot_be_removed_while_paused_container_mounts_it(
    rig: DockerRig, toolbox: Toolbox
) -> None:
    disk = EngineVolumeDisk(toolbox)
    name, _ = await new_volume(rig, toolbox)
    container = rig.client.create_container(
        IMAGE,
        "sleep 1000",
        labels={"cube.cluster": rig.cluster_id, LABEL_TOOL: "pretends"},
        host_config={"Binds": [f"{name}:/data"], "NetworkMode": "none"},
    )
    assert not await disk.is_in_use(name)
    rig.client.start(container)
    rig.client.pause(container)
    assert await disk.is_in_use(name)
    with pytest.raises(VolumeFailed, match="in use"):
        await disk.remove(name)
