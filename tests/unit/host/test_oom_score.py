"""Tasks are killed before the agent that looks after them."""

from __future__ import annotations

import os
import subprocess
import sys

from cube.host.oom_score import OF_AGENT, of_task


def test_who_has_reserved_less_of_the_host_goes_first() -> None:
    host_bytes = os.sysconf("SC_PHYS_PAGES") * os.sysconf("SC_PAGE_SIZE")
    scores = [of_task(host_bytes * share // 10) for share in range(12)]
    assert scores == sorted(scores, reverse=True)
    assert (scores[0], scores[-1]) == (999, 1)
    assert scores[-1] > 0 > OF_AGENT


def test_an_agent_asks_to_go_last_and_lives_with_a_refusal() -> None:
    program = (
        "from cube.host.oom_score import protect_agent; protect_agent(); "
        "print(open('/proc/self/oom_score_adj').read())"
    )
    done = subprocess.run(
        [sys.executable, "-c", program], capture_output=True, text=True, check=True
    )
    with open("/proc/self/oom_score_adj") as own:
        assert int(done.stdout) in (OF_AGENT, int(own.read()))
