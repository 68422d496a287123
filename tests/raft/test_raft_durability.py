"""Tests that Cube's and PySyncObj's journals survive kills, power cuts and damaged files.

Syncing is covered by test_raft_rules and test_raft_powercut, and full disks by
test_raft_disk_faults. Only Cube's journal is tested on a full disk, because PySyncObj's journal
would crash the test process with SIGBUS.
"""

from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any

import pysyncobj.journal
import pytest

from cube.model.errors import BadPacket
from cube.raft.commands import NO_OP
from cube.raft.directory import align_journal
from cube.raft.node import RaftNode
from cube.raft.settings import RaftSettings
from cube.raft.storage.journal import FileJournal
from cube.raft.storage.snapshots import SnapshotHeader
from tests.support.raft.library_bugs import OTHER, SELF, THIRD, XFAIL_ON_STOCK
from tests.support.raft.rules import stock_with_journal
from tests.support.raft_support import ListReplica

BOTH = [pytest.param("stock", marks=XFAIL_ON_STOCK), "ours"]


class Killed(Exception):
    """An exception that simulates the process being killed in the middle of an operation."""


class Log:
    """A wrapper around PySyncObj's or Cube's journal that can reopen the same files repeatedly."""

    def __init__(self, kind: str, path: Path) -> None:
        self.kind = kind
        self.path = path
        self.journal: Any = None
        self.opened: list[Any] = []
        self.open()

    def open(self) -> None:
        if self.kind == "stock":
            self.journal = pysyncobj.journal.FileJournal(str(self.path / "log"))
            if not len(self.journal):
                self.journal.add(NO_OP, 1, 0)
        else:
            self.journal = FileJournal(self.path / "log", fsync=False, segment_bytes=2_000)
        self.opened.append(self.journal)

    def fill(self, last_index: int) -> None:
        for index in range(2, last_index + 1):
            self.journal.add(b"\x00entry %d" % index, index, 1)
            if self.kind == "ours":
                self.journal.sync()

    def close(self) -> None:
        self.journal.onOneSecondTimer()
        self.journal._destroy()
        self.opened.remove(self.journal)

    def close_all(self) -> None:
        """Close all journals, including those abandoned by a simulated kill."""
        for journal in self.opened:
            journal._destroy()

    @property
    def entries(self) -> list[tuple[bytes, int, int]]:
        return [self.journal[position] for position in range(len(self.journal))]

    @property
    def files(self) -> list[Path]:
        """Return the files that hold the entries, oldest first."""
        path = self.path / "log"
        return sorted(path.iterdir()) if path.is_dir() else [path]

    def drop_until(self, index: int) -> None:
        """Drop the entries before `index`, as if a snapshot covered them."""
        if self.kind == "stock":
            self.journal.deleteEntriesTo(index - self.journal[0][1])
        else:
            self.journal.trim_to(index)


@pytest.fixture
def log(request: pytest.FixtureRequest, tmp_path: Path) -> Iterator[Log]:
    log = Log(request.param, tmp_path)
    yield log
    log.close_all()


@pytest.mark.parametrize("log", BOTH, indirect=True)
def test_damaged_file_does_not_revert_the_term_or_vote(log: Log) -> None:
    """PySyncObj keeps the term and vote in a separate file, and resets the term to 0 if that file
    is unreadable.
    """
    log.journal.setCurrentTerm(7, OTHER)
    log.close()
    path = log.path / "log.meta" if log.kind == "stock" else log.files[0]
    content = path.read_bytes()
    for position in range(0, len(content), 3):
        path.write_bytes(
            content[:position] + bytes((content[position] ^ 0x55,)) + content[position + 1 :]
        )
        try:
            log.open()
        except BadPacket:
            continue
        assert (log.journal.getCurrentTerm(), log.journal.getVotedForNodeId()) == (7, OTHER)


