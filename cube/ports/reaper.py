"""The interface for cleaning up tasks left behind by removed nodes."""

from collections.abc import Set
from typing import Protocol, runtime_checkable

from cube.model.ids import NodeId


@runtime_checkable
class Reaper(Protocol):
    """A driver extension that cleans up the tasks of removed nodes.

    Several agents on one host may run the cleanup concurrently.
    """

    async def reap(self, removed: Set[NodeId]) -> int:
        """Stop and remove the tasks of the given removed nodes, and return how many were stopped.

        This affects only objects on this host or its container engine, and only if they are
        labelled with this cluster and one of these nodes. If DriverFailed is raised, some tasks may
        remain.
        """
        ...
