"""The interface for stopping leased tasks without the agent."""

from collections.abc import Mapping
from typing import Protocol, runtime_checkable

from cube.model.ids import TaskId
from cube.model.launch import LeasedAttempt


@runtime_checkable
class LeaseEnforcer(Protocol):
    """An optional extension of cube.ports.driver.Driver that follows changes to running leases."""

    def enforce_leases(self, from_ms: int, attempts: Mapping[TaskId, LeasedAttempt | None]) -> None:
        """Make sure that the attempts stop when their lease expires, even if the agent is dead.

        `from_ms` is the start of the node's lease. None marks a running task that needs no lease,
        and tasks that are not listed keep their terms. This covers what Launch.lease cannot:
        terms that were changed without a restart.
        """
        ...

    def is_lease_enforced(self, task_id: TaskId, attempt: LeasedAttempt) -> bool:
        """Return True once these terms have taken effect, and no longer depend on the agent."""
        ...
