"""The limitations of an agent that does not run as root, which are shown at startup."""

WITHOUT_ROOT = (
    "processes cannot have resource limits, ports below 1024 or separate users;",
    "containers cannot communicate across hosts",
    "(docs/reference/drivers.md: With and without root)",
)
