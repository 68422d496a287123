"""Blobs as files: what others see of them, and what a full or damaged disk does."""

from __future__ import annotations

import asyncio
import errno
import os
import queue
import stat
import subprocess
import threading
from collections.abc import AsyncIterator, Iterator
from pathlib import Path

import pytest

from cube.host.machine import disk_free_bytes
from cube.images.adapters import blob_store
from cube.images.adapters.blob_store import ARRIVING, DAMAGED, FileBlobs
from cube.ports.blob_parts import DiskFailed
from cube.ports.blobs import PIECE_BYTES
from tests.contract.blob_cases import digest_of, noise

MIB = 1 << 20


async def opened(directory: Path, free_min_bytes: int = 0) -> FileBlobs:
    made = FileBlobs(directory, free_min_bytes, disk_free_bytes)
    await made.open()
    return made


@pytest.fixture
async def store(tmp_path: Path) -> AsyncIterator[FileBlobs]:
    made = await opened(tmp_path / "blobs")
    yield made
    made.close()


async def add(store: FileBlobs, data: bytes) -> Path:
    arriving = await store.begin()
    await arriving.append(data)
    assert await arriving.finish(digest_of(data))
    return Path(await store.check(digest_of(data)))


async def test_only_the_agents_user_can_read_them(store: FileBlobs, tmp_path: Path) -> None:
    path = await add(store, b"secret layer")
    assert stat.S_IMODE(path.stat().st_mode) == 0o600
    assert stat.S_IMODE((tmp_path / "blobs").stat().st_mode) == 0o700


async def test_what_a_dead_agent_left(store: FileBlobs, tmp_path: Path) -> None:
    path = await add(store, b"whole")
    arriving = await store.begin()
    await arriving.append(b"half")
    (tmp_path / "blobs" / "notes.txt").write_text("somebody's own")
    again = await opened(tmp_path / "blobs")
    assert list((tmp_path / "blobs" / ARRIVING).iterdir()) == []
    assert dict(again.sizes) == {digest_of(b"whole"): 5}
    assert await again.check(digest_of(b"whole")) == str(path)
    await arriving.discard()
    again.close()


async def test_nothing_comes_before_it_is_known_what_is_here(tmp_path: Path) -> None:
    """open() would take it for what a dead agent left."""
    (await opened(tmp_path / "blobs")).close()
    again = FileBlobs(tmp_path / "blobs", 0, disk_free_bytes)
    with pytest.raises(DiskFailed, match="not ready"):
        await again.begin()
    await again.open()
    await add(again, b"x")
    again.close()


async def test_a_link_in_place_of_a_blob_is_not_followed(store: FileBlobs, tmp_path: Path) -> None:
    path = await add(store, b"x")
    (tmp_path / "other").write_bytes(b"x")
    path.unlink()
    path.symlink_to(tmp_path / "other")
    with pytest.raises(DiskFailed):
        await store.check(digest_of(b"x"))


@pytest.mark.parametrize("how", ["changed", "shorter", "replaced", "quiet"])
async def test_a_wrong_file_is_set_aside(store: FileBlobs, how: str) -> None:
    data = noise(2 * PIECE_BYTES)
    path = await add(store, data)
    before = path.stat()
    if how == "shorter":
        os.truncate(path, PIECE_BYTES)
    elif how == "replaced":
        other = path.with_name("other")
        other.write_bytes(b"y" * len(data))
        other.replace(path)
    else:
        with path.open("r+b") as file:
            file.write(b"wrong")
    is_quiet = how == "quiet"  # as a disk does it, whose files do not say that they have changed
    if is_quiet:
        os.utime(path, ns=(before.st_atime_ns, before.st_mtime_ns))
    assert await store.check(digest_of(data), again=is_quiet) == ""
    assert not path.exists()
    assert (path.parent / DAMAGED / path.name).exists()
    assert await store.reader(digest_of(data)) is None
    assert await add(store, data) == path


async def test_a_removed_blob_is_read_to_its_end(store: FileBlobs) -> None:
    data = noise(PIECE_BYTES + 5)
    await add(store, data)
    reader = await store.reader(digest_of(data))
    assert reader is not None
    for _ in range(2):
        await store.remove(digest_of(data))
    assert await reader.read(0, PIECE_BYTES) + await reader.read(PIECE_BYTES, 9) == data
    reader.close()
    assert await store.check(digest_of(data)) == ""


