"""Who may stay connected to the API. Decisions only: no socket, no clock.

A connection belongs to a stranger until a request on it has shown a valid token or a node's certificate;
from then on to whoever that was. Where it is too crowded the oldest of the crowd makes way, and not who
comes: whoever means well has asked within a moment, and would else never get in while somebody holds
every place.

Cost: someone who opens 384 connections within one handshake keeps other strangers at the same address
out.
"""

from __future__ import annotations

import ipaddress

import msgspec

# Each costs 90 KiB while nothing is asked. More than all requests and streams that are answered at once
# (ApiSettings), and the idle ones of some hundred browsers.
CONNECTIONS_MAX = 2_048
# Some 45 MiB. A handshake and a header take a few ms here, so hundreds a second pass through; as many may
# begin at the same moment.
STRANGERS_MAX = 512
# While the process is short of files, whoever has them: as many are still answered, from its reserve.
TIGHT_MAX = 16


class Bounds(msgspec.Struct, frozen=True):
    """Of connections: in all, of all strangers, of strangers at one address; in all while the process is
    short of files."""

    total: int
    strangers: int
    per_address: int
    tight: int


def bounds_of(files_max: int) -> Bounds:
    """For a process that may open so many files: half of them are for other things. One address gets
    three quarters of the strangers' places: a whole office may be behind it."""
    total = max(4, min(CONNECTIONS_MAX, files_max // 2))
    strangers = min(STRANGERS_MAX, total // 2)
    return Bounds(total, strangers, strangers * 3 // 4, min(TIGHT_MAX, max(1, total // 8)))


def place_of(address: str) -> str:
    """What one stranger has many addresses of counts as one: this host's loopback, a network of IPv6."""
    try:
        found = ipaddress.ip_address(address.partition("%")[0])
    except ValueError:
        return address
    if isinstance(found, ipaddress.IPv6Address) and found.ipv4_mapped is not None:
        found = found.ipv4_mapped
    if found.is_loopback:
        return "loopback"
    if isinstance(found, ipaddress.IPv6Address):
        return str(ipaddress.ip_network((found, 64), strict=False))
    return str(found)


_Holder = tuple[bool, str]  # whether it has proved who it is, and who or where it is


class ConnectionLimits:
    """Connections are numbers that their owner chooses, each once."""

    def __init__(self, bounds: Bounds) -> None:
        self.bounds = bounds
        self._held: dict[_Holder, dict[int, None]] = {}  # in the order they came
        self._holders: dict[int, _Holder] = {}
        self._resting: set[int] = set()
        self.strangers = 0

    def __len__(self) -> int:
        return len(self._holders)

    def opened(self, number: int, address: str, *, is_tight: bool = False) -> int | None:
        """Count a new connection, and return the one to close for it: None, another one, or itself.
        `is_tight`: the process is short of files."""
        holder, bounds = (False, place_of(address)), self.bounds
        self._put(number, holder)
        if len(self._held[holder]) > bounds.per_address:
            return next(iter(self._held[holder]))
        if self.strangers > bounds.strangers:
            return next(iter(self._crowd(strangers_only=True)))
        if len(self) <= (bounds.tight if is_tight else bounds.total):
            return None
        crowd = self._crowd(strangers_only=False)
        if len(crowd) == 1:  # nobody has more than one: what is there goes on
            return number
        return next((one for one in crowd if one in self._resting), next(iter(crowd)))

    def identified(self, number: int, who: str) -> None:
        """Count the connection as `who`'s, who has made a request on it."""
        if number in self._holders and self._holders[number] != (True, who):
            self._remove(number)
            self._put(number, (True, who))

    def idle(self, number: int) -> None:
        """The connection waits for its next request: closing it now costs nobody anything."""
        if number in self._holders:
            self._resting.add(number)

    def busy(self, number: int) -> None:
        """The connection has a request."""
        self._resting.discard(number)

    def closed(self, number: int) -> None:
        """Forget the connection. Idempotent."""
        self._resting.discard(number)
        if number in self._holders:
            self._remove(number)

    def _put(self, number: int, holder: _Holder) -> None:
        self._held.setdefault(holder, {})[number] = None
        self._holders[number] = holder
        self.strangers += not holder[0]

    def _remove(self, number: int) -> None:
        holder = self._holders.pop(number)
        del self._held[holder][number]
        if not self._held[holder]:
            del self._held[holder]
        self.strangers -= not holder[0]

    def _crowd(self, *, strangers_only: bool) -> dict[int, None]:
        """All of whoever has the most."""
        held = self._held.items()
        return max((ones for (known, _), ones in held if not (known and strangers_only)), key=len)
