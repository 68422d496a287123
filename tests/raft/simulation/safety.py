"""Check the five safety properties from figure 3 of the Raft paper, and that commits are durable.

A step changes only one member, so it is enough to compare that member with a record of everything
that any member has ever stored or committed.

The rules for votes, progress and commits from figure 2 are checked too, because breaking them only rarely
breaks a property. Pre-vote makes two candidates in one term rare. A new leader sends old entries
together with its no-op, so one acknowledgement usually covers both.
"""

import zlib
from collections import Counter, defaultdict
from typing import NamedTuple

from cube.raft.commands import KIND_DATA, KIND_MEMBERS, decode_members, kind_of, split
from cube.raft.library import Entry, Message
from cube.raft.node import RaftNode


class Violation(AssertionError):
    """Raised when the simulated cluster breaks a guarantee."""


class Commit(NamedTuple):
    term: int  # the entry's term
    committed_in: int  # the term of the leader that committed it
    checksum: int  # the state machine's checksum after this entry


class _Observed:
    """A member's state after its previous step."""

    def __init__(self, node: RaftNode) -> None:
        self.node = node
        self.entries: list[Entry] = []
        self.leads_term = 0
        self.commit_index = 0
        self.checked_index = 0  # the commits up to this index have been compared with the record
        self.synced_index = 0
        self.next_indexes: dict[str, int] = {}


