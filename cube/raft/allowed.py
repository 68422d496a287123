"""Which messages a member accepts from whom. Pure.

A member never knows the present voters for sure: it may be a learner, or it was away while they
changed. So it accepts Raft's own messages from unknown members, too, unless they could depose a leader
that it hears (Raft dissertation §4.2.3).
"""

from __future__ import annotations

from typing import Final


class Roles:
    """A peer's roles, as far as this member knows: a sum of these. (No enum.Flag: that costs 5 µs for every
    message.)"""

    VOTER: Final = 1
    LEARNER: Final = 2  # about to become a voter; this leader sends it the log
    LEADER: Final = 4  # of this member
    GUEST: Final = 8  # any other member


ANYONE = Roles.VOTER | Roles.LEARNER | Roles.LEADER | Roles.GUEST
_FROM: dict[str, int] = {
    # A new leader or candidate may be unknown here. See also may_speak().
    "append_entries": ANYONE,
    "request_vote": ANYONE,
    "pre_vote": ANYONE,
    # Answers, accepted from members that were asked.
    "response_vote": Roles.VOTER,
    "pre_vote_ok": Roles.VOTER,
    "next_node_idx": Roles.VOTER | Roles.LEARNER,
    "term_hint": Roles.VOTER | Roles.LEARNER,
    "apply_command_response": Roles.LEADER,
    "timeout_now": Roles.LEADER,
    # Learners propose, too, and may be unknown here: a node's first command registers it.
    "apply_command": ANYONE,
}


# These can depose a leader.
_CLAIMS = frozenset(("append_entries", "request_vote", "pre_vote"))


def may_speak(kind: str, roles: int, *, heard_a_leader: bool) -> bool:
    """`heard_a_leader`: there was one recently, perhaps this member itself. Then an unknown leader or
    candidate has to wait. If it is genuine, that costs a few seconds; if not, it does no harm."""
    roles = roles or Roles.GUEST
    if not roles & _FROM[kind]:
        return False
    is_known = bool(roles & (Roles.VOTER | Roles.LEADER))
    return is_known or kind not in _CLAIMS or not heard_a_leader
