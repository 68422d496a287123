"""The interface for garbage collection on a node."""

from typing import Protocol

from cube.model.diagnostics.node_gc import Cleaned, Waste


class NodeGc(Protocol):
    """This node's garbage collector for images and task output.

    Its methods never raise. They report failures in the `problems` field of their results instead.
    """

    async def waste(self) -> Waste:
        """List this node's images and task output, and indicate which items can be removed.

        Nothing is changed.
        """
        ...

    async def clean(self, actor: str) -> Cleaned:
        """Start removing everything that waste() lists as removable, regardless of free space.

        The action is logged on behalf of `actor`. Return within a few seconds with the items
        removed since the last call. While `is_more` is True, removal continues in the background.
        """
        ...
