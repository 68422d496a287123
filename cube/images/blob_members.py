"""Whom this node asks about blobs: the state's nodes, in the order that a digest gives them."""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable, Iterable, Mapping, Sequence
from typing import TypeVar

from cube.images.core.blob_placement import COPIES, needed, places, ranked, responding
from cube.model.cluster import ClusterState
from cube.model.derived import Derived
from cube.model.errors import Unavailable
from cube.model.ids import NodeId

ASKED_AT_ONCE = 8  # once the holders have said no
T = TypeVar("T")


class BlobMembers:
    """`me`: this node."""

    def __init__(self, me: NodeId, state: Callable[[], ClusterState]) -> None:
        self.me = me
        self.state = state
        self._needed = Derived(needed)

    def wanted(self) -> Mapping[str, int]:
        """See needed()."""
        return self._needed.of(self.state().repositories)

    def places(self) -> tuple[NodeId, ...]:
        return places(self.state())

    def holders(self, digest: str) -> list[NodeId]:
        return ranked(digest, self.places())[:COPIES]

    def name(self, node: NodeId) -> str:
        found = self.state().nodes.get(node)
        return node if found is None else found.name

    def address(self, node: NodeId) -> str:
        """Raises Unavailable."""
        found = self.state().nodes.get(node)
        if found is None:
            raise Unavailable(f"node {node} is not a member of this cluster")
        return found.facts.http_address

    def to_ask(self, digest: str) -> list[list[NodeId]]:
        """Who may know where the blob is, in batches: its holders one by one, so that all ask the same;
        then the others, of whom only a blob of the cluster's images is worth asking."""
        there = {one.id for one in responding(self.state())} - {self.me}
        order = [one for one in ranked(digest, self.places()) if one in there]
        if digest in self.wanted():
            order += sorted(there.difference(order))
        else:
            order = order[: COPIES + 1]  # of a push that is under way
        return [[one] for one in order[:COPIES]] + in_batches(order[COPIES:])


def in_batches(nodes: Sequence[NodeId]) -> list[list[NodeId]]:
    return [list(nodes[at : at + ASKED_AT_ONCE]) for at in range(0, len(nodes), ASKED_AT_ONCE)]


async def first_answer(
    batches: Iterable[Sequence[NodeId]], ask: Callable[[NodeId], Awaitable[T | None]]
) -> T:
    """Of the first batch in which somebody has one. Raises KeyError when all say None, Unavailable when
    some say nothing."""
    silent: Unavailable | None = None
    for batch in batches:
        for answer in await asyncio.gather(*map(ask, batch), return_exceptions=True):
            if isinstance(answer, Unavailable):
                silent = answer
            elif isinstance(answer, BaseException):
                raise answer
            elif answer is not None:
                return answer
    if silent is not None:
        raise silent
    raise KeyError("no node has it")
