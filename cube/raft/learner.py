"""Taking the log from any other member, as learners do: no leader sends them entries.

cube.cluster.log_follower asks a voter over HTTP and hands the answers to take(). They contain
committed entries only. So a learner never takes back an entry, except its own uncommitted ones from the
time when it was a voter. It acknowledges nothing, and no quorum counts it.

The answers name the leader, too. A learner keeps a connection to it and forwards proposals over it, as a
follower does.

A voter that hears no leader may do the same: it may have been removed without knowing it. Committed entries
contradict no vote, and no acknowledgement that still counts.
"""

from __future__ import annotations

from cube.model.errors import BadPacket
from cube.ports.log import LogPosition, Taken
from cube.raft.applying import Applier
from cube.raft.election import Election
from cube.raft.feeding import Answer, Entries, Office, Piece
from cube.raft.library import Peer, monotonic
from cube.raft.member import Member
from cube.raft.replication import Replication
from cube.raft.storage.snapshots import SnapshotStore

# A learner forgets the leader when no answer has confirmed it for this long: several are missing then.
HEARD_S = 4.0


class Learner:
    """Brings this member's log up to date without the leader's help."""

    def __init__(
        self,
        member: Member,
        snapshots: SnapshotStore,
        applier: Applier,
        replication: Replication,
        election: Election,
    ) -> None:
        self._member = member
        self._journal = member.journal
        self._transport = member.transport
        self._snapshots = snapshots
        self._applier = applier
        self._replication = replication
        self._election = election
        self._dialled_leader: Peer | None = None  # to forward proposals to it

    def position(self) -> LogPosition:
        """The last entry that is known to be committed."""
        index = self._member.commit_index
        return LogPosition(index, self._journal.term_at(index))

    def take(self, source: str, answer: Answer) -> Taken:
        """See cube.ports.log.Log. Raises BadPacket; OSError when a piece cannot be stored."""
        member, office = self._member, answer.office
        if office.cluster != self._transport.cluster:
            raise BadPacket("it is of another cluster, or of the history before a recovery")
        if member.is_leader or (member.is_voter and self._election.hears_a_leader()):
            return Taken(self.position(), is_current=office.is_current, is_more=False)
        if isinstance(answer, Piece):
            resumed = self._take_piece(source, answer)
            is_more = True
        else:
            self._take_entries(source, answer)
            resumed, is_more = 0, answer.commit_index > member.commit_index
        self._hear_of(office)
        position = self.position()
        if resumed:
            assert isinstance(answer, Piece)
            position = LogPosition(
                position.index, position.term, snapshot=answer.index, offset=resumed
            )
        elif not is_more:
            position = LogPosition(position.index, position.term, str(office))
        return Taken(position, office.is_current, is_more)

    def _take_entries(self, source: str, answer: Entries) -> None:
        journal, committed = self._journal, self._member.commit_index
        index, term = answer.previous_index, answer.previous_term
        if index > journal.last_index:
            return  # it was asked for before a restart
        if index >= journal.first_index and journal.term_at(index) != term:
            if index > committed:
                return
            raise BadPacket(f"entry {index} is committed here in another term: another history")
        known = max(0, committed - index)  # number of entries that are committed here, too
        for _, known_index, known_term in answer.entries[:known]:
            if known_index >= journal.first_index and journal.term_at(known_index) != known_term:
                raise BadPacket(f"entry {known_index} is committed here in another term")
        fresh = answer.entries[known:]
        if not fresh:
            return
        self._member.observe_term(fresh[-1][2])
        self._replication.store(fresh[0][1], fresh, Peer(source))
        self._member.commit_to(fresh[-1][1])

    def _take_piece(self, source: str, piece: Piece) -> int:
        """The offset of the next piece; 0 after the last one, or to start over."""
        snapshots = self._snapshots
        try:
            index = snapshots.receive(source, [piece.data, piece.offset, piece.is_last])
            if index is None and piece.is_last:
                raise BadPacket("a snapshot did not arrive whole")
            if index is None:
                return snapshots.received_bytes(source)
            if snapshots.header is not None:
                self._member.observe_term(snapshots.header.term)
            self._applier.install_snapshot()
        except OSError as error:
            snapshots.stop_receiving()
            self._journal.fail(error)
        return 0

    def _hear_of(self, office: Office) -> None:
        """A learner believes what others say of the leader; a voter has to hear it itself."""
        member = self._member
        member.observe_term(office.term)
        # The answer is out of date, unless this member campaigned once and is ahead of all others.
        if member.is_voter or (office.term < member.term and not office.is_current):
            return
        is_told = office.leader not in ("", member.address)
        leader = Peer(office.leader) if is_told else None
        member.set_leader(leader, is_heard=is_told and office.is_current)

    def step(self) -> None:
        """Connects a learner to the leader, and forgets one that nobody confirms."""
        member, transport = self._member, self._transport
        if not member.is_voter and monotonic() - member.heard_at > HEARD_S:
            member.set_leader(None)
        wanted = None if member.is_voter else member.leader
        # Old entries of the log may have dropped the connection: those from before the leader was a voter.
        if wanted == self._dialled_leader and (wanted is None or transport.dials(wanted)):
            return
        previous, self._dialled_leader = self._dialled_leader, wanted
        is_peer = member.is_voter and previous in member.peers
        if previous is not None and previous != wanted and not is_peer:
            transport.part(previous)
        if wanted is not None:
            transport.add(wanted)
