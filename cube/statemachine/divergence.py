"""Pure functions that use reported digests to find nodes whose state differs from the majority.

Every node applies the same entries, so a difference means a bug, faulty memory, or two releases
that apply an entry differently. A majority of voters is taken to be right. A single voter or half
of the voters is not enough evidence; nothing is replaced then, and an operator must investigate.
"""

import enum
from collections import Counter
from collections.abc import Collection, Mapping

import msgspec

from cube.model.cluster import Node
from cube.model.cluster_warnings import WarningText
from cube.model.ids import NodeId
from cube.model.launch import STATE_FACT
from cube.model.units import listed

# Number of log entries between state digests. A digest is as expensive as a snapshot, so both are
# computed at the same interval.
DIGEST_INTERVAL = 10_000
# minimum number of nodes with equal digests that can form a majority, since a single node trivially
# agrees with itself
AGREEING_MIN = 2
# A node that has not reported a digest within this time is slow or offline, so the digests are
# compared without it.
SPLIT_AFTER_MS = 60_000
NAMED_MAX = 5  # maximum number of nodes listed in a warning

# file in the data directory that keeps the node's old state after it was last replaced
REPLACED_STATE_FILE = "replaced-state"


class Verdict(enum.StrEnum):
    """The result of comparing a node's copy of the cluster state with the other nodes' copies.

    All values except SAME also appear in the node attribute `node.state_copy` (STATE_FACT).
    """

    SAME = "same"
    ODD = "differs"  # the node's state differs from that of the majority of voters
    SPLIT = "disputed"  # the nodes' states differ, and no majority agrees
    REPLACED = "replaced"  # the node reports that it replaced its divergent state with the leader's


class StateDigest(msgspec.Struct, frozen=True):
    """The digest of the state after applying all entries before `index`."""

    index: int
    digest: str


class Judged(msgspec.Struct, frozen=True):
    """The leader's finding on whether a node's state digest at `index` matches the majority's.

    `verdict` is a Verdict value, or empty if there is none yet. It is a plain string so that other
    releases can add values.
    """

    index: int = 0
    verdict: str = ""


def compare_digests(
    own: NodeId, voters: Collection[NodeId], digests: Mapping[NodeId, StateDigest], waited_ms: int
) -> dict[NodeId, Verdict]:
    """Decide, for each node with a digest at the leader's index, whether its state has diverged.

    `own` identifies the leader, and `waited_ms` is the time since the leader computed its digest.
    The result is empty if it is too early to decide. If the leader's own state diverges, only the
    leader gets a verdict. The other nodes are checked later by a leader that has the correct state.
    """
    own_digest = digests.get(own)
    if own_digest is None:
        return {}
    by_node = {
        node: report.digest for node, report in digests.items() if report.index == own_digest.index
    }
    votes = Counter(by_node[voter] for voter in voters if voter in by_node)
    majority_digest, count = max(votes.items(), key=lambda item: item[1], default=("", 0))
    if count >= AGREEING_MIN and 2 * count > len(voters):
        if own_digest.digest != majority_digest:
            return {own: Verdict.ODD}
        return {
            node: Verdict.SAME if digest == majority_digest else Verdict.ODD
            for node, digest in by_node.items()
        }
    if len(by_node) < AGREEING_MIN:
        return {}
    if len(set(by_node.values())) == 1:
        return dict.fromkeys(by_node, Verdict.SAME)
    return dict.fromkeys(by_node, Verdict.SPLIT) if waited_ms >= SPLIT_AFTER_MS else {}


def replica_warnings(nodes: Mapping[NodeId, Node]) -> list[WarningText]:
    """Return warnings about divergent state, based on the nodes' STATE_FACT attributes."""
    names: dict[tuple[str, str], list[str]] = {}
    for node in nodes.values():
        verdict, _, index = node.facts.attributes.get(STATE_FACT, "").partition(" ")
        names.setdefault((verdict, index), []).append(node.name)
    warnings = []
    for (verdict, index), affected in sorted(names.items()):
        if template := _WARNING_TEMPLATES.get(verdict):
            named = listed(sorted(affected), NAMED_MAX)
            summary = template.summary.format(nodes=named, index=index)
            warnings.append(WarningText(summary, template.detail))
    return warnings


_WARNING_TEMPLATES: dict[str, WarningText] = {
    Verdict.REPLACED: WarningText(
        "the cluster state on {nodes} differed at log entry {index} and was replaced by the leader's",
        f"please report it, and keep {REPLACED_STATE_FILE} from that node's data directory",
    ),
    Verdict.ODD: WarningText(
        "the cluster state on {nodes} differs from the leader's at log entry {index}, again within a day",
        "run the same release on all nodes, and test the memory of this host",
    ),
    Verdict.SPLIT: WarningText(
        "the cluster state on {nodes} differs at log entry {index}, and no majority shows which one is "
        "right",
        "see docs/guides/recover-cluster.md",
    ),
}
