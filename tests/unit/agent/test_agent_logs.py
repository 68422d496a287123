"""Tests for the formats of the agent's own log: text, JSON and the systemd journal."""

import json
import logging
import os
import subprocess
import sys
from pathlib import Path

import pytest

from cube.agent.runtime.logs import JournalFormatter, JsonFormatter, TextFormatter, in_journal
from cube.api.tracing import REQUEST, RequestContext, Trace

ROOT = Path(__file__).resolve().parents[2]
WRITER = """
import logging, os, sys
from cube.agent.runtime.logs import configure_logging, print_fatal_error
from cube.config.settings import LogFormat, LogSection
found = os.fstat(2)
if "journal" in sys.argv:
    os.environ["JOURNAL_STREAM"] = f"{found.st_dev}:{found.st_ino}"
if "elsewhere" in sys.argv:
    os.environ["JOURNAL_STREAM"] = f"{found.st_dev}:{found.st_ino + 1}"
configure_logging(LogSection(format=LogFormat("json" if "json" in sys.argv else "text")))
logging.getLogger("cube.x").warning("suspect node=%s", "n2")
logging.getLogger("cube.x").debug("unheard")
print_fatal_error("a port is in use", "another agent", "end it")
"""


def logged_lines(*args: str) -> list[str]:
    result = subprocess.run(
        [sys.executable, "-c", WRITER, *args],
        capture_output=True,
        text=True,
        check=True,
        env={**os.environ, "PYTHONPATH": str(ROOT)},
        timeout=60,
    )
    return result.stderr.splitlines()


def record(level: int, text: str, error: BaseException | None = None) -> logging.LogRecord:
    exc_info = None if error is None else (type(error), error, None)
    return logging.LogRecord("cube.x", level, "x.py", 1, text, (), exc_info)


@pytest.mark.parametrize(
    ("level", "number"),
    [(logging.DEBUG, 7), (logging.INFO, 6), (logging.WARNING, 4), (logging.ERROR, 3), (50, 2)],
)
def test_journal_formatter_prefixes_every_line_with_its_priority(level: int, number: int) -> None:
    formatter = JournalFormatter(logging.Formatter("%(name)s %(message)s"))
    assert formatter.format(record(level, "one\ntwo")) == f"<{number}>cube.x one\n<{number}>two"
    assert in_journal("", level) == f"<{number}>"


def test_log_lines_include_the_request_id_and_trace_id() -> None:
    trace = Trace("ab" * 16, f"00-{'ab' * 16}-{'cd' * 8}-01")
    for context, expected_ids, more in (
        (None, {}, ""),
        (RequestContext("mine"), {"request_id": "mine"}, ""),
        (
            RequestContext("mine", trace),
            {"request_id": "mine", "trace_id": trace.id},
            f" trace_id={trace.id}",
        ),
    ):
        before = REQUEST.set(context)
        try:
            found = json.loads(JsonFormatter().format(record(logging.INFO, "x")))
            assert {key: found[key] for key in found if key.endswith("_id")} == expected_ids
            assert TextFormatter("%(message)s").format(record(logging.INFO, "x")) == f"x{more}"
        finally:
            REQUEST.reset(before)


def test_json_log_record_keeps_the_exception_on_the_same_line() -> None:
    line = JsonFormatter().format(record(logging.ERROR, 'a "b"\nc', ValueError("why")))
    assert "\n" not in line
    entry = json.loads(line)
    assert (entry["level"], entry["logger"], entry["message"]) == ("error", "cube.x", 'a "b"\nc')
    assert entry["error"] == "ValueError: why"
    assert entry["time"].endswith("Z")


def test_text_log_outside_the_journal_has_timestamps_and_no_priority_prefix() -> None:
    # JOURNAL_STREAM refers to a different stream, such as stdout or a stream of the parent process
    for args in (
        (),
        ("elsewhere",),
    ):
        first, *rest = logged_lines(*args)
        assert first[:2] == "20"
        assert first.endswith(" WARNING cube.x suspect node=n2")
        assert rest == ["error: a port is in use", "  why: another agent", "  try: end it"]


def test_log_lines_sent_to_the_journal_have_priority_prefixes_and_no_timestamps() -> None:
    assert logged_lines("journal") == [
        "<4>cube.x suspect node=n2", "<3>error: a port is in use", "<3>  why: another agent",
        "<3>  try: end it",
    ]  # fmt: skip


def test_json_log_writes_one_object_per_line_even_for_a_fatal_error() -> None:
    for args, prefix in ((("json",), ""), (("json", "journal"), "<")):
        first, last = logged_lines(*args)
        assert first.startswith(prefix)
        assert json.loads(first[first.index("{") :])["message"] == "suspect node=n2"
        entry = json.loads(last[last.index("{") :])
        assert entry["message"] == "a port is in use\n  why: another agent\n  try: end it"
