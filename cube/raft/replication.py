"""Connect PySyncObj's replication to the transport and to the snapshot file.

The library chooses what to send to each follower. This module tells it when to send and when to
pause, and stores the snapshots that arrive, because the library would unpickle them.
"""

import logging
from collections.abc import Callable

from cube.model.errors import BadPacket
from cube.raft.library import IS_SERIALIZING, Message, Peer
from cube.raft.member import Member
from cube.raft.safeguards import Safeguards
from cube.raft.storage.snapshots import SnapshotStore

logger = logging.getLogger(__name__)

# Maximum bytes queued for a peer's socket before the leader pauses sending.
SEND_WINDOW_BYTES = 4 << 20


class EntriesLost(AssertionError):
    """Raised when the leader lacks entries that this member has committed.

    Raft rules this out unless disks lose data and a majority of voters restarts with an older
    state.
    """


class Replication:
    """A handler for AppendEntries and its replies. The camelCase methods are PySyncObj's serializer."""

    def __init__(
        self,
        member: Member,
        safeguards: Safeguards,
        snapshots: SnapshotStore,
        install_snapshot: Callable[[], None],
    ) -> None:
        """Set up replication. `install_snapshot` is called when a complete snapshot has arrived."""
        self._member = member
        self._journal = member.journal
        self._transport = member.transport
        self._safeguards = safeguards
        self._snapshots = snapshots
        self._install_snapshot = install_snapshot
        # the commit index last received from the leader; only set on followers
        self.leader_commit_index = 0
        self._paused: set[Peer] = set()  # the peers that the library believes to be disconnected

    # -- called by PySyncObj -----------------------------------------------------------------------

    def send(self, peer: Peer, message: Message) -> None:
        if message["type"] == "next_node_idx":
            index, success, reset = message["next_node_idx"], message["success"], message["reset"]
            self._safeguards.acknowledge(peer, index, success=success, reset=reset)
            return
        is_sent = self._transport.send(peer, message)
        if message["type"] != "append_entries":
            return
        # The library would start the snapshot again if it were paused after the last chunk.
        *_, is_last_chunk = message.get("serialized") or (False,)
        if not is_sent or not (is_last_chunk or self._has_room(peer)):
            self._paused.add(peer)
            self._member.set_connected(peer, is_connected=False)

    def checkSerializing(self) -> tuple[int, None]:  # noqa: N802
        """Keep the library from making snapshots of its own. See Compaction."""
        return IS_SERIALIZING, None

    def getTransmissionData(self, peer: Peer) -> tuple[bytes, int, bool] | None:  # noqa: N802
        try:
            return self._snapshots.next_chunk(peer.id)
        except OSError as error:
            self._journal.fail(error)  # the transport now sends nothing
            return None

    def cancelTransmisstion(self, peer: Peer) -> None:  # noqa: N802
        if not self._transport.is_up(peer):  # otherwise, it is only paused
            self._snapshots.cancel_sending(peer.id)

    # -- the leader's side -------------------------------------------------------------------------

    def _has_room(self, peer: Peer) -> bool:
        transport = self._transport
        return transport.is_up(peer) and transport.pending_bytes(peer) <= SEND_WINDOW_BYTES

    def resume_peers(self) -> None:
        """Let the library send to the peers whose sockets accept data again."""
        member = self._member
        # The library does not campaign while all of its peers are disconnected.
        for peer in [peer for peer in self._paused if not member.is_leader or self._has_room(peer)]:
            self._paused.remove(peer)
            member.set_connected(peer, is_connected=peer in member.match_index)

    def on_peer_up(self, peer: Peer) -> None:
        """Send a heartbeat to a newly connected peer if this member is the leader."""
        member = self._member
        self._snapshots.cancel_sending(peer.id)
        if peer in member.newcomers:
            # The prospective voter may have lost its disk, so probe its log again. (An existing
            # voter that loses its disk never returns under its old address.)
            member.reset_progress(peer)
        if peer in member.match_index:
            member.send_soon()

    def on_ack(self, peer: Peer, message: Message) -> None:
        """Deliver an acknowledgement, and send more if the peer is still behind."""
        member = self._member
        last_index = self._journal.last_index
        if member.is_leader and peer in member.match_index:
            # Every log begins with the same entry, and no follower's goes beyond the leader's.
            message["next_node_idx"] = max(2, min(message["next_node_idx"], last_index + 1))
            self._safeguards.on_ack(peer, message)
            if member.next_index[peer] <= last_index:
                member.send_soon()

    # -- the follower's side -----------------------------------------------------------------------

    def on_append_entries(self, peer: Peer, message: Message) -> None:
        member = self._member
        term = message["term"]
        if term < member.term:
            self._transport.send(peer, {"type": "term_hint", "term": member.term})
            return
        if term == member.term and member.is_leader:
            logger.error("raft_two_leaders term=%d other=%s", term, peer.id)
            return
        self.leader_commit_index = message["commit_index"]
        if "serialized" in message:
            self._safeguards.on_heartbeat(peer, message, matched_index=0)
            self._on_snapshot_chunk(peer, message["serialized"])
        else:
            self._check_committed_entries(peer, message)
            self._safeguards.on_entries(peer, message)

    def _check_committed_entries(self, sender: Peer, message: Message) -> None:
        """Raise an error if the message contradicts a committed entry, which Raft forbids."""
        previous = (b"", message["prevLogIdx"], message["prevLogTerm"])
        for _, index, term in (previous, *message["entries"]):
            if index > self._member.commit_index:
                return
            if self._journal.has(index, term):
                continue
            if sender in self._member.peers:
                raise EntriesLost("the leader's log conflicts with committed entries")
            raise BadPacket(
                "the sender is not a voter, and its log conflicts with a committed entry"
            )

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
            self._safeguards.acknowledge(peer, self._journal.last_index + 1, success=False)
        else:
            self._safeguards.acknowledge(peer, index + 1, success=True)
