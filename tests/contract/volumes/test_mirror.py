"""Tests that a standby's copy equals its volume at one instant, whatever changes or crashes."""

import contextlib
import io
import mmap
import os
import random
import signal
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path
from unittest.mock import Mock

import psutil
import pytest

from cube.volumes.adapters import mirror
from cube.volumes.core.tools import Purpose
from cube.volumes.mirror import changes, files, index, sender, stream, watcher
from cube.volumes.mirror.files import Tree
from cube.volumes.mirror.receiver import Replica
from cube.volumes.mirror.watcher import Hints
from tests.contract.volumes.backup_rig import describe
from tests.contract.volumes.mirror_rig import (
    LARGE_BYTES,
    Crashed,
    Ends,
    RandomTask,
    let_ctimes_age,
    remove,
)

SEEDS = [*range(4), *(pytest.param(n, marks=pytest.mark.variation) for n in range(4, 40))]


@pytest.fixture
def ends(tmp_path: Path) -> Iterator[Ends]:
    ends = Ends(tmp_path)
    ends.recover()
    ends.connect()
    yield ends
    ends.kill()


@contextlib.contextmanager
def overflowing(ends: Ends) -> Iterator[None]:
    """Make the kernel drop the events of the block."""
    ends.sender.process.send_signal(signal.SIGSTOP)
    queued_max = int(Path("/proc/sys/fs/inotify/max_queued_events").read_text())
    for _ in range(queued_max // 2 + 1_000):
        os.close(os.open(ends.volume, os.O_RDONLY))
        os.utime(ends.volume)
    yield
    ends.sender.process.send_signal(signal.SIGCONT)


@pytest.mark.parametrize("seed", SEEDS)
def test_committed_copy_equals_the_volume_despite_floods_and_crashes(ends: Ends, seed: int) -> None:
    rng = random.Random(seed)
    task = RandomTask(ends.volume, rng)
    ends.round()
    committed = describe(ends.volume)
    for _ in range(25):
        with overflowing(ends) if rng.random() < 0.1 else contextlib.nullcontext():
            task.change()
        let_ctimes_age()
        try:
            if rng.random() < 0.15:
                rng.choice((ends.sender, ends.receiver)).call("crash_after", rng.randrange(80))
            ends.receiver.begin("receive", 0)
            ends.sender.begin("catch_up")
            task.change()
            ends.sender.result()
            if task.has_linked:  # only the audit finds a write through a short-lived link
                task.has_linked = False
                ends.sender.call("audit")
            assert ends.sender.call("capture", True)
            instant = describe(ends.volume)
            task.change(3)
            ends.seal_round()
            assert describe(ends.copy) == committed
            if rng.random() < 0.05:
                raise Crashed
            ends.committed += 1
            committed = instant
            if rng.random() < 0.2:
                ends.receiver.call("crash_after", rng.randrange(80))
            ends.receiver.call("replay", ends.committed)
        except Crashed:
            ends.recover()
            ends.watches_max = rng.choice((0, 2, 1_000, 1_000))
            ends.connect()
        assert describe(ends.copy) == committed


@pytest.mark.parametrize("seed", SEEDS)
def test_writes_through_existing_links_are_copied_without_an_audit(ends: Ends, seed: int) -> None:
    task = RandomTask(ends.volume, random.Random(seed))
    task.may_link = False
    for number in range(15):
        kept, work = (ends.volume / f"{name}{number}/inner" for name in ("kept", "work"))
        for directory in kept, work:
            directory.mkdir(parents=True)
        (kept / "file").write_text("old")
        os.link(kept / "file", work / "file")
        let_ctimes_age()
        ends.round()
        (work / "file").write_text("new")
        if number % 3 == 1:  # the directory leaves the volume, and another takes its place
            remove(work.parent.rename(ends.volume.parent.parent / "outside"))
            work.parent.mkdir()
        else:
            remove(work.parent)
        if number % 3 == 2:
            work.parent.touch()
        task.change()
        let_ctimes_age()
        ends.round()
        assert describe(ends.copy) == describe(ends.volume)


def local_copy(root: Path) -> tuple[changes.Source, sender.Sender]:
    """Return what copies `volumes/db` to `staging/db` within this process."""
    for parent in "volumes", "staging":
        (root / parent / "db").mkdir(parents=True)
    source = changes.Source(str(root / "volumes"), [b"db"])
    copy = sender.LocalCopy(str(root / "staging"))
    return source, sender.Sender(source, copy, memory=str(root), scratch=str(root))


def without_directory_times(root: Path) -> dict[str, tuple[object, ...]]:
    found = describe(root)
    return {
        name: facts[:3] + facts[4:] if (root / name).is_dir() else facts
        for name, facts in found.items()
    }


@pytest.mark.parametrize("seed", SEEDS)
def test_capture_without_a_freeze_shows_its_instant_or_fails(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, seed: int
) -> None:
    volume, copy = tmp_path / "volumes/db", tmp_path / "staging/db"
    monkeypatch.setattr(sender, "CAPTURES_MAX", 1)
    monkeypatch.setattr(index, "AUDIT_S_MIN", 60)
    source, passes = local_copy(tmp_path)
    task = RandomTask(volume, random.Random(seed))
    take = source.watcher.take

    def take_and_change() -> Hints:
        hints = take()
        task.change(2)
        return hints

    results = set()
    for _ in range(40):
        task.change()
        let_ctimes_age()
        passes.catch_up()
        task.change(4)
        let_ctimes_age()
        if task.has_linked:
            task.has_linked = False
            source.audit()
        instant = without_directory_times(volume)
        with monkeypatch.context() as context:
            context.setattr(source.watcher, "take", take_and_change)
            results.add(is_captured := passes.capture_live())
        if is_captured:
            passes.send_capture()
            assert without_directory_times(copy) == instant
    assert results == {False, True}


def test_frozen_capture_fails_if_another_process_writes_while_a_file_is_staged(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    _, passes = local_copy(tmp_path)
    passes.catch_up()
    table = tmp_path / "volumes/db/table"
    table.write_text("old")
    copy_contents = files.copy_contents

    def copy_and_write(original: int, target: int, spare_bytes: int) -> None:
        copy_contents(original, target, spare_bytes)
        table.write_text("new")

    with monkeypatch.context() as context:
        context.setattr(files, "copy_contents", copy_and_write)
        assert not passes.capture_frozen()
    assert passes.capture_frozen()
    passes.send_capture()
    assert (tmp_path / "staging/db/table").read_text() == "new"


def test_renaming_a_directory_while_it_is_copied_preserves_modification_times(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    volume, copy = tmp_path / "volumes/db", tmp_path / "staging/db"
    _, passes = local_copy(tmp_path)
    (volume / "old/inner").mkdir(parents=True)
    (volume / "old/inner/table").write_bytes(os.urandom(sender.RENAMED_BYTES_MIN))
    let_ctimes_age()
    copy_contents = files.copy_contents

    def copy_and_rename(original: int, target: int, spare_bytes: int) -> None:
        copy_contents(original, target, spare_bytes)
        (volume / "old").rename(volume / "new")

    with monkeypatch.context() as context:
        context.setattr(files, "copy_contents", copy_and_rename)
        passes.live_pass(skips_busy=False)
    passes.live_pass(skips_busy=False)
    assert describe(copy) == describe(volume)


@pytest.mark.parametrize("is_mapped_first", [False, True])
def test_write_to_a_mapped_page_is_copied_without_any_event(
    ends: Ends, is_mapped_first: bool
) -> None:
    (ends.volume / "table").write_text("old")
    let_ctimes_age()
    ends.round()
    with (ends.volume / "table").open("r+b") as file, mmap.mmap(file.fileno(), 0) as mapped:
        if is_mapped_first:
            ends.recover()
            ends.connect()
        for content in b"one", b"two":
            let_ctimes_age(changes.SECOND_NS + changes.TICK_NS)
            ends.round()
            mapped[:] = content
            ends.round()
            assert (ends.copy / "table").read_bytes() == content


def test_unchanged_data_is_not_sent_again_after_a_rename_an_edit_or_a_restart(ends: Ends) -> None:
    (ends.volume / "old").mkdir()
    (ends.volume / "old/table").write_bytes(os.urandom(LARGE_BYTES))
    for number in range(100):
        (ends.volume / f"old/{number}").write_bytes(os.urandom(1_000))
    let_ctimes_age()
    ends.round()
    assert ends.round() == 0
    (ends.volume / "old").rename(ends.volume / "new")
    assert ends.round() < 2_000
    ends.recover()
    with (ends.volume / "new/table").open("r+b") as file:
        file.write(b"changed")
    ends.connect()
    assert ends.round() < 12_000
    assert describe(ends.copy) == describe(ends.volume)


def test_freeze_gives_up_if_too_much_is_left(ends: Ends) -> None:
    ends.begin_round()
    for number in range(sender.CAPTURED_MAX + 10):
        (ends.volume / str(number)).touch()
    assert not ends.sender.call("capture", True)
    ends.sender.call("catch_up")
    assert ends.sender.call("capture", True)
    ends.seal_round()
    assert describe(ends.copy) == describe(ends.volume)


@pytest.mark.parametrize("is_complete", [False, True])
def test_audit_reports_and_repairs_a_write_through_a_short_lived_link(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, is_complete: bool
) -> None:
    monkeypatch.setattr(index, "AUDIT_S_MAX", 0)  # an ordinary step then covers one entry
    source, passes = local_copy(tmp_path)
    file, link = tmp_path / "volumes/db/file", tmp_path / "volumes/db/link"
    file.write_text("old")
    let_ctimes_age()
    passes.catch_up()
    assert source.audit(is_complete=True) == 0
    os.link(file, link)
    link.write_text("new")
    link.unlink()
    assert sum(source.audit(is_complete=is_complete) for _ in range(1 if is_complete else 2)) == 1
    passes.catch_up()
    assert (tmp_path / "staging/db/file").read_text() == "new"


def test_directories_are_watched_once_the_kernels_limit_is_raised(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    limit = tmp_path / "limit"
    limit.write_text("0")
    for module in watcher, mirror:
        monkeypatch.setattr(module, "WATCH_LIMIT", str(limit))
    source, passes = local_copy(tmp_path)
    passes.catch_up()
    assert source.unwatched == {b"db"}
    mirror.open_sender(Mock(), Purpose.SEND, ())
    passes.catch_up()
    assert not source.unwatched


EXHAUSTING_SENDERS = """
import inotify_simple, pathlib
from cube.volumes.mirror.watcher import Watcher
for limit in "watches", "instances":
    pathlib.Path(f"/proc/sys/user/max_inotify_{limit}").write_text("2")
senders = [Watcher([b"db"]) for _ in range(3)]
assert [one.watch(b"db", b"/") for one in senders] == [True, True, False]
inotify_simple.INotify().add_watch("/", inotify_simple.flags.CREATE)
"""


@pytest.mark.root
def test_senders_cannot_use_up_the_watches_of_roots_other_programs() -> None:
    # A user namespace has its own limits, so the machine's stay as they are.
    once_mapped = ["unshare", "--user", "sh", "-c", 'echo; read line; exec "$@"', "sh"]
    command = [*once_mapped, sys.executable, "-c", EXHAUSTING_SENDERS]
    with subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE) as process:
        assert process.stdout is not None
        process.stdout.readline()
        for name in "uid_map", "gid_map":
            Path(f"/proc/{process.pid}/{name}").write_text("0 0 65536")
        process.communicate(b"\n")
    assert process.returncode == 0


@pytest.mark.parametrize("damage", ["deleted", "changed", "added", "index"])
def test_copy_that_was_changed_outside_cube_is_repaired(ends: Ends, damage: str) -> None:
    (ends.volume / "file").write_text("good")
    let_ctimes_age()
    ends.round()
    if damage == "deleted":
        (ends.copy / "file").unlink()
    else:
        (ends.copy / ("other" if damage == "added" else "file")).write_text("evil")
    with pytest.raises(AssertionError, match="changed outside Cube"):
        ends.round()
    if damage == "index":
        remove(ends.log)
    ends.recover()
    ends.connect()
    ends.round()
    assert describe(ends.copy) == describe(ends.volume)


@pytest.mark.promise("P2")
def test_neither_end_follows_a_link_that_replaces_a_directory(ends: Ends, tmp_path: Path) -> None:
    outside, trap = tmp_path / "outside", ends.volume / "trap"
    outside.mkdir()
    (outside / "secret").write_text("of the host")
    before = describe(outside)
    for _ in range(2):
        remove(trap)
        trap.mkdir()
        (trap / "secret").write_text("planted")
        ends.round()
        remove(trap)
        trap.symlink_to(outside)
        ends.round()
    assert (describe(ends.copy), describe(outside)) == (describe(ends.volume), before)
    # A task can also swap the link in between a hint and the look at its path.
    assert Tree(str(ends.volume.parent)).status(b"db/trap/secret") is None


def test_rounds_are_applied_after_a_restored_state_has_set_their_numbers_back(ends: Ends) -> None:
    for number in range(4):
        (ends.volume / "file").write_text(str(number))
        ends.round()
    ends.committed = 1
    ends.recover()
    ends.connect()
    (ends.volume / "file").write_text("new")
    ends.round()
    assert (ends.copy / "file").read_text() == "new"


def test_new_directory_keeps_its_files_if_it_changes_while_it_is_read(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    source, passes = local_copy(tmp_path)
    directory = tmp_path / "volumes/db/new"
    directory.mkdir(0o700)
    (directory / "file").touch()
    read = source.read

    def chmod_and_read(change: changes.Change, *, may_flush: bool) -> object:
        if change.paths == [b"db/new"]:
            directory.chmod(0o755)
        return read(change, may_flush=may_flush)

    monkeypatch.setattr(source, "read", chmod_and_read)
    for _ in range(2):
        passes.live_pass(skips_busy=False)
    assert (tmp_path / "staging/db/new/file").exists()


def test_holes_of_a_huge_file_are_not_read(ends: Ends) -> None:
    size_bytes = 1 << 36
    with (ends.volume / "map").open("wb") as file:
        file.truncate(size_bytes)
        for offset in size_bytes // 3, size_bytes - 4:
            os.pwrite(file.fileno(), b"page", offset)
            ends.round()
            with (ends.copy / "map").open("rb") as copy:
                assert os.pread(copy.fileno(), 4, offset) == b"page"
    for end in ends.sender, ends.receiver:
        assert psutil.Process(end.process.pid).io_counters().read_chars < size_bytes // 100


def test_new_permissions_do_not_send_the_contents_again(ends: Ends) -> None:
    for size_bytes in 50_000, LARGE_BYTES:
        (ends.volume / str(size_bytes)).write_bytes(os.urandom(size_bytes))
    ends.round()
    for mode in 0o600, 0o640:
        for file in ends.volume.iterdir():
            file.chmod(mode)
        assert ends.round() < 2_000
        assert describe(ends.copy) == describe(ends.volume)
        ends.recover()
        ends.connect()


def test_huge_sparse_file_stays_sparse_in_the_log_and_the_copy(ends: Ends) -> None:
    offsets = range(0, 16 << 20, 1 << 20)
    ends.round()
    with (ends.volume / "disk").open("wb") as file:
        file.truncate(64 << 30)
    for first, second in (b"x", b"y"), (b"\0", b"z"), (b"\0", b"\0"):
        with (ends.volume / "disk").open("r+b") as file:
            for offset in offsets:
                os.pwrite(file.fileno(), first, offset)
                os.pwrite(file.fileno(), second, offset + 50_000)
        used_bytes = (ends.volume / "disk").stat().st_blocks * 512
        assert ends.round() < 3 * used_bytes
        assert (ends.copy / "disk").stat().st_blocks * 512 < 3 * used_bytes
        with (ends.volume / "disk").open("rb") as file, (ends.copy / "disk").open("rb") as copy:
            assert file.read(offsets.stop) == copy.read(offsets.stop)


@pytest.mark.parametrize("name", ["file", "."])
def test_attributes_can_swap_sizes_that_do_not_fit_twice(ends: Ends, name: str) -> None:
    (ends.volume / "file").write_text("x")
    for small, large in "ab", "ba", "ab":
        os.setxattr(ends.volume / name, f"user.{small}", bytes(200))
        os.setxattr(ends.volume / name, f"user.{large}", bytes(3000))  # ext4 has one block for all
        ends.round()
        assert describe(ends.copy) == describe(ends.volume)


def test_space_for_the_paths_of_hard_links_is_checked_before_the_commit(tmp_path: Path) -> None:
    replica = Replica(str(tmp_path), b"db", str(tmp_path / "log"), is_new=False)
    replica.spare_bytes = 1 << 60
    paths = [b"db/" + b"d/" * 1000 + b"%d" % number for number in range(2000)]
    fields = (paths, *[0] * (len(files.Entry._fields) - 1))
    with pytest.raises(OSError, match="No space"):
        replica.receive((stream.PUT, paths[0], fields, False), io.BytesIO())
