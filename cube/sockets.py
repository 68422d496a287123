"""Socket options for long-lived and high-volume connections."""

import contextlib
import socket
from typing import Any

# detects a dead host within 30 s
KEEPALIVE_IDLE_S = 15
KEEPALIVE_INTERVAL_S = 5
KEEPALIVE_PROBES = 3
# Receive buffer size for an incoming stream that may pause. The default of 128 KiB holds only two
# loopback segments. Once the buffer is full, the sender has to probe for free space, which adds 200
# ms each time.
RECEIVE_BYTES = 1 << 20


def _socket_of(connection: object) -> Any:
    get = getattr(connection, "get_extra_info", None)
    return connection if get is None else get("socket")


def keep_alive(connection: object) -> None:
    """Enable TCP keepalive, so that a dead peer is detected even on an idle connection.

    `connection` may be a socket, a transport that wraps a socket, or None.
    """
    sock = _socket_of(connection)
    if sock is None:
        return
    with contextlib.suppress(OSError):
        sock.setsockopt(socket.SOL_SOCKET, socket.SO_KEEPALIVE, 1)
        for name, value in (
            ("TCP_KEEPIDLE", KEEPALIVE_IDLE_S),
            ("TCP_KEEPALIVE", KEEPALIVE_IDLE_S),  # the same option on macOS
            ("TCP_KEEPINTVL", KEEPALIVE_INTERVAL_S),
            ("TCP_KEEPCNT", KEEPALIVE_PROBES),
        ):
            if hasattr(socket, name):  # some client platforms lack these socket options
                sock.setsockopt(socket.IPPROTO_TCP, getattr(socket, name), value)


def enlarge_receive_buffer(connection: object) -> None:
    """Enlarge the receive buffer to RECEIVE_BYTES. `connection` is a socket, transport or None."""
    sock = _socket_of(connection)
    if sock is not None:
        with contextlib.suppress(OSError):
            sock.setsockopt(socket.SOL_SOCKET, socket.SO_RCVBUF, RECEIVE_BYTES)
