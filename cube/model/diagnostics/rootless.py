"""What an agent without root lacks. Said where it starts: a server is then no surprise after a laptop."""

from __future__ import annotations

WITHOUT_ROOT = (
    "processes have no limits, no ports below 1024 and no accounts of their own;",
    "containers have no network between hosts",
    "(docs/drivers.md: With and without root)",
)
