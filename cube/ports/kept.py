"""The interface for listing the output left behind by removed tasks."""

from typing import Protocol, runtime_checkable

from cube.model.ids import TaskId


@runtime_checkable
class OutputKeeper(Protocol):
    """An optional extension of cube.ports.driver.Driver for drivers that retain task output."""

    async def kept(self) -> list[TaskId]:
        """Return the sorted ids of this node's tasks whose attempts are gone but whose output remains.

        Raise DriverFailed on failure.
        """
        ...
