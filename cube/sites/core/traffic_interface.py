"""The host interfaces for collecting requests. All methods block on the disk."""

from collections.abc import Collection, Sequence
from typing import Protocol

from cube.model.ids import JobId
from cube.model.network.site_traffic import SiteRequest
from cube.ports.site_traffic import RequestLog
from cube.sites.core.site_claims import Claim


class RequestSpool(Protocol):
    """The lines that the proxy has logged, and the claims that explain them."""

    def load_claims(self) -> Sequence[Claim]:
        """Return the claims that were last passed to take(), or nothing if they were lost."""
        ...

    def take(self, claims: Sequence[Claim], size_bytes: int) -> tuple[bytes, bool]:
        """Return the next lines, and True if more are waiting. May raise Unavailable.

        No line is returned twice, even after a restart, unless the claims were lost.
        """
        ...


class RequestStore(RequestLog, Protocol):
    """A request log within a disk budget. One thread may write while others read."""

    def jobs(self) -> Collection[JobId]:
        """Return the jobs that have a log. May raise Unavailable."""
        ...

    def append(self, job_id: JobId, requests: Sequence[SiteRequest]) -> None:
        """Add requests to a job's log. May raise Unavailable."""
        ...

    def delete(self, job_id: JobId) -> None:
        """Delete a job's log. May raise Unavailable."""
        ...
