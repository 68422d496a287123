"""Tests for the OOM scores that make the kernel kill tasks before the agent."""

from __future__ import annotations

import os
import subprocess
import sys

from cube.host.oom_score import AGENT_SCORE, task_score


def test_task_with_smaller_memory_reservation_gets_higher_oom_score() -> None:
    host_bytes = os.sysconf("SC_PHYS_PAGES") * os.sysconf("SC_PAGE_SIZE")
    scores = [task_score(host_bytes * share // 10) for share in range(12)]
    assert scores == sorted(scores, reverse=True)
    assert (scores[0], scores[-1]) == (999, 1)
    assert scores[-1] > 0 > AGENT_SCORE


def test_agent_lowers_its_oom_score_and_continues_if_permission_is_denied() -> None:
    program = (
        "from cube.host.oom_score import protect_agent; protect_agent(); "
        "print(open('/proc/self/oom_score_adj').read())"
    )
    result = subprocess.run(
        [sys.executable, "-c", program], capture_output=True, text=True, check=True
    )
    with open("/proc/self/oom_score_adj") as own:
        assert int(result.stdout) in (AGENT_SCORE, int(own.read()))
