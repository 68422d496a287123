"""Protect the agent when the host runs out of memory.

The kernel ranks processes by their memory usage plus `oom_score_adj` thousandths of the host's
memory, and kills the highest. Tasks keep the default score of 0, as under Docker Compose, so the
largest process is killed first, whether or not it is a task.
"""

# An agent that runs as root is killed last, because it is needed to restart the killed tasks.
AGENT_SCORE = -900


def protect_agent() -> None:
    """Try to lower the agent's OOM score, which only root may do."""
    try:
        with open("/proc/self/oom_score_adj", "w") as file:
            file.write(str(AGENT_SCORE))
    except OSError:
        pass
