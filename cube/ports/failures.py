"""The interfaces for storing and reading a node's failed attempts."""

from collections.abc import Sequence
from typing import Protocol

from cube.model.diagnostics.failures import Failure
from cube.model.ids import JobId
from cube.model.launch import LogChunk


class FailureStore(Protocol):
    """Durable storage for failed attempts and their output. All methods may raise Unavailable."""

    async def load(self) -> list[Failure]:
        """Return all stored failures, and delete those that are damaged."""
        ...

    async def save(self, failure: Failure, output: Sequence[LogChunk]) -> None: ...

    async def output(self, failure: Failure) -> list[LogChunk]:
        """Return the failure's output, or nothing if the failure has been deleted."""
        ...

    async def delete(self, failures: Sequence[Failure]) -> None: ...

    def free_bytes(self) -> int | None:
        """Return the free space on the store's disk, or None if it is unknown."""
        ...


class LocalFailures(Protocol):
    """Access to the failed attempts that this node keeps. All methods may raise Unavailable."""

    async def of_job(self, job_id: JobId) -> list[Failure]:
        """Return the failures of a job and of its cron runs, oldest first."""
        ...

    async def output(
        self, failure: Failure, *, streams: tuple[str, ...], tail: int | None, since_ms: int
    ) -> list[LogChunk]:
        """Return the kept output of a failure, filtered as by Driver.logs."""
        ...
