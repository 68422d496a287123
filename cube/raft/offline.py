"""Read and recover a Raft member's directory while no agent is running.

read_contents() is read-only. A recovery atomically writes its instructions to one small file, named
`order`. The instructions are applied the next time the directory is opened. They are idempotent, so
the next start resumes an interrupted recovery. Nothing changes before the file is written;
afterwards, the recovery can be undone only from the backup copy.

A recovery makes this member the only voter, with a new lineage and a term far above all earlier
terms. Members of the old lineage can neither vote here nor send entries.
"""

import os
import shutil
from collections.abc import Iterator, Sequence
from pathlib import Path

import msgspec

from cube.host.file_disk import sync_path, write_atomically
from cube.model.errors import BadPacket
from cube.raft.commands import (
    KIND_DATA,
    KIND_MEMBERS,
    decode_members,
    encode_members,
    kind_of,
    split,
    stamped,
    unstamped,
)
from cube.raft.directory import (
    JOURNAL,
    MEMBER,
    SNAPSHOT,
    MemberFile,
    continue_snapshot,
    lock,
    open_configuration,
    open_journal,
    read_member,
    write_member,
)
from cube.raft.settings import RaftSettings
from cube.raft.storage.journal import FileJournal, find_segments
from cube.raft.storage.records import SegmentHead, Tail
from cube.raft.storage.snapshots import SnapshotHeader, read_snapshot, write_snapshot

ORDER = "order"
# A recovery adds this number to the highest known term. Members left out of the recovery would need
# a week of elections to reach the new term.
TERM_LEAP = 1 << 20


class LoggedEntry(msgspec.Struct, frozen=True):
    """A log entry as read from disk.

    `data` is None if the entry has no command, and `voters` is None if it does not change the
    voters.
    """

    index: int
    term: int
    at_ms: int = 0
    data: bytes | None = None
    voters: tuple[str, ...] | None = None


class Contents(msgspec.Struct, frozen=True, kw_only=True):
    """The contents of a member's directory.

    `entries` are the entries after the snapshot, in order. `commit_index` is saved once a second,
    so it is a lower bound. `term` is the latest term this member has seen. `torn_bytes` is the size
    of a partly written batch that was never acknowledged.
    """

    address: str
    lineage: str
    snapshot: SnapshotHeader | None
    snapshot_data: bytes | None
    entries: tuple[LoggedEntry, ...]
    last_index: int
    last_term: int
    term: int
    commit_index: int
    voters: tuple[str, ...]
    torn_bytes: int
    has_order: bool

    @property
    def unproved(self) -> tuple[LoggedEntry, ...]:
        """Return the log entries whose commit status is unknown."""
        return tuple(entry for entry in self.entries if entry.index > self.commit_index)


class Order(msgspec.Struct, frozen=True, kw_only=True):
    """A recovery instruction that makes this member the only voter.

    It sets the member's `lineage` and `term`, and appends `commands` with the timestamp `at_ms`.
    """

    term: int
    lineage: str
    at_ms: int
    commands: tuple[bytes, ...]
    version: int = 1


class _ReadJournal(FileJournal):
    """A read-only journal."""

    def __init__(self, directory: Path) -> None:
        if not find_segments(directory):
            raise BadPacket(f"{directory} contains no Raft log")
        super().__init__(directory, fsync=False)

    def _find_segments(self) -> list[tuple[int, Path]]:
        return find_segments(self._directory)

    def _reopen(self, data: bytes, head: SegmentHead, tail: Tail) -> None:
        self.torn_bytes = tail.torn_bytes

    def sync(self) -> None:
        self._buffer.clear()


def read_contents(directory: Path) -> Contents:
    """Read a member's directory without modifying it.

    Raise BadPacket if the directory is damaged or does not belong to a member, and OSError on I/O
    errors.
    """
    if not (directory / MEMBER).exists():
        raise BadPacket(f"{directory} does not belong to a cluster member")
    member = read_member(directory / MEMBER)
    header: SnapshotHeader | None = None
    data: bytes | None = None
    if (directory / SNAPSHOT).exists():
        header, data = read_snapshot(directory / SNAPSHOT)
    journal = _ReadJournal(directory / JOURNAL)
    continue_snapshot(journal, header, directory / JOURNAL)
    configuration = open_configuration(journal, header, frozenset(member.founders))
    covered = header.index if header is not None else 0
    return Contents(
        address=member.address,
        lineage=member.lineage,
        snapshot=header,
        snapshot_data=data,
        entries=tuple(
            _decode_entry(command, index, term)
            for command, index, term in journal.entries()
            if index > covered
        ),
        last_index=journal.last_index,
        last_term=journal.term_at(journal.last_index),
        term=max(journal.getCurrentTerm(), journal.term_at(journal.last_index)),
        commit_index=journal.getRaftCommitIndex(),
        voters=tuple(sorted(configuration.current)),
        torn_bytes=journal.torn_bytes,
        has_order=(directory / ORDER).exists(),
    )


