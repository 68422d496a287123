"""Control which process the kernel kills first when the host runs out of memory.

A task has no memory limit unless its job sets one, so the host needs other protection. The kernel
ranks processes by their memory usage plus `oom_score_adj` thousandths of the host's memory, and
kills the highest. With the scores below, tasks are killed before other programs, starting with the
task that exceeds its reservation the most. Source: the kubelet's GetContainerOOMScoreAdjust.
"""

from __future__ import annotations

import os

SCORE_MAX = 1000  # the kernel's maximum oom_score_adj
# An agent that runs as root is killed last, because it is needed to restart the killed tasks.
AGENT_SCORE = -900


def task_score(reserved_bytes: int) -> int:
    """Return a task's oom_score_adj. It is positive, so setting it needs no privileges."""
    host_bytes = os.sysconf("SC_PHYS_PAGES") * os.sysconf("SC_PAGE_SIZE")
    return min(max(SCORE_MAX - SCORE_MAX * reserved_bytes // max(host_bytes, 1), 1), SCORE_MAX - 1)


def protect_agent() -> None:
    """Try to lower the agent's OOM score, which only root may do."""
    try:
        with open("/proc/self/oom_score_adj", "w") as file:
            file.write(str(AGENT_SCORE))
    except OSError:
        pass
