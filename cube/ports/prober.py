"""The interface through which a node runs health checks against its tasks' ports."""

from typing import Protocol

import msgspec

RESPONSE_BYTES_MAX = 64 * 1024  # limits the memory used by an endless response


class Probed(msgspec.Struct, frozen=True):
    """The result of a probe. `message` briefly describes the response or error, without the address.

    `is_healthy` is None if this node could not run the probe, which is not the task's fault.
    """

    is_healthy: bool | None
    message: str = ""


class Visit(msgspec.Struct, frozen=True):
    """A request for a site's page, sent straight to a task's port."""

    host: str
    path: str  # with the query
    port: int
    is_tls: bool = False
    is_forwarded: bool = False  # it has the headers that Cube's proxy adds to an HTTPS request
    cookies: dict[str, str] = {}


class Redirect(msgspec.Struct, frozen=True):
    location: str
    cookies: dict[str, str] = {}  # those that the response sets


class Prober(Protocol):
    """The interface for running HTTP and TCP probes.

    Calls finish within their timeout and report errors in the result instead of raising.
    """

    async def http(self, address: str, port: int, path: str, timeout_ms: int) -> Probed:
        """Send a GET request for `path` to this address and port, treating 2xx and 3xx as healthy.

        Redirects are not followed and proxies are not used. At most RESPONSE_BYTES_MAX bytes of the
        body are read.
        """
        ...

    async def redirect(self, address: str, visit: Visit, timeout_ms: int) -> Redirect | None:
        """Send the request, and return the response if it is a redirect. Certificates are ignored."""
        ...

    async def tcp(self, address: str, port: int, timeout_ms: int) -> Probed:
        """Check that the port accepts a connection, without sending any data."""
        ...