def _decode_entry(command: bytes, index: int, term: int) -> LoggedEntry:
    kind = kind_of(command)
    if kind == KIND_DATA:
        at_ms, data = split(command)
        return LoggedEntry(index, term, at_ms, data)
    if kind == KIND_MEMBERS:
        return LoggedEntry(index, term, voters=tuple(sorted(decode_members(command))))
    return LoggedEntry(index, term)


def start_recovery(directory: Path, order: Order, copy: Path) -> None:
    """Back up the directory to `copy`, then apply the recovery instructions.

    May raise Unavailable, OSError or BadPacket. If the `order` file does not exist after such an
    error, the member is unchanged.
    """
    lock_fd = lock(directory)
    try:
        if not (directory / ORDER).exists():
            _copy(directory, copy)
            write_atomically(directory / ORDER, msgspec.msgpack.encode(order))
        apply_recovery_order(directory, RaftSettings())
    finally:
        os.close(lock_fd)


def apply_recovery_order(directory: Path, settings: RaftSettings) -> None:
    """Apply and then delete the pending recovery instructions, if there are any.

    The caller must hold the directory lock. May raise BadPacket or OSError.
    """
    path = directory / ORDER
    if not path.exists():
        return
    try:
        order = msgspec.msgpack.decode(path.read_bytes(), type=Order)
    except (msgspec.MsgspecError, ValueError) as error:
        raise BadPacket(f"{path} cannot be read: {error}") from None
    member = read_member(directory / MEMBER)
    header: SnapshotHeader | None = None
    if (directory / SNAPSHOT).exists():
        header, _ = read_snapshot(directory / SNAPSHOT)
    journal = open_journal(directory / JOURNAL, header, settings)
    try:
        if journal.getCurrentTerm() < order.term:
            _append(journal, order, member.address)
        if journal.fault:
            raise OSError(journal.fault)
    finally:
        journal._destroy()
    write_member(
        directory / MEMBER,
        MemberFile(member.address, (member.address,), joining=False, lineage=order.lineage),
    )
    path.unlink()
    sync_path(directory)


def _append(journal: FileJournal, order: Order, address: str) -> None:
    """Append the recovery's entries in one batch, so that a crash leaves all or none of them.

    The entries are committed immediately because there is no other voter.
    """
    commands = [encode_members(frozenset({address}))]
    commands += [stamped(unstamped(data), order.at_ms) for data in order.commands]
    for command in commands:
        journal.add(command, journal.last_index + 1, order.term)
    journal.setRaftCommitIndex(journal.last_index)
    journal.setCurrentTerm(order.term, address)


def make_member(
    directory: Path, address: str, index: int, term: int, state: Sequence[bytes], order: Order
) -> None:
    """Create the directory for a cluster's only voter and apply the recovery instructions.

    The chunks in `state` become the snapshot at (index, term). May raise OSError.
    """
    directory.mkdir(mode=0o700)
    write_snapshot(directory / SNAPSHOT, SnapshotHeader(index, term, (address,)), iter(state))
    write_member(
        directory / MEMBER, MemberFile(address, (address,), joining=False, lineage=order.lineage)
    )
    write_atomically(directory / ORDER, msgspec.msgpack.encode(order))
    apply_recovery_order(directory, RaftSettings())


def _copy(directory: Path, copy: Path) -> None:
    """Copy the directory durably. The destination `copy` appears only once it is complete."""
    partial_copy = copy.with_name(copy.name + ".partial")
    shutil.rmtree(partial_copy, ignore_errors=True)
    try:
        shutil.copytree(directory, partial_copy, ignore=shutil.ignore_patterns("lock"))
        for path in _files_under(partial_copy):
            sync_path(path)
        os.rename(partial_copy, copy)
        sync_path(copy.parent)
    except OSError:
        shutil.rmtree(partial_copy, ignore_errors=True)
        raise


def _files_under(directory: Path) -> Iterator[Path]:
    """Yield all files and directories, innermost first."""
    for root, _, names in os.walk(directory, topdown=False):
        yield from (Path(root) / name for name in names)
        yield Path(root)
