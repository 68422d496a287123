"""Tests for copying files into and out of containers that have no `tar` (`cube cp`)."""

import asyncio
import io
import os
import tarfile
from pathlib import Path

import msgspec
import pytest

from cube.cli.files.archives import pack, unpack
from cube.drivers.docker.engine.settings import DockerSettings
from cube.model.errors import DriverFailed
from cube.model.ids import TaskId
from cube.model.job import MountSpec, MountType
from cube.model.launch import Launch
from cube.model.sessions import NOT_A_DIRECTORY, ExecOrder, FileOrder, FileOwner
from tests.contract.docker_rig import (
    TRAP_SIGTERM,
    WAIT_FOREVER,
    DockerRig,
    run,
    shell,
    with_options,
)
from tests.contract.driver_cases import new_task_id

pytestmark = pytest.mark.docker

NO_TAR = "rm /bin/tar; "
MUST_NOT_RUN = ("false",)  # a fallback command that must never run


async def ready(rig: DockerRig, script: str, **changes: object) -> TaskId:
    """Start a task, wait until it has run the script, and return its id. The task keeps running."""
    task_id = new_task_id()
    launch: Launch = msgspec.structs.replace(rig.launch(task_id), **changes)
    await run(rig, shell(launch, f"{TRAP_SIGTERM}{script} touch /tmp/ready; {WAIT_FOREVER}"))
    result = None
    async with asyncio.timeout(rig.patience_s):
        while result is None or result.exit_code != 0:
            result = await rig.driver.execute(task_id, 1, ("test", "-e", "/tmp/ready"), 10_000)
    return task_id


async def files(
    rig: DockerRig,
    task_id: TaskId,
    action: str,
    path: str,
    data: bytes = b"",
    argv: tuple[str, ...] = MUST_NOT_RUN,
) -> tuple[int | None, bytes]:
    """Run a file operation in the task and return its exit code and output."""
    order = ExecOrder(argv=argv, files=FileOrder(action=action, path=path))  # type: ignore[arg-type]
    session = await rig.driver.open_exec(task_id, 1, order)
    output = b""

    async def feed() -> None:
        for start in range(0, len(data), 50_000):
            await session.write(data[start : start + 50_000])
        await session.end_input()

    feeding = asyncio.create_task(feed())
    try:
        async for piece in session.output():
            output += piece.data
        return await session.exit_code(), output
    finally:
        feeding.cancel()
        await asyncio.wait({feeding})
        await session.close()


async def text_in(rig: DockerRig, task_id: TaskId, *argv: str) -> str:
    result = await rig.driver.execute(task_id, 1, argv, 10_000)
    return result.output.decode()


async def test_files_are_copied_out_of_container_without_tar(
    rig: DockerRig, tmp_path: Path
) -> None:
    script = (
        "mkdir -p /srv/d/e; cd /srv/d; echo one > a; ln -s a near; ln -s /etc far; ln a same;"
        "head -c 3000000 /dev/zero > e/big; mkfifo e/pipe;"
    )
    task_id = await ready(rig, NO_TAR + script, working_dir="/srv")
    for source in ("/srv/d", "d"):
        code, data = await files(rig, task_id, "get", source)
        assert code == 0
        counts = unpack(io.BytesIO(data), tmp_path, f"copy{len(source)}")
        assert (counts.files, counts.skipped, counts.links) == (3, 1, 1)
        assert counts.left_out == ["d/far -> /etc"]
        copy = tmp_path / f"copy{len(source)}"
        assert (copy / "a").read_text() == "one\n"
        assert os.readlink(copy / "near") == "a"
        assert (copy / "same").stat().st_ino == (copy / "a").stat().st_ino
        assert (copy / "e" / "big").stat().st_size == 3_000_000
    code, data = await files(rig, task_id, "get", "d/.")
    unpack(io.BytesIO(data), tmp_path, "all", has_top=False)
    assert sorted(entry.name for entry in (tmp_path / "all").iterdir()) == [
        "a",
        "e",
        "near",
        "same",
    ]
    code, data = await files(rig, task_id, "get", "d/a")
    unpack(io.BytesIO(data), tmp_path, "b")
    assert (tmp_path / "b").read_text() == "one\n"


async def test_files_are_copied_into_container_with_given_owner(
    rig: DockerRig, tmp_path: Path
) -> None:
    links = "mkdir /srv; cd /; ln -s srv to-srv; ln -s etc/passwd to-passwd;"
    task_id = await ready(rig, NO_TAR + links, working_dir="/srv")
    (tmp_path / "d").mkdir()
    (tmp_path / "d" / "big").write_bytes(os.urandom(2_000_000))
    code, output = await files(rig, task_id, "look", ".")
    assert (code, msgspec.json.decode(output, type=FileOwner)) == (0, FileOwner())
    assert (await files(rig, task_id, "look", "/etc/passwd"))[0] == NOT_A_DIRECTORY
    assert (await files(rig, task_id, "look", "nowhere"))[0] == 1
    assert (await files(rig, task_id, "look", "/to-srv"))[0] == 0
    assert (await files(rig, task_id, "look", "/to-passwd"))[0] == NOT_A_DIRECTORY
    out = io.BytesIO()
    pack(tmp_path / "d", "in", out, FileOwner(1234, 1235))
    assert await files(rig, task_id, "put", ".", out.getvalue()) == (0, b"")
    assert await text_in(rig, task_id, "stat", "-c", "%u %g %s", "/srv/in/big") == (
        "1234 1235 2000000\n"
    )


