"""Tests for detecting nodes whose state digest differs from that of most voters."""

import hypothesis.strategies as st
import msgspec
import pytest
from hypothesis import given

from cube.model.cluster import Node
from cube.model.ids import NodeId
from cube.model.launch import STATE_FACT
from cube.statemachine.divergence import (
    SPLIT_AFTER_MS,
    StateDigest,
    Verdict,
    compare_digests,
    replica_warnings,
)
from tests.support.builders import facts


def verdicts(reported: str, voters: str, waited_ms: int = 0, own: str = "1") -> str:
    """Return the divergence verdicts for a list of reported digests.

    Each item in a list such as "1a 2a 3b" is a node id followed by its digest. An uppercase digest
    belongs to an earlier log entry.
    """
    digests = {
        NodeId(pair[0]): StateDigest(10 if pair[1].isupper() else 20, pair[1])
        for pair in reported.split()
    }
    found = compare_digests(NodeId(own), [NodeId(voter) for voter in voters], digests, waited_ms)
    return " ".join(f"{node}:{verdict}" for node, verdict in sorted(found.items()))


@pytest.mark.parametrize(
    ("reported", "voters", "waited_ms", "expected"),
    [
        ("1a 2a 3a", "123", 0, "1:same 2:same 3:same"),
        ("1a 2a 3b", "123", 0, "1:same 2:same 3:differs"),
        # Node 3 is down, and node 4 is a non-voting member.
        ("1a 2a 4b", "123", 0, "1:same 2:same 4:differs"),
        # The leader's own digest differs, so the other nodes are left for the next leader to check.
        ("1b 2a 3a", "123", 0, "1:differs"),
        ("1b 2a 3a 4b", "123", 0, "1:differs"),
        # No verdict is given, because it is too early or there are no digests to compare.
        ("", "123", 0, ""),
        ("2a 3b", "123", SPLIT_AFTER_MS, ""),
        ("1a", "123", SPLIT_AFTER_MS, ""),
        ("1a 2B 3B", "123", SPLIT_AFTER_MS, ""),
        ("1a 2b", "123", SPLIT_AFTER_MS - 1, ""),
        # There is no majority to decide which state is right.
        ("1a 2b", "123", SPLIT_AFTER_MS, "1:disputed 2:disputed"),
        ("1a 2b", "1", SPLIT_AFTER_MS, "1:disputed 2:disputed"),
        ("1a 2b 3b", "1", SPLIT_AFTER_MS, "1:disputed 2:disputed 3:disputed"),
        ("1a 2b", "12", SPLIT_AFTER_MS, "1:disputed 2:disputed"),
        ("1a 2a 3b 4b", "1234", SPLIT_AFTER_MS, "1:disputed 2:disputed 3:disputed 4:disputed"),
        ("1a 2a", "1", 0, "1:same 2:same"),
    ],
)
def test_majority_of_raft_voters_decides_whether_a_nodes_state_has_diverged(
    reported: str, voters: str, waited_ms: int, expected: str
) -> None:
    assert verdicts(reported, voters, waited_ms) == expected


@given(
    st.lists(st.sampled_from(["", "a", "b", "c"]), min_size=1, max_size=7),
    st.integers(1, 7),
    st.booleans(),
)
def test_node_is_judged_divergent_only_by_a_majority_of_voters(
    digests: list[str], votes: int, is_late: bool
) -> None:
    reported = {NodeId(str(n)): StateDigest(20, one) for n, one in enumerate(digests) if one}
    voters = [NodeId(str(n)) for n in range(votes)]
    found = compare_digests(NodeId("0"), voters, reported, SPLIT_AFTER_MS if is_late else 0)
    for node, verdict in found.items():
        if verdict is Verdict.ODD:
            others = [
                voter for voter in voters if voter in reported and reported[voter] != reported[node]
            ]
            assert len(others) >= 2
            assert 2 * len(others) > votes
            assert node == "0" or reported[NodeId("0")] != reported[node]
    if len({one.digest for one in reported.values()}) < 2:
        assert set(found.values()) <= {Verdict.SAME}


def test_status_warnings_name_the_divergent_nodes() -> None:
    reported = {"n1": "disputed 20", "n2": "disputed 20", "n3": "", "n4": "replaced 30",
            "n5": "differs 40", "n6": "something new"}  # fmt: skip
    nodes = {}
    for name, state_fact in reported.items():
        node_facts = msgspec.structs.replace(
            facts(name), attributes={STATE_FACT: state_fact} if state_fact else {}
        )
        nodes[node_facts.id] = Node(id=node_facts.id, name=name, facts=node_facts)
    odd, split, replaced = map(str, replica_warnings(nodes))
    assert "on n1, n2 differs at log entry 20" in split
    assert "on n4 differed at log entry 30 and was replaced" in replaced
    assert "on n5 differs from the leader's at log entry 40" in odd
