"""Reserve ports over IPv6, so that no other program can receive the clients of an IPv4 service.

Clients try IPv6 first if a name, such as `localhost`, has both kinds of address. A socket that is
bound but does not listen refuses them, and they continue with IPv4.
"""

import errno
import socket

# the IPv6 address that has the same host names as an IPv4 address
IPV6_TWINS = {"0.0.0.0": "::", "127.0.0.1": "::1"}


def reserve(address: str, port: int, kind: int, *, with_ipv4: bool = False) -> socket.socket | None:
    """Return a socket bound to the port, or None if the host lacks the address or its family.

    With `with_ipv4`, `::` also covers every IPv4 address. Raise OSError if the port is in use.
    """
    family = socket.AF_INET6 if ":" in address else socket.AF_INET
    sock = None
    try:
        sock = socket.socket(family, kind)
        if family == socket.AF_INET6:
            sock.setsockopt(socket.IPPROTO_IPV6, socket.IPV6_V6ONLY, not with_ipv4)
        # Do not set SO_REUSEADDR. Otherwise another program with that option could bind the port
        # and listen on it.
        try:
            sock.bind((address, port))
        except OSError as error:
            if error.errno != errno.EADDRINUSE or kind != socket.SOCK_STREAM:
                raise
            _bind_despite_old_connections(sock, address, port)
    except OSError as error:
        if sock is not None:
            sock.close()
        if error.errno in (errno.EAFNOSUPPORT, errno.EADDRNOTAVAIL):
            return None
        raise
    return sock


def _bind_despite_old_connections(sock: socket.socket, address: str, port: int) -> None:
    """Bind a port on which connections of an earlier listener linger, such as the last agent's."""
    sock.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
    sock.bind((address, port))
    sock.listen(0)  # two sockets can bind with SO_REUSEADDR, but only one can listen
    sock.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 0)
    sock.shutdown(socket.SHUT_RD)  # stop listening, but stay bound
