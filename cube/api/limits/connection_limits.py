"""Decide which API connections to close when there are too many. This module uses no sockets or clocks.

A connection is unauthenticated until one of its requests presents a valid token or node
certificate. From then on it belongs to that caller. When a limit is exceeded, the new connection is
kept, and the client with the most connections loses its oldest one. Otherwise an attacker who held
every slot could keep out legitimate clients, which send their requests promptly.

The drawback is that an attacker who opens 384 connections within the time of one handshake locks
out other unauthenticated clients at the same address.
"""

import ipaddress

import msgspec

# An idle connection costs 90 KiB. The limit covers all concurrent requests and streams (see
# ApiSettings), plus the idle connections of a few hundred browsers.
CONNECTIONS_MAX = 2_048
# This many unauthenticated connections use about 45 MiB. Completing a handshake and reading a
# header takes only a few milliseconds, so hundreds of clients can connect per second, or even
# simultaneously.
UNAUTHENTICATED_MAX = 512
# Even when the process is short of file descriptors, it can serve this many connections by using
# reserved descriptors.
TIGHT_MAX = 16


class Bounds(msgspec.Struct, frozen=True):
    """The limits on open connections.

    `total` limits all connections, and `strangers` limits unauthenticated connections.
    `per_address` limits unauthenticated connections from one address. `tight` replaces `total`
    while file descriptors are scarce.
    """

    total: int
    strangers: int
    per_address: int
    tight: int


def bounds_of(files_max: int) -> Bounds:
    """Return connection limits that use at most half of the process's `files_max` descriptors.

    One address may take three quarters of the unauthenticated slots, because a whole office may be
    behind that address.
    """
    total = max(4, min(CONNECTIONS_MAX, files_max // 2))
    strangers = min(UNAUTHENTICATED_MAX, total // 2)
    return Bounds(total, strangers, strangers * 3 // 4, min(TIGHT_MAX, max(1, total // 8)))


def address_key(address: str) -> str:
    """Return the key under which an address is counted.

    The loopback range counts as one address, and so does each IPv6 /64, because a single client may
    control a whole range.
    """
    try:
        ip = ipaddress.ip_address(address.partition("%")[0])
    except ValueError:
        return address
    if isinstance(ip, ipaddress.IPv6Address) and ip.ipv4_mapped is not None:
        ip = ip.ipv4_mapped
    if ip.is_loopback:
        return "loopback"
    if isinstance(ip, ipaddress.IPv6Address):
        return str(ipaddress.ip_network((ip, 64), strict=False))
    return str(ip)


# a pair of an "is authenticated" flag and the connection's actor or address
_Holder = tuple[bool, str]


class ConnectionLimits:
    """A tracker of open connections, each identified by a unique number that the caller chooses."""

    def __init__(self, bounds: Bounds) -> None:
        self.bounds = bounds
        # the connections of each actor or address, oldest first
        self._held: dict[_Holder, dict[int, None]] = {}
        self._holders: dict[int, _Holder] = {}
        self._idle: set[int] = set()
        self.strangers = 0

    def __len__(self) -> int:
        return len(self._holders)

    def opened(self, number: int, address: str, *, is_tight: bool = False) -> int | None:
        """Register a new connection, and return the connection that must be closed to make room.

        Return None if there is enough room. The result may be the new connection itself. `is_tight`
        means that file descriptors are scarce.
        """
        holder = (False, address_key(address))
        bounds = self.bounds
        self._put(number, holder)
        if len(self._held[holder]) > bounds.per_address:
            return next(iter(self._held[holder]))
        if self.strangers > bounds.strangers:
            return next(iter(self._largest_holding(strangers_only=True)))
        if len(self) <= (bounds.tight if is_tight else bounds.total):
            return None
        largest = self._largest_holding(strangers_only=False)
        # no client has more than one connection, so close the new connection and keep the existing
        # ones
        if len(largest) == 1:
            return number
        return next(
            (candidate for candidate in largest if candidate in self._idle), next(iter(largest))
        )

    def identified(self, number: int, actor: str) -> None:
        """Attribute the connection to `actor`, which has made an authenticated request on it."""
        if number in self._holders and self._holders[number] != (True, actor):
            self._remove(number)
            self._put(number, (True, actor))

    def idle(self, number: int) -> None:
        """Mark the connection as idle. Idle connections are closed first."""
        if number in self._holders:
            self._idle.add(number)

    def busy(self, number: int) -> None:
        """Mark the connection as serving a request."""
        self._idle.discard(number)

    def closed(self, number: int) -> None:
        """Forget the connection. Calling this more than once is harmless."""
        self._idle.discard(number)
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

    def _largest_holding(self, *, strangers_only: bool) -> dict[int, None]:
        """Return the connections of the actor or address that has the most connections."""
        held = self._held.items()
        return max(
            (connections for (known, _), connections in held if not (known and strangers_only)),
            key=len,
        )
