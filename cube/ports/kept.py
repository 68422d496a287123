"""The interface for listing task output that remains after its task was removed."""

from __future__ import annotations

from typing import Protocol, runtime_checkable

from cube.model.ids import TaskId


@runtime_checkable
class OutputKeeper(Protocol):
    """An optional extension of cube.ports.driver.Driver for drivers that retain task output."""

    async def kept(self) -> list[TaskId]:
        """Return the sorted ids of this node's tasks that have output but no attempts left.

        Raise DriverFailed on failure.
        """
        ...
