"""Which nodes have another state than most voters, by the digests that nodes tell of it; pure.

Every node applies the same entries, so a difference is a bug, damaged memory, or two releases that apply
an entry differently. Most voters are right. One voter is no evidence, nor is half of them: nothing is
replaced then, and a person has to look.
"""

from __future__ import annotations

import enum
from collections import Counter
from collections.abc import Collection, Mapping

import msgspec

from cube.model.cluster import Node
from cube.model.ids import NodeId
from cube.model.launch import STATE_FACT
from cube.model.units import listed

# Entries from one digest to the next: as rare as snapshots, which cost the same.
DIGEST_EVERY = 10_000
AGREEING_MIN = 2  # nodes: one agrees with itself, whatever it has
# Nodes that have not told their digest by then are slow or away: what the others tell is all there is.
SPLIT_AFTER_MS = 60_000
NAMED_MAX = 5  # nodes that a warning names

KEPT_FILE = "replaced-state"  # in the data directory: the last state that was replaced


class Verdict(enum.StrEnum):
    """On a node's state. Also what STATE_FACT says, but for SAME."""

    SAME = "same"
    ODD = "differs"  # from that of most voters
    SPLIT = "disputed"  # nodes differ, and there is no majority
    REPLACED = "replaced"  # it was odd, and is the leader's now: a node's own word


class StateDigest(msgspec.Struct, frozen=True):
    """Of what the entries before `index` have made."""

    index: int
    digest: str


class Judged(msgspec.Struct, frozen=True):
    """`verdict`: a Verdict on the digest at `index`; empty: none yet. Any text, so that another release may
    have more of them."""

    index: int = 0
    verdict: str = ""


def judge(
    own: NodeId, voters: Collection[NodeId], told: Mapping[NodeId, StateDigest], waited_ms: int
) -> dict[NodeId, Verdict]:
    """By the leader, `own`, of the nodes whose digest is of the same index as its own. Empty: it is too
    early. `waited_ms`: since it has its own.

    A leader that is odd itself hears only that: the others are told by one whose state is right."""
    mine = told.get(own)
    if mine is None:
        return {}
    found = {node: one.digest for node, one in told.items() if one.index == mine.index}
    votes = Counter(found[voter] for voter in voters if voter in found)
    right, count = max(votes.items(), key=lambda item: item[1], default=("", 0))
    if count >= AGREEING_MIN and 2 * count > len(voters):
        if mine.digest != right:
            return {own: Verdict.ODD}
        return {
            node: Verdict.SAME if digest == right else Verdict.ODD for node, digest in found.items()
        }
    if len(found) < AGREEING_MIN:
        return {}
    if len(set(found.values())) == 1:
        return dict.fromkeys(found, Verdict.SAME)
    return dict.fromkeys(found, Verdict.SPLIT) if waited_ms >= SPLIT_AFTER_MS else {}


def replica_warnings(nodes: Mapping[NodeId, Node]) -> list[str]:
    """What their STATE_FACT says, as sentences."""
    names: dict[tuple[str, str], list[str]] = {}
    for node in nodes.values():
        word, _, index = node.facts.attributes.get(STATE_FACT, "").partition(" ")
        names.setdefault((word, index), []).append(node.name)
    told = (
        _SENTENCES.get(word, "").format(nodes=listed(sorted(found), NAMED_MAX), index=index)
        for (word, index), found in sorted(names.items())
    )
    return [sentence for sentence in told if sentence]


_SENTENCES: dict[str, str] = {
    Verdict.REPLACED: (
        "the cluster state on {nodes} differed at log entry {index} and was replaced by the leader's; "
        f"please report it, and keep {KEPT_FILE} of that node's data directory"
    ),
    Verdict.ODD: (
        "the cluster state on {nodes} differs from the leader's at log entry {index}, again within a day; "
        "run the same release on all nodes, and test the memory of this host"
    ),
    Verdict.SPLIT: (
        "the cluster state on {nodes} differs at log entry {index}, and no majority shows which one is "
        "right; docs/disasters.md lists what to do"
    ),
}
