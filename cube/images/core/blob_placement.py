"""Decide which nodes store each blob and where a node downloads it from.

This module is pure; images/blob_keeper acts on its decisions. The nodes that should store a blob
are called its holders. They are not recorded but computed by rendezvous hashing over the nodes with
free space, so moving a copy needs no Raft commit. A copy is removed only after two holders confirm
that they have the blob. A node that is down remains a holder for ten minutes.

Nodes that want the same blob form a chain (see Spread), so each node sends it about once.
"""

import hashlib
from collections import Counter
from collections.abc import Collection, Iterable, Mapping, Sequence, Set

import msgspec

from cube.model.cluster import ClusterState, Node
from cube.model.diagnostics.node_gc import DiskSpace
from cube.model.ids import NodeId
from cube.model.images.repository import Blob, Repository
from cube.model.lifecycle import NodeStatus
from cube.model.units import plural

COPIES = 2  # enough copies to survive the loss of any one machine
# A node that is down for less than this time keeps its assigned blobs, because a restart does not
# justify moving gigabytes of data.
DOWN_FOR_MS = 600_000
# Unreferenced blobs are kept this long, because their push may still be running. Pushing 10 GB over
# a slow link takes hours.
UNNEEDED_MS = 86_400_000
UNNEEDED_DISK_FULL_MS = 3_600_000  # how long unreferenced blobs are kept when the disk is full
# How long a blob is kept after the last image that had it was removed, unless it is used again. A
# push that has already found the blob needs this time to finish.
RETIRED_MS = 300_000
CACHED_MS = 3_600_000  # how long a surplus copy is kept after its last use
# How long a surplus copy is kept when the disk is full. A reader may still resume its download.
CACHED_DISK_FULL_MS = 60_000
# hysteresis in percentage points, so that a disk near the limit does not alternate between full and
# not full
CLEAR_PERCENT = 5
NEVER_PERCENT = 100
NAMED_MAX = 3  # maximum number of nodes named in a warning


class DiskSpaceGauge:
    """A gauge that decides whether a disk has room for its share of the cluster's blobs.

    The disk becomes full when its usage exceeds `percent`. It stays full until usage drops
    CLEAR_PERCENT percentage points below that threshold.
    """

    def __init__(self, percent: int) -> None:
        self._percent = percent
        self._is_full = False

    def step(self, space: DiskSpace | None, coming_bytes: int = 0) -> str:
        """Return the reason why the disk has no room, or "" if it has.

        `coming_bytes` is the size of the blobs that this node should store but does not have yet. A
        full disk stays full until there is room for those blobs too. Otherwise it would soon fill
        up again and hand off the blobs it had just fetched.
        """
        reason = ""
        if space is not None and self._percent < NEVER_PERCENT and space.total_bytes:
            used_bytes = space.total_bytes - space.free_bytes
            available_bytes = space.total_bytes * self._percent // 100 - used_bytes
            margin_bytes = space.total_bytes * CLEAR_PERCENT // 100 if self._is_full else 0
            if available_bytes < margin_bytes:
                reason = f"its disk is more than {self._percent}% full ([images] disk_percent)"
            elif self._is_full and available_bytes < coming_bytes:
                reason = f"its disk would be more than {self._percent}% full again ([images] disk_percent)"
        self._is_full = bool(reason)
        return reason


def may_hold(node: Node, now_ms: int) -> bool:
    """Return True if the node can store blobs.

    The node must be a cluster member, have free space and not have been down for long.
    """
    if node.status is NodeStatus.LEFT or node.facts.images_full:
        return False
    return node.status is not NodeStatus.DOWN or now_ms - node.status_at_ms < DOWN_FOR_MS


def responding(state: ClusterState) -> list[Node]:
    """Return the nodes that are neither down nor removed according to the cluster state."""
    away = (NodeStatus.LEFT, NodeStatus.DOWN)
    return [node for node in state.nodes.values() if node.status not in away]


def places(state: ClusterState) -> tuple[NodeId, ...]:
    """Return the ids of the nodes that can store blobs."""
    return tuple(sorted(node.id for node in state.nodes.values() if may_hold(node, state.now_ms)))


def disk_full_warning(nodes: Mapping[NodeId, Node]) -> str:
    """Return a warning about the nodes whose disks are full, or "" if there are none."""
    full = sorted(
        (node.name, node.facts.images_full) for node in nodes.values() if node.facts.images_full
    )
    named = "; ".join(f"{name}: {reason}" for name, reason in full[:NAMED_MAX])
    more = f"; and {len(full) - NAMED_MAX} more" if len(full) > NAMED_MAX else ""
    return f"no room for more images on {plural(len(full), 'node')} ({named}{more})" if full else ""


def ranked(digest: str, nodes: Iterable[NodeId]) -> list[NodeId]:
    """Rank the nodes for a blob by rendezvous hashing.

    The first COPIES nodes should store the blob. When a node joins or leaves, only that node's
    share of the blobs moves.
    """
    return sorted(nodes, key=lambda node: _weight(digest, node))


def _weight(digest: str, node: NodeId) -> tuple[bytes, NodeId]:
    return hashlib.blake2b(f"{digest} {node}".encode(), digest_size=8).digest(), node


