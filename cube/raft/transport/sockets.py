"""Addresses of members, host names, and socket options.

Looking up a host name can take many seconds. A Resolver does it on other threads, so that the Raft
thread does not miss its heartbeats.
"""

from __future__ import annotations

import ipaddress
import socket
import threading
from collections.abc import Callable

from cube.raft.library import monotonic

# The kernel closes a connection if the other end does not acknowledge data for this long.
UNACKNOWLEDGED_MS_MAX = 3_000

# Lookups at a time. A silent name server blocks each for a while.
LOOKUPS_MAX = 8
# An answer that nobody has fetched by then is dropped.
ANSWER_S_MAX = 5.0

Place = tuple[str, int]
Found = tuple[socket.AddressFamily, Place]
# Member → its possible present addresses, the likeliest first. The Raft thread calls it and cannot wait.
Find = Callable[[str], tuple[str, ...]]


def tune(sock: socket.socket) -> None:
    sock.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
    sock.setsockopt(socket.IPPROTO_TCP, socket.TCP_USER_TIMEOUT, UNACKNOWLEDGED_MS_MAX)
    sock.setsockopt(socket.SOL_SOCKET, socket.SO_KEEPALIVE, 1)
    sock.setsockopt(socket.IPPROTO_TCP, socket.TCP_KEEPIDLE, 2)
    sock.setsockopt(socket.IPPROTO_TCP, socket.TCP_KEEPINTVL, 2)
    sock.setsockopt(socket.IPPROTO_TCP, socket.TCP_KEEPCNT, 3)


def split_address(address: str) -> Place:
    """Host and port of "host:port", without a lookup. Raises OSError."""
    host, _, port_text = address.rpartition(":")
    if not host or not (port_text.isascii() and port_text.isdigit() and len(port_text) <= 5):
        raise OSError(f"{address!r} is not host:port")
    if not 0 < int(port_text) < 65536:
        raise OSError(f"{address!r} is not host:port")
    return host.strip("[]"), int(port_text)


def resolve(address: str) -> tuple[socket.AddressFamily, Place]:
    """Looks up host:port, and waits for the answer. Raises OSError."""
    host, port = split_address(address)
    try:
        found = socket.getaddrinfo(host, port, type=socket.SOCK_STREAM)
    except UnicodeError:
        raise OSError(f"{address!r} is not host:port") from None
    family, _, _, _, place = found[0]
    return family, (str(place[0]), int(place[1]))


def is_loopback(place: Place) -> bool:
    return ipaddress.ip_address(place[0].partition("%")[0]).is_loopback


def is_everywhere(address: str) -> bool:
    """0.0.0.0 or ::, at which one can listen but nobody can connect."""
    try:
        return ipaddress.ip_address(split_address(address)[0]).is_unspecified
    except (OSError, ValueError):
        return False


def began_at(member: str) -> str:
    """A member keeps its first address as its name, also after it has moved: so a move changes no
    voters, and needs no quorum. A suffix after # tells it from an earlier member with the same
    address."""
    return member.partition("#")[0]


class Resolver:
    """Belongs to the Raft thread. IP addresses need no lookup. Host names are looked up each time, as their
    address may change."""

    def __init__(self, ask: Callable[[str], Found] = resolve) -> None:
        self._ask = ask
        # By host:port; empty until the answer is there: (when, what).
        self._asking: dict[str, list[tuple[float, Found | OSError]]] = {}

    def find(self, address: str) -> Found | None:
        """The address of host:port; None while the lookup runs or waits: ask again soon. Raises OSError."""
        host, port = split_address(address)
        try:
            version = ipaddress.ip_address(host).version
        except ValueError:
            return self._find_name(address)
        return socket.AF_INET if version == 4 else socket.AF_INET6, (host, port)

    def _find_name(self, address: str) -> Found | None:
        answers = self._asking.get(address)
        if answers is None:
            self._forget_unwanted()
            if len(self._asking) < LOOKUPS_MAX:
                answers = self._asking[address] = []
                arguments = (address, answers)
                threading.Thread(target=self._look_up, args=arguments, daemon=True).start()
            return None
        if not answers:
            return None
        del self._asking[address]
        _, answer = answers[0]
        if isinstance(answer, OSError):
            raise answer
        return answer

    def _forget_unwanted(self) -> None:
        now = monotonic()
        for address, answers in list(self._asking.items()):
            if answers and now - answers[0][0] > ANSWER_S_MAX:
                del self._asking[address]

    def _look_up(self, address: str, answers: list[tuple[float, Found | OSError]]) -> None:
        """On another thread."""
        try:
            answer: Found | OSError = self._ask(address)
        except OSError as error:
            answer = error
        answers.append((monotonic(), answer))
