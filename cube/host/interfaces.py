"""List the host's addresses, and add and announce the floating address (rtnetlink(7), RFC 5227).

The kernel takes only relative lifetimes. A process that was frozen between reading the clock and
calling the kernel would therefore add an address long after its lease had ended. A separate process
runs `serve`, which lets the kernel kill it in that case. It imports no third-party packages, to
stay small.
"""

import errno
import os
import signal
import socket
import struct
import sys
import time
from collections import namedtuple

from cube.host import netlink

SERVER_CODE = (
    "import sys; sys.path.insert(0, sys.argv[1]); "
    "from cube.host.interfaces import serve; serve(int(sys.argv[2]))"
)
STALL_S = 0.25  # the longest time from reading the clock to calling the kernel

_ADDRESS = struct.Struct("=BBBBI")  # family, prefix length, flags, scope, interface
_NEW_ADDRESS = 20
_DELETE_ADDRESS = 21
_GET_ADDRESS = 22
_ACK = 0x4
_REPLACE = 0x100
_CREATE = 0x400
_IFA_ADDRESS = 1
_IFA_LOCAL = 2
_IFA_CACHEINFO = 6
_DEPRECATED = 0x20
_PERMANENT = 0x80
_ETH_P_ARP = 0x0806
_ARP_REQUEST = bytes.fromhex("0001 0800 06 04 0001")  # Ethernet, IPv4, their sizes, the operation

# `interface` is the interface's index. Importing typing.NamedTuple would double the start time.
HostAddress = namedtuple("HostAddress", ("address", "prefix", "interface", "is_floating"))


def host_addresses() -> list[HostAddress]:
    """Return the host's IPv4 addresses. May raise OSError.

    The floating address is alone in its network, expires, and is deprecated from the start. That
    tells it from the host's own addresses, and keeps programs from choosing it as their source.
    """
    addresses = []
    for body in _ask(_GET_ADDRESS, netlink.DUMP, _ADDRESS.pack(socket.AF_INET, 0, 0, 0, 0)):
        _, prefix, flags, _, interface = _ADDRESS.unpack_from(body)
        is_floating = prefix == 32 and flags & (_DEPRECATED | _PERMANENT) == _DEPRECATED
        if local := netlink.attributes(body[_ADDRESS.size :]).get(_IFA_LOCAL):
            addresses.append(HostAddress(socket.inet_ntoa(local), prefix, interface, is_floating))
    return addresses


def floating_addresses() -> set[str]:
    """Return the floating addresses that this host holds now. Only Linux has any."""
    try:
        return {one.address for one in host_addresses() if one.is_floating}
    except OSError, AttributeError:
        return set()


def remove_floating(address: str, interface: int) -> None:
    """Remove the address from the interface, unless it has just expired. May raise OSError."""
    try:
        _ask(_DELETE_ADDRESS, _ACK, _describe(address, interface))
    except OSError as error:
        if error.errno != errno.EADDRNOTAVAIL:
            raise


def arp_socket(interface: int) -> socket.socket:
    """Return a socket for the interface's ARP packets. May raise OSError."""
    link = socket.socket(socket.AF_PACKET, socket.SOCK_DGRAM)
    try:
        link.bind((socket.if_indextoname(interface), _ETH_P_ARP))
    except OSError:
        link.close()
        raise
    return link


def broadcast_arp(link: socket.socket, sender: str, target: str) -> None:
    name, *_, mac = link.getsockname()
    request = _ARP_REQUEST + mac + socket.inet_aton(sender) + bytes(6) + socket.inet_aton(target)
    link.sendto(request, (name, _ETH_P_ARP, 0, 0, b"\xff" * 6))


def serve(agent_pid: int) -> None:
    """Add the address for each line `ADDRESS INTERFACE UNTIL_MS ANNOUNCES` of the input.

    The time is monotonic. Each answer is a line with an error number, or with 0.
    """
    signal.signal(signal.SIGALRM, signal.SIG_DFL)
    signal.pthread_sigmask(signal.SIG_UNBLOCK, [signal.SIGALRM])
    for line in sys.stdin:
        address, *numbers = line.split()
        interface, until_ms, announces = map(int, numbers)
        try:
            if announces:
                with arp_socket(interface) as link:
                    _add(agent_pid, address, interface, until_ms, link)
            else:
                _add(agent_pid, address, interface, until_ms, None)
        except OSError as error:
            os.write(1, b"%d\n" % (error.errno or errno.EIO))
        else:
            os.write(1, b"0\n")


def _add(
    agent_pid: int, address: str, interface: int, until_ms: int, link: socket.socket | None
) -> None:
    # A thawed process gets its pending signals before it runs another instruction.
    signal.setitimer(signal.ITIMER_REAL, STALL_S)
    try:
        lifetime_s = int(until_ms / 1000 - time.monotonic() - STALL_S)
        if lifetime_s < 1 or os.getppid() != agent_pid:  # the next agent may have released it
            raise OSError(errno.ETIMEDOUT, "the lease has expired")
        lifetimes = netlink.attribute(_IFA_CACHEINFO, struct.pack("=4I", 0, lifetime_s, 0, 0))
        _ask(_NEW_ADDRESS, _ACK | _CREATE | _REPLACE, _describe(address, interface) + lifetimes)
        if link is not None:
            broadcast_arp(link, address, address)
    finally:
        signal.setitimer(signal.ITIMER_REAL, 0)


def _describe(address: str, interface: int) -> bytes:
    packed = socket.inet_aton(address)
    head = _ADDRESS.pack(socket.AF_INET, 32, 0, 0, interface)
    return head + netlink.attribute(_IFA_LOCAL, packed) + netlink.attribute(_IFA_ADDRESS, packed)


def _ask(kind: int, flags: int, body: bytes) -> list[bytes]:
    """Send a request to the kernel, and return the bodies of its answers. May raise OSError."""
    return list(netlink.ask(socket.NETLINK_ROUTE, kind, flags, body))
