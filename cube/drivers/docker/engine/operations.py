"""Map Docker Engine requests to operation names for use in latency metrics."""

import re
from collections.abc import Callable
from typing import Any

OTHER = "other"
_OPERATIONS = (
    ("POST", re.compile(r"containers/create"), "create"),
    ("POST", re.compile(r"containers/[^/]+/(start|stop)"), ""),
    ("GET", re.compile(r"containers/json"), "list"),
    ("GET", re.compile(r"containers/[^/]+/json"), "inspect"),
    ("GET", re.compile(r"containers/[^/]+/stats"), "stats"),
    ("DELETE", re.compile(r"containers/[^/]+"), "remove"),
)
_VERSION = re.compile(r"/(v[\d.]+/)?")


def operation_of(method: str, path: str) -> str:
    """Return the operation name for a request. The names come from a small, fixed set."""
    path = _VERSION.sub("", path.partition("?")[0], count=1)
    for expected_method, pattern, operation in _OPERATIONS:
        if method == expected_method and (found := pattern.fullmatch(path)):
            return operation or found[1]
    return OTHER


def timed(on_answer: Callable[[str, float], None]) -> Callable[..., None]:
    """Return a `requests` response hook that reports each request's latency.

    The hook is called on any thread once the response headers have arrived.
    """

    def on_response(response: Any, **_options: object) -> None:
        request = response.request
        on_answer(operation_of(request.method, request.path_url), response.elapsed.total_seconds())

    return on_response