class Safety:
    """The record of all leaders, entries and commits. `voters` is the last committed membership."""

    def __init__(self, founders: frozenset[str]) -> None:
        self.voters = founders
        self.leaders: dict[int, str] = {}
        self.commits = {1: Commit(0, 0, 0)}
        # maps (index, term) to the entry's command and the term of the entry before it
        self._entries: dict[tuple[int, int], tuple[bytes, int]] = {}
        self._observed: dict[str, _Observed] = {}
        # maps a voter and a term to the candidate that has received its vote
        self._votes: defaultdict[str, dict[int, str]] = defaultdict(dict)
        # by follower and term: the highest index acknowledged, and the rejections not yet acted on
        self._acknowledged: Counter[tuple[str, int]] = Counter()
        self._rejections: Counter[tuple[str, int]] = Counter()

    def record_ack(self, follower: str, ack: Message) -> None:
        """Record an acknowledgement or a rejection that has reached another host."""
        key = (follower, ack["term"])
        self._rejections[key] += ack["reset"]
        if ack["success"]:
            self._acknowledged[key] = max(self._acknowledged[key], ack["next_node_idx"] - 1)

    def record_vote(self, voter: str, term: int, candidate: str) -> None:
        """Record a vote that has reached another host. Raise Violation if it is a second one."""
        first = self._votes[voter].setdefault(term, candidate)
        if first != candidate:
            raise Violation(f"one vote: {voter} votes for {first} and {candidate} in term {term}")

    def check(self, node: RaftNode, checksum: int) -> None:
        """Raise Violation if the member's last step broke a property."""
        member, entries = node.member, node.journal.entries()
        observed = self._observed.get(member.address)
        if observed is None or observed.node is not node:
            observed = self._observed[member.address] = _Observed(node)
            self._check_vote_is_restored(node)
        observed.synced_index = max(node.journal.synced_index, node.snapshots.index)
        # A deposed leader syncs its new term before it changes its role, and that can end a step.
        # A true leader always has an entry of its own term.
        leads_term = member.term if member.is_leader and entries[-1][2] == member.term else 0
        if leads_term:
            self._check_election_safety(member.address, leads_term)
            self._check_leader_completeness(node, leads_term)
            if leads_term != observed.leads_term:
                self._check_majority_has_voted(node)
            elif member.commit_index != observed.commit_index:
                self._check_commit_is_of_own_term(node)
            self._check_progress(node, observed)
        if entries != observed.entries:
            if leads_term and leads_term == observed.leads_term:
                self._check_leader_append_only(node, observed.entries[-1])
            self._check_log_matching(node)
            observed.entries = list(entries)
            observed.checked_index = 0
        if member.commit_index != observed.checked_index:
            self._check_commits(node, observed.checked_index)
            observed.checked_index = member.commit_index
        observed.leads_term, observed.commit_index = leads_term, member.commit_index
        applied = member.applied_index
        if not member.is_loading and checksum != self.commits[applied].checksum:
            raise Violation(f"state machine safety: {member.address} differs at index {applied}")

    def _check_vote_is_restored(self, node: RaftNode) -> None:
        """Check that a restarted member is in a later term than its last vote, or knows that vote."""
        address, journal = node.member.address, node.journal
        if votes := self._votes[address]:
            term, restored = max(votes), (journal.getCurrentTerm(), journal.getVotedForNodeId())
            if restored[0] <= term and restored != (term, votes[term]):
                raise Violation(f"persistent vote: {address} has forgotten its vote in term {term}")

    def _check_majority_has_voted(self, node: RaftNode) -> None:
        address, term = node.member.address, node.member.term
        voters = node.member.configuration.current
        votes = sum(voter == address or self._votes[voter].get(term) == address for voter in voters)
        if 2 * votes <= len(voters):
            raise Violation(f"majority: {address} leads with {votes} of {len(voters)} votes")

    def _check_commit_is_of_own_term(self, node: RaftNode) -> None:
        """Check the entry that a leader has just committed by counting its copies (§5.4.2)."""
        member, index = node.member, node.member.commit_index
        if node.journal.term_at(index) != member.term:
            raise Violation(f"commit rule: {member.address} commits {index} of an earlier term")

    def _check_progress(self, node: RaftNode, observed: _Observed) -> None:
        """Check that a leader believes only this term's replies, and resends only when asked to."""
        member = node.member
        before = observed.next_indexes if observed.leads_term == member.term else {}
        observed.next_indexes = {peer.id: index for peer, index in member.next_index.items()}
        for peer, index in member.next_index.items():
            key = (peer.id, member.term)
            if member.match_index[peer] > self._acknowledged[key]:
                raise Violation(f"progress: {peer.id} has not acknowledged that in this term")
            self._rejections[key] -= index < before.get(peer.id, 0)
            if self._rejections[key] < 0:
                raise Violation(f"progress: {peer.id} is sent entries again without a rejection")

    def _check_election_safety(self, address: str, term: int) -> None:
        first = self.leaders.setdefault(term, address)
        if first != address:
            raise Violation(f"election safety: {first} and {address} both lead term {term}")

    def _check_leader_append_only(self, node: RaftNode, previous_last: Entry) -> None:
        _, index, term = previous_last
        if not _contains(node, index, term):
            raise Violation(f"leader append-only: {node.member.address} removed entry {index}")

    def _check_log_matching(self, node: RaftNode) -> None:
        """Check that an index and a term determine an entry and, by induction, all before it."""
        entries = node.journal.entries()
        previous_term = entries[0][2]
        for command, index, term in entries[1:]:
            content = (command, previous_term)
            if self._entries.setdefault((index, term), content) != content:
                raise Violation(f"log matching: {node.member.address} differs up to entry {index}")
            previous_term = term

    def _check_leader_completeness(self, node: RaftNode, term: int) -> None:
        """Check the last entry committed in an earlier term. Log matching covers the others."""
        index = len(self.commits)
        while self.commits[index].committed_in >= term:
            index -= 1
        if not _contains(node, index, self.commits[index].term):
            address = node.member.address
            raise Violation(f"leader completeness: {address} leads without committed entry {index}")

    def _check_commits(self, node: RaftNode, checked_index: int) -> None:
        member, first = node.member, node.journal.first_index
        start = max(0, checked_index - first)
        for command, index, term in node.journal.entries()[start : member.commit_index + 1 - first]:
            if index not in self.commits:
                self._check_durability(member.configuration.current, index)
                checksum = self.commits[index - 1].checksum
                if kind_of(command) == KIND_DATA:
                    checksum = zlib.crc32(split(command)[1], checksum)
                elif kind_of(command) == KIND_MEMBERS:
                    self.voters = decode_members(command)
                self.commits[index] = Commit(term, member.term, checksum)
            elif self.commits[index].term != term:
                raise Violation(
                    f"state machine safety: {member.address} commits another entry at index {index}"
                )

    def _check_durability(self, voters: frozenset[str], index: int) -> None:
        """Check that a majority has synced its log up to a newly committed index."""
        observed = [self._observed[voter] for voter in voters & self._observed.keys()]
        copies = sum(member.synced_index >= index for member in observed)
        if 2 * copies <= len(voters):
            raise Violation(f"durability: entry {index} is on {copies} of {len(voters)} disks")


def _contains(node: RaftNode, index: int, term: int) -> bool:
    """Return True if the entry is in the member's journal, or if its snapshot covers the index."""
    journal = node.journal
    return index < journal.first_index or (
        index <= journal.last_index and journal.term_at(index) == term
    )
