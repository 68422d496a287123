"""What all modules need of PySyncObj: its types, its clock, and how a proposal can end.

The library has no types: for the type checker its classes are described here.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import TYPE_CHECKING, Any, Final

import pysyncobj.monotonic
from pysyncobj.poller import POLL_EVENT_TYPE

# An entry of the log as the library passes it about: command, index, term.
Entry = tuple[bytes, int, int]
Message = dict[str, Any]
# Called on the Raft thread with (result, Reason).
Callback = Callable[[object, int], None]

if TYPE_CHECKING:

    class Peer:
        """A member, known by its address."""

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
    from pysyncobj.poller import Poller  # noqa: F401


class Reason:
    """How a proposal ended, or another request. The numbers are the library's, and go over the wire. (No
    enum: its members cost 0.1 µs each time they are named.)"""

    SUCCESS: Final = 0
    QUEUE_FULL: Final = 1
    MISSING_LEADER: Final = 2
    DISCARDED: Final = 3
    NOT_LEADER: Final = 4
    LEADER_CHANGED: Final = 5
    REQUEST_DENIED: Final = 6
    UNKNOWN_OUTCOME: Final = 7


# CLOCK_MONOTONIC_RAW: its deadlines may be compared with no other clock's.
monotonic: Callable[[], float] = pysyncobj.monotonic.monotonic

POLL_READ: int = POLL_EVENT_TYPE.READ
POLL_WRITE: int = POLL_EVENT_TYPE.WRITE
POLL_ERROR: int = POLL_EVENT_TYPE.ERROR
