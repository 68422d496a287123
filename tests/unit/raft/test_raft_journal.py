"""Tests for how the Raft journal survives kills, power loss, corruption and a full disk."""

import contextlib
import errno
import os
import tempfile
from collections.abc import Iterator
from pathlib import Path

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from cube.model.errors import BadPacket
from cube.raft.commands import NO_OP
from cube.raft.storage import records
from cube.raft.storage.journal import FileJournal
from tests.support.examples import examples

_open: list[FileJournal] = []


def journal_at(path: Path, *, fsync: bool = False, segment_bytes: int = 8 << 20) -> FileJournal:
    journal = FileJournal(path / "journal", fsync=fsync, segment_bytes=segment_bytes)
    _open.append(journal)
    return journal


def abandon_open_journals() -> None:
    """Close every open journal's file without flushing, as the kernel does when a process dies."""
    for journal in _open:
        if journal._fd >= 0:
            os.close(journal._fd)
            journal._fd = -1
    _open.clear()


@pytest.fixture(autouse=True)
def _no_file_stays_open() -> Iterator[None]:
    before = len(os.listdir("/proc/self/fd"))
    yield
    abandon_open_journals()
    assert len(os.listdir("/proc/self/fd")) <= before


def write(
    path: Path, count: int, *, fsync: bool = False, segment_bytes: int = 8 << 20
) -> FileJournal:
    journal = journal_at(path, fsync=fsync, segment_bytes=segment_bytes)
    for _ in range(count):
        append(journal)
    return journal


def append(journal: FileJournal, term: int = 1) -> None:
    """Append one entry and sync it as its own batch."""
    index = journal.last_index + 1
    journal.add(b"\x00entry-%d" % index, index, term)
    journal.sync()


def segment(path: Path, number: int = 1) -> Path:
    return path / "journal" / f"{number:010d}.log"


def content(journal: FileJournal) -> bytes:
    return segment(journal._directory.parent, journal._segments[-1].number).read_bytes()


def indexes(journal: FileJournal) -> list[int]:
    return [index for _, index, _ in journal.entries()]


def commands(journal: FileJournal) -> list[bytes]:
    return [command for command, _, _ in journal.entries()]


def test_new_journal_contains_only_the_initial_no_op_entry(tmp_path: Path) -> None:
    journal = journal_at(tmp_path, fsync=True)
    assert journal.entries() == [(NO_OP, 1, 0)]
    assert (journal.getCurrentTerm(), journal.getVotedForNodeId()) == (0, None)


@pytest.mark.parametrize("fsync", [True, False])
def test_synced_journal_entries_survive_a_kill(tmp_path: Path, fsync: bool) -> None:
    journal = write(tmp_path, 5, fsync=fsync)
    journal.setCurrentTerm(7, "127.0.0.1:1")
    journal.add(b"\x00not synced", 7, 7)
    assert journal.synced_index == 6
    # Reopen without closing, as if the process had been killed.
    reopened = journal_at(tmp_path, fsync=fsync)
    assert commands(reopened) == [NO_OP, *(b"\x00entry-%d" % index for index in range(2, 7))]
    assert (reopened.getCurrentTerm(), reopened.getVotedForNodeId()) == (7, "127.0.0.1:1")
    assert reopened.torn_bytes == 0
    append(reopened)
    assert journal_at(tmp_path).last_index == 7


def test_truncation_of_conflicting_entries_survives_a_restart(tmp_path: Path) -> None:
    journal = write(tmp_path, 5)
    journal.truncate_from(4)
    assert journal.synced_index == 3
    journal.add(b"\x00other", 4, 2)
    journal._destroy()
    reopened = journal_at(tmp_path)
    assert [(i, t) for _, i, t in reopened.entries()] == [(1, 0), (2, 1), (3, 1), (4, 2)]


def test_trimming_deletes_only_the_segments_covered_by_a_snapshot(tmp_path: Path) -> None:
    """The Raft library's own journal file never shrinks.

    Every segment records the term and vote, so deleting old segments does not lose them.
    """
    journal = write(tmp_path, 2, segment_bytes=400)
    journal.setCurrentTerm(3, "127.0.0.1:2")
    for _ in range(40):
        append(journal, term=3)
    files = len(list((tmp_path / "journal").iterdir()))
    assert files > 4
    journal.setRaftCommitIndex(40)
    journal.trim_to(38)
    assert indexes(journal) == [38, 39, 40, 41, 42, 43]
    assert len(list((tmp_path / "journal").iterdir())) < files - 2
    append(journal, term=3)
    journal._destroy()
    reopened = journal_at(tmp_path)
    assert reopened.first_index <= 38
    assert reopened.last_index == 44
    assert (reopened.getCurrentTerm(), reopened.getVotedForNodeId()) == (3, "127.0.0.1:2")
    assert reopened.getRaftCommitIndex() == 40


def test_journal_disk_usage_stays_bounded_with_regular_trimming(tmp_path: Path) -> None:
    journal = journal_at(tmp_path, segment_bytes=4_000)
    for _ in range(60):
        for _ in range(20):
            append(journal)
        journal.trim_to(journal.last_index - 5)
        on_disk = sum(path.stat().st_size for path in (tmp_path / "journal").iterdir())
        assert on_disk < 3 * 4_000
    assert journal.bytes_on_disk < 3 * 4_000


