"""Connect PySyncObj to the state machine, and compact the journal.

An exception from the state machine ends the process. It is a bug, and the members would diverge if
this one continued.

A received snapshot is loaded on a separate thread. Meanwhile this member stores and acknowledges
later entries, and applies them once the snapshot is loaded.
"""

import logging
import threading
import zlib
from collections.abc import Callable
from typing import BinaryIO

from cube.ports.log import Committed, Replica
from cube.raft.commands import KIND_DATA, kind_of, split
from cube.raft.configuration import Configuration
from cube.raft.directory import align_journal
from cube.raft.member import Member
from cube.raft.storage.snapshots import SnapshotHeader, SnapshotStore

logger = logging.getLogger(__name__)

# The journal is compacted when it reaches this size, even if it has few entries.
JOURNAL_BYTES_MAX = 64 << 20
# Size limit for the entries that are kept in the journal after a snapshot covers them.
TAIL_BYTES_MAX = 4 << 20


class Applier:
    """The component that passes entries and snapshots to the state machine."""

    def __init__(
        self,
        member: Member,
        snapshots: SnapshotStore,
        replica: Replica,
        on_voters_committed: Callable[[], None],
    ) -> None:
        self._member = member
        self._journal = member.journal
        self._snapshots = snapshots
        self._replica = replica
        self._on_voters_committed = on_voters_committed
        self._reported_index = 0  # the voters have been reported up to this index
        self._loader: threading.Thread | None = None
        self._loading_index = 0  # index of the snapshot being loaded
        self._is_loaded = False  # set by the loader thread when it finishes
        self._load_error: Exception | None = None

    def recover(self, data: bytes | None) -> None:
        """Load the snapshot, if there is one, and apply the entries known to be committed."""
        if data is not None:
            index = self._snapshots.index
            self._replica.load(data, index)
            self._member.applied_index = self._reported_index = index
        while self._member.applied_index < self._member.commit_index:
            self._member.run_turn(0.0, 0.0, may_campaign=False)
            self.step()

    def apply(self, command: bytes) -> Committed:
        """Apply the next entry. PySyncObj calls this, and passes the result to the entry's caller."""
        member = self._member
        index = member.applied_index + 1
        term = self._journal.term_at(index)
        member.send_soon()  # followers wait for the new commit index
        if kind_of(command) != KIND_DATA:
            return Committed(index, term, None)
        return Committed(index, term, self._replica.apply(index, term, *split(command)))

    def step(self) -> None:
        """Adopt a snapshot that has been loaded, and report the voters if they have changed."""
        member = self._member
        if member.is_loading and self._is_loaded:
            self.end_loading()
            self._on_voters_committed()
        elif self._reported_index < member.configuration.last_index <= member.applied_index:
            self._on_voters_committed()
        self._reported_index = member.applied_index

    # -- snapshots received from other members -----------------------------------------------------

    def install_snapshot(self) -> None:
        """Adopt the received snapshot if it is ahead of this member, and start loading it.

        If OSError is raised, nothing has changed.
        """
        member = self._member
        header = self._snapshots.header
        if header is None or header.index <= member.commit_index:
            return
        # wait for any older snapshot to load; only one thread may use the replica
        self.end_loading()
        data = self._snapshots.open_data()
        logger.info("raft_snapshot_installed index=%d term=%d", header.index, header.term)
        align_journal(self._journal, header)
        kept = member.configuration.cut_from(self._journal.last_index + 1).rebased(header.index)
        member.set_configuration(Configuration(frozenset(header.voters), kept.changes))
        member.skip_to(header.index)
        self._start_loading(data, header.index)

    def _start_loading(self, file: BinaryIO, index: int) -> None:
        def load() -> None:
            try:
                with file:
                    self._replica.load(file.read(), index)
            except Exception as error:  # noqa: BLE001 - re-raised on the Raft thread
                self._load_error = error
            self._is_loaded = True
            self._member.wake()

        self._loading_index = index
        self._is_loaded = False
        self._member.is_loading = True
        self._loader = threading.Thread(target=load, name="cube-raft-load", daemon=True)
        self._loader.start()

    def end_loading(self) -> None:
        """Wait for the loader thread, if there is one, and re-raise its exception."""
        if self._loader is not None:
            self._loader.join()
            if self._load_error is not None:
                raise self._load_error  # raised on every call, so that no more entries are applied
            self._loader = None
            self._member.is_loading = False
            self._member.applied_index = self._loading_index


class Compaction:
    """The component that periodically writes a snapshot and trims the journal.

    The last few entries that the snapshot covers are kept in the journal.
    """

    def __init__(self, member: Member, snapshots: SnapshotStore, replica: Replica) -> None:
        self._member = member
        self._journal = member.journal
        self._snapshots = snapshots
        self._replica = replica
        every = member.settings.snapshot_every
        self._every = every + zlib.crc32(member.address.encode()) % (every // 2)
        self._is_forced = False

    def force(self) -> None:
        self._is_forced = True

    def step(self) -> None:
        snapshots = self._snapshots
        applied_index = self._member.applied_index
        if snapshots.is_encoding:
            try:
                finished = snapshots.finish()
            except OSError as error:
                self._journal.fail(error)
                return
            if finished is not None:
                self._trim_behind(finished.index)
            return
        new_entries = applied_index - snapshots.index
        is_due = new_entries >= self._every or (
            new_entries > 0 and (self._is_forced or self._journal.bytes_on_disk > JOURNAL_BYTES_MAX)
        )
        if is_due and applied_index > self._journal.first_index and snapshots.may_encode:
            self._is_forced = False
            voters = tuple(sorted(self._member.configuration.at(applied_index)))
            header = SnapshotHeader(applied_index, self._journal.term_at(applied_index), voters)
            snapshots.start_encoding(header, self._replica.dump(), self._member.wake)

    def _trim_behind(self, index: int) -> None:
        journal = self._journal
        keep_from = max(journal.first_index, index - self._member.settings.snapshot_tail)
        tail = journal.entries()[keep_from - journal.first_index : index - journal.first_index]
        size = 0
        for command, entry_index, _ in reversed(tail):
            size += len(command)
            if size > TAIL_BYTES_MAX:
                keep_from = entry_index + 1
                break
        journal.trim_to(keep_from)
        self._member.set_configuration(self._member.configuration.rebased(index))
        logger.info("raft_compacted snapshot=%d journal_from=%d", index, keep_from)
