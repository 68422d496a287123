"""The limitations of an agent that does not run as root, which are shown at startup."""

from __future__ import annotations

WITHOUT_ROOT = (
    "processes have no limits, no ports below 1024 and no accounts of their own;",
    "containers have no network between hosts",
    "(docs/reference/drivers.md: With and without root)",
)
