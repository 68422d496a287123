"""Associate log lines with the current request's id and its W3C Trace Context.

Cube creates no spans. It forwards `traceparent` and `tracestate` to other nodes unchanged. It never
starts a trace, because the forwarded request id serves the same purpose. See "traceparent Header"
in w3.org/TR/trace-context.
"""

import re
from contextvars import ContextVar

import msgspec
from multidict import MultiMapping

REQUEST_ID_HEADER = "X-Request-Id"
# The standard requires support for at least 512 characters. All headers combined are limited to 8
# KiB.
STATE_CHARS_MAX = 4_096
_REQUEST_ID = re.compile(r"[A-Za-z0-9._-]{1,64}")
_PARENT = re.compile(r"([0-9a-f]{2})-([0-9a-f]{32})-([0-9a-f]{16})-([0-9a-f]{2})(-.*)?")
_KNOWN_VERSION = "00"
_INVALID_VERSION = "ff"


class Trace(msgspec.Struct, frozen=True):
    """A W3C trace context. `id` is the trace id, and `parent` is the traceparent header to forward."""

    id: str
    parent: str
    state: str = ""


class RequestContext(msgspec.Struct, frozen=True):
    """The identifiers that are added to log lines while a request is being handled."""

    request_id: str
    trace: Trace | None = None

    def headers(self) -> dict[str, str]:
        """Return the headers that carry this context to other nodes."""
        sent = {REQUEST_ID_HEADER: self.request_id}
        if self.trace is not None:
            sent["traceparent"] = self.trace.parent
            if self.trace.state:
                sent["tracestate"] = self.trace.state
        return sent


REQUEST: ContextVar[RequestContext | None] = ContextVar("request", default=None)


def context_of(headers: MultiMapping[str], new_id: str) -> RequestContext:
    """Build a request's context.

    The context's id is the request id sent by the client, if any. Otherwise it is the trace id, or
    `new_id` if there is no trace either.
    """
    trace = trace_of(headers)
    given = headers.get(REQUEST_ID_HEADER, "")
    if _REQUEST_ID.fullmatch(given):
        return RequestContext(given, trace)
    return RequestContext(new_id if trace is None else trace.id, trace)


def trace_of(headers: MultiMapping[str]) -> Trace | None:
    """Parse the trace headers. Return None if they are absent or the standard says to ignore them."""
    values = headers.getall("traceparent", [])
    match = _PARENT.fullmatch(values[0].strip(" \t")) if len(values) == 1 else None
    if match is None:
        return None
    version, trace_id, parent_id, flags, more = match.groups()
    if version == _INVALID_VERSION or (version == _KNOWN_VERSION and more is not None):
        return None
    if not (trace_id.strip("0") and parent_id.strip("0")):
        return None
    # later versions of the header start with the same fields, so drop the unknown extra fields
    if version != _KNOWN_VERSION:
        flags = f"{int(flags, 16) & 1:02x}"
    state = ",".join(headers.getall("tracestate", []))
    return Trace(
        trace_id,
        f"{_KNOWN_VERSION}-{trace_id}-{parent_id}-{flags}",
        state if len(state) <= STATE_CHARS_MAX else "",
    )
