"""Which nodes have which blobs, and whom a node takes one from. Pure; images/blob_keeper acts on it.

Nobody writes down where a blob lies: that follows from its digest and from the nodes there are.

Rendezvous hashing over the nodes that have room decides, so nothing is committed when copies move. A copy
goes only after two holders have confirmed theirs, and a node that is down stays a holder for ten minutes.
Nodes that want the same blob form a chain (Spread): each sends it about once.
"""

from __future__ import annotations

import hashlib
from collections import Counter
from collections.abc import Collection, Iterable, Mapping, Sequence, Set

import msgspec

from cube.model.cluster import ClusterState, Node
from cube.model.diagnostics.node_gc import DiskRoom
from cube.model.ids import NodeId
from cube.model.images.repository import Blob, Repository
from cube.model.lifecycle import NodeStatus
from cube.model.units import plural

COPIES = 2  # the death of any one machine is survived
# A node that is down for less comes back with what it has: a restart is not worth moving gigabytes.
DOWN_FOR_MS = 600_000
UNNEEDED_MS = 86_400_000  # a push may be under way: 10 GB over a slow line take hours
UNNEEDED_SHORT_MS = 3_600_000  # likewise on a full disk
CACHED_MS = 3_600_000  # from the last use of a copy that others hold
CACHED_SHORT_MS = 60_000  # likewise on a full disk: its reader may come for the rest
CLEAR_PERCENT = 5  # points below the limit: a node just at it would come and go with every layer
NEVER_PERCENT = 100
NAMED_MAX = 3  # nodes in a warning


class RoomGauge:
    """Whether a disk takes more images: not while it is fuller than `percent`, nor until it is
    CLEAR_PERCENT emptier than that."""

    def __init__(self, percent: int) -> None:
        self._percent = percent
        self._is_full = False

    def step(self, room: DiskRoom | None, coming_bytes: int = 0) -> str:
        """Why not, now that it is so full; empty: it does. `coming_bytes`: what it lacks of its share.
        A full disk without room for that would soon be full again, and give away what it has just taken."""
        why = ""
        if room is not None and self._percent < NEVER_PERCENT and room.total_bytes:
            least = self._percent - CLEAR_PERCENT if self._is_full else self._percent
            room_bytes = room.total_bytes * least // 100 - room.total_bytes + room.free_bytes
            if room_bytes < 0:
                why = f"its disk is more than {self._percent}% full ([images] disk_percent)"
            elif self._is_full and room_bytes < coming_bytes:
                why = f"its disk would be more than {self._percent}% full again ([images] disk_percent)"
        self._is_full = bool(why)
        return why


def may_hold(node: Node, now_ms: int) -> bool:
    """It is a member, not away for long, and has room."""
    if node.status is NodeStatus.LEFT or node.facts.images_full:
        return False
    return node.status is not NodeStatus.DOWN or now_ms - node.status_at_ms < DOWN_FOR_MS


def responding(state: ClusterState) -> list[Node]:
    """Members that can be asked, by the state."""
    away = (NodeStatus.LEFT, NodeStatus.DOWN)
    return [one for one in state.nodes.values() if one.status not in away]


def places(state: ClusterState) -> tuple[NodeId, ...]:
    """The nodes among which blobs are spread."""
    return tuple(sorted(one.id for one in state.nodes.values() if may_hold(one, state.now_ms)))


def room_warning(nodes: Mapping[NodeId, Node]) -> str:
    """Of nodes that take no more images; empty: all do."""
    full = sorted(
        (node.name, node.facts.images_full) for node in nodes.values() if node.facts.images_full
    )
    named = "; ".join(f"{name}: {why}" for name, why in full[:NAMED_MAX])
    more = f"; and {len(full) - NAMED_MAX} more" if len(full) > NAMED_MAX else ""
    return f"no room for more images on {plural(len(full), 'node')} ({named}{more})" if full else ""


def ranked(digest: str, nodes: Iterable[NodeId]) -> list[NodeId]:
    """The first are its holders. When a node comes or goes, only its share moves: rendezvous hashing."""
    return sorted(nodes, key=lambda node: _weight(digest, node))


