"""Tests for the file-based blob store, including permissions and full or damaged disks."""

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
    blobs = FileBlobs(directory, free_min_bytes, disk_free_bytes)
    await blobs.open()
    return blobs


@pytest.fixture
async def store(tmp_path: Path) -> AsyncIterator[FileBlobs]:
    blobs = await opened(tmp_path / "blobs")
    yield blobs
    blobs.close()


async def add(store: FileBlobs, data: bytes) -> Path:
    upload = await store.begin()
    await upload.append(data)
    assert await upload.finish(digest_of(data))
    return Path(await store.check(digest_of(data)))


async def test_blob_files_are_readable_only_by_agent_user(store: FileBlobs, tmp_path: Path) -> None:
    path = await add(store, b"secret layer")
    assert stat.S_IMODE(path.stat().st_mode) == 0o600
    assert stat.S_IMODE((tmp_path / "blobs").stat().st_mode) == 0o700


async def test_opening_store_removes_partial_uploads_and_keeps_complete_blobs(
    store: FileBlobs, tmp_path: Path
) -> None:
    path = await add(store, b"whole")
    upload = await store.begin()
    await upload.append(b"half")
    (tmp_path / "blobs" / "notes.txt").write_text("somebody's own")
    reopened = await opened(tmp_path / "blobs")
    assert list((tmp_path / "blobs" / ARRIVING).iterdir()) == []
    assert dict(reopened.sizes) == {digest_of(b"whole"): 5}
    assert await reopened.check(digest_of(b"whole")) == str(path)
    await upload.discard()
    reopened.close()


async def test_upload_is_rejected_until_store_is_open(tmp_path: Path) -> None:
    """Otherwise, open() would mistake the upload for one left behind by a crashed agent."""
    (await opened(tmp_path / "blobs")).close()
    reopened = FileBlobs(tmp_path / "blobs", 0, disk_free_bytes)
    with pytest.raises(DiskFailed, match="not ready"):
        await reopened.begin()
    await reopened.open()
    await add(reopened, b"x")
    reopened.close()


async def test_symlink_in_place_of_blob_is_not_followed(store: FileBlobs, tmp_path: Path) -> None:
    path = await add(store, b"x")
    (tmp_path / "other").write_bytes(b"x")
    path.unlink()
    path.symlink_to(tmp_path / "other")
    with pytest.raises(DiskFailed):
        await store.check(digest_of(b"x"))


@pytest.mark.parametrize("how", ["changed", "shorter", "replaced", "quiet"])
async def test_corrupted_blob_file_is_quarantined(store: FileBlobs, how: str) -> None:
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
    is_quiet = how == "quiet"  # Disk corruption leaves the file's timestamps unchanged.
    if is_quiet:
        os.utime(path, ns=(before.st_atime_ns, before.st_mtime_ns))
    assert await store.check(digest_of(data), again=is_quiet) == ""
    assert not path.exists()
    assert (path.parent / DAMAGED / path.name).exists()
    assert await store.reader(digest_of(data)) is None
    assert await add(store, data) == path


async def test_reader_that_is_already_open_can_finish_reading_blob_after_it_is_removed(
    store: FileBlobs,
) -> None:
    data = noise(PIECE_BYTES + 5)
    await add(store, data)
    reader = await store.reader(digest_of(data))
    assert reader is not None
    for _ in range(2):
        await store.remove(digest_of(data))
    assert await reader.read(0, PIECE_BYTES) + await reader.read(PIECE_BYTES, 9) == data
    reader.close()
    assert await store.check(digest_of(data)) == ""


async def test_removed_blob_is_closed_outside_event_loop_thread(
    store: FileBlobs, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Closing the last descriptor of a deleted file blocks while the file's space is freed. This
    takes about 0.5 s per 10 GB.
    """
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


async def test_cancelling_blob_checks_leaks_no_file_descriptors(store: FileBlobs) -> None:
    await add(store, b"x")
    count = len(os.listdir("/proc/self/fd"))
    for _ in range(20):
        tasks = [asyncio.create_task(store.check(digest_of(b"x"))) for _ in range(5)]
        await asyncio.sleep(0)
        for task in tasks:
            task.cancel()
        await asyncio.wait(tasks)
    assert len(os.listdir("/proc/self/fd")) <= count


async def test_upload_can_continue_after_append_is_cancelled(store: FileBlobs) -> None:
    data = noise(PIECE_BYTES)
    upload = await store.begin()
    writing = asyncio.create_task(upload.append(data))
    await asyncio.sleep(0)  # Let the write reach its worker thread.
    writing.cancel()
    await asyncio.wait({writing})
    assert upload.size_bytes == len(data)
    await upload.append(b"rest")
    assert await upload.finish(digest_of(data + b"rest"))


@pytest.mark.parametrize("is_checked", [True, False])
async def test_blob_with_bad_sector_is_treated_as_missing(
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
    assert path.exists()  # The file is kept in case the disk recovers.
    assert await add(store, data) == path


def _bad_sector(fd: int, count: int, at: int) -> bytes:
    raise OSError(errno.EIO, os.strerror(errno.EIO))


async def test_throttled_hashing_of_large_blob_can_be_cancelled(
    store: FileBlobs, monkeypatch: pytest.MonkeyPatch
) -> None:
    await add(store, noise(3 * PIECE_BYTES))
    # At this rate, hashing the blob would take 36 days.
    monkeypatch.setattr(blob_store, "RECHECK_BYTES_PER_S", 1)
    started, hash_of = threading.Event(), blob_store._hash_of

    def hashing(fd: int, stop: threading.Event, *, slowly: bool) -> str:
        started.set()
        return hash_of(fd, stop, slowly=slowly)

    monkeypatch.setattr(blob_store, "_hash_of", hashing)
    checking = asyncio.create_task(store.check(digest_of(noise(3 * PIECE_BYTES)), again=True))
    assert await asyncio.to_thread(started.wait, 10)
    checking.cancel()
    async with asyncio.timeout(10):
        await asyncio.wait({checking})
    assert checking.cancelled()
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
async def test_upload_to_full_disk_fails_and_discarding_it_frees_space(
    small_disk: Path, free_min_bytes: int
) -> None:
    store = await opened(small_disk / "blobs", free_min_bytes)
    upload = await store.begin()

    async def fill() -> None:
        for _ in range(9):
            await upload.append(noise(MIB))

    with pytest.raises(DiskFailed, match="no room for images"):
        await fill()
    free_bytes = disk_free_bytes(str(small_disk))
    assert free_bytes is not None and free_bytes >= free_min_bytes
    await upload.discard()
    assert (disk_free_bytes(str(small_disk)) or 0) > 7 * MIB
    await add(store, noise(MIB))
    store.close()
