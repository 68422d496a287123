"""The interface for reading the requests that this node's proxy has answered."""

from collections.abc import Mapping
from typing import NamedTuple, Protocol

from cube.model.ids import JobId
from cube.model.network.site_traffic import RequestTally, SiteKey, SiteRequest


class LogPosition(NamedTuple):
    """A position in a job's request log, which is a series of numbered files."""

    number: int = 0
    offset: int = 0


class RequestPage(NamedTuple):
    """Some consecutive requests, and the position after them.

    `follows_gap` means that the requests before these were deleted before they could be read.
    """

    requests: list[SiteRequest]
    end: LogPosition
    follows_gap: bool = False


class RequestLog(Protocol):
    """The stored requests of each job. The methods block on the disk, and may raise Unavailable."""

    def find(self, job_id: JobId, *, group: str, tail: int | None, since_ms: int) -> LogPosition:
        """Return the position of the first of the last `tail` requests to `group`, or to any group.

        Some of the requests from there on may be older than `since_ms`.
        """
        ...

    def read(self, job_id: JobId, start: LogPosition) -> RequestPage | None:
        """Return the next requests, or None if there are no more yet."""
        ...


class LocalTraffic(Protocol):
    """The traffic of this node's proxy. The statistics start when the agent starts."""

    @property
    def log(self) -> RequestLog: ...

    def totals(self) -> Mapping[SiteKey, RequestTally]:
        """Return a snapshot of the totals of each existing site that has had a request."""
        ...

    def history(self, job_id: JobId) -> Mapping[str, Mapping[int, RequestTally]]:
        """Return the recent steps of each of a job's sites, by their start in milliseconds."""
        ...
