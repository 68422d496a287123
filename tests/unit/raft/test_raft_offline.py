"""Tests for working on a Raft member's files while no agent is running.

Reading must change nothing, and recovery to a single-voter cluster must be atomic.
"""

import errno
import os
from collections.abc import Callable
from pathlib import Path
from typing import Any

import pytest

from cube.model.errors import BadPacket, Unavailable
from cube.raft import offline
from cube.raft.commands import encode_members, stamped, unstamped
from cube.raft.directory import MemberFile, lock, write_member
from cube.raft.offline import ORDER, Order, apply_recovery_order, read_contents, start_recovery
from cube.raft.settings import RaftSettings
from cube.raft.storage.journal import FileJournal
from cube.raft.storage.snapshots import SnapshotHeader, write_snapshot
from tests.support.raft.offline import files

ME, OTHER, THIRD = "127.0.0.1:1", "127.0.0.1:2", "127.0.0.1:3"
TERM = 3
THE_ORDER = Order(term=TERM + 1000, lineage="abc", at_ms=77, commands=(b"bye 2", b"bye 3"))


@pytest.fixture(autouse=True)
def _no_wait_for_the_disk(monkeypatch: pytest.MonkeyPatch) -> None:
    for name in ("fsync", "fdatasync"):
        monkeypatch.setattr(os, name, lambda _: None)


def make_raft_directory(
    path: Path, count: int = 6, *, snapshot: int = 0, committed: int = 5
) -> Path:
    """Create a Raft directory for a member of a three-voter cluster.

    The log has `count` entries and the given commit index.
    """
    directory = path / "raft"
    directory.mkdir()
    write_member(directory / "member", MemberFile(ME, (ME,), joining=False))
    journal = FileJournal(directory / "journal", fsync=False)
    journal.add(encode_members(frozenset((ME, OTHER, THIRD))), 2, TERM)
    for index in range(3, count + 1):
        journal.add(stamped(unstamped(b"entry %d" % index), index), index, TERM)
    journal.setRaftCommitIndex(committed)
    journal.setCurrentTerm(TERM, OTHER)
    journal._destroy()
    if snapshot:
        header = SnapshotHeader(snapshot, TERM, (ME, OTHER, THIRD))
        write_snapshot(directory / "snapshot", header, iter([b"the ", b"state"]))
    return directory


def entry_payloads(directory: Path) -> list[bytes]:
    return [e.data for e in read_contents(directory).entries if e.data is not None]


def test_offline_read_reports_raft_contents_without_modifying_files(tmp_path: Path) -> None:
    directory = make_raft_directory(tmp_path)
    segment = directory / "journal" / "0000000001.log"
    torn = b"\xc5\xbeMk half a batch"
    segment.write_bytes(segment.read_bytes() + torn)
    (directory / "journal" / "0000000002.new").write_bytes(b"half made")
    before = files(directory)
    contents = read_contents(directory)
    assert files(directory) == before
    assert (contents.address, contents.lineage) == (ME, "")
    assert (contents.last_index, contents.last_term, contents.term) == (6, TERM, TERM)
    assert contents.voters == (ME, OTHER, THIRD)
    assert contents.commit_index == 5
    assert [(entry.index, entry.data) for entry in contents.unproved] == [(6, b"entry 6")]
    assert contents.torn_bytes == len(torn)
    assert contents.snapshot is None


def test_offline_read_omits_entries_covered_by_the_snapshot(tmp_path: Path) -> None:
    contents = read_contents(make_raft_directory(tmp_path, snapshot=4, committed=2))
    assert contents.snapshot is not None and contents.snapshot.index == 4
    assert contents.snapshot_data == b"the state"
    assert [entry.index for entry in contents.entries] == [5, 6]
    assert contents.commit_index == 4  # a snapshot covers only committed entries


@pytest.mark.parametrize(
    ("name", "at"),
    # Offset 90 is not in the journal's last batch, so the damage cannot pass for a torn write.
    [("journal/0000000001.log", 90), ("snapshot", 30), ("member", 0)],
)
def test_offline_read_reports_which_file_is_corrupt_and_changes_nothing(
    tmp_path: Path, name: str, at: int
) -> None:
    directory = make_raft_directory(tmp_path, snapshot=4)
    path = directory / name
    data = bytearray(path.read_bytes())
    data[at] ^= 0x40
    path.write_bytes(bytes(data))
    before = files(directory)
    with pytest.raises(BadPacket, match=path.name):
        read_contents(directory)
    assert files(directory) == before


@pytest.mark.parametrize("missing", ["member", "journal"])
def test_directory_without_member_file_or_journal_is_rejected(tmp_path: Path, missing: str) -> None:
    directory = make_raft_directory(tmp_path)
    for path in (directory / missing).rglob("*") if missing == "journal" else ():
        path.unlink()
    if missing == "member":
        (directory / missing).unlink()
    with pytest.raises(BadPacket):
        read_contents(directory)


