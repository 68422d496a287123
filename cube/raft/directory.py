"""Open a Raft member's directory, which holds `member`, `journal/`, `snapshot` and `lock`."""

import fcntl
import os
from pathlib import Path

import msgspec

from cube.host.file_disk import sync_directory, write_atomically
from cube.model.errors import BadConfig, BadPacket, ConfigError, Unavailable
from cube.raft.commands import KIND_MEMBERS, decode_members, kind_of
from cube.raft.configuration import Configuration
from cube.raft.settings import RaftSettings
from cube.raft.storage.journal import FileJournal
from cube.raft.storage.snapshots import SnapshotHeader

MEMBER = "member"
JOURNAL = "journal"
SNAPSHOT = "snapshot"


class MemberFile(msgspec.Struct, frozen=True):
    """The JSON file `member`, which records how this member was created.

    `founders` is the initial set of voters, and applies only until the log itself lists the voters.
    A joining member is not in its own `founders`, so it cannot elect itself. `lineage` changes when
    the cluster is recovered or restored, and members of different lineages ignore each other.
    """

    address: str
    founders: tuple[str, ...]
    joining: bool
    lineage: str = ""
    version: int = 1


def lock(directory: Path) -> int:
    """Lock the directory until the returned descriptor is closed.

    Raise Unavailable if another process holds the lock, and OSError for other failures.
    """
    fd = os.open(directory / "lock", os.O_RDWR | os.O_CREAT | os.O_CLOEXEC, 0o600)
    try:
        fcntl.flock(fd, fcntl.LOCK_EX | fcntl.LOCK_NB)
    except OSError:
        os.close(fd)
        raise Unavailable(f"{directory} is in use by another process") from None
    return fd


def open_journal(path: Path, header: SnapshotHeader | None, settings: RaftSettings) -> FileJournal:
    """Open the journal that continues from the snapshot.

    Raise BadPacket if there is a gap between the snapshot and the journal.
    """
    journal = FileJournal(path, fsync=settings.fsync, segment_bytes=settings.segment_bytes)
    if settings.fsync:
        # A killed process may have renamed the snapshot or the member file without syncing their
        # directory. The journal must not drop entries until that snapshot is durable.
        sync_directory(path.parent)
    continue_snapshot(journal, header, path)
    if header is not None:
        # Earlier entries may come from a release whose log a new member could no longer apply.
        journal.trim_to(header.index)
    return journal


def continue_snapshot(journal: FileJournal, header: SnapshotHeader | None, path: Path) -> None:
    """Align the journal with the snapshot, if any. Raise BadPacket if entries are missing."""
    if header is not None:
        align_journal(journal, header)
        journal.setRaftCommitIndex(max(journal.getRaftCommitIndex(), header.index))
    elif journal.first_index != 1:
        raise BadPacket(f"{path} depends on a snapshot that is missing")


def align_journal(journal: FileJournal, header: SnapshotHeader) -> None:
    """Make the journal continue where the snapshot ends.

    Later entries are kept if they are consistent with the snapshot. Raise BadPacket if there is a
    gap between the snapshot and the journal, since the entries in the gap are lost.
    """
    if journal.first_index > header.index:
        raise BadPacket(
            f"the journal starts at {journal.first_index}, but its snapshot ends at {header.index}"
        )
    is_continued = (
        header.index <= journal.last_index and journal.term_at(header.index) == header.term
    )
    if not is_continued:
        journal.reset(header.index, header.term)


def open_configuration(
    journal: FileJournal, header: SnapshotHeader | None, founders: frozenset[str]
) -> Configuration:
    """Rebuild the voter history from the snapshot and journal, falling back to `founders`."""
    configuration = Configuration(frozenset(header.voters) if header is not None else founders)
    covered = header.index if header is not None else 0
    for command, index, _ in journal.entries():
        if index > covered and kind_of(command) == KIND_MEMBERS:
            configuration = configuration.appended(index, decode_members(command))
    return configuration


def read_member(path: Path) -> MemberFile:
    """Read the member file. Raise BadPacket if it is corrupt, and OSError on I/O errors."""
    try:
        return msgspec.json.decode(path.read_bytes(), type=MemberFile)
    except msgspec.MsgspecError as error:
        raise BadPacket(f"{path} cannot be read: {error}") from None


def write_member(path: Path, member: MemberFile) -> None:
    """Write the member file durably, or raise OSError."""
    write_atomically(path, msgspec.json.encode(member))


def open_member(
    path: Path, address: str, members: tuple[str, ...], *, joining: bool, lineage: str
) -> MemberFile:
    """Read the member file, or create it from the arguments if it does not exist."""
    if not path.exists():
        founders = set(members) - {address} if joining else {*members, address}
        member = MemberFile(address, tuple(sorted(founders)), joining, lineage)
        write_member(path, member)
        return member
    member = read_member(path)
    if member.address != address:
        problem = f"this data directory belongs to Raft address {member.address}"
        raise BadConfig([ConfigError("bind.raft", problem, f"start it with {member.address}")])
    return member
