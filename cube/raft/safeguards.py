"""The rules that keep the faults in PySyncObj's replication from losing data.

Each rule changes or delays what the library receives or sends. None of them replicates an entry.
A rule's docstring names the test in tests/raft/test_raft_library_bugs.py that shows its fault on
the plain library, and the simulation fails without it (tests/raft/simulation/planted.py).
"""

from cube.raft.library import Message, Peer
from cube.raft.member import Member


class Safeguards:
    """The filter between PySyncObj and the other members."""

    def __init__(self, member: Member) -> None:
        self._member = member
        self._journal = member.journal
        self._acks: dict[Peer, Message] = {}  # only the newest for each peer matters
        self._votes: set[tuple[int, Peer]] = set()  # (term, voter) of each counted vote

    # -- the follower's side -----------------------------------------------------------------------

    def on_entries(self, peer: Peer, message: Message) -> None:
        """Deliver entries, but never an empty message that would truncate the log.

        See test_heartbeat_for_an_earlier_index_does_not_truncate_the_log.
        """
        message = self._without_known_entries(message)
        previous = message["prevLogIdx"]
        is_match = self._journal.has(previous, message["prevLogTerm"])
        if is_match and not message["entries"] and previous < self._journal.last_index:
            self.on_heartbeat(peer, message, matched_index=previous)
            self.acknowledge(peer, previous + 1, success=True)
            return
        self._member.deliver(peer, message)
        if is_match and message["entries"]:
            self._member.read_voters_from(previous + 1)

    def _without_known_entries(self, message: Message) -> Message:
        """Remove the entries that the journal has, because the library truncates at any overlap.

        See test_duplicate_append_message_does_not_truncate_the_log.
        """
        entries = message["entries"]
        known = 0
        while known < len(entries) and self._journal.has(*entries[known][1:]):
            known += 1
        if not known:
            return message
        _, index, term = entries[known - 1]
        return message | {"prevLogIdx": index, "prevLogTerm": term, "entries": entries[known:]}

    def on_heartbeat(self, peer: Peer, message: Message, *, matched_index: int) -> None:
        """Deliver a leader's term, and commit only entries that are known to match its log.

        See test_snapshot_chunk_commits_no_entry_that_was_not_compared.
        """
        index = min(message["commit_index"], matched_index)
        heartbeat = {"type": "append_entries", "term": message["term"], "commit_index": index}
        self._member.deliver(peer, heartbeat)

    def acknowledge(self, peer: Peer, index: int, *, success: bool, reset: bool = False) -> None:
        """Queue an acknowledgement. Make a rejection ask for all entries that may not match.

        The library goes back by one entry, and its next rejection undoes that.
        See test_every_rejection_asks_for_entries_from_before_the_conflict.
        """
        member = self._member
        if reset and self._journal[-1][2] != member.term:
            index = member.commit_index + 1
        self._acks[peer] = {
            "type": "next_node_idx",
            "term": member.term,
            "next_node_idx": index,
            "success": success,
            "reset": reset,
        }

    def flush_acks(self) -> None:
        """Send the acknowledgements once their entries are on disk.

        See test_follower_acknowledges_entries_only_after_syncing_them.
        """
        if self._acks:
            self._journal.sync()  # if the sync fails, the transport stops sending messages
            acks, self._acks = self._acks, {}
            for peer, message in acks.items():
                self._member.transport.send(peer, message)

    # -- the candidate's and the leader's side -----------------------------------------------------

    def on_vote(self, peer: Peer, message: Message) -> None:
        """Deliver one vote from each voter, because the library counts messages.

        See test_repeated_vote_is_counted_once.
        """
        term = self._member.term
        if message["term"] == term and (term, peer) not in self._votes:
            self._votes = {vote for vote in self._votes if vote[0] == term} | {(term, peer)}
            self._member.deliver(peer, message)

    def on_ack(self, peer: Peer, message: Message) -> None:
        """Deliver an acknowledgement from this term, and keep it from repeating entries in flight.

        See test_acknowledgement_from_an_older_term_is_ignored and
        test_acknowledgement_never_decreases_the_next_index.
        """
        next_index = self._member.next_index
        if message["term"] == self._member.term:
            before = next_index[peer]
            self._member.deliver(peer, message)
            if message["success"]:
                next_index[peer] = max(before, next_index[peer])

    def on_commit(self, index: int) -> None:
        """Sync before a leader commits, because the library always counts the leader's own copy.

        See test_leader_commits_an_entry_only_after_syncing_it.
        """
        member = self._member
        if member.is_leader and index > self._journal.synced_index:
            self._journal.sync()
            if self._journal.fault:
                index = member.commit_index
        member.commit_to(index)