def test_recovery_creates_a_single_voter_cluster_that_keeps_all_log_entries(tmp_path: Path) -> None:
    directory = make_raft_directory(tmp_path)
    before = files(directory)
    start_recovery(directory, THE_ORDER, tmp_path / "copy")
    contents = read_contents(directory)
    assert contents.voters == (ME,)
    assert (contents.lineage, contents.term, contents.last_term) == (
        "abc",
        TERM + 1000,
        TERM + 1000,
    )
    assert contents.unproved == ()
    assert not contents.has_order
    assert entry_payloads(directory) == [
        *(b"entry %d" % i for i in range(3, 7)),
        b"bye 2",
        b"bye 3",
    ]
    assert [entry.at_ms for entry in contents.entries[-2:]] == [77, 77]
    assert files(tmp_path / "copy") == before
    after = files(directory)
    apply_recovery_order(directory, RaftSettings())  # No recovery is pending, so this does nothing.
    assert files(directory) == after


def test_recovery_works_when_the_snapshot_covers_the_whole_log(tmp_path: Path) -> None:
    directory = make_raft_directory(tmp_path, snapshot=6, committed=6)
    start_recovery(directory, THE_ORDER, tmp_path / "copy")
    contents = read_contents(directory)
    assert contents.voters == (ME,)
    assert [entry.index for entry in contents.entries] == [7, 8, 9]
    assert contents.snapshot_data == b"the state"


def test_recovery_does_not_touch_a_locked_raft_directory(tmp_path: Path) -> None:
    directory = make_raft_directory(tmp_path)
    held = lock(directory)
    before = files(directory)
    with pytest.raises(Unavailable):
        start_recovery(directory, THE_ORDER, tmp_path / "copy")
    assert files(directory) == before
    os.close(held)


# Recovery interrupted by a kill or a full disk


class Killed(BaseException):
    """Raised to simulate the death of the process."""


class FaultInjector:
    """A fault injector that simulates a kill or an error at the nth call that modifies a file.

    The fault occurs either before or after the call takes effect. After a kill, every further call
    raises an exception.
    """

    def __init__(self, step: int, *, is_kill: bool, is_after: bool) -> None:
        self.left = step
        self.is_kill = is_kill
        self.is_after = is_after
        self.is_dead = False

    def around(self, real: Callable[..., Any]) -> Callable[..., Any]:
        def call(*arguments: Any, **named: Any) -> Any:
            if self.is_dead:
                raise Killed
            self.left -= 1
            if self.left != 0:
                return real(*arguments, **named)
            if self.is_after:
                real(*arguments, **named)
            if self.is_kill:
                self.is_dead = True
                raise Killed
            raise OSError(errno.ENOSPC, os.strerror(errno.ENOSPC))

        return call


CHANGING = ("pwrite", "fsync", "fdatasync", "rename", "unlink", "ftruncate", "mkdir")


@pytest.mark.parametrize("is_kill", [True, False])
@pytest.mark.parametrize("is_after", [True, False])
@pytest.mark.parametrize("snapshot", [0, 4])
def test_interrupted_recovery_leaves_the_old_state_or_completes_on_restart(
    tmp_path: Path, is_kill: bool, is_after: bool, snapshot: int
) -> None:
    unchanged_count = recovered_count = 0
    for step in range(1, 200):
        place = tmp_path / str(step)
        place.mkdir()
        directory = make_raft_directory(place, snapshot=snapshot)
        before = read_contents(directory)
        injector = FaultInjector(step, is_kill=is_kill, is_after=is_after)
        with pytest.MonkeyPatch.context() as patch:
            for name in CHANGING:
                patch.setattr(os, name, injector.around(getattr(os, name)))
            try:
                start_recovery(directory, THE_ORDER, place / "copy")
            except Killed, OSError:
                pass
            else:
                if injector.left > 0:
                    break  # Recovery finished before it reached the injected fault.
        if not (directory / ORDER).exists() and read_contents(directory).lineage == "":
            assert read_contents(directory) == before
            unchanged_count += 1
            copy = place / "another"
            start_recovery(directory, THE_ORDER, copy)  # retry from the beginning
        else:
            # The agent makes the same call the next time it starts.
            apply_recovery_order(directory, RaftSettings())
            copy = place / "copy"
            recovered_count += 1
        contents = read_contents(directory)
        assert (contents.voters, contents.lineage, contents.term) == ((ME,), "abc", TERM + 1000)
        assert entry_payloads(directory)[-2:] == [b"bye 2", b"bye 3"]
        assert entry_payloads(directory).count(b"bye 2") == 1
        copied = read_contents(copy)
        assert (copied.voters, copied.last_index) == (before.voters, before.last_index)
    else:
        raise AssertionError("it has no end")
    assert unchanged_count > 5 and recovered_count > 5, (unchanged_count, recovered_count)


def test_member_restored_from_a_saved_state_is_the_only_voter(tmp_path: Path) -> None:
    order = Order(term=TERM + 1, lineage="new", at_ms=5, commands=(b"bye",))
    offline.make_member(tmp_path / "raft", ME, 40, TERM, [b"the ", b"state"], order)
    contents = read_contents(tmp_path / "raft")
    assert (contents.voters, contents.lineage) == ((ME,), "new")
    assert contents.snapshot is not None
    assert (contents.snapshot.index, contents.snapshot.term) == (40, TERM)
    assert contents.snapshot_data == b"the state"
    assert [(entry.index, entry.data) for entry in contents.entries] == [(41, None), (42, b"bye")]
