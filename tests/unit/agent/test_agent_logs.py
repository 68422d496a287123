"""How the agent's own log is written."""

from __future__ import annotations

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
from cube.agent.runtime.logs import complain, configure_logging
from cube.config.settings import LogFormat, LogSection
found = os.fstat(2)
if "journal" in sys.argv:
    os.environ["JOURNAL_STREAM"] = f"{found.st_dev}:{found.st_ino}"
if "elsewhere" in sys.argv:
    os.environ["JOURNAL_STREAM"] = f"{found.st_dev}:{found.st_ino + 1}"
configure_logging(LogSection(format=LogFormat("json" if "json" in sys.argv else "text")))
logging.getLogger("cube.x").warning("suspect node=%s", "n2")
logging.getLogger("cube.x").debug("unheard")
complain("a port is in use", "another agent", "end it")
"""


def written(*words: str) -> list[str]:
    done = subprocess.run(
        [sys.executable, "-c", WRITER, *words], capture_output=True, text=True, check=True,
        env={**os.environ, "PYTHONPATH": str(ROOT)}, timeout=60,
    )  # fmt: skip
    return done.stderr.splitlines()


def record(level: int, text: str, error: BaseException | None = None) -> logging.LogRecord:
    told = None if error is None else (type(error), error, None)
    return logging.LogRecord("cube.x", level, "x.py", 1, text, (), told)


@pytest.mark.parametrize(
    ("level", "number"),
    [(logging.DEBUG, 7), (logging.INFO, 6), (logging.WARNING, 4), (logging.ERROR, 3), (50, 2)],
)
def test_each_line_in_the_journal_has_its_level(level: int, number: int) -> None:
    made = JournalFormatter(logging.Formatter("%(name)s %(message)s"))
    assert made.format(record(level, "one\ntwo")) == f"<{number}>cube.x one\n<{number}>two"
    assert in_journal("", level) == f"<{number}>"


def test_lines_about_a_request_have_its_id_and_its_trace() -> None:
    trace = Trace("ab" * 16, f"00-{'ab' * 16}-{'cd' * 8}-01")
    for asked, told, more in (
        (None, {}, ""),
        (RequestContext("mine"), {"request_id": "mine"}, ""),
        (
            RequestContext("mine", trace),
            {"request_id": "mine", "trace_id": trace.id},
            f" trace_id={trace.id}",
        ),
    ):
        before = REQUEST.set(asked)
        try:
            found = json.loads(JsonFormatter().format(record(logging.INFO, "x")))
            assert {key: found[key] for key in found if key.endswith("_id")} == told
            assert TextFormatter("%(message)s").format(record(logging.INFO, "x")) == f"x{more}"
        finally:
            REQUEST.reset(before)


def test_json_has_the_exception_in_the_same_line() -> None:
    line = JsonFormatter().format(record(logging.ERROR, 'a "b"\nc', ValueError("why")))
    assert "\n" not in line
    told = json.loads(line)
    assert (told["level"], told["logger"], told["message"]) == ("error", "cube.x", 'a "b"\nc')
    assert told["error"] == "ValueError: why"
    assert told["time"].endswith("Z")


def test_a_log_for_people_has_times_and_no_levels_for_a_journal() -> None:
    for words in (
        (),
        ("elsewhere",),
    ):  # the journal is another stream: standard output, or a parent's
        first, *rest = written(*words)
        assert first[:2] == "20"
        assert first.endswith(" WARNING cube.x suspect node=n2")
        assert rest == ["error: a port is in use", "  why: another agent", "  try: end it"]


def test_a_log_in_the_journal_has_levels_and_no_times() -> None:
    assert written("journal") == [
        "<4>cube.x suspect node=n2", "<3>error: a port is in use", "<3>  why: another agent",
        "<3>  try: end it",
    ]  # fmt: skip


def test_a_log_in_json_is_an_object_a_line_and_so_is_its_last_word() -> None:
    for words, begin in ((("json",), ""), (("json", "journal"), "<")):
        first, last = written(*words)
        assert first.startswith(begin)
        assert json.loads(first[first.index("{") :])["message"] == "suspect node=n2"
        told = json.loads(last[last.index("{") :])
        assert told["message"] == "a port is in use\n  why: another agent\n  try: end it"