async def test_copied_files_are_owned_by_task_user(rig: DockerRig) -> None:
    task_id = await ready(rig, "", user="65534:7")
    _, output = await files(rig, task_id, "look", "/")
    assert msgspec.json.decode(output, type=FileOwner) == FileOwner(65534, 7)


async def test_copy_with_missing_path_fails_before_transfer(rig: DockerRig) -> None:
    task_id = await ready(rig, "")
    with pytest.raises(DriverFailed, match="no such file in the task: /no/such") as caught:
        await files(rig, task_id, "get", "/no/such")
    assert caught.value.code == "no_such_file"
    with pytest.raises(DriverFailed, match="no such file in the task: /no/such"):
        await files(rig, task_id, "put", "/no/such", b"\0" * 1024)
    with pytest.raises(DriverFailed):
        await files(rig, task_id, "put", "/etc/passwd", b"\0" * 1024)


async def test_invalid_or_malicious_archive_is_rejected(rig: DockerRig) -> None:
    task_id = await ready(rig, "")
    with pytest.raises(DriverFailed):
        await files(rig, task_id, "put", "/tmp", b"nonsense" * 500)
    out = io.BytesIO()
    with tarfile.open(fileobj=out, mode="w") as tar:
        info = tarfile.TarInfo("../../../evil")
        info.size = 4
        tar.addfile(info, io.BytesIO(b"evil"))
    with pytest.raises(DriverFailed):
        await files(rig, task_id, "put", "/tmp", out.getvalue())
    assert not Path("/evil").exists()


async def test_copy_into_read_only_container_fails(rig: DockerRig) -> None:
    launch = shell(rig.launch(new_task_id()), f"{TRAP_SIGTERM}{WAIT_FOREVER}")
    await run(rig, with_options(launch, read_only=True))
    out = io.BytesIO()
    pack(Path("/etc/hostname"), "x", out)
    with pytest.raises(DriverFailed, match="read-only"):
        await files(rig, launch.task_id, "put", "/etc", out.getvalue())


@pytest.mark.parametrize("directory", ["/fast", "/tmp/link/fast", "/quick"])
async def test_copying_from_tmpfs_mount_runs_tar_inside_container(
    rig: DockerRig, directory: str
) -> None:
    """This includes paths that reach the mount through a symlink, such as /var/run.

    A file written underneath the mount would be invisible to the task.
    """
    mounts = (MountSpec(MountType.TMPFS, "/fast"),)
    script = "echo here > /fast/x; ln -s / /tmp/link; ln -s fast /quick;"
    task_id = await ready(rig, script, mounts=mounts)
    tar = ("tar", "-cf", "-", "-C", directory, "./x")
    code, data = await files(rig, task_id, "get", f"{directory}/x", argv=tar)
    assert code == 0
    with tarfile.open(fileobj=io.BytesIO(data)) as archive:
        assert archive.getnames() == ["./x"]


async def test_files_are_copied_out_of_a_container_with_a_file_mounted_in_a_read_only_mount(
    docker_host: str, tmp_path: Path
) -> None:
    (tmp_path / "inner").touch()
    mounts = (
        MountSpec(MountType.BIND, "/site", str(tmp_path), read_only=True),
        MountSpec(MountType.BIND, "/site/inner", str(tmp_path / "inner"), read_only=True),
        MountSpec(MountType.VOLUME, "/data", f"nested-{new_task_id()}"),
    )
    script = (
        "echo outside > /tmp/x; ln -s /tmp /data/link; echo private > /data/x; chmod 0 /data/x;"
    )
    rig = DockerRig(docker_host, DockerSettings(host=docker_host, allow=("bind",)))
    await rig.open()
    try:
        task_id = await ready(rig, script, mounts=mounts)

        async def read(path: str, argv: tuple[str, ...]) -> bytes:
            code, data = await files(rig, task_id, "get", path, argv=argv)
            assert code == 0
            with tarfile.open(fileobj=io.BytesIO(data)) as archive:
                file = archive.extractfile("x")
                assert file is not None
                return file.read()

        tar = ("tar", "-cf", "-", "-C", "/tmp", "x")
        assert await read("/tmp/x", tar) == b"outside\n"
        assert await read("/data/link/x", tar) == b"outside\n"
        assert await read("/data/x", MUST_NOT_RUN) == b"private\n"
        with pytest.raises(DriverFailed, match="no such file"):
            await read("/data/missing", MUST_NOT_RUN)
    finally:
        await rig.close()


async def test_aborted_copy_leaks_no_file_descriptors(rig: DockerRig) -> None:
    task_id = await ready(rig, "head -c 50000000 /dev/zero > /big;")
    before = len(os.listdir("/proc/self/fd"))
    for action, path in (("get", "/big"), ("put", "/tmp")):
        order = ExecOrder(argv=MUST_NOT_RUN, files=FileOrder(action=action, path=path))  # type: ignore[arg-type]
        session = await rig.driver.open_exec(task_id, 1, order)
        if action == "get":
            async for piece in session.output():
                assert piece.data
                break
        else:
            await session.write(b"\0" * 100)
        await session.close()
    assert len(os.listdir("/proc/self/fd")) <= before
    assert await text_in(rig, task_id, "echo", "well") == "well\n"
