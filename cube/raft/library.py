"""Shared definitions from PySyncObj: its types, its clock and its result codes.

PySyncObj has no type annotations, so its classes are declared here for the type checker.
"""

import _socket
import os
import socket
from collections.abc import Callable
from typing import TYPE_CHECKING, Any, Final

import pysyncobj.monotonic
from pysyncobj.config import SERIALIZER_STATE
from pysyncobj.poller import POLL_EVENT_TYPE

# On every system, PySyncObj replaces this function with one that works only on Windows.
socket.inet_ntop = _socket.inet_ntop

# A log entry in PySyncObj's format: command, index, term.
Entry = tuple[bytes, int, int]
Message = dict[str, Any]
# A callback that is called on the Raft thread with a result and a Reason code.
Callback = Callable[[object, int], None]

if TYPE_CHECKING:

    class Peer:
        """A Raft member, identified by its address."""

        id: str

        def __init__(self, id: str) -> None: ...  # noqa: A002

    class Poller:
        def subscribe(
            self, descr: int, callback: Callable[[int, int], None], mask: int
        ) -> None: ...
        def unsubscribe(self, descr: int) -> None: ...
        def poll(self, timeout: float) -> None: ...

else:
    from pysyncobj.node import Node as Peer  # noqa: F401
    from pysyncobj.poller import Poller


class Reason:
    """Result codes of proposals and other requests.

    The numbers are PySyncObj's and are sent over the wire. These are plain ints because each access
    to an enum member costs 0.1 µs.
    """

    SUCCESS: Final = 0
    QUEUE_FULL: Final = 1
    MISSING_LEADER: Final = 2
    DISCARDED: Final = 3
    NOT_LEADER: Final = 4
    LEADER_CHANGED: Final = 5
    REQUEST_DENIED: Final = 6
    UNKNOWN_OUTCOME: Final = 7


# This clock uses CLOCK_MONOTONIC_RAW, so never compare its readings with those of another clock.
monotonic: Callable[[], float] = pysyncobj.monotonic.monotonic

POLL_READ: int = POLL_EVENT_TYPE.READ
POLL_WRITE: int = POLL_EVENT_TYPE.WRITE
POLL_ERROR: int = POLL_EVENT_TYPE.ERROR
IS_SERIALIZING: int = SERIALIZER_STATE.SERIALIZING


class Waker:
    """A descriptor through which any thread can interrupt the poller's current or next wait."""

    def __init__(self, poller: Poller) -> None:
        self._fd = os.eventfd(0, os.EFD_CLOEXEC | os.EFD_NONBLOCK)
        poller.subscribe(self._fd, self._clear, POLL_READ)

    def _clear(self, _descr: int, _events: int) -> None:
        os.eventfd_read(self._fd)

    def notify(self) -> None:
        os.eventfd_write(self._fd, 1)

    def close(self) -> None:
        os.close(self._fd)
