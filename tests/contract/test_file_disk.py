"""Tests for the atomic replacement of small files, and for the lock on the data directory."""

import os
import stat
import subprocess
import sys
import textwrap
from collections.abc import Iterator
from pathlib import Path

import pytest

from cube.host import file_disk
from cube.host.file_disk import FileDisk
from cube.model.errors import Unavailable
from cube.ports.disk import Disk
from tests.fakes.disk import FakeDisk


@pytest.fixture(params=["file", "fake"])
def disk(request: pytest.FixtureRequest, tmp_path: Path) -> Iterator[Disk]:
    if request.param == "fake":
        yield FakeDisk()
        return
    instance = FileDisk(tmp_path / "data")
    yield instance
    instance.close()


def test_read_returns_most_recently_written_content(disk: Disk) -> None:
    assert disk.read("a.json") is None
    for data in (b"one", b"", b"a longer second one", bytes(range(256)) * 1000):
        disk.replace("a.json", data)
        assert disk.read("a.json") == data
    assert disk.read("b.json") is None


def test_file_name_may_contain_directories(disk: Disk) -> None:
    disk.replace("a/b/c", b"x")
    assert disk.read("a/b/c") == b"x"


def test_reading_a_deleted_file_returns_none(disk: Disk) -> None:
    disk.delete("a")
    disk.replace("a", b"x")
    disk.delete("a")
    assert disk.read("a") is None


# Tests that need a real disk


@pytest.fixture
def place(tmp_path: Path) -> Path:
    return tmp_path / "data"


@pytest.fixture
def files(place: Path) -> Iterator[FileDisk]:
    instance = FileDisk(place)
    yield instance
    instance.close()


@pytest.mark.parametrize("name", ["/etc/x", "../x", "a/../../x"])
def test_file_name_cannot_escape_data_directory(files: FileDisk, name: str) -> None:
    with pytest.raises(AssertionError):
        files.replace(name, b"x")


def test_data_files_are_accessible_only_to_owner(files: FileDisk, place: Path) -> None:
    files.replace("sub/a", b"x")
    for path, mode in ((place, 0o700), (place / "sub", 0o700), (place / "sub" / "a", 0o600)):
        assert stat.S_IMODE(path.stat().st_mode) == mode


def test_temporary_file_left_by_crash_is_ignored(place: Path) -> None:
    disk = FileDisk(place)
    disk.replace("a", b"old")
    disk.close()
    (place / "a.new").write_bytes(b"half a fi")
    (place / "a.new").chmod(0o644)
    disk = FileDisk(place)
    assert disk.read("a") == b"old"
    disk.replace("a", b"new")
    assert disk.read("a") == b"new"
    assert stat.S_IMODE((place / "a").stat().st_mode) == 0o600
    assert sorted(path.name for path in place.iterdir()) == ["a", "lock"]
    disk.close()


@pytest.mark.parametrize("call", ["write", "fsync", "replace"])
def test_a_failed_write_leaves_the_old_content(
    files: FileDisk, monkeypatch: pytest.MonkeyPatch, call: str
) -> None:
    files.replace("a", b"old")

    def full(*_: object) -> None:
        raise OSError(28, "No space left on device")

    with monkeypatch.context() as patch:
        if call == "write":
            patch.setattr(os, "open", full)
        else:
            patch.setattr(os, call, full)
        with pytest.raises(Unavailable, match="No space left"):
            files.replace("a", b"new")
    assert files.read("a") == b"old"
    files.replace("a", b"newer")
    assert files.read("a") == b"newer"


def test_replacing_a_file_syncs_it_then_renames_it_then_syncs_the_directory(
    files: FileDisk, place: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    order: list[str] = []
    fsync, replace = os.fsync, os.replace

    def recording_fsync(fd: int) -> None:
        is_directory = stat.S_ISDIR(os.fstat(fd).st_mode)
        order.append(f"sync {os.readlink(f'/proc/self/fd/{fd}')}" if is_directory else "sync file")
        fsync(fd)

    def recording_replace(old: str, new: str) -> None:
        order.append("rename")
        replace(old, new)

    monkeypatch.setattr(os, "fsync", recording_fsync)
    monkeypatch.setattr(os, "replace", recording_replace)
    files.replace("a", b"x")
    assert order == ["sync file", "rename", f"sync {place}"]
    order.clear()
    # The creation of the new directory must also be synced, or a crash could lose the file inside
    # it.
    files.replace("sub/a", b"x")
    assert order == [f"sync {place}", "sync file", "rename", f"sync {place / 'sub'}"]


def test_unreadable_file_is_not_treated_as_missing(files: FileDisk, place: Path) -> None:
    (place / "a").mkdir()
    with pytest.raises(Unavailable):
        files.read("a")
    with pytest.raises(Unavailable):
        files.replace("a", b"x")
    with pytest.raises(Unavailable):
        files.delete("a")


def test_file_over_size_limit_cannot_be_written_or_read(
    files: FileDisk, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(file_disk, "FILE_BYTES_MAX", 3)
    files.replace("a", b"123")
    assert files.read("a") == b"123"
    with pytest.raises(Unavailable, match="larger"):
        files.replace("a", b"1234")
    monkeypatch.setattr(file_disk, "FILE_BYTES_MAX", 2)
    with pytest.raises(Unavailable, match="larger"):
        files.read("a")


def test_unusable_data_directory_is_reported(tmp_path: Path) -> None:
    (tmp_path / "file").write_bytes(b"")
    with pytest.raises(Unavailable, match="cannot use data directory"):
        FileDisk(tmp_path / "file" / "data")


def test_only_one_agent_can_lock_data_directory(place: Path) -> None:
    first = FileDisk(place)
    with pytest.raises(Unavailable, match="another agent"):
        FileDisk(place)
    first.close()
    FileDisk(place).close()


HOLDER = """
    import subprocess, sys
    from pathlib import Path
    from cube.host.file_disk import FileDisk
    disk = FileDisk(Path(sys.argv[1]))
    child = subprocess.Popen(["sleep", "60"], stdin=subprocess.DEVNULL, stdout=subprocess.DEVNULL)
    print(child.pid, flush=True)
    sys.stdin.read()
"""


def test_lock_is_released_when_agent_is_killed_even_if_children_survive(place: Path) -> None:
    holder = subprocess.Popen(
        [sys.executable, "-c", textwrap.dedent(HOLDER), str(place)],
        stdin=subprocess.PIPE,
        stdout=subprocess.PIPE,
        cwd=Path(__file__).parents[2],
    )
    assert holder.stdout is not None
    child = int(holder.stdout.readline())
    try:
        with pytest.raises(Unavailable, match="another agent"):
            FileDisk(place)
        holder.kill()
        holder.communicate()
        FileDisk(place).close()
    finally:
        os.kill(child, 9)
        holder.kill()
        holder.communicate()


def test_writes_do_not_follow_links_in_data_directory(tmp_path: Path) -> None:
    """Root may run commands in the data directory of an agent that runs as another user."""
    data, victim = tmp_path / "data", tmp_path / "victim"
    data.mkdir()
    (data / "a.new").symlink_to(victim)
    file_disk.write_atomically(data / "a", b"x")
    (data / "lock").symlink_to(victim)
    with pytest.raises(Unavailable):
        FileDisk(data)
    assert not victim.exists()
