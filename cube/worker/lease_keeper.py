"""Record each acknowledged heartbeat in the node's lease file, and then notify the worker."""

import asyncio
import logging
from collections.abc import Callable

_log = logging.getLogger(__name__)


class LeaseKeeper:
    """A loop that writes the node's newest lease to disk, skipping superseded leases.

    Writes run in a separate thread, so that an unresponsive disk blocks neither heartbeats nor the
    event loop.
    """

    def __init__(self, write: Callable[[int], None], on_leased: Callable[[int, int], None]) -> None:
        """Create the loop. `write` takes the heartbeat's send time and may raise OSError."""
        self._write = write
        self._on_leased = on_leased
        self._newest: tuple[int, int] | None = None
        self._has_new_lease = asyncio.Event()
        self._is_failing = False

    def put(self, sent_ms: int, index: int) -> None:
        """Queue a new lease for writing. See WorkerLoop.on_leased for the arguments."""
        self._newest = (sent_ms, index)
        self._has_new_lease.set()

    async def run(self) -> None:
        while True:
            await self._has_new_lease.wait()
            self._has_new_lease.clear()
            assert self._newest is not None
            sent_ms, index = self._newest
            try:
                await asyncio.to_thread(self._write, sent_ms)
            except OSError as error:
                # Log the error and continue. Supervisors stop their processes when the lease in
                # the file expires. The guards of containers also get renewals through the worker.
                if not self._is_failing:
                    _log.error("lease_not_written cause=%s", error)
                self._is_failing = True
            else:
                self._is_failing = False
            self._on_leased(sent_ms, index)