def test_kill_during_segment_creation_preserves_existing_segments(tmp_path: Path) -> None:
    """The Raft library used to rewrite its journal in place. Killing it during a rewrite left only
    999 of 4,000 entries.
    """
    before = commands(write(tmp_path, 20))
    half = tmp_path / "journal" / "0000000002.new"
    half.write_bytes(segment(tmp_path).read_bytes()[:100])
    assert commands(journal_at(tmp_path)) == before
    assert not half.exists()


def test_journal_reset_discards_all_entries_but_keeps_term_and_vote(tmp_path: Path) -> None:
    journal = write(tmp_path, 20, segment_bytes=400)
    journal.setCurrentTerm(4, "127.0.0.1:2")
    journal.reset(90, 3)
    append(journal, term=4)
    reopened = journal_at(tmp_path)
    assert [(i, t) for _, i, t in reopened.entries()] == [(90, 3), (91, 4)]
    assert (reopened.getCurrentTerm(), reopened.getVotedForNodeId()) == (4, "127.0.0.1:2")
    assert len(list((tmp_path / "journal").iterdir())) == 1


def test_deleted_segment_that_reappears_is_ignored(tmp_path: Path) -> None:
    """A power failure can undo a file deletion that was not synced."""
    journal = write(tmp_path, 20, segment_bytes=400)
    old = segment(tmp_path).read_bytes()
    journal.trim_to(15)
    entries = journal_at(tmp_path).entries()
    segment(tmp_path).write_bytes(old)
    assert journal_at(tmp_path).entries() == entries


def test_commit_index_is_clamped_to_the_last_entry_on_load(tmp_path: Path) -> None:
    """If the commit index were beyond the last entry, a leader would commit entries without a quorum."""
    journal = write(tmp_path, 3)
    journal.setRaftCommitIndex(50)
    journal._destroy()
    assert journal_at(tmp_path).getRaftCommitIndex() == 4


def test_journal_is_truncated_after_a_torn_write_at_any_byte(tmp_path: Path) -> None:
    """The Raft library's own journal loads a truncated tail as a corrupt command."""
    journal = write(tmp_path, 2)
    start = len(content(journal))
    append(journal)
    intact = content(journal)
    for length in range(start, len(intact)):
        segment(tmp_path).write_bytes(intact[:length])
        journal = journal_at(tmp_path)
        assert journal.last_index == 3
        assert journal.torn_bytes == len(intact[start:length].rstrip(b"\0"))
        append(journal)
        assert journal_at(tmp_path).last_index == 4
        segment(tmp_path).write_bytes(intact[:length] + bytes(len(intact) - length))
        assert journal_at(tmp_path).last_index == 3
        abandon_open_journals()
    segment(tmp_path).write_bytes(intact)
    assert journal_at(tmp_path).last_index == 4


def test_last_journal_batch_is_discarded_entirely_if_one_disk_block_was_not_written(
    tmp_path: Path,
) -> None:
    """When power fails, a disk may have written a batch's later blocks but not its earlier ones."""
    journal = write(tmp_path, 3)
    start = len(content(journal))
    for index in range(5, 105):
        journal.add(bytes([0, index]) * 50, index, 1)
    journal.sync()
    intact = content(journal)
    for hole in range(start, len(intact) - 512, 512):
        segment(tmp_path).write_bytes(intact[:hole] + bytes(512) + intact[hole + 512 :])
        reopened = journal_at(tmp_path)
        assert reopened.last_index == 4
        assert reopened.torn_bytes > 0
        append(reopened)
        assert journal_at(tmp_path).last_index == 5
        abandon_open_journals()


def test_corruption_at_any_byte_before_the_last_batch_is_rejected(tmp_path: Path) -> None:
    """Synced entries may have been acknowledged, so they must never be dropped silently."""
    journal = write(tmp_path, 4)
    start_of_last = len(content(journal))
    append(journal)
    intact = content(journal)
    for position in range(start_of_last):
        damaged = bytearray(intact)
        damaged[position] ^= 0x55
        segment(tmp_path).write_bytes(damaged)
        with pytest.raises(BadPacket):
            journal_at(tmp_path)
    segment(tmp_path).write_bytes(intact)
    assert journal_at(tmp_path).last_index == 6


def test_corruption_in_the_last_batch_is_detected_once_the_journal_has_been_idle(
    tmp_path: Path,
) -> None:
    journal = write(tmp_path, 4)
    intact = content(journal)
    journal.onOneSecondTimer()
    marked = content(journal)
    assert len(marked) > len(intact)
    journal.onOneSecondTimer()
    assert content(journal) == marked
    damaged = bytearray(marked)
    damaged[len(intact) - 3] ^= 1
    segment(tmp_path).write_bytes(damaged)
    with pytest.raises(BadPacket):
        journal_at(tmp_path)


