"""Decide which Raft messages a member accepts from which senders.

A member can never be sure who the current voters are, because it may be a learner or may have
missed a change. It therefore also accepts Raft messages from unknown members, unless those messages
could depose an active leader (Raft dissertation §4.2.3).
"""

from typing import Final


class Roles:
    """Bit flags for a peer's roles, as far as this member knows them.

    These are plain ints because enum.Flag costs 5 µs per message.
    """

    VOTER: Final = 1
    # a peer that is receiving the log from this leader before it becomes a voter
    LEARNER: Final = 2
    LEADER: Final = 4  # this member's leader
    GUEST: Final = 8  # any other member


ANYONE = Roles.VOTER | Roles.LEARNER | Roles.LEADER | Roles.GUEST
_ALLOWED_SENDERS: dict[str, int] = {
    # A new leader or candidate may be unknown to this member. See also `accepts_message`.
    "append_entries": ANYONE,
    "request_vote": ANYONE,
    "pre_vote": ANYONE,
    # Responses are accepted only from peers to which this member sends requests.
    "response_vote": Roles.VOTER,
    "pre_vote_ok": Roles.VOTER,
    "next_node_idx": Roles.VOTER | Roles.LEARNER,
    "term_hint": Roles.VOTER | Roles.LEARNER,
    "apply_command_response": Roles.LEADER,
    "timeout_now": Roles.LEADER,
    # Learners can also propose commands. This member may not know a learner yet, because a node is
    # not registered until its first command.
    "apply_command": ANYONE,
}


# Message types that can depose a leader.
_CLAIMS = frozenset(("append_entries", "request_vote", "pre_vote"))


def accepts_message(kind: str, roles: int, *, heard_from_leader: bool) -> bool:
    """Return True if a message of this kind is accepted from a peer with these roles.

    `heard_from_leader` means that there was a leader recently, possibly this member. In that case,
    messages from an unknown leader or candidate are rejected. This delays a legitimate peer by a
    few seconds, but prevents an illegitimate peer from disrupting the cluster.
    """
    roles = roles or Roles.GUEST
    if not roles & _ALLOWED_SENDERS[kind]:
        return False
    is_known = bool(roles & (Roles.VOTER | Roles.LEADER))
    return is_known or kind not in _CLAIMS or not heard_from_leader
