"""Retry reads during short outages, such as an agent restart or a leader election."""

import time
from collections.abc import Callable

from cube.client.errors import ApiProblem, NoAgent

RETRY_DELAY_S = 0.5
REPORT_AFTER_S = 3.0  # most leader elections finish within this time
# The error codes from cube.api.errors that indicate a temporary condition.
_TRANSIENT_CODES = frozenset({"unavailable", "not_joined", "not_ready", "behind", "overloaded"})


class ReadRetries:
    """A retry policy for commands that wait for an operation.

    The operation continues during an outage, so the command keeps waiting too. `on_outage` is
    called if an outage lasts more than a few seconds.
    """

    def __init__(self, limit_s: float, on_outage: Callable[[], object]) -> None:
        self._limit_s = limit_s
        self._on_outage = on_outage

    def call[T](self, ask: Callable[[], T]) -> T:
        """Call `ask` and return its result, retrying transient errors until the time limit."""
        started_at = time.monotonic()
        is_reported = False
        while True:
            try:
                return ask()
            except (ApiProblem, NoAgent) as error:
                elapsed_s = time.monotonic() - started_at
                is_transient = isinstance(error, NoAgent) or error.code in _TRANSIENT_CODES
                if not is_transient or elapsed_s >= self._limit_s:
                    raise
            if elapsed_s >= REPORT_AFTER_S and not is_reported:
                is_reported = True
                self._on_outage()
            time.sleep(RETRY_DELAY_S)
