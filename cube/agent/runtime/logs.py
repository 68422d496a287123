"""Write the agent's log to standard error as text or JSON, with level prefixes for systemd's journal."""

import datetime
import json
import logging
import os
import sys
from typing import TextIO

from cube.api.tracing import REQUEST
from cube.config.settings import LogFormat, LogSection
from cube.model.errors import format_complaint

# These libraries log only warnings and errors.
QUIET = ("asyncio", "aiohttp", "docker", "urllib3", "pysyncobj")
NAME_FIRST = "%(name)s %(message)s"
TEXT = f"%(asctime)s %(levelname)s {NAME_FIRST}"
HANDLER = "cube"


def is_journal(stream: TextIO) -> bool:
    """Return True if the stream goes to systemd's journal. See JOURNAL_STREAM in systemd.exec(5)."""
    try:
        found = os.fstat(stream.fileno())
    except OSError, ValueError:
        return False
    return os.environ.get("JOURNAL_STREAM") == f"{found.st_dev}:{found.st_ino}"


class JsonFormatter(logging.Formatter):
    """A formatter that writes one JSON object per line.

    Each object has time, level, logger and message, plus error if there was an exception. Lines
    logged during a request also have request_id and trace_id.
    """

    def format(self, record: logging.LogRecord) -> str:
        at = datetime.datetime.fromtimestamp(record.created, datetime.UTC)
        fields = {
            "time": at.isoformat(timespec="milliseconds").replace("+00:00", "Z"),
            "level": record.levelname.lower(),
            "logger": record.name,
            "message": record.getMessage(),
        }
        if (request := REQUEST.get()) is not None:
            fields["request_id"] = request.request_id
            if request.trace is not None:
                fields["trace_id"] = request.trace.id
        if record.exc_info:
            fields["error"] = self.formatException(record.exc_info)
        return json.dumps(fields, ensure_ascii=False)


class TextFormatter(logging.Formatter):
    """A formatter for human-readable lines. It appends the current request's trace id, if any."""

    def formatMessage(self, record: logging.LogRecord) -> str:  # noqa: N802 - overrides Formatter
        request = REQUEST.get()
        trace = "" if request is None or request.trace is None else f" trace_id={request.trace.id}"
        return super().formatMessage(record) + trace


class JournalFormatter(logging.Formatter):
    """A formatter that prefixes each line with its sd-daemon(3) level. The journal adds the time."""

    def __init__(self, inner: logging.Formatter) -> None:
        super().__init__()
        self.inner = inner

    def format(self, record: logging.LogRecord) -> str:
        return in_journal(self.inner.format(record), record.levelno)


def in_journal(text: str, level: int) -> str:
    """Prefix each line with its syslog level: debug 7, info 6, warning 4, error 3, critical 2."""
    number = next(
        number for least, number in ((50, 2), (40, 3), (30, 4), (20, 6), (0, 7)) if level >= least
    )
    return "\n".join(f"<{number}>{line}" for line in text.split("\n"))


def print_fatal_error(what: str, why: str = "", hint: str = "") -> None:
    """Print a fatal error, as readable text or as a single log record depending on the log format."""
    text = format_complaint(what, why, hint)
    own = _own_handler()
    formatter = None if own is None else own.formatter
    if isinstance(formatter, JournalFormatter):
        formatter = formatter.inner
    if isinstance(formatter, JsonFormatter):
        logging.getLogger("cube").error("%s", text.removeprefix("error: ").rstrip())
    elif is_journal(sys.stderr):
        sys.stderr.write(in_journal(text.rstrip("\n"), logging.ERROR) + "\n")
    else:
        sys.stderr.write(text)


def configure_logging(settings: LogSection) -> None:
    """Apply `settings` to the log, even if logging has already been configured."""
    to_journal = is_journal(sys.stderr)
    formatter: logging.Formatter = JsonFormatter()
    if settings.format is LogFormat.TEXT:
        formatter = TextFormatter(NAME_FIRST if to_journal else TEXT)
    root = logging.getLogger()
    if not root.handlers:  # a handler may already exist, because tests install their own
        handler = logging.StreamHandler(sys.stderr)
        handler.name = HANDLER
        root.addHandler(handler)
    if (own := _own_handler()) is not None:
        own.setFormatter(JournalFormatter(formatter) if to_journal else formatter)
    root.setLevel(settings.level.upper())
    for name in QUIET:
        logging.getLogger(name).setLevel(logging.WARNING)


def _own_handler() -> logging.Handler | None:
    return next(
        (handler for handler in logging.getLogger().handlers if handler.name == HANDLER), None
    )
