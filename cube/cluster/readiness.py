"""Track why this node is not ready yet.

The reason is reported to clients and to the process that started the node.
"""

import logging

_log = logging.getLogger(__name__)


class Readiness:
    """The readiness of this node.

    `why` is the reason the node is not ready, or None if it is ready. `hint` tells the operator
    what to do when waiting will not help, and is otherwise empty.
    """

    def __init__(self) -> None:
        self.why: str | None = "this node is starting"
        self.hint = ""

    def not_ready(self, why: str, hint: str = "") -> None:
        """Mark the node as not ready, and log the reason if it has changed."""
        if why != self.why and hint:
            _log.warning("not_ready why=%s; %s", why, hint.replace("\n", " "))
        elif why != self.why:
            _log.info("not_ready why=%s", why)
        self.why = why
        self.hint = hint

    def ready(self) -> None:
        self.why = None
