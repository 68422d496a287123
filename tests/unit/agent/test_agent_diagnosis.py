"""Tests for the recent log lines and host details that an agent provides for bug reports."""

import logging

from cube.agent.runtime.diagnosis import LINE_CHARS_MAX, LINES_MAX, RecentLog, diagnose


def test_recent_log_buffer_keeps_only_the_newest_lines_and_truncates_long_lines() -> None:
    recent = RecentLog()
    log = logging.Logger("cube.test")
    log.addHandler(recent)
    for number in range(LINES_MAX + 5):
        log.warning("state=%s", number)
    assert len(recent.lines) == LINES_MAX
    assert recent.lines[0].endswith("WARNING cube.test state=5")
    log.error("x" * (LINE_CHARS_MAX + 1))
    assert len(recent.lines[-1]) == LINE_CHARS_MAX


def test_diagnostics_include_the_kernel_version_python_version_and_host_load() -> None:
    host_info = diagnose().host
    assert {"kernel", "python", "load", "agent_threads"} <= set(host_info)
    assert all(host_info[name] for name in ("kernel", "python"))
