"""Tests that backup files are written atomically and that failures give actionable errors."""

from __future__ import annotations

import errno
import os
import threading
from pathlib import Path

import msgspec
import pytest

from cube.api.handlers.cluster.raft_snapshot import encoded
from cube.cluster.adapters import backup_files
from cube.cluster.adapters.backup_files import BackupFiles
from cube.model.encoding.saved_state import SavedHeader, encode_head, signed
from cube.model.errors import Unavailable
from tests.support.builders import START_MS, World, job_spec

Encoded = tuple[SavedHeader, list[bytes]]
CLUSTER = "cluster-1"
KEY = b"k" * 32


def sample_state(at_ms: int = START_MS) -> Encoded:
    world = World()
    world.running(job_spec("shop", web={"count": 3}))
    return encoded(world.state, at_ms, "0.1.0", pause=lambda _: None)


def files_in(directory: Path, free_min_bytes: int = 0) -> BackupFiles:
    return BackupFiles(directory, directory, free_min_bytes, lambda: KEY)


async def test_saved_backup_is_listed_and_readable_only_by_owner(tmp_path: Path) -> None:
    files = files_in(tmp_path)
    (tmp_path / "cube-notes.snapshot").write_text("not one of ours")
    later = await files.save("n1", lambda: sample_state(START_MS + 1_000))
    first = await files.save("n2", sample_state)
    assert await files.found(CLUSTER) == [first, later]
    assert await files.found("another") == []
    assert later.name == "cube-20231114T221321Z-n1.snapshot"
    assert (tmp_path / later.name).stat().st_mode & 0o777 == 0o600
    await files.remove(first.name)
    assert await files.found(CLUSTER) == [later]
    # An existing backup that was made in the same second is not overwritten.
    with pytest.raises(Unavailable, match="exists"):
        await files.save("n1", lambda: sample_state(START_MS + 1_000))


@pytest.mark.parametrize(
    ("number", "expected"),
    [
        (errno.ENOSPC, "is full; free some space"),
        (errno.EACCES, "the agent's user cannot read and write .*; change its owner"),
        (errno.EROFS, "cannot use .*: read-only file system"),
        (None, "returned different data from what was written"),
    ],
)
async def test_failed_backup_write_leaves_no_file(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, number: int | None, expected: str
) -> None:
    def sync(fd: int) -> None:
        if number is not None:
            raise OSError(number, os.strerror(number))
        os.pwrite(fd, b"x", 2_000)

    monkeypatch.setattr(os, "fsync", sync)
    with pytest.raises(Unavailable, match=expected):
        await files_in(tmp_path).save("n1", sample_state)
    assert list(tmp_path.iterdir()) == []


async def test_backup_fails_when_directory_is_missing_or_disk_is_too_full(tmp_path: Path) -> None:
    with pytest.raises(Unavailable, match="does not exist; create it, or mount its disk"):
        await files_in(tmp_path / "none").found(CLUSTER)
    with pytest.raises(Unavailable, match="less than 1024 TiB would remain free"):
        await files_in(tmp_path, 1 << 50).save("n1", sample_state)


async def test_backup_times_out_when_the_disk_does_not_respond(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(backup_files, "CALL_TIMEOUT_S", 0.01)
    files, resume = files_in(tmp_path), threading.Event()

    def hang() -> Encoded:
        resume.wait()
        return sample_state()

    for _ in range(2):  # The retry must not start a second thread.
        with pytest.raises(Unavailable, match="is not responding"):
            await files.save("n1", hang)
    assert [thread.name for thread in threading.enumerate()].count("cube-backup") == 1
    resume.set()


async def test_backup_listing_ignores_forged_copied_and_special_files(tmp_path: Path) -> None:
    files = files_in(tmp_path)
    genuine = await files.save("n1", sample_state)
    header, pieces = sample_state()
    state, newer = b"".join(pieces), msgspec.structs.replace(header, term=99)
    forged = {
        "unsigned": encode_head(newer) + state,
        "former-key": encode_head(signed(newer, b"x" * 32)) + state,
        "raised-term": encode_head(msgspec.structs.replace(genuine.header, term=99)) + state,
        "other-state": encode_head(signed(newer, KEY)) + state[::-1],
        "copy": (tmp_path / genuine.name).read_bytes(),
        "huge": encode_head(signed(newer, KEY)) + state,
    }
    for name, data in forged.items():
        (tmp_path / f"cube-{name}.snapshot").write_bytes(data)
    os.truncate(tmp_path / "cube-huge.snapshot", 1 << 36)
    (tmp_path / "cube-link.snapshot").symlink_to("/dev/zero")
    (tmp_path / "cube-directory.snapshot").mkdir()
    os.mkfifo(tmp_path / "cube-pipe.snapshot")
    assert await files.found(CLUSTER) == [genuine]


async def test_symlink_at_the_path_of_a_partial_backup_is_not_followed(tmp_path: Path) -> None:
    victim = tmp_path / "victim"
    victim.write_text("untouched")
    (tmp_path / ".cube-n1.partial").symlink_to(victim)
    (tmp_path / f".cube-n1.{'0' * 16}.partial").touch()
    saved = await files_in(tmp_path).save("n1", sample_state)
    assert victim.read_bytes() == b"untouched"
    assert {path.name for path in tmp_path.iterdir()} == {"victim", saved.name}


@pytest.mark.parametrize("path", ["link", "link/below"])
async def test_backup_directory_is_rejected_if_its_path_contains_a_symlink(
    tmp_path: Path, path: str
) -> None:
    (tmp_path / "etc/below").mkdir(parents=True)
    (tmp_path / "link").symlink_to(tmp_path / "etc")
    with pytest.raises(Unavailable, match="its path has a symbolic link"):
        await files_in(tmp_path / path).save("n1", sample_state)
    assert not list(tmp_path.rglob("*.snapshot"))


async def test_symlink_planted_between_cleanup_and_backup_write_is_not_followed(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The test assumes that the attacker also guesses the random part of the file name."""
    victim = tmp_path / "victim"
    victim.write_text("untouched")
    partial = tmp_path / ".cube-n1.guessed.partial"
    monkeypatch.setattr("secrets.token_hex", lambda _: "guessed")
    monkeypatch.setattr(
        backup_files, "_remove_partial_files", lambda *_: partial.symlink_to(victim)
    )
    with pytest.raises(Unavailable, match="exists"):
        await files_in(tmp_path).save("n1", sample_state)
    assert victim.read_bytes() == b"untouched"