def test_journal_corruption_error_includes_the_file_and_the_offset_and_a_remedy(
    tmp_path: Path,
) -> None:
    write(tmp_path, 40, segment_bytes=400)
    path = segment(tmp_path, 2)
    damaged = bytearray(path.read_bytes())
    damaged[200] ^= 1
    path.write_bytes(damaged)
    with pytest.raises(BadPacket) as refused:
        journal_at(tmp_path)
    message = str(refused.value)
    assert str(path) in message
    assert "at byte " in message
    assert 100 < int(message.partition("at byte ")[2].partition(":")[0]) <= 200
    assert "remove this member from the cluster" in message


@pytest.mark.parametrize("lost", ["first byte", "end", "all"])
def test_damaged_or_truncated_older_segment_is_rejected(tmp_path: Path, lost: str) -> None:
    write(tmp_path, 40, segment_bytes=400)
    path = segment(tmp_path, 2)
    intact = path.read_bytes()
    path.write_bytes({"first byte": b"x" + intact[1:], "end": intact[:-1], "all": b""}[lost])
    with pytest.raises(BadPacket):
        journal_at(tmp_path)


def test_command_that_imitates_a_batch_marker_is_not_mistaken_for_one(tmp_path: Path) -> None:
    """If a command could pass for a batch marker, a client could make an interrupted write look
    like corruption.
    """
    journal = write(tmp_path, 2)
    start = len(content(journal))
    for salt in (0, 1, journal._salt ^ 1):
        for _ in range(2):
            index = journal.last_index + 1
            fake = b"".join(records.encode_batch(salt, start + at, []) for at in range(0, 400, 28))
            journal.add(b"\x00" + fake, index, 1)
    journal.sync()
    damaged = bytearray(content(journal))
    damaged[start + 30] ^= 1
    segment(tmp_path).write_bytes(damaged)
    assert journal_at(tmp_path).last_index == 3


class FailingDisk:
    """A patch that makes os.pwrite or os.fdatasync fail while `error` is set."""

    def __init__(self, monkeypatch: pytest.MonkeyPatch, call: str, code: int) -> None:
        self.error: int | None = code
        self.calls = 0
        real = getattr(os, call)

        def fail(*arguments: object) -> object:
            self.calls += 1
            if self.error is not None:
                raise OSError(self.error, os.strerror(self.error))
            return real(*arguments)

        monkeypatch.setattr(os, call, fail)


@pytest.mark.parametrize(
    ("call", "code"),
    [("pwrite", errno.ENOSPC), ("pwrite", errno.EIO), ("fdatasync", errno.EIO)],
)
def test_journal_reports_a_disk_failure_and_resumes_when_the_disk_recovers(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, call: str, code: int
) -> None:
    """No entry is lost, but an unsynced entry counts as durable only after a successful retry."""
    journal = write(tmp_path, 3, fsync=True)
    faults: list[str] = []
    journal.on_fault = lambda: faults.append(journal.fault)
    disk = FailingDisk(monkeypatch, call, code)
    append(journal)
    journal.setCurrentTerm(9, "127.0.0.1:7")
    assert faults == [f"disk: {os.strerror(code)}"]
    assert journal.synced_index == 4
    if call == "pwrite":
        assert not journal.retry()
        assert journal.fault
        # If the process restarts at this point, it finds no trace of the failed writes.
        monkeypatch.undo()
        killed = journal_at(tmp_path)
        assert (killed.last_index, killed.getCurrentTerm()) == (4, 0)
        disk = FailingDisk(monkeypatch, call, code)
    disk.error = None
    calls = disk.calls
    assert journal.retry()
    if call == "fdatasync":
        assert disk.calls == calls, "a file that failed once is not synced again"
    assert (journal.fault, journal.synced_index) == ("", 5)
    append(journal, term=9)
    reopened = journal_at(tmp_path)
    assert indexes(reopened) == [1, 2, 3, 4, 5, 6]
    assert (reopened.getCurrentTerm(), reopened.getVotedForNodeId()) == (9, "127.0.0.1:7")


def test_partial_data_from_a_failed_journal_write_is_discarded(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    journal = write(tmp_path, 3, fsync=True)
    real = os.pwrite

    def half(fd: int, data: bytes, offset: int) -> int:
        real(fd, bytes(data)[: len(data) // 2], offset)
        raise OSError(errno.ENOSPC, "full")

    monkeypatch.setattr(os, "pwrite", half)
    append(journal)
    monkeypatch.undo()
    assert journal.retry()
    append(journal)
    assert indexes(journal_at(tmp_path)) == [1, 2, 3, 4, 5, 6]


@settings(max_examples=examples(100))
@given(st.binary(max_size=300))
def test_loading_an_arbitrary_segment_file_succeeds_or_raises_a_bad_packet_error(
    data: bytes,
) -> None:
    with tempfile.TemporaryDirectory() as name:
        path = Path(name)
        journal = journal_at(path)
        journal._destroy()
        intact = segment(path).read_bytes()
        for damaged in (data, records.MAGIC + data, intact + data, intact[: len(data)] + data):
            segment(path).write_bytes(damaged)
            with contextlib.suppress(BadPacket):
                journal_at(path)._destroy()
