"""Tests for accepting or rejecting Raft messages based on the sender's role."""

import pytest

from cube.raft.allowed import Roles, accepts_message
from cube.raft.transport import wire

NO_ROLE = 0  # a peer with no role in the cluster
RAFT = {"append_entries", "request_vote", "pre_vote", "apply_command"}
ACCEPTED = {
    NO_ROLE: RAFT,
    Roles.LEARNER: RAFT | {"next_node_idx", "term_hint"},
    Roles.VOTER: RAFT | {"next_node_idx", "term_hint", "response_vote", "pre_vote_ok"},
    Roles.LEADER: RAFT | {"apply_command_response", "timeout_now"},
}
KINDS = sorted({kind for kinds in ACCEPTED.values() for kind in kinds})


def test_permission_table_covers_every_raft_message_type() -> None:
    assert set(KINDS) == set(wire._REQUIRED) - {wire.HELLO}


@pytest.mark.parametrize("roles", list(ACCEPTED))
@pytest.mark.parametrize("kind", KINDS)
def test_sender_role_determines_accepted_raft_messages_when_there_is_no_leader(
    roles: int, kind: str
) -> None:
    assert accepts_message(kind, roles, heard_from_leader=False) == (kind in ACCEPTED[roles])


@pytest.mark.parametrize("kind", ["append_entries", "request_vote", "pre_vote"])
def test_election_and_leader_messages_from_non_voters_are_refused_while_a_leader_exists(
    kind: str,
) -> None:
    for roles in (NO_ROLE, Roles.LEARNER):
        assert not accepts_message(kind, roles, heard_from_leader=True)
    for roles in (Roles.VOTER, Roles.LEADER, Roles.VOTER | Roles.LEADER):
        assert accepts_message(kind, roles, heard_from_leader=True)
