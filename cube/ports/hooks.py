"""The interface for running a task's hooks."""

from typing import Protocol, runtime_checkable

from cube.model.ids import TaskId
from cube.model.job import Hook
from cube.model.launch import ExecResult


@runtime_checkable
class HookRunner(Protocol):
    """An optional extension of cube.ports.driver.Driver for drivers that run containers."""

    async def run_hook(
        self, task_id: TaskId, attempt: int, hook: Hook, timeout_ms: int
    ) -> ExecResult:
        """Like Driver.execute, but with the hook's user, privileges, directory and variables."""
        ...
