"""When this member campaigns, and when it grants a vote.

The library has no pre-vote: a member that was cut off comes back with a higher term and deposes a healthy
leader. Here a member first asks whether it could win (Raft dissertation §9.6). A member that hears a leader
grants no vote, and a peer in an old term is told the new one. A member that is joining or was removed never
campaigns.

When the process of a leader dies, its connections close. The followers then wait a short random time, not
the election timeout. If only a connection broke, pre-vote protects the leader: the others still hear it.
"""

from __future__ import annotations

import logging
import random
import time

from cube.raft.library import Message, Peer, monotonic
from cube.raft.member import Member

logger = logging.getLogger(__name__)

# After the leader's connection closed. Wide enough that two followers rarely campaign together.
LEADER_GONE_S = (0.02, 0.15)
# After a pre-vote that failed. It is cheap and changes no term, so the wait is short: a peer may have
# refused because it did not know yet that the leader was gone.
RETRY_S = (0.1, 0.3)
# A leader that is not a known voter is accepted after a silence of this many election timeouts. By then the
# voters would have elected one of their own.
ELECTIONS_BEFORE_A_GUEST = 2


def wall_s() -> int:
    return int(time.time())


class Election:
    """Decides when the library may hold an election, and which votes count."""

    def __init__(self, member: Member, *, is_joining: bool, is_restarted: bool) -> None:
        """`is_joining`: its own addition is not committed yet. `is_restarted`: it has an older log."""
        self._member = member
        self._transport = member.transport
        self.is_joining = is_joining
        self._is_restarted = is_restarted
        self._pre_votes: set[str] = set()
        self._pre_vote_term = -1  # the term in which `_pre_votes` were asked for
        self._votes: set[tuple[int, str]] = set()  # (term, voter) of those counted
        self._may_campaign = False  # the library may hold an election

    def on_joined(self) -> None:
        self.is_joining = False

    def step(self, *, is_late: bool) -> None:
        """Campaigns if it is time. `is_late`: messages of the others are still unread."""
        member, now = self._member, monotonic()
        is_electable = member.is_voter and not self.is_joining and not member.journal.fault
        has_majority = len(self._pre_votes) + 1 >= member.quorum_size
        if member.is_leader:
            self._may_campaign = False
        elif not is_electable:
            # The deadline moves along, so that it never wakes the thread.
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
        """The library asks this right before an election."""
        may_campaign, self._may_campaign = self._may_campaign, False
        if may_campaign and self._is_restarted:
            # The disk may have been restored to an older state. Then the next term has had a leader before,
            # and two different entries could have the same index and term. Seconds since 1970 are above
            # all earlier terms. (Not covered: until it has caught up, this member may vote for an old log.)
            self._member.campaign_above(wall_s())
        return may_campaign

    def retry_soon(self) -> None:
        """A candidate that lost does not wait for a whole timeout."""
        self._campaign_within(RETRY_S)

    def _campaign_within(self, seconds: tuple[float, float]) -> None:
        deadline = monotonic() + random.uniform(*seconds)
        self._member.campaign_at(min(self._member.election_deadline, deadline))

    # --- the leader's voice

    def hears_a_leader(self) -> bool:
        """There is a leader, as far as this member can tell."""
        return self._member.is_leader or (
            self._member.leader is not None
            and self._silence_s() < self._member.settings.election_min_ms / 1000
        )

    def heard_a_leader_lately(self) -> bool:
        """Not so long ago that the voters must have elected the next one."""
        settings = self._member.settings
        return self._silence_s() < ELECTIONS_BEFORE_A_GUEST * settings.election_max_ms / 1000

    def _silence_s(self) -> float:
        return monotonic() - self._member.heard_at

    def on_peer_silent(self, peer: Peer) -> None:
        """The connection that `peer` had dialled is closed."""
        member = self._member
        if peer == member.leader and not member.is_leader and not member.is_candidate:
            member.set_leader(None)
            self._campaign_within(LEADER_GONE_S)

    # --- pre-vote: asking changes nothing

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
        """There is a leader or a candidate now."""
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
        elif is_up_to_date and not self.hears_a_leader():
            self._transport.send(peer, {"type": "pre_vote_ok", "term": message["term"]})

    def on_pre_vote_ok(self, peer: Peer, message: Message) -> None:
        if message["term"] == self._member.term + 1:
            self._pre_votes.add(peer.id)

    # --- votes

    def on_request_vote(self, peer: Peer, message: Message, *, is_voter: bool) -> None:
        """`is_voter`: `peer` is a voter, as far as this member knows."""
        is_transferee = is_voter and message.get("transfer", False)
        if is_transferee or not self.hears_a_leader():
            self.end_pre_vote()
            self._member.step(peer, message)

    def on_vote(self, peer: Peer, message: Message) -> None:
        """Counts each voter once; the library would count a repeated message again."""
        term = self._member.term
        if message["term"] == term and (term, peer.id) not in self._votes:
            self._votes = {vote for vote in self._votes if vote[0] == term}
            self._votes.add((term, peer.id))
            self._member.step(peer, message)
