"""Decide which nodes to probe, when a path counts as broken, and how large its packets may be.

A probe is as large as a task's largest packet, and its reply is small, so each node measures the
direction in which it sends. Smaller sizes are tried only after a probe is lost (see RFC 8899).
"""

from collections.abc import Collection, Mapping, Sequence

import msgspec

from cube.model.network.addressing import UNREACHABLE_MAX

# number of peers probed in rotation in each round; fixed so that the cost does not grow with the
# cluster
PEERS_PER_ROUND = 3
MISSES_MIN = 3  # number of consecutive unanswered probe rounds before a path is reported as broken
# The sizes to try: the usual MTUs of links and VPNs, less 80 bytes for the tunnel.
SIZES_BYTES = (576, 800, 1000, 1120, 1200, 1240, 1280, 1300, 1320, 1340, 1360, 1380, 1400, 1420)
COPIES = 4  # probes of the expected size after a loss, so that random loss does not lower the MTU


class PathMtu(msgspec.Struct, frozen=True):
    """The search for the largest packet that reaches a node.

    `limit_bytes` is 0 unless the path is known to be too narrow. `smaller_bytes` is the best size
    of the last round, if that round lost only the packets of the expected size.
    """

    limit_bytes: int = 0
    smaller_bytes: int = 0
    is_searching: bool = False

    def sizes(self, full_bytes: int) -> list[int]:
        """Return the sizes of the next round's probes."""
        expected = min(self.limit_bytes or full_bytes, full_bytes)
        if self.is_searching:
            return [*(size for size in SIZES_BYTES if size < expected), *[expected] * COPIES]
        above = min((size for size in SIZES_BYTES if size > expected), default=full_bytes)
        return sorted({expected, min(above, full_bytes), full_bytes})

    def after(self, arrived_bytes: int, full_bytes: int) -> PathMtu:
        """Return the search after a round whose largest answered probe had this size, or 0."""
        if arrived_bytes >= full_bytes:
            return PathMtu()
        if 0 < self.limit_bytes <= arrived_bytes:
            return PathMtu(arrived_bytes)
        if arrived_bytes and self.smaller_bytes:
            return PathMtu(max(arrived_bytes, self.smaller_bytes))
        return PathMtu(self.limit_bytes, arrived_bytes, is_searching=True)


def next_targets(peers: Sequence[int], misses: Collection[int], turn: int) -> set[int]:
    """Return the numbers of the nodes to probe.

    These are the nodes that missed a probe in the last round, plus a few others in rotation.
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