async def test_the_loop_does_not_give_room_back(
    store: FileBlobs, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Whoever closes a removed file last waits for that: half a second for 10 GB."""
    await add(store, b"x")
    reader = await store.reader(digest_of(b"x"))
    assert reader is not None
    await store.remove(digest_of(b"x"))
    closers: queue.Queue[threading.Thread] = queue.Queue()
    close = os.close

    def closing(fd: int) -> None:
        close(fd)
        closers.put(threading.current_thread())

    monkeypatch.setattr(os, "close", closing)
    reader.close()
    closer = await asyncio.to_thread(closers.get, timeout=10)
    assert closer is not threading.current_thread()


async def test_no_descriptor_is_left_by_who_gives_up(store: FileBlobs) -> None:
    await add(store, b"x")
    count = len(os.listdir("/proc/self/fd"))
    for _ in range(20):
        tasks = [asyncio.create_task(store.check(digest_of(b"x"))) for _ in range(5)]
        await asyncio.sleep(0)
        for task in tasks:
            task.cancel()
        await asyncio.wait(tasks)
    assert len(os.listdir("/proc/self/fd")) <= count


async def test_who_is_cancelled_while_writing_can_go_on(store: FileBlobs) -> None:
    data = noise(PIECE_BYTES)
    arriving = await store.begin()
    writing = asyncio.create_task(arriving.append(data))
    await asyncio.sleep(0)  # a thread has it
    writing.cancel()
    await asyncio.wait({writing})
    assert arriving.size_bytes == len(data)
    await arriving.append(b"rest")
    assert await arriving.finish(digest_of(data + b"rest"))


@pytest.mark.parametrize("is_checked", [True, False])
async def test_a_file_with_a_bad_sector_is_not_here(
    store: FileBlobs, monkeypatch: pytest.MonkeyPatch, *, is_checked: bool
) -> None:
    data = noise(2 * PIECE_BYTES)
    path = await add(store, data)
    await store.open()
    with monkeypatch.context() as patch:
        patch.setattr(os, "pread", _bad_sector)
        if is_checked:
            assert await store.check(digest_of(data)) == ""
        else:
            reader = await store.reader(digest_of(data))
            assert reader is not None
            with pytest.raises(DiskFailed):
                await reader.read(0, PIECE_BYTES)
            reader.close()
    assert digest_of(data) not in store.sizes
    assert path.exists()  # should the disk come to itself
    assert await add(store, data) == path


def _bad_sector(fd: int, count: int, at: int) -> bytes:
    raise OSError(errno.EIO, os.strerror(errno.EIO))


async def test_a_slow_look_at_a_large_file_ends_with_the_agent(
    store: FileBlobs, monkeypatch: pytest.MonkeyPatch
) -> None:
    await add(store, noise(3 * PIECE_BYTES))
    monkeypatch.setattr(blob_store, "SLOWLY_BYTES_PER_S", 1)  # it would take 36 days
    begun, hash_of = threading.Event(), blob_store._hash_of

    def hashing(fd: int, stop: threading.Event, *, slowly: bool) -> str:
        begun.set()
        return hash_of(fd, stop, slowly=slowly)

    monkeypatch.setattr(blob_store, "_hash_of", hashing)
    looking = asyncio.create_task(store.check(digest_of(noise(3 * PIECE_BYTES)), again=True))
    assert await asyncio.to_thread(begun.wait, 10)
    looking.cancel()
    async with asyncio.timeout(10):
        await asyncio.wait({looking})
    assert looking.cancelled()
    assert await store.check(digest_of(noise(3 * PIECE_BYTES)))


@pytest.fixture
def small_disk(tmp_path: Path) -> Iterator[Path]:
    if os.geteuid() != 0:
        pytest.skip("mounting needs root")
    directory = tmp_path / "small"
    directory.mkdir()
    mount = ["mount", "-t", "tmpfs", "-o", "size=8m", "tmpfs", str(directory)]
    if subprocess.run(mount, check=False, capture_output=True).returncode:
        pytest.skip("this host lets nobody mount")
    yield directory
    subprocess.run(["umount", "-l", str(directory)], check=True)


@pytest.mark.root
@pytest.mark.parametrize("free_min_bytes", [0, 2 * MIB])
async def test_a_disk_that_fills_up(small_disk: Path, free_min_bytes: int) -> None:
    store = await opened(small_disk / "blobs", free_min_bytes)
    arriving = await store.begin()

    async def fill() -> None:
        for _ in range(9):
            await arriving.append(noise(MIB))

    with pytest.raises(DiskFailed, match="no room for images"):
        await fill()
    free_bytes = disk_free_bytes(str(small_disk))
    assert free_bytes is not None and free_bytes >= free_min_bytes
    await arriving.discard()
    assert (disk_free_bytes(str(small_disk)) or 0) > 7 * MIB
    await add(store, noise(MIB))
    store.close()