def sole_copies(state: ClusterState) -> frozenset[tuple[str, NodeId]]:
    """Return (digest, node) for each image of which a blob can be fetched only from that node."""
    holders = places(state)
    up = {node.id for node in responding(state)}
    if len(holders) >= COPIES and up.issuperset(holders):
        return frozenset()
    return frozenset(
        (image.digest, min(left))
        for repository in state.repositories.values()
        for image in repository.images
        for blob in image.blobs
        if len(left := up.intersection(ranked(blob.digest, holders)[:COPIES])) == 1
    )


def is_holder(me: NodeId, digest: str, nodes: Collection[NodeId]) -> bool:
    """Return True if node `me` is one of the nodes that should store the blob.

    The result is consistent with ranked(), but this function can usually return early.
    """
    if me not in nodes:
        return False
    own_weight = _weight(digest, me)
    before = 0
    for node in nodes:
        before += _weight(digest, node) < own_weight
        if before == COPIES:
            return False
    return True


def lacking_bytes(wanted: Mapping[str, int], here: Mapping[str, int], others: int) -> int:
    """Estimate the size of the blobs that a node should store but does not have.

    `others` is the number of other nodes that can store blobs.
    """
    return max(
        0, sum(wanted.values()) * min(COPIES, others + 1) // (others + 1) - sum(here.values())
    )


def needed(repositories: Mapping[str, Repository]) -> dict[str, int]:
    """Return a mapping from digest to size for the blobs that the cluster's images use."""
    return {
        blob.digest: blob.size_bytes
        for repository in repositories.values()
        for image in repository.images
        for blob in image.blobs
    }


class Upkeep(msgspec.Struct, frozen=True):
    """A node's blob maintenance plan.

    `fetch` lists the blobs that the node should store but does not have. `drop` lists unreferenced
    blobs. `leave` lists surplus copies, which the node can delete once the holders have those
    blobs.
    """

    fetch: tuple[Blob, ...] = ()
    drop: tuple[str, ...] = ()
    leave: tuple[str, ...] = ()


def share_of(me: NodeId, wanted: Iterable[str], nodes: Sequence[NodeId]) -> frozenset[str]:
    """Return the digests of the blobs that this node should store.

    `nodes` is the result of places(). The call takes about 10 ms per thousand blobs.
    """
    return frozenset(digest for digest in wanted if is_holder(me, digest, nodes))


def upkeep(
    wanted: Mapping[str, int],
    share: Set[str],
    idle_ms: Mapping[str, int],
    retired_ms: Mapping[str, int],
    *,
    is_short: bool,
) -> Upkeep:
    """Plan which blobs a node should fetch, delete or hand over.

    `wanted` comes from needed() and `share` from share_of(). `idle_ms` is the idle time of each
    local blob, and `retired_ms` the time since a blob's last image was removed, if that is known.
    `is_short` means that the disk is too full.
    """
    cached_ms = CACHED_DISK_FULL_MS if is_short else CACHED_MS
    unneeded_ms = UNNEEDED_DISK_FULL_MS if is_short else UNNEEDED_MS
    return Upkeep(
        fetch=tuple(
            Blob(digest, wanted[digest]) for digest in sorted(share) if digest not in idle_ms
        ),
        drop=tuple(
            digest
            for digest, idle in idle_ms.items()
            if digest not in wanted
            and (idle >= unneeded_ms or idle >= retired_ms.get(digest, 0) >= RETIRED_MS)
        ),
        leave=tuple(
            digest
            for digest, idle in idle_ms.items()
            if digest in wanted and digest not in share and idle >= cached_ms
        ),
    )


class Spread:
    """A plan for distributing one blob to many nodes, coordinated by a node that has the blob.

    The next source is the node that has sent the blob the fewest times, even if that node is still
    downloading it. Each node therefore sends the blob about once, and the whole distribution takes
    only slightly longer than a single transfer.
    """

    def __init__(self) -> None:
        # maps each receiving node to its assigned source node, in order of assignment
        self._source: dict[NodeId, NodeId] = {}
        self._sent: Counter[NodeId] = Counter()
        # number of failed downloads from each source node
        self._failures: Counter[NodeId] = Counter()

    def choose(self, asker: NodeId, have: Collection[NodeId], avoid: Set[NodeId]) -> NodeId | None:
        """Assign a source to `asker` and return it, or return None if there is no candidate.

        `have` lists the nodes with a complete copy. `avoid` lists the nodes that failed to send the
        blob.
        """
        former = self._source.pop(asker, None)
        if former is not None and former in avoid:
            self._failures[former] += 1
        downstream = self._downstream(asker)
        found = [
            node
            for node in dict.fromkeys((*have, *self._source))
            if node not in downstream and node not in avoid
        ]
        if not found:
            return None
        chosen = min(found, key=lambda node: (self._failures[node], self._sent[node]))
        self._sent[chosen] += 1
        self._source[asker] = chosen
        return chosen

    def _downstream(self, asker: NodeId) -> set[NodeId]:
        """Return `asker` and the nodes downstream of it. These nodes cannot be the source for `asker`."""
        receivers: dict[NodeId, list[NodeId]] = {}
        for node, source in self._source.items():
            receivers.setdefault(source, []).append(node)
        downstream = {asker}
        pending = [asker]
        while pending:
            more = [node for node in receivers.get(pending.pop(), ()) if node not in downstream]
            downstream.update(more)
            pending += more
        return downstream
