"""The end of its log that an agent keeps for bug reports."""

from __future__ import annotations

import logging

from cube.agent.runtime.diagnosis import LINE_CHARS_MAX, LINES_MAX, RecentLog, diagnose


def test_the_last_lines_are_kept_and_no_more() -> None:
    recent = RecentLog()
    log = logging.Logger("cube.test")
    log.addHandler(recent)
    for number in range(LINES_MAX + 5):
        log.warning("state=%s", number)
    assert len(recent.lines) == LINES_MAX
    assert recent.lines[0].endswith("WARNING cube.test state=5")
    log.error("x" * (LINE_CHARS_MAX + 1))
    assert len(recent.lines[-1]) == LINE_CHARS_MAX


def test_a_host_tells_what_it_is() -> None:
    told = diagnose().host
    assert {"kernel", "python", "load", "agent_threads"} <= set(told)
    assert all(told[name] for name in ("kernel", "python"))
