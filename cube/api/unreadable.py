"""What aiohttp says of requests that it cannot read: a trace each, which anybody can cause as often as they
like. Here it is one line a minute; its other words are bugs, and stay as they are.

What aiohttp's parser refuses, such as a header of 10 KiB, it answers itself: plain text with status 400.
"""

from __future__ import annotations

import logging
import time

from aiohttp.http_exceptions import HttpProcessingError
from aiohttp.web import RequestPayloadError

from cube.model.diagnostics.log_throttle import LogThrottle

ERROR_CHARS_MAX = 100  # some of it is what the stranger sent: quoted, and cut


class Unreadable(logging.Filter):
    """Of a logger that aiohttp's server writes to. `is_told` False: not even a line."""

    def __init__(self, *, is_told: bool = True) -> None:
        super().__init__()
        self._is_told = is_told
        self._seldom = LogThrottle()

    def filter(self, record: logging.LogRecord) -> bool:
        error = record.exc_info[1] if record.exc_info else None
        if not isinstance(error, HttpProcessingError | RequestPayloadError | ConnectionError):
            return True
        count = self._seldom.note(int(time.monotonic() * 1000))
        record.levelno, record.levelname = logging.WARNING, "WARNING"
        record.exc_info = record.exc_text = None
        record.msg = "requests_unreadable count=%d error=%s %r"
        record.args = (count, type(error).__name__, str(error)[:ERROR_CHARS_MAX])
        return self._is_told and count > 0


log = logging.getLogger("cube.api.http")
log.addFilter(Unreadable())
# Engines try TLS first, each time, where they find out that there is none.
engines = logging.getLogger("cube.api.engines")
engines.addFilter(Unreadable(is_told=False))
