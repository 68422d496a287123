"""Rate-limit aiohttp's log messages about malformed requests.

aiohttp logs a traceback for each malformed request, so any client could flood the log. This module
reduces those messages to one line per minute. aiohttp's other messages indicate bugs and are left
unchanged.

If aiohttp's parser rejects a request, for example because of a 10 KiB header, aiohttp itself
responds with a plain-text 400.
"""

import logging
import time

from aiohttp.http_exceptions import HttpProcessingError
from aiohttp.web import RequestPayloadError

from cube.model.diagnostics.log_throttle import LogThrottle

ERROR_CHARS_MAX = 100  # the text includes client input, so it is quoted and truncated


class MalformedRequestFilter(logging.Filter):
    """A filter for aiohttp's server log that condenses errors about malformed requests.

    If `is_logged` is False, those errors are dropped entirely.
    """

    def __init__(self, *, is_logged: bool = True) -> None:
        super().__init__()
        self._is_logged = is_logged
        self._throttle = LogThrottle()

    def filter(self, record: logging.LogRecord) -> bool:
        error = record.exc_info[1] if record.exc_info else None
        if not isinstance(error, HttpProcessingError | RequestPayloadError | ConnectionError):
            return True
        count = self._throttle.note(int(time.monotonic() * 1000))
        record.levelno = logging.WARNING
        record.levelname = "WARNING"
        record.exc_info = record.exc_text = None
        record.msg = "requests_unreadable count=%d error=%s %r"
        record.args = (count, type(error).__name__, str(error)[:ERROR_CHARS_MAX])
        return self._is_logged and count > 0


log = logging.getLogger("cube.api.http")
log.addFilter(MalformedRequestFilter())
# Docker engines always try TLS first, even on the plain HTTP registry port, so do not log the
# resulting errors.
engines = logging.getLogger("cube.api.engines")
engines.addFilter(MalformedRequestFilter(is_logged=False))
