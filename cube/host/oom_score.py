"""Control which process the kernel kills first when the host runs out of memory.

A task has no memory limit unless its job sets one, so the host needs other protection. The kernel
kills the process that uses the most memory, after adding `oom_score_adj` thousandths of the host's
memory. With the scores below, that is the task that most exceeds its reservation, and tasks are
killed before other programs. Source: the kubelet's GetContainerOOMScoreAdjust.
"""

from __future__ import annotations

import os

SCORE_MAX = 1000  # the kernel's maximum oom_score_adj
AGENT_SCORE = -900  # a root agent is killed last, because it restarts the killed tasks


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
