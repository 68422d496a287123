"""Apply committed entries and compact the journal.

PySyncObj applies an entry again if its method or a callback raises an exception. This module
instead advances the index before notifying any caller, and exits the process if the replica raises.
Such an exception is a bug, and the members would diverge if this member continued.

A received snapshot is loaded on a separate thread. Meanwhile this member stores and acknowledges
later entries, and applies them once the snapshot is loaded.
"""

from __future__ import annotations

import logging
import threading
import zlib
from collections import defaultdict
from collections.abc import Callable
from typing import BinaryIO

from cube.ports.log import Committed, Replica
from cube.raft.commands import KIND_DATA, kind_of, split
from cube.raft.configuration import Configuration
from cube.raft.directory import align_journal
from cube.raft.library import Callback, Reason, monotonic
from cube.raft.member import Member
from cube.raft.storage.snapshots import SnapshotHeader, SnapshotStore

logger = logging.getLogger(__name__)

# Limits on the entries applied per loop iteration. Applying a large entry takes 0.1 s, and peers
# elect another leader if this member is silent for too long.
APPLY_BATCH_MAX = 2_000
APPLY_S_MAX = 0.02
# The journal is compacted when it reaches this size, even if it has few entries.
JOURNAL_BYTES_MAX = 64 << 20
# Size limit for the entries that are kept in the journal after a snapshot covers them.
TAIL_BYTES_MAX = 4 << 20


class Applier:
    """The component that applies committed entries in order and notifies their waiting callers."""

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
        # The callers waiting for the entry at each index, with the term that each caller expects
        # the entry to have.
        self._waiting: defaultdict[int, list[tuple[int, Callback]]] = defaultdict(list)
        self._loader: threading.Thread | None = None
        self._loading_index = 0  # index of the snapshot being loaded
        self._is_loaded = False  # set by the loader thread when it finishes
        self._load_error: Exception | None = None

    def recover(self, data: bytes | None) -> None:
        """Load the snapshot, if there is one, and apply the entries known to be committed."""
        if data is not None:
            index = self._snapshots.index
            self._replica.load(data, index)
            self._member.applied_to(index)
        while self._member.applied_index < self._member.commit_index:
            self.apply_committed()

    def wait_for(self, index: int, term: int, settle: Callback) -> None:
        """Call `settle` with the outcome of the entry proposed at `index` in `term`."""
        self._waiting[index].append((term, settle))

    def apply_committed(self) -> bool:
        """Apply a batch of committed entries, and return True if there were any.

        If this member is the leader, it then notifies its followers immediately.
        """
        if self.is_loading and not self._finish_loading():
            return False
        member = self._member
        journal = self._journal
        waiting = self._waiting
        first = member.applied_index + 1
        count = min(member.commit_index + 1 - first, APPLY_BATCH_MAX)
        if count <= 0:
            return False
        position = first - journal.first_index
        deadline = monotonic() + APPLY_S_MAX
        for command, index, term in journal.entries()[position : position + count]:
            result = self._apply(command, index, term)
            member.applied_to(index)
            for wanted_term, settle in waiting.pop(index, ()):
                if wanted_term == term:
                    settle(Committed(index, term, result), Reason.SUCCESS)
                else:
                    settle(None, Reason.DISCARDED)
            if monotonic() > deadline:
                break
        if first <= member.configuration.last_index <= member.applied_index:
            self._on_voters_committed()
        return True

    def _apply(self, command: bytes, index: int, term: int) -> object:
        if kind_of(command) != KIND_DATA:
            return None
        at_ms, data = split(command)
        return self._replica.apply(index, term, at_ms, data)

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
        member.commit_to(header.index)
        for index in [index for index in self._waiting if index <= header.index]:
            for _, settle in self._waiting.pop(index):
                settle(None, Reason.UNKNOWN_OUTCOME)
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
        self._loader = threading.Thread(target=load, name="cube-raft-load", daemon=True)
        self._loader.start()

    @property
    def is_loading(self) -> bool:
        """Return True while a received snapshot is loading and no entries can be applied."""
        return self._loader is not None

    def _finish_loading(self) -> bool:
        """Complete the snapshot load, or return False if the loader is still running."""
        if not self._is_loaded:
            return False
        self.end_loading()
        self._on_voters_committed()
        return True

    def end_loading(self) -> None:
        """Wait for the loader thread, if there is one, and re-raise its exception."""
        if self._loader is not None:
            self._loader.join()
            if self._load_error is not None:
                raise self._load_error  # raised on every call, so that no more entries are applied
            self._loader = None
            self._member.applied_to(self._loading_index)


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
