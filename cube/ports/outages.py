"""The interface for learning what has become of tasks while their engine does not respond."""

from collections.abc import Callable, Collection
from typing import Protocol, runtime_checkable

from cube.model.ids import TaskId


@runtime_checkable
class OutageWatcher(Protocol):
    """An optional extension of cube.ports.driver.Driver, for drivers that depend on an engine."""

    def report_outages(self, on_doubt: Callable[[], None]) -> None:
        """Register a callback for signs that the engine is gone. It may be called needlessly."""
        ...

    async def survey(self, task_ids: Collection[TaskId]) -> frozenset[TaskId] | None:
        """Return None if the engine responds, or else those tasks that have certainly stopped.

        Such a task does not run again without a call of start(), even when the engine returns.
        This method never raises.
        """
        ...
