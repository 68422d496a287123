"""Decide when this member campaigns and when it grants a vote.

PySyncObj has no pre-vote, so a member that was cut off returns with a higher term and deposes a
healthy leader. This module adds pre-vote: a member first asks whether it could win (Raft
dissertation §9.6). A member that is in contact with a leader grants no votes. A peer in an old term
is sent the new term.

A member campaigns only if its own log lists it as a voter. It does not wait for that entry to be
committed: a new voter may have the longest log, and then nobody else can win (dissertation §4.1).

When a leader's process dies, its connections close. The followers then wait a short random time
instead of the election timeout. If only one connection broke, pre-vote protects the leader, because
the other members are still in contact with it.
"""

import logging
import random
import time

from cube.raft.library import Message, Peer, monotonic
from cube.raft.member import Member

logger = logging.getLogger(__name__)

# Delay before campaigning after the leader's connection closes. The range is wide enough that two
# followers rarely campaign at the same time.
LEADER_GONE_S = (0.02, 0.15)
# Delay after a failed pre-vote. The delay is short because a pre-vote is cheap and does not change
# the term, and a peer may simply not have noticed yet that the leader is gone.
RETRY_S = (0.1, 0.3)
# A leader that is not a known voter is accepted only after the previous leader has been silent for
# this many election timeouts. By then the known voters would have elected a leader among
# themselves.
UNKNOWN_LEADER_TIMEOUTS = 2


def wall_s() -> int:
    return int(time.time())


class Election:
    """The policy for when PySyncObj may hold an election or grant a vote."""

    def __init__(self, member: Member, *, is_restarted: bool) -> None:
        """Set up the election state. `is_restarted` means that the log is from an earlier run."""
        self._member = member
        self._transport = member.transport
        self._is_restarted = is_restarted
        self._pre_votes: set[str] = set()
        self._pre_vote_term = -1  # the term in which `_pre_votes` were requested
        self._may_campaign = False  # True while PySyncObj is allowed to hold an election

    def step(self, *, is_late: bool) -> None:
        """Start an election campaign if one is due.

        `is_late` means that there may still be unread messages from peers.
        """
        member = self._member
        now = monotonic()
        is_electable = member.is_voter and not member.journal.fault and not member.is_loading
        has_majority = len(self._pre_votes) + 1 >= member.quorum_size
        if member.is_leader:
            self._may_campaign = False
        elif not is_electable:
            member.is_transferee = False  # the leader will have given up by the time it could
            # Keep postponing the election deadline, so that it never wakes the Raft thread.
            member.campaign_at(now + member.settings.election_max_ms / 1000)
        elif (
            member.is_transferee
            or member.quorum_size == 1
            or (self._pre_vote_term == member.term and has_majority)
        ):
            self._may_campaign = True
            self.end_pre_vote()
            member.campaign_at(0.0)
        elif now > member.election_deadline and not is_late:
            self._may_campaign = False
            member.campaign_at(now + random.uniform(*RETRY_S))
            self._start_pre_vote()

    def may_campaign(self) -> bool:
        """Return True if PySyncObj may start an election in this turn."""
        may_campaign, self._may_campaign = self._may_campaign, False
        if may_campaign and self._is_restarted:
            # The disk may have been restored to an older state. In that case the next term may
            # already have had a leader, and two different entries could get the same index and
            # term. Avoid this by campaigning in a term above the Unix time in seconds, which
            # exceeds all earlier terms. (Until it has caught up, the member can still vote for a
            # candidate with an outdated log.)
            self._member.campaign_above(wall_s())
        return may_campaign

    def retry_soon(self) -> None:
        """Schedule an early retry, so that a losing candidate does not wait for a full timeout."""
        self._campaign_within(RETRY_S)

    def _campaign_within(self, seconds: tuple[float, float]) -> None:
        deadline = monotonic() + random.uniform(*seconds)
        self._member.campaign_at(min(self._member.election_deadline, deadline))

    # -- contact with the leader -------------------------------------------------------------------

    def has_leader_contact(self) -> bool:
        """Return True if this member is the leader or has just heard from a leader."""
        return self._member.is_leader or (
            self._member.leader is not None
            and self._silence_s() < self._member.settings.election_min_ms / 1000
        )

    def heard_from_leader_recently(self) -> bool:
        """Return True if a leader has been heard from recently.

        The result is False once the leader has been silent long enough for the voters to replace
        it.
        """
        settings = self._member.settings
        return self._silence_s() < UNKNOWN_LEADER_TIMEOUTS * settings.election_max_ms / 1000

    def _silence_s(self) -> float:
        return monotonic() - self._member.heard_at

    def on_peer_silent(self, peer: Peer) -> None:
        """Handle a closed incoming connection by campaigning soon if the peer was the leader."""
        member = self._member
        if peer == member.leader and not member.is_leader and not member.is_candidate:
            member.set_leader(None)
            self._campaign_within(LEADER_GONE_S)

    # -- pre-vote, which changes no state ----------------------------------------------------------

    def _start_pre_vote(self) -> None:
        member = self._member
        logger.debug("raft_pre_vote term=%d", member.term + 1)
        member.set_leader(None)
        self._pre_votes = set()
        self._pre_vote_term = member.term
        _, last_index, last_term = member.journal[-1]
        for peer in member.peers:
            self._transport.send(
                peer,
                {
                    "type": "pre_vote",
                    "term": member.term + 1,
                    "last_log_index": last_index,
                    "last_log_term": last_term,
                },
            )

    def end_pre_vote(self) -> None:
        """Discard the pre-vote round, because there is now a leader or a candidate."""
        self._pre_votes = set()
        self._pre_vote_term = -1

    def on_pre_vote(self, peer: Peer, message: Message) -> None:
        member = self._member
        _, last_index, last_term = member.journal[-1]
        is_up_to_date = (message["last_log_term"], message["last_log_index"]) >= (
            last_term,
            last_index,
        )
        if message["term"] <= member.term:
            self._transport.send(peer, {"type": "term_hint", "term": member.term})
        elif is_up_to_date and not self.has_leader_contact():
            self._transport.send(peer, {"type": "pre_vote_ok", "term": message["term"]})

    def on_pre_vote_ok(self, peer: Peer, message: Message) -> None:
        if message["term"] == self._member.term + 1:
            self._pre_votes.add(peer.id)

    # --- votes

    def on_request_vote(self, peer: Peer, message: Message, *, is_voter: bool) -> None:
        """Handle a vote request. `is_voter` is True if this member knows `peer` as a voter."""
        is_transferee = is_voter and message.get("transfer", False)
        if is_transferee or not self.has_leader_contact():
            self.end_pre_vote()
            self._member.deliver(peer, message)