def _weight(digest: str, node: NodeId) -> tuple[bytes, NodeId]:
    return hashlib.blake2b(f"{digest} {node}".encode(), digest_size=8).digest(), node


def is_holder(me: NodeId, digest: str, nodes: Collection[NodeId]) -> bool:
    """As ranked() says it, but after a dozen of nodes where there are hundreds."""
    if me not in nodes:
        return False
    mine, before = _weight(digest, me), 0
    for node in nodes:
        before += _weight(digest, node) < mine
        if before == COPIES:
            return False
    return True


def lacking_bytes(wanted: Mapping[str, int], here: Mapping[str, int], others: int) -> int:
    """What a node lacks of its share, about, if it is a holder beside so many others."""
    return max(
        0, sum(wanted.values()) * min(COPIES, others + 1) // (others + 1) - sum(here.values())
    )


def needed(repositories: Mapping[str, Repository]) -> dict[str, int]:
    """Sizes of the blobs that the cluster's images take, by digest."""
    return {
        blob.digest: blob.size_bytes
        for repository in repositories.values()
        for image in repository.images
        for blob in image.blobs
    }


class Upkeep(msgspec.Struct, frozen=True):
    """What a node has to do. `fetch`: it is to hold them. `drop`: nobody needs them. `leave`: others are to
    hold them, and it may drop its copy once those have them."""

    fetch: tuple[Blob, ...] = ()
    drop: tuple[str, ...] = ()
    leave: tuple[str, ...] = ()


def share_of(me: NodeId, wanted: Iterable[str], nodes: Sequence[NodeId]) -> frozenset[str]:
    """Those that this node is to hold. `nodes`: see places(). Some 10 ms for a thousand digests."""
    return frozenset(digest for digest in wanted if is_holder(me, digest, nodes))


def upkeep(
    wanted: Mapping[str, int], share: Set[str], idle_ms: Mapping[str, int], *, is_short: bool
) -> Upkeep:
    """`wanted`: see needed(). `share`: see share_of(). `idle_ms`: since the last use of each blob that is
    here. `is_short`: the disk is too full."""
    cached_ms = CACHED_SHORT_MS if is_short else CACHED_MS
    unneeded_ms = UNNEEDED_SHORT_MS if is_short else UNNEEDED_MS
    return Upkeep(
        fetch=tuple(Blob(one, wanted[one]) for one in sorted(share) if one not in idle_ms),
        drop=tuple(
            one for one, idle in idle_ms.items() if one not in wanted and idle >= unneeded_ms
        ),
        leave=tuple(
            one
            for one, idle in idle_ms.items()
            if one in wanted and one not in share and idle >= cached_ms
        ),
    )


class Spread:
    """Whom each node takes one blob from while many want it. One node that has it decides for all.

    Whoever has sent it least sends it next, also who is just getting it: so each sends about once, and
    the whole takes little longer than one transfer."""

    def __init__(self) -> None:
        self._source: dict[NodeId, NodeId] = {}  # of each node that was told one; in that order
        self._sent: Counter[NodeId] = Counter()
        self._doubts: Counter[NodeId] = Counter()  # how often a node could not be had

    def choose(self, asker: NodeId, have: Collection[NodeId], avoid: Set[NodeId]) -> NodeId | None:
        """`have`: nodes that have all of it. `avoid`: who did not send it. None: there is nobody."""
        former = self._source.pop(asker, None)
        if former is not None and former in avoid:
            self._doubts[former] += 1
        below = self._below(asker)
        found = [
            node
            for node in dict.fromkeys((*have, *self._source))
            if node not in below and node not in avoid
        ]
        if not found:
            return None
        chosen = min(found, key=lambda node: (self._doubts[node], self._sent[node]))
        self._sent[chosen] += 1
        self._source[asker] = chosen
        return chosen

    def _below(self, asker: NodeId) -> set[NodeId]:
        """The asker, and who gets the blob through it: none of them can send it what it lacks."""
        takers: dict[NodeId, list[NodeId]] = {}
        for node, source in self._source.items():
            takers.setdefault(source, []).append(node)
        below, looked = {asker}, [asker]
        while looked:
            more = [node for node in takers.get(looked.pop(), ()) if node not in below]
            below.update(more)
            looked += more
        return below
