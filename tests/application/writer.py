"""A visitor of the tutorial's site, who keeps a ledger of the confirmed notes."""

import contextlib
import itertools
import threading
import time
import uuid
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor

from tests.faults.traffic.visitor import Visitor

PAUSE_S = 0.2  # between a visitor's writes
STEADY_WRITES = 10  # this many in a row show that the site is back
SYNCED = "synced"  # the application flushes the uploads whose keys begin with this


class Writer:
    """A visitor who keeps writing notes, and adds those that the site confirms to `ledger`."""

    def __init__(self, visitor: Visitor, ledger: set[str]) -> None:
        self._visitor, self._ledger = visitor, ledger
        self._prefixes = itertools.cycle(("", SYNCED))
        self.failures = 0
        self._confirmed_at: list[float] = []
        self._steady_at: list[float] = []  # when the writes since the last failure were sent

    def write(self) -> None:
        key = next(self._prefixes) + uuid.uuid4().hex
        sent_at = time.monotonic()
        with contextlib.suppress(OSError):
            if self._visitor.request("POST", f"/{key}").status == 200:
                self._ledger.add(key)
                self._confirmed_at.append(time.monotonic())
                self._steady_at.append(sent_at)
                return
        self.failures += 1
        self._steady_at = []

    def is_steady(self, since: float = 0.0) -> bool:
        return sum(at > since for at in self._steady_at) >= STEADY_WRITES

    def back_at(self, since: float) -> float:
        """Return the end of the longest time without a confirmed write."""
        times = [since, *(at for at in self._confirmed_at if at > since)]
        return max(itertools.pairwise(times), key=lambda pair: pair[1] - pair[0])[1]

    @contextlib.contextmanager
    def writing(self) -> Iterator[Writer]:
        stopped = threading.Event()

        def keep_writing() -> None:
            while not stopped.wait(PAUSE_S):
                self.write()

        with ThreadPoolExecutor(1) as pool:
            running = pool.submit(keep_writing)
            try:
                yield self
            finally:
                stopped.set()
            running.result()
