"""Why this node cannot do its work yet, for whoever asks it or starts it."""

from __future__ import annotations

import logging

_log = logging.getLogger(__name__)


class Readiness:
    """`why` None: it can. `hint`: what a person can do, where waiting does not help; else empty."""

    def __init__(self) -> None:
        self.why: str | None = "this node is starting"
        self.hint = ""

    def not_ready(self, why: str, hint: str = "") -> None:
        """Each reason is logged once."""
        if why != self.why and hint:
            _log.warning("not_ready why=%s; %s", why, hint.replace("\n", " "))
        elif why != self.why:
            _log.info("not_ready why=%s", why)
        self.why, self.hint = why, hint

    def ready(self) -> None:
        self.why = None
