"""Diagnostic data for bug reports that only the agent's own process has."""

from __future__ import annotations

import msgspec


class Diagnosis(msgspec.Struct, frozen=True):
    """Facts about the host, such as its kernel release, and the last lines of the agent's log."""

    host: dict[str, str] = {}
    log: tuple[str, ...] = ()
