"""Member addresses, host name resolution and socket options.

Resolving a host name can take many seconds. A Resolver does it on other threads, so that the Raft
thread does not miss its heartbeats.
"""

import ipaddress
import socket
import threading
from collections.abc import Callable

from cube.raft.library import monotonic

# The kernel closes a connection if the other end does not acknowledge data for this long.
UNACKNOWLEDGED_MS_MAX = 3_000

# Maximum concurrent lookups. An unresponsive name server blocks each of them for a while.
LOOKUPS_MAX = 8
# A lookup result is discarded if it is not fetched within this time.
LOOKUP_RESULT_TTL_S = 5.0

HostPort = tuple[str, int]
ResolvedAddress = tuple[socket.AddressFamily, HostPort]
# A function that returns a member's possible current addresses, most likely first. It must not
# block the Raft thread.
AddressFinder = Callable[[str], tuple[str, ...]]


def tune(sock: socket.socket) -> None:
    sock.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
    sock.setsockopt(socket.IPPROTO_TCP, socket.TCP_USER_TIMEOUT, UNACKNOWLEDGED_MS_MAX)
    sock.setsockopt(socket.SOL_SOCKET, socket.SO_KEEPALIVE, 1)
    sock.setsockopt(socket.IPPROTO_TCP, socket.TCP_KEEPIDLE, 2)
    sock.setsockopt(socket.IPPROTO_TCP, socket.TCP_KEEPINTVL, 2)
    sock.setsockopt(socket.IPPROTO_TCP, socket.TCP_KEEPCNT, 3)


def split_address(address: str) -> HostPort:
    """Split "host:port" into host and port, without a lookup. Raise OSError if it is malformed."""
    host, _, port_text = address.rpartition(":")
    if not host or not (port_text.isascii() and port_text.isdigit() and len(port_text) <= 5):
        raise OSError(f"{address!r} is not host:port")
    if not 0 < int(port_text) < 65536:
        raise OSError(f"{address!r} is not host:port")
    return host.strip("[]"), int(port_text)


def resolve(address: str) -> tuple[socket.AddressFamily, HostPort]:
    """Resolve "host:port" with a blocking lookup. Raise OSError on failure."""
    host, port = split_address(address)
    try:
        found = socket.getaddrinfo(host, port, type=socket.SOCK_STREAM)
    except UnicodeError:
        raise OSError(f"{address!r} is not host:port") from None
    family, _, _, _, place = found[0]
    return family, (str(place[0]), int(place[1]))


def is_loopback(place: HostPort) -> bool:
    return ipaddress.ip_address(place[0].partition("%")[0]).is_loopback


def is_wildcard_address(address: str) -> bool:
    """Return True if the host is 0.0.0.0 or ::, which are valid for binding but not connecting."""
    try:
        return ipaddress.ip_address(split_address(address)[0]).is_unspecified
    except OSError, ValueError:
        return False


def original_address(member: str) -> str:
    """Return the original address contained in a member's name.

    A member keeps its first address as its name even after it moves. A move therefore does not
    change the voters and needs no quorum. A suffix after # distinguishes the member from an earlier
    member with the same address.
    """
    return member.partition("#")[0]


class Resolver:
    """A non-blocking host name resolver, owned by the Raft thread.

    IP addresses need no lookup. Host names are resolved every time, because their addresses may
    change.
    """

    def __init__(self, ask: Callable[[str], ResolvedAddress] = resolve) -> None:
        self._resolve = ask
        # Maps each host:port being resolved to a list, which stays empty until the lookup appends a
        # (time, result) pair.
        self._lookups: dict[str, list[tuple[float, ResolvedAddress | OSError]]] = {}

    def find(self, address: str) -> ResolvedAddress | None:
        """Return the resolved address of "host:port", or None while the lookup is pending.

        If the result is None, call again soon. Raise OSError if the lookup fails.
        """
        host, port = split_address(address)
        try:
            version = ipaddress.ip_address(host).version
        except ValueError:
            return self._find_name(address)
        return socket.AF_INET if version == 4 else socket.AF_INET6, (host, port)

    def _find_name(self, address: str) -> ResolvedAddress | None:
        answers = self._lookups.get(address)
        if answers is None:
            self._drop_expired_results()
            if len(self._lookups) < LOOKUPS_MAX:
                answers = self._lookups[address] = []
                arguments = (address, answers)
                threading.Thread(target=self._look_up, args=arguments, daemon=True).start()
            return None
        if not answers:
            return None
        del self._lookups[address]
        _, answer = answers[0]
        if isinstance(answer, OSError):
            raise answer
        return answer

    def _drop_expired_results(self) -> None:
        now = monotonic()
        for address, answers in list(self._lookups.items()):
            if answers and now - answers[0][0] > LOOKUP_RESULT_TTL_S:
                del self._lookups[address]

    def _look_up(
        self, address: str, answers: list[tuple[float, ResolvedAddress | OSError]]
    ) -> None:
        """Resolve `address` and append the result to `answers`. Runs on a worker thread."""
        try:
            answer: ResolvedAddress | OSError = self._resolve(address)
        except OSError as error:
            answer = error
        answers.append((monotonic(), answer))
