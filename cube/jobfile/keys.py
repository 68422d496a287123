"""The job file keys that hold sizes or durations, for code that formats their values."""

from __future__ import annotations

SIZE_KEYS = frozenset({"memory", "memory_max", "disk", "shm_size", "memory_swap", "size"})
DURATION_KEYS = frozenset(
    {"stop_timeout", "shutdown_delay", "lost_after", "interval", "timeout", "start_period", "window",
     "delay", "max_delay", "min_healthy", "deadline"}
)  # fmt: skip
