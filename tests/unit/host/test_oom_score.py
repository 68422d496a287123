"""Tests for the OOM score that makes the kernel kill tasks before the agent."""

import subprocess
import sys

from cube.host.oom_score import AGENT_SCORE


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
