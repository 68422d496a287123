"""The agent's own log on standard error: text, JSON, or what systemd's journal makes levels of."""

from __future__ import annotations

import datetime
import json
import logging
import os
import sys
from typing import TextIO

from cube.api.tracing import REQUEST
from cube.config.settings import LogFormat, LogSection
from cube.model.errors import complaint

# Libraries speak up when something is wrong, not when it is not.
QUIET = ("asyncio", "aiohttp", "docker", "urllib3", "pysyncobj")
NAME_FIRST = "%(name)s %(message)s"
TEXT = f"%(asctime)s %(levelname)s {NAME_FIRST}"
HANDLER = "cube"


def is_journal(stream: TextIO) -> bool:
    """What is written there ends in systemd's journal. Source: systemd.exec(5), JOURNAL_STREAM."""
    try:
        found = os.fstat(stream.fileno())
    except (OSError, ValueError):
        return False
    return os.environ.get("JOURNAL_STREAM") == f"{found.st_dev}:{found.st_ino}"


class JsonFormatter(logging.Formatter):
    """An object a line: time, level, logger, message, and error where there was an exception. While a
    request is answered, its request_id and trace_id."""

    def format(self, record: logging.LogRecord) -> str:
        at = datetime.datetime.fromtimestamp(record.created, datetime.UTC)
        told = {
            "time": at.isoformat(timespec="milliseconds").replace("+00:00", "Z"),
            "level": record.levelname.lower(),
            "logger": record.name,
            "message": record.getMessage(),
        }
        if (asked := REQUEST.get()) is not None:
            told["request_id"] = asked.request_id
            if asked.trace is not None:
                told["trace_id"] = asked.trace.id
        if record.exc_info:
            told["error"] = self.formatException(record.exc_info)
        return json.dumps(told, ensure_ascii=False)


class TextFormatter(logging.Formatter):
    """Lines for people. The trace that a request is part of comes last, if it has one."""

    def formatMessage(self, record: logging.LogRecord) -> str:  # noqa: N802 - logging's name
        asked = REQUEST.get()
        trace = "" if asked is None or asked.trace is None else f" trace_id={asked.trace.id}"
        return super().formatMessage(record) + trace


class JournalFormatter(logging.Formatter):
    """Each line begins with its level, as sd-daemon(3) has it; the journal keeps the time itself."""

    def __init__(self, inner: logging.Formatter) -> None:
        super().__init__()
        self.inner = inner

    def format(self, record: logging.LogRecord) -> str:
        return in_journal(self.inner.format(record), record.levelno)


def in_journal(text: str, level: int) -> str:
    """The journal's levels are those of syslog: debug 7, info 6, warning 4, error 3, critical 2."""
    number = next(
        number for least, number in ((50, 2), (40, 3), (30, 4), (20, 6), (0, 7)) if level >= least
    )
    return "\n".join(f"<{number}>{line}" for line in text.split("\n"))


def complain(what: str, why: str = "", hint: str = "") -> None:
    """An error that ends this process, as the log is written: for people, or in one of its lines."""
    text = complaint(what, why, hint)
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
    """From now on the log is as `settings` say; also one that is written already."""
    to_journal = is_journal(sys.stderr)
    formatter: logging.Formatter = JsonFormatter()
    if settings.format is LogFormat.TEXT:
        formatter = TextFormatter(NAME_FIRST if to_journal else TEXT)
    root = logging.getLogger()
    if not root.handlers:  # a test has its own
        made = logging.StreamHandler(sys.stderr)
        made.name = HANDLER
        root.addHandler(made)
    if (own := _own_handler()) is not None:
        own.setFormatter(JournalFormatter(formatter) if to_journal else formatter)
    root.setLevel(settings.level.upper())
    for name in QUIET:
        logging.getLogger(name).setLevel(logging.WARNING)


def _own_handler() -> logging.Handler | None:
    return next((one for one in logging.getLogger().handlers if one.name == HANDLER), None)
