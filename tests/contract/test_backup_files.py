"""Backups in a directory: whole or not there, and a sentence for what a person has to mend."""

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


def a_state(at_ms: int = START_MS) -> Encoded:
    world = World()
    world.running(job_spec("shop", web={"count": 3}))
    return encoded(world.state, at_ms, "0.1.0", pause=lambda _: None)


def files_in(directory: Path, free_min_bytes: int = 0) -> BackupFiles:
    return BackupFiles(directory, directory, free_min_bytes, lambda: KEY)


async def test_a_backup_is_whole_and_for_its_owner_only(tmp_path: Path) -> None:
    files = files_in(tmp_path)
    (tmp_path / "cube-notes.snapshot").write_text("not one of ours")
    later = await files.save("n1", lambda: a_state(START_MS + 1_000))
    first = await files.save("n2", a_state)
    assert await files.found(CLUSTER) == [first, later]
    assert await files.found("another") == []
    assert later.name == "cube-20231114T221321Z-n1.snapshot"
    assert (tmp_path / later.name).stat().st_mode & 0o777 == 0o600
    await files.remove(first.name)
    assert await files.found(CLUSTER) == [later]
    with pytest.raises(Unavailable, match="exists"):  # of this very second: it is not replaced
        await files.save("n1", lambda: a_state(START_MS + 1_000))


@pytest.mark.parametrize(
    ("number", "told"),
    [
        (errno.ENOSPC, "is full; free some space"),
        (errno.EACCES, "the agent's user cannot read and write .*; change its owner"),
        (errno.EROFS, "cannot use .*: read-only file system"),
        (None, "returns other data than was written"),
    ],
)
async def test_what_cannot_be_written_is_not_there(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, number: int | None, told: str
) -> None:
    def sync(fd: int) -> None:
        if number is not None:
            raise OSError(number, os.strerror(number))
        os.pwrite(fd, b"x", 2_000)

    monkeypatch.setattr(os, "fsync", sync)
    with pytest.raises(Unavailable, match=told):
        await files_in(tmp_path).save("n1", a_state)
    assert list(tmp_path.iterdir()) == []


async def test_a_directory_that_is_missing_or_takes_the_log_s_room(tmp_path: Path) -> None:
    with pytest.raises(Unavailable, match="does not exist; create it, or mount its disk"):
        await files_in(tmp_path / "none").found(CLUSTER)
    with pytest.raises(Unavailable, match="where less than 1024 TiB would be free"):
        await files_in(tmp_path, 1 << 50).save("n1", a_state)


async def test_a_disk_that_hangs_holds_up_nobody(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(backup_files, "SILENCE_S", 0.01)
    files, goes_on = files_in(tmp_path), threading.Event()

    def hang() -> Encoded:
        goes_on.wait()
        return a_state()

    for _ in range(2):  # no second thread waits for it, too
        with pytest.raises(Unavailable, match="is not responding"):
            await files.save("n1", hang)
    assert [one.name for one in threading.enumerate()].count("cube-backup") == 1
    goes_on.set()


async def test_forged_copied_and_special_files_are_not_found(tmp_path: Path) -> None:
    files = files_in(tmp_path)
    genuine = await files.save("n1", a_state)
    header, pieces = a_state()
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


async def test_link_in_place_of_partial_file_is_not_followed(tmp_path: Path) -> None:
    victim = tmp_path / "victim"
    victim.write_text("untouched")
    (tmp_path / ".cube-n1.partial").symlink_to(victim)
    (tmp_path / f".cube-n1.{'0' * 16}.partial").touch()
    made = await files_in(tmp_path).save("n1", a_state)
    assert victim.read_bytes() == b"untouched"
    assert {path.name for path in tmp_path.iterdir()} == {"victim", made.name}


@pytest.mark.parametrize("path", ["link", "link/below"])
async def test_directory_behind_link_is_refused(tmp_path: Path, path: str) -> None:
    (tmp_path / "etc/below").mkdir(parents=True)
    (tmp_path / "link").symlink_to(tmp_path / "etc")
    with pytest.raises(Unavailable, match="its path has a symbolic link"):
        await files_in(tmp_path / path).save("n1", a_state)
    assert not list(tmp_path.rglob("*.snapshot"))


async def test_link_planted_after_the_cleanup_is_not_followed(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The attacker also guesses the random part of the name."""
    victim = tmp_path / "victim"
    victim.write_text("untouched")
    partial = tmp_path / ".cube-n1.guessed.partial"
    monkeypatch.setattr("secrets.token_hex", lambda _: "guessed")
    monkeypatch.setattr(
        backup_files, "_remove_partial_files", lambda *_: partial.symlink_to(victim)
    )
    with pytest.raises(Unavailable, match="exists"):
        await files_in(tmp_path).save("n1", a_state)
    assert victim.read_bytes() == b"untouched"
