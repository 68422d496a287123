"""Stop a container when its lease expires, even if the agent is dead."""
