"""Check whether a host port is free before the worker starts a task on it."""

import errno
import socket

from cube.host.descriptors import is_resource_exhaustion
from cube.host.reserving import IPV6_TWINS
from cube.model.errors import DriverFailed
from cube.model.job import Protocol
from cube.model.parsing.addresses import is_loopback


def port_free(host: str, port: int, protocol: Protocol) -> bool:
    """Return True if a task could bind the port right now. The port is not reserved.

    If `host` is not a local address (because of NAT), test the wildcard address instead. Raise
    DriverFailed if the test fails temporarily. Raise OSError if it can never succeed; for example,
    binding a port below 1024 without root raises PermissionError.
    """
    kind = socket.SOCK_STREAM if protocol is Protocol.TCP else socket.SOCK_DGRAM
    family = socket.AF_INET6 if ":" in host else socket.AF_INET
    wildcard = "::" if family == socket.AF_INET6 else "0.0.0.0"
    for address in (host, wildcard):
        try:
            _bind(family, kind, address, port)
        except OSError as error:
            if error.errno == errno.EADDRINUSE:
                return False
            if is_resource_exhaustion(error):
                message = f"cannot test port {port}: {error.strerror}"
                raise DriverFailed("host_refused", message, transient=True) from error
            if address == wildcard or error.errno != errno.EADDRNOTAVAIL:
                raise
        else:
            return True
    return True


def ipv6_port_free(host: str, port: int, protocol: Protocol) -> bool:
    """Return False if a program would receive the IPv6 clients of this port of an IPv4 `host`."""
    twin = IPV6_TWINS.get(host, "" if ":" in host or is_loopback(host) else "::")
    if not twin:
        return True
    kind = socket.SOCK_STREAM if protocol is Protocol.TCP else socket.SOCK_DGRAM
    try:
        _bind(socket.AF_INET6, kind, twin, port, is_ipv6_only=True)
    except OSError as error:
        return error.errno != errno.EADDRINUSE  # the host may have no IPv6
    return True


def _bind(family: int, kind: int, address: str, port: int, *, is_ipv6_only: bool = False) -> None:
    with socket.socket(family, kind) as probe:
        if is_ipv6_only:
            probe.setsockopt(socket.IPPROTO_IPV6, socket.IPV6_V6ONLY, 1)
        if kind == socket.SOCK_STREAM:
            # Ignore lingering connections from the port's previous owner. The test still fails if a
            # socket is listening.
            probe.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
        probe.bind((address, port))
        if kind == socket.SOCK_STREAM:
            probe.listen(1)  # Two sockets can bind with SO_REUSEADDR, but only one can listen.
