"""Whom the kernel ends first when a host's memory runs out.

A task has no memory limit unless its job sets one, so something else must protect the host. The kernel
ends the process with the most memory, after adding `oom_score_adj` thousandths of the host's memory. With
the figure below that sum is largest for the task that is furthest above what it has reserved, and larger
than that of any program that is no task. Source: the kubelet's GetContainerOOMScoreAdjust.
"""

from __future__ import annotations

import os

WHOLE = 1000  # the kernel's own scale
OF_AGENT = -900  # an agent that is root goes last: nobody else would restart what was ended


def of_task(reserved_bytes: int) -> int:
    """Anybody may ask for this: it is more than usual."""
    host_bytes = os.sysconf("SC_PHYS_PAGES") * os.sysconf("SC_PAGE_SIZE")
    return min(max(WHOLE - WHOLE * reserved_bytes // max(host_bytes, 1), 1), WHOLE - 1)


def protect_agent() -> None:
    """Best effort: only root may ask for less than usual."""
    try:
        with open("/proc/self/oom_score_adj", "w") as file:
            file.write(str(OF_AGENT))
    except OSError:
        pass
