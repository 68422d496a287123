"""The limitations of an agent without root, shown at startup so that they come as no surprise."""

from __future__ import annotations

WITHOUT_ROOT = (
    "processes have no limits, no ports below 1024 and no accounts of their own;",
    "containers have no network between hosts",
    "(docs/drivers.md: With and without root)",
)
