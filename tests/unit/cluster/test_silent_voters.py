"""Tests that a node starting without a quorum reports which voters are missing."""

import pytest

from cube.cluster.silent_voters import without_quorum
from cube.model.cluster import ClusterState
from cube.model.ids import NodeId
from cube.ports.cluster import MemberView
from cube.ports.log import LogStatus, RaftRole, Voter


def quorum_warning(alive: list[str], leader: str | None = None, voters: str = "abc") -> str:
    status = LogStatus(
        role=RaftRole.VOTER,
        term=1,
        leader=leader,
        commit_index=1,
        applied_index=1,
        voters=tuple(Voter(name) for name in voters),
        quorum=False,
        ready=True,
    )
    members = [
        MemberView(
            node_id=NodeId(name),
            name=name,
            state="alive" if name in alive else "dead",
            incarnation=0,
            gossip_address="",
            http_address="",
            raft_address=name,
            last_seen_ms=0,
            stats=None,
        )
        for name in "abc"
    ]
    return without_quorum(status, "a", members, ClusterState())


@pytest.mark.parametrize(("alive", "leader"), [(["b"], None), (["b", "c"], None), ([], "b")])
def test_no_quorum_warning_is_omitted_when_a_majority_is_reachable(
    alive: list[str], leader: str | None
) -> None:
    assert quorum_warning(alive, leader) == ""


def test_no_quorum_warning_lists_the_unreachable_voters() -> None:
    assert quorum_warning([]) == "no quorum: 2 of 3 voters are not responding: b, c"


def test_single_voter_never_reports_a_lost_quorum() -> None:
    assert quorum_warning([], voters="a") == ""
