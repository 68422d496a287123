"""Tests that each store syncs the files that it finds, which a killed agent may have just renamed."""

import errno
import os
from collections.abc import Awaitable, Callable
from pathlib import Path

import pytest

from cube.host.file_disk import FileDisk
from cube.host.machine import disk_free_bytes
from cube.images.adapters.blob_store import FileBlobs
from cube.model.errors import Unavailable
from cube.raft.directory import JOURNAL, open_journal
from cube.raft.settings import RaftSettings


async def open_data_directory(directory: Path) -> None:
    FileDisk(directory).close()


async def open_blobs(directory: Path) -> None:
    blobs = FileBlobs(directory, 0, disk_free_bytes)
    await blobs.open()
    blobs.close()


async def open_raft_log(directory: Path) -> None:
    open_journal(directory / JOURNAL, None, RaftSettings())._destroy()


def path_of(fd: int) -> Path:
    return Path(os.readlink(f"/proc/self/fd/{fd}"))


@pytest.mark.parametrize("open_store", [open_data_directory, open_blobs, open_raft_log])
async def test_opening_a_store_syncs_its_directory_and_the_parent(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, open_store: Callable[[Path], Awaitable[None]]
) -> None:
    directory, synced = tmp_path / "store", set()
    directory.mkdir()
    monkeypatch.setattr(os, "fsync", lambda fd: synced.add(path_of(fd)))
    await open_store(directory)
    assert synced >= {directory, tmp_path}


def test_data_directory_is_refused_if_it_cannot_be_synced_but_not_if_its_parent_cannot(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    directory = tmp_path / "data"
    directory.mkdir()
    failing = {directory, tmp_path}

    def sync(fd: int) -> None:
        if path_of(fd) in failing:
            raise OSError(errno.EIO, "Input/output error")

    monkeypatch.setattr(os, "fsync", sync)
    with pytest.raises(Unavailable, match=r"cannot sync .*: Input/output error"):
        FileDisk(directory)
    failing.remove(directory)
    FileDisk(directory).close()
