"""The interface for cleaning up tasks that removed nodes left behind."""

from __future__ import annotations

from collections.abc import Set
from typing import Protocol, runtime_checkable

from cube.model.ids import NodeId


@runtime_checkable
class Reaper(Protocol):
    """A driver extension that cleans up other nodes' tasks. A host's agents may run it concurrently."""

    async def reap(self, removed: Set[NodeId]) -> int:
        """Stop and remove this cluster's tasks of the removed nodes, and return how many were stopped.

        Only objects on this host or its engine that are labelled with this cluster and one of these
        nodes are touched. If DriverFailed is raised, some may remain.
        """
        ...
