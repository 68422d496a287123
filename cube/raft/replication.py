"""The leader and follower sides of AppendEntries and InstallSnapshot.

In PySyncObj, a follower truncates acknowledged entries whenever a message overlaps them. The leader
causes such overlaps, because an acknowledgement moves the next index back. In this module, a
follower skips entries it already has, truncates only when terms conflict, and acknowledges only the
entries it has compared. A successful acknowledgement never moves the next index back.
Acknowledgements carry their term, so that stale acknowledgements can be ignored.

One encoded message serves all receivers that need the same entries. New entries and
acknowledgements are sent once per loop iteration. Acknowledgements are sent only after the journal
is synced.
"""

from __future__ import annotations

import logging
from collections.abc import Callable
from typing import NoReturn

from cube.model.errors import BadPacket
from cube.raft.commands import KIND_MEMBERS, decode_members, kind_of
from cube.raft.library import Entry, Message, Peer, monotonic
from cube.raft.member import Member
from cube.raft.settings import APPEND_BATCH_BYTES_MAX
from cube.raft.storage.snapshots import SnapshotStore
from cube.raft.transport import wire

logger = logging.getLogger(__name__)

# Maximum entries per message, because a follower processes a message in one go.
APPEND_BATCH_ENTRIES_MAX = 5_000
# Maximum bytes queued for a peer's socket before the leader pauses sending.
SEND_WINDOW_BYTES = 4 << 20

_Frames = dict[int, tuple[bytes, int]]  # maps a next index to (encoded message, entry count)


class EntriesLost(AssertionError):
    """Raised when the leader lacks entries that this member has committed.

    Raft rules this out unless disks lose data and a majority of voters restarts with an older
    state.
    """


