"""Open and authenticate a move's connection, which goes to the source node's API port.

The sockets have no asyncio transport, so that a thread can take them over afterwards.
"""

import asyncio
import socket
import ssl
from collections.abc import Callable
from dataclasses import dataclass

from cube.asyncutil.socket_ready import until_ready
from cube.model.errors import BadPacket, VolumeFailed
from cube.model.ids import NodeId
from cube.model.parsing.addresses import split_address
from cube.model.storage.operations import FailureCode
from cube.tls import wrap_nonblocking
from cube.volumes.core.transfer import FIRST_BYTE

CONNECT_TIMEOUT_S = 15.0


@dataclass(frozen=True)
class TransferTls:
    """The node's current contexts for mutual TLS. `peer_id` raises BadPacket for a rejected peer."""

    server: Callable[[], ssl.SSLContext]
    client: Callable[[], ssl.SSLContext]
    peer_id: Callable[[ssl.SSLSocket], NodeId]


async def connect(address: str, node_id: NodeId, tls: TransferTls | None) -> socket.socket:
    """Connect to the node at host:port. Raise VolumeFailed if that fails or another node answers."""
    try:
        async with asyncio.timeout(CONNECT_TIMEOUT_S):
            connection = await _open(address)
            if tls is None:
                return connection
            secured, found = await _secure(connection, tls, is_server=False)
    except (OSError, BadPacket) as error:
        detail = f"cannot connect to {address}: {str(error) or 'timed out'}"
        raise VolumeFailed(FailureCode.TRANSFER, detail) from error
    if found != node_id:
        secured.close()
        raise VolumeFailed(FailureCode.TRANSFER, f"a different node responded at {address}")
    return secured


async def accept(
    connection: socket.socket, tls: TransferTls | None
) -> tuple[socket.socket, NodeId | None]:
    """Take over a socket whose first byte has arrived, and return it with the peer's identity.

    The identity is None without `tls`. On failure, close the socket and raise OSError.
    """
    try:
        connection.recv(len(FIRST_BYTE))
        return (connection, None) if tls is None else await _secure(connection, tls, is_server=True)
    except (OSError, BadPacket) as error:
        connection.close()
        raise ConnectionError(str(error)) from error


async def _open(address: str) -> socket.socket:
    loop = asyncio.get_running_loop()
    found = await loop.getaddrinfo(*split_address(address), type=socket.SOCK_STREAM)
    family, _, _, _, resolved = found[0]
    connection = socket.socket(family, socket.SOCK_STREAM)
    try:
        connection.setblocking(False)
        await loop.sock_connect(connection, resolved)
        await loop.sock_sendall(connection, FIRST_BYTE)
    except BaseException:
        connection.close()
        raise
    return connection


async def _secure(
    connection: socket.socket, tls: TransferTls, *, is_server: bool
) -> tuple[ssl.SSLSocket, NodeId]:
    """Perform the handshake and identify the peer. Close the socket on failure."""
    context = tls.server() if is_server else tls.client()
    secured = wrap_nonblocking(context, connection, is_server=is_server)
    try:
        while True:
            try:
                secured.do_handshake()
            except (ssl.SSLWantReadError, ssl.SSLWantWriteError) as wanted:
                await until_ready(secured, to_write=isinstance(wanted, ssl.SSLWantWriteError))
            else:
                return secured, tls.peer_id(secured)
    except BaseException:
        secured.close()
        raise