@pytest.mark.parametrize("log", BOTH, indirect=True)
def test_partially_written_entry_is_never_read_as_a_command(log: Log) -> None:
    """The file has the right length, but the end of the last entry never reached the disk."""
    log.fill(5)
    wanted = log.entries
    path = log.files[-1]
    content = path.read_bytes()
    start = content.rindex(b"entry 5")
    for torn in range(len(b"entry 5")):
        path.write_bytes(content[: start + torn] + bytes(len(content) - start - torn))
        log.open()
        assert log.entries == wanted[: len(log.entries)]


@pytest.mark.parametrize("log", BOTH, indirect=True)
def test_remaining_entries_survive_when_the_process_is_killed_during_log_compaction(
    log: Log, monkeypatch: pytest.MonkeyPatch
) -> None:
    """PySyncObj rewrites the journal in place.

    In one case, killing the process during a rewrite left only 999 of 4,000 entries.
    """
    log.fill(400)
    wanted = log.entries[299:]
    calls = 0

    def killed_on_fourth_call(real: Callable[..., object]) -> Callable[..., object]:
        def call(*arguments: object) -> object:
            nonlocal calls
            calls += 1
            if calls == 4:
                raise Killed
            return real(*arguments)

        return call

    owner: Any = pysyncobj.journal.FileJournal if log.kind == "stock" else FileJournal
    name = "add" if log.kind == "stock" else "_drop_oldest"
    with monkeypatch.context() as killing:
        killing.setattr(owner, name, killed_on_fourth_call(getattr(owner, name)))
        with pytest.raises(Killed):
            log.drop_until(300)
    log.open()
    assert log.entries[-len(wanted) :] == wanted


@XFAIL_ON_STOCK
def test_unpatched_pysyncobj_keeps_later_log_entries_when_starting_from_a_snapshot(
    tmp_path: Path,
) -> None:
    stock = stock_with_journal(tmp_path / "journal")
    journal = stock._SyncObj__raftLog
    for index in range(2, 11):
        journal.add(NO_OP, index, 1)

    class Dump:
        def deserialize(self) -> tuple[object, ...]:
            return None, journal[5], journal[4], ()

    stock._SyncObj__serializer = Dump()
    stock._SyncObj__loadDumpFile(clearJournal=False)
    last_index = journal[-1][1]
    journal._destroy()
    assert last_index == 10


def test_starting_from_a_newer_snapshot_keeps_the_entries_after_it(tmp_path: Path) -> None:
    journal = FileJournal(tmp_path / "journal", fsync=False)
    for index in range(2, 11):
        journal.add(NO_OP, index, 1)
    journal.sync()
    align_journal(journal, SnapshotHeader(5, 1, (SELF,)))
    assert journal.last_index == 10


@pytest.mark.parametrize("log", BOTH, indirect=True)
def test_compaction_frees_the_disk_space_of_dropped_entries(log: Log) -> None:
    log.fill(2_000)
    before = sum(path.stat().st_size for path in log.files)
    log.drop_until(1_990)
    log.close()
    assert sum(path.stat().st_size for path in log.files) < before / 10


def member(directory: Path) -> RaftNode:
    return RaftNode(
        SELF,
        members=(OTHER, THIRD),
        directory=directory,
        replica=ListReplica("self"),
        stamp=lambda: 0,
        settings=RaftSettings(),
        joining=False,
        cluster="",
    )


@XFAIL_ON_STOCK
def test_unpatched_pysyncobj_rejects_a_compacted_log_whose_snapshot_is_missing(
    tmp_path: Path,
) -> None:
    log = Log("stock", tmp_path)
    log.fill(20)
    log.drop_until(15)
    log.close()
    stock = stock_with_journal(tmp_path / "log")  # opening this journal should raise an error
    stock._SyncObj__raftLog._destroy()
    pytest.fail("it begins at entry 15 with the state of entry 1")


def test_compacted_log_without_its_snapshot_is_rejected(tmp_path: Path) -> None:
    node = member(tmp_path)
    node.close()
    node.member.close_waker()
    log = FileJournal(tmp_path / "journal", fsync=False)
    log.reset(15, 1)
    log._destroy()
    with pytest.raises(BadPacket, match="snapshot that is missing"):
        member(tmp_path)