class Replication:
    """The component that keeps the followers' logs identical to the leader's."""

    def __init__(
        self, member: Member, snapshots: SnapshotStore, install_snapshot: Callable[[], None]
    ) -> None:
        """Set up replication. `install_snapshot` is called when a complete snapshot has arrived."""
        self._member = member
        self._journal = member.journal
        self._transport = member.transport
        self._snapshots = snapshots
        self._install_snapshot = install_snapshot
        # the commit index last received from the leader; only set on followers
        self.leader_commit_index = 0
        self._acks: dict[Peer, Message] = {}
        self._is_held = False
        self._is_send_pending = False

    # --- the follower's side

    def on_append_entries(self, peer: Peer, message: Message) -> None:
        member = self._member
        term = message["term"]
        if term < member.term:
            self._transport.send(peer, {"type": "term_hint", "term": member.term})
            return
        if term == member.term and member.is_leader:
            logger.error("raft_two_leaders term=%d other=%s", term, peer.id)
            return
        member.become_follower(term, peer)
        self.leader_commit_index = message["commit_index"]
        if "serialized" in message:
            self._on_snapshot_chunk(peer, message["serialized"])
        else:
            self._on_entries(peer, message)

    def _on_entries(self, peer: Peer, message: Message) -> None:
        journal = self._journal
        committed = self._member.commit_index
        previous, previous_term = message["prevLogIdx"], message["prevLogTerm"]
        entries: list[Entry] = message["entries"]
        verified = previous + len(entries)
        if previous > journal.last_index:
            self._ack(peer, journal.last_index + 1, success=False, reset=True)
            return
        if previous < journal.first_index:
            # Compacted entries were committed, so they match the leader's entries.
            compacted = entries[: journal.first_index - previous]
            if compacted and compacted[-1][1] == journal.first_index:
                previous_term = compacted[-1][2]
            else:
                previous_term = journal.term_at(journal.first_index)
            entries = entries[len(compacted) :]
            previous = journal.first_index
        if journal.term_at(previous) != previous_term:
            if previous <= committed:
                self._reject_contradiction(peer)
            self._ack(peer, self._first_of_term_at(previous), success=False, reset=True)
            return
        self.store(previous + 1, entries, peer)
        self._ack(peer, verified + 1, success=True, reset=False)
        commit_index = min(message["commit_index"], verified)
        if commit_index > committed:
            self._member.commit_to(commit_index)

    def _first_of_term_at(self, index: int) -> int:
        """Return the index at which the leader should retry in order to skip the conflicting term."""
        journal = self._journal
        term = journal.term_at(index)
        lowest_index = max(self._member.commit_index, journal.first_index) + 1
        while index > lowest_index and journal.term_at(index - 1) == term:
            index -= 1
        return index

    def store(self, index: int, entries: list[Entry], sender: Peer) -> None:
        """Append the entries that the journal lacks. The first of `entries` belongs at `index`."""
        journal = self._journal
        member = self._member
        skip = 0
        while skip < len(entries) and index + skip <= journal.last_index:
            if journal.term_at(index + skip) != entries[skip][2]:
                self._truncate_from(index + skip, sender)
                break
            skip += 1
        configuration = member.configuration
        for command, entry_index, term in entries[skip:]:
            journal.add(command, entry_index, term)
            if kind_of(command) == KIND_MEMBERS:
                configuration = configuration.appended(entry_index, decode_members(command))
        if configuration is not member.configuration:
            member.set_configuration(configuration)

    def _truncate_from(self, index: int, sender: Peer) -> None:
        member = self._member
        if index <= member.commit_index:
            self._reject_contradiction(sender)
        logger.info("raft_conflict from=%d last=%d", index, self._journal.last_index)
        self._journal.truncate_from(index)
        if member.configuration.last_index >= index:
            member.set_configuration(member.configuration.cut_from(index))

    def _reject_contradiction(self, sender: Peer) -> NoReturn:
        """Raise an error for a message that contradicts a committed entry, which Raft forbids."""
        if sender in self._member.peers:
            raise EntriesLost("the leader's log conflicts with committed entries")
        raise BadPacket("the sender is not a voter, and its log conflicts with a committed entry")

    def _ack(self, peer: Peer, next_index: int, *, success: bool, reset: bool) -> None:
        """Queue an acknowledgement for flush_acks().

        A positive acknowledgement also covers all earlier positive acknowledgements. Of several
        rejections, the one that reaches furthest back is kept. The messages after a conflict are
        rejected only because they leave a gap, and their index would lead to the same conflict.
        """
        term = self._member.term
        queued_ack = self._acks.get(peer)
        if queued_ack is not None and queued_ack["term"] == term:
            if success and queued_ack["success"]:
                next_index = max(next_index, queued_ack["next_node_idx"])
            elif reset and queued_ack["reset"]:
                next_index = min(next_index, queued_ack["next_node_idx"])
        self._acks[peer] = {
            "type": "next_node_idx",
            "term": term,
            "next_node_idx": next_index,
            "success": success,
            "reset": reset,
        }

    def flush_acks(self) -> None:
        if self._acks:
            self._journal.sync()  # if the sync fails, the transport stops sending messages
            acks, self._acks = self._acks, {}
            for peer, message in acks.items():
                self._transport.send(peer, message)

    def _on_snapshot_chunk(self, peer: Peer, chunk: list[object]) -> None:
        try:
            index = self._snapshots.receive(peer.id, chunk)
            if index is not None:
                self._install_snapshot()
        except OSError as error:
            self._snapshots.stop_receiving()
            self._journal.fail(error)
            return
        if index is None:
            # Show the leader that this member is alive, so that it sends more chunks.
            self._ack(peer, self._journal.last_index + 1, success=False, reset=False)
        else:
            self._ack(peer, index + 1, success=True, reset=False)

    # --- the leader's side

    def advance_commit(self) -> None:
        """Commit the entries that a majority has on disk, counting the leader itself."""
        member = self._member
        journal = self._journal
        reached = [member.match_index[peer] for peer in member.peers]
        if member.is_voter:
            reached.append(journal.synced_index)
        reached.sort(reverse=True)
        index = min(reached[member.quorum_size - 1], journal.last_index)
        if index > member.commit_index and journal.term_at(index) == member.term:
            member.commit_to(index)

    def on_peer_up(self, peer: Peer) -> None:
        """Send a heartbeat to a newly connected peer if this member is the leader."""
        member = self._member
        self._snapshots.cancel_sending(peer.id)
        if peer in member.newcomers:
            # The prospective voter may have lost its disk, so probe its log again. (An existing
            # voter that loses its disk never returns under its old address.)
            member.match_index[peer] = 0
            member.next_index[peer] = self._journal.last_index + 1
        if member.is_leader and peer in member.match_index:
            self._send_to(peer, {}, is_heartbeat=True)

    def on_ack(self, peer: Peer, message: Message) -> None:
        member = self._member
        last_index = self._journal.last_index
        matched = member.match_index
        following = member.next_index
        if not member.is_leader or message["term"] != member.term or peer not in matched:
            return
        next_index = min(message["next_node_idx"], last_index + 1)
        if message["success"]:
            matched[peer] = max(matched[peer], next_index - 1)
            following[peer] = max(following[peer], next_index)
        elif message["reset"]:
            following[peer] = max(next_index, 1)
        member.answered_at[peer] = monotonic()
        if following[peer] <= last_index:
            self._send_to(peer, {}, is_heartbeat=False)

    def hold(self) -> None:
        """Delay sending until release() is called, so that new entries are sent in one message."""
        self._is_held = True

    def release(self) -> None:
        self._is_held = False
        if self._is_send_pending:
            self._is_send_pending = False
            if self._member.is_leader:
                self.send_entries()

    def send_entries(self) -> None:
        """Send each peer the entries that it lacks, or a heartbeat."""
        if self._is_held:
            self._is_send_pending = True
            return
        member = self._member
        member.heartbeat_due = monotonic() + member.settings.heartbeat_ms / 1000
        frames: _Frames = {}
        for peer in member.peers | member.newcomers:
            if self._transport.is_up(peer):
                self._send_to(peer, frames, is_heartbeat=True)
            else:
                self._snapshots.cancel_sending(peer.id)

    def _send_to(self, peer: Peer, frames: _Frames, *, is_heartbeat: bool) -> None:
        """Send `peer` as many of its missing entries as its socket accepts.

        `frames` caches the messages already encoded in this round.
        """
        journal = self._journal
        transport = self._transport
        following = self._member.next_index
        while True:
            next_index = following[peer]
            if next_index <= journal.first_index:
                self._send_snapshot_to(peer, is_heartbeat=is_heartbeat)
                return
            if next_index not in frames:
                entries = journal.entries_from(
                    next_index, APPEND_BATCH_ENTRIES_MAX, APPEND_BATCH_BYTES_MAX
                )
                frame = wire.encode(
                    self._append_message(
                        prevLogIdx=next_index - 1,
                        prevLogTerm=journal.term_at(next_index - 1),
                        entries=entries,
                    )
                )
                frames[next_index] = (frame, len(entries))
            frame, count = frames[next_index]
            if not transport.send_frame(peer, frame):
                return
            following[peer] = next_index + count
            if following[peer] > journal.last_index:
                return
            if transport.pending_bytes(peer) > SEND_WINDOW_BYTES:
                return

    def _send_snapshot_to(self, peer: Peer, *, is_heartbeat: bool) -> None:
        """Send as much of the snapshot as fits in the peer's send window.

        Each reply from the peer triggers the next part.
        """
        while self._transport.pending_bytes(peer) <= SEND_WINDOW_BYTES:
            try:
                chunk = self._snapshots.next_chunk(peer.id)
            except OSError as error:
                self._journal.fail(error)
                return
            if chunk is None:
                break
            is_heartbeat = False
            if not self._transport.send(peer, self._append_message(serialized=list(chunk))):
                return
            if chunk[2]:
                # Assume that the peer will install and acknowledge the snapshot. A rejection
                # corrects this index.
                self._member.next_index[peer] = self._snapshots.sent_index(peer.id) + 1
                return
        if is_heartbeat:
            self._transport.send(peer, self._append_message(serialized=[]))

    def _append_message(self, **content: object) -> Message:
        term = self._member.term
        commit_index = self._member.commit_index
        return {"type": "append_entries", "term": term, "commit_index": commit_index, **content}
