"""Choose which nodes to ask for a blob, in an order determined by its digest."""

import asyncio
from collections.abc import Awaitable, Callable, Iterable, Mapping, Sequence

from cube.images.core.blob_placement import COPIES, needed, places, ranked, responding
from cube.model.cluster import ClusterState
from cube.model.derived import Derived
from cube.model.errors import Unavailable
from cube.model.ids import NodeId

# number of nodes queried at once, after trying the nodes that are assigned to store the blob
QUERY_BATCH_SIZE = 8


class BlobMembers:
    """A view of the cluster's nodes for locating and storing blobs. `me` is this node's id."""

    def __init__(self, me: NodeId, state: Callable[[], ClusterState]) -> None:
        self.me = me
        self.state = state
        self._needed = Derived(needed)

    def wanted(self) -> Mapping[str, int]:
        """Return a mapping from digest to size for the blobs that the cluster's images use."""
        return self._needed.of(self.state().repositories)

    def places(self) -> tuple[NodeId, ...]:
        return places(self.state())

    def holders(self, digest: str) -> list[NodeId]:
        return ranked(digest, self.places())[:COPIES]

    def name(self, node: NodeId) -> str:
        found = self.state().nodes.get(node)
        return node if found is None else found.name

    def address(self, node: NodeId) -> str:
        """Return a node's HTTP address. Raise Unavailable if it is not a cluster member."""
        found = self.state().nodes.get(node)
        if found is None:
            raise Unavailable(f"node {node} is not a member of this cluster")
        return found.facts.http_address

    def to_ask(self, digest: str) -> list[list[NodeId]]:
        """Return batches of nodes that may know where the blob is stored.

        The nodes that are assigned to store the blob come first, one per batch, so that every
        requester asks the same node. The whole cluster is asked only if an image references the
        blob.
        """
        reachable = {node.id for node in responding(self.state())} - {self.me}
        order = [node for node in ranked(digest, self.places()) if node in reachable]
        if digest in self.wanted():
            order += sorted(reachable.difference(order))
        else:
            # An unreferenced blob may belong to a push in progress, so still ask the first few
            # nodes.
            order = order[: COPIES + 1]
        return [[node] for node in order[:COPIES]] + in_batches(order[COPIES:])


def in_batches(nodes: Sequence[NodeId]) -> list[list[NodeId]]:
    return [
        list(nodes[at : at + QUERY_BATCH_SIZE]) for at in range(0, len(nodes), QUERY_BATCH_SIZE)
    ]


async def first_answer[T](
    batches: Iterable[Sequence[NodeId]], ask: Callable[[NodeId], Awaitable[T | None]]
) -> T:
    """Query batches of nodes in order, and return the first response that is not None.

    If there is no such response, raise Unavailable if any node was unreachable, and KeyError
    otherwise.
    """
    last_error: Unavailable | None = None
    for batch in batches:
        for answer in await asyncio.gather(*map(ask, batch), return_exceptions=True):
            if isinstance(answer, Unavailable):
                last_error = answer
            elif isinstance(answer, BaseException):
                raise answer
            elif answer is not None:
                return answer
    if last_error is not None:
        raise last_error
    raise KeyError("no node has it")
