"""Decide which nodes to probe, and when a path between tasks counts as broken."""

from __future__ import annotations

from collections.abc import Collection, Mapping, Sequence

from cube.model.network.addressing import UNREACHABLE_MAX

# number of peers probed in rotation in each round; fixed so that the cost does not grow with the
# cluster
PEERS_PER_ROUND = 3
MISSES_MIN = 3  # number of consecutive unanswered probe rounds before a path is reported as broken


def next_targets(peers: Sequence[int], misses: Mapping[int, int], turn: int) -> set[int]:
    """Return the numbers of the nodes to probe.

    These are the nodes that did not reply in the last round, plus a few others in rotation.
    """
    retries = [number for number in peers if number in misses][:UNREACHABLE_MAX]
    first = turn * PEERS_PER_ROUND
    count = min(PEERS_PER_ROUND, len(peers))
    return {*retries, *(peers[(first + step) % len(peers)] for step in range(count))}


def count_misses(
    misses: Mapping[int, int], probed: Collection[int], answered: Collection[int]
) -> dict[int, int]:
    """Return each node's count of consecutive unanswered probes, updated for the latest round."""
    return {number: misses.get(number, 0) + 1 for number in probed if number not in answered}


def broken_paths(misses: Mapping[int, int]) -> list[int]:
    return sorted(number for number, count in misses.items() if count >= MISSES_MIN)
