"""What a request to the engine is called where its time is told."""

from __future__ import annotations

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
    """One of a few words, whatever the path names."""
    path = _VERSION.sub("", path.partition("?")[0], count=1)
    for of_method, pattern, word in _OPERATIONS:
        if method == of_method and (found := pattern.fullmatch(path)):
            return word or found[1]
    return OTHER


def timed(on_answer: Callable[[str, float], None]) -> Callable[..., None]:
    """A hook of requests for each answer, called on any thread once its head is there."""

    def tell(answer: Any, **_options: object) -> None:
        asked = answer.request
        on_answer(operation_of(asked.method, asked.path_url), answer.elapsed.total_seconds())

    return tell
