"""A node that starts without a quorum says who is missing."""

from __future__ import annotations

import pytest

from cube.cluster.silent_voters import without_quorum
from cube.model.cluster import ClusterState
from cube.model.ids import NodeId
from cube.ports.cluster import MemberView
from cube.ports.log import LogStatus, RaftRole, Voter


def said(alive: list[str], leader: str | None = None, voters: str = "abc") -> str:
    status = LogStatus(
        role=RaftRole.VOTER, term=1, leader=leader, commit_index=1, applied_index=1,
        voters=tuple(Voter(name) for name in voters), quorum=False, ready=True,
    )  # fmt: skip
    members = [
        MemberView(
            node_id=NodeId(name), name=name, state="alive" if name in alive else "dead", incarnation=0,
            gossip_address="", http_address="", raft_address=name, last_seen_ms=0, stats=None,
        )
        for name in "abc"
    ]  # fmt: skip
    return without_quorum(status, "a", members, ClusterState())


@pytest.mark.parametrize(("alive", "leader"), [(["b"], None), (["b", "c"], None), ([], "b")])
def test_a_majority_is_enough(alive: list[str], leader: str | None) -> None:
    assert said(alive, leader) == ""


def test_who_is_missing() -> None:
    assert said([]) == "no quorum: 2 of 3 voters are not responding: b, c"


def test_a_voter_of_one_misses_nobody() -> None:
    assert said([], voters="a") == ""
