"""Diagnostic data for bug reports, available only inside the agent's process."""

import msgspec


class Diagnosis(msgspec.Struct, frozen=True):
    """Facts about the host, such as its kernel release, and the last lines of the agent's log."""

    host: dict[str, str] = {}
    log: tuple[str, ...] = ()
