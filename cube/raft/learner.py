"""Fetch the log from another member.

Learners must fetch the log, because the leader does not send it to them. cube.cluster.log_follower
polls a voter over HTTP and passes the responses to take(). The responses contain only committed
entries, so a learner never discards an entry, except for uncommitted entries from its time as a
voter. A learner sends no acknowledgements and does not count towards a quorum.

The responses also name the leader. A learner connects to the leader and forwards proposals to it,
like a follower.

A voter that has lost contact with the leader may fetch the log too, since it may have been removed
without being notified. This is safe because committed entries cannot contradict the voter's votes
or any of its acknowledgements that are still valid.
"""

from cube.model.errors import BadPacket
from cube.ports.log import LogPosition, Taken
from cube.raft.applying import Applier
from cube.raft.election import Election
from cube.raft.feeding import Answer, Entries, Office, Piece
from cube.raft.library import Peer, monotonic
from cube.raft.member import Member
from cube.raft.storage.snapshots import SnapshotStore

# A learner forgets the leader if no response has confirmed the leader for this long. The timeout
# allows for several missed responses.
LEADER_CONFIRMATION_TIMEOUT_S = 4.0


class Learner:
    """The component that updates this member's log without the leader's help."""

    def __init__(
        self,
        *,
        member: Member,
        snapshots: SnapshotStore,
        applier: Applier,
        election: Election,
    ) -> None:
        self._member = member
        self._journal = member.journal
        self._transport = member.transport
        self._snapshots = snapshots
        self._applier = applier
        self._election = election
        self._dialled_leader: Peer | None = None  # the leader that proposals are forwarded to
        self._stretch = 1  # see Log.take

    @property
    def confirmation_timeout_s(self) -> float:
        return self._stretch * LEADER_CONFIRMATION_TIMEOUT_S

    def position(self) -> LogPosition:
        """Return the position of the last entry known to be committed."""
        index = self._member.commit_index
        return LogPosition(index, self._journal.term_at(index))

    def take(self, source: str, answer: Answer, stretch: int = 1) -> Taken:
        """Store the entries or snapshot piece fetched from another member. See Log.take.

        Raise BadPacket for an invalid response, and OSError if a snapshot piece cannot be stored.
        """
        member = self._member
        office = answer.office
        if office.cluster != self._transport.cluster:
            raise BadPacket("the response is from another cluster, or from before a recovery")
        if member.is_leader or (member.is_voter and self._election.has_leader_contact()):
            return Taken(self.position(), is_current=office.is_current, is_more=False)
        if isinstance(answer, Piece):
            resumed = self._take_piece(source, answer)
            is_more = True
        else:
            self._take_entries(answer)
            resumed = 0
            is_more = answer.commit_index > member.commit_index
        self._observe_leadership(office)
        self._stretch = stretch
        position = self.position()
        if resumed:
            assert isinstance(answer, Piece)
            position = LogPosition(
                position.index, position.term, snapshot=answer.index, offset=resumed
            )
        elif not is_more:
            position = LogPosition(position.index, position.term, str(office))
        return Taken(position, office.is_current, is_more)

    def _take_entries(self, answer: Entries) -> None:
        journal = self._journal
        committed = self._member.commit_index
        index = answer.previous_index
        term = answer.previous_term
        if index > journal.last_index:
            # The entries were requested before a restart, so they do not continue from the end of
            # this journal.
            return
        if index >= journal.first_index and journal.term_at(index) != term:
            if index > committed:
                return
            raise BadPacket(
                f"entry {index} is committed here with a different term; the logs have diverged"
            )
        # number of received entries that are already committed locally
        known = max(0, committed - index)
        for _, known_index, known_term in answer.entries[:known]:
            if known_index >= journal.first_index and journal.term_at(known_index) != known_term:
                raise BadPacket(f"entry {known_index} is committed here with a different term")
        fresh = answer.entries[known:]
        if not fresh:
            return
        self._member.observe_term(fresh[-1][2])
        missing = [entry for entry in fresh if not journal.has(*entry[1:])]
        if missing:
            first_index = missing[0][1]
            if first_index <= journal.last_index:
                journal.truncate_from(first_index)
            for entry in missing:
                journal.add(*entry)
            self._member.read_voters_from(first_index)
        self._member.commit_to(fresh[-1][1])

    def _take_piece(self, source: str, piece: Piece) -> int:
        """Store a snapshot chunk and return the offset to request next.

        Return 0 if the snapshot is complete or the transfer must start over.
        """
        snapshots = self._snapshots
        try:
            index = snapshots.receive(source, [piece.data, piece.offset, piece.is_last])
            if index is None and piece.is_last:
                raise BadPacket("received an incomplete snapshot")
            if index is None:
                return snapshots.received_bytes(source)
            if snapshots.header is not None:
                self._member.observe_term(snapshots.header.term)
            self._applier.install_snapshot()
        except OSError as error:
            snapshots.stop_receiving()
            self._journal.fail(error)
        return 0

    def _observe_leadership(self, office: Office) -> None:
        """Adopt the reported term and, if this member is a learner, the reported leader.

        A voter must hear from the leader directly.
        """
        member = self._member
        member.observe_term(office.term)
        # A lower term means a stale response, unless this member's term is ahead of the cluster's
        # because it once campaigned.
        if member.is_voter or (office.term < member.term and not office.is_current):
            return
        has_leader = office.leader not in ("", member.address)
        leader = Peer(office.leader) if has_leader else None
        member.set_leader(leader, is_in_contact=has_leader and office.is_current)

    def step(self, needed_leader: Peer | None) -> None:
        """Maintain a learner's connection to the leader.

        Forget the leader if no recent response has confirmed that it still leads. In a large
        cluster, connect only when a command has needed it. If hundreds of learners dialled a new
        leader at once, their handshakes would time out and start again.
        """
        member = self._member
        transport = self._transport
        if not member.is_voter and monotonic() - member.heard_at > self.confirmation_timeout_s:
            member.set_leader(None)
        is_needed = self._stretch == 1 or member.leader in (needed_leader, self._dialled_leader)
        wanted = member.leader if is_needed and not member.is_voter else None
        # The connection to the leader may have been dropped while applying old entries that predate
        # the leader's addition as a voter.
        if wanted == self._dialled_leader and (wanted is None or transport.dials(wanted)):
            return
        previous, self._dialled_leader = self._dialled_leader, wanted
        is_peer = member.is_voter and previous in member.peers
        if previous is not None and previous != wanted and not is_peer:
            transport.part(previous)
        if wanted is not None:
            transport.add(wanted)
