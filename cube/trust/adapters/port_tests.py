"""The sockets with which a node and a joining host test each other's ports.

The joining host answers with a nonce, so that another program or host at the same address is not
mistaken for it. Its Raft and gossip ports speak first. Its API's port and gossip's UDP port answer
a greeting.
"""

import asyncio
import contextlib
import socket
from collections.abc import Awaitable, Iterator

from cube.host.accepting import Acceptor
from cube.model.errors import Unavailable
from cube.ports.trust import AgentPorts

FIRST_BYTE = b"\xcc"  # neither TLS nor HTTP starts with this byte
GREETING = FIRST_BYTE * 64  # at least as long as its answer, so that it cannot amplify a flood
# Leaves time for one lost SYN (RFC 6298), and fits into the joining host's timeout (see http_join).
TIMEOUT_S = 2.5
RESEND_INTERVAL_S = 0.25
BACKLOG = 16


class Answers:
    """The joining host's side, which answers only inside a `listening` block."""

    def __init__(self, nonce: bytes) -> None:
        self.nonce = nonce
        self._is_listening = False

    @contextlib.contextmanager
    def listening(self, address: str, raft: int, gossip: int) -> Iterator[None]:
        """Answer at the ports that Raft and gossip open later. Raise Unavailable if one is in use."""
        loop = asyncio.get_running_loop()
        with contextlib.ExitStack() as stack:
            port = raft
            family = socket.AF_INET
            try:
                for port in (raft, gossip):
                    acceptor = Acceptor(address, port, BACKLOG, lambda one, _: self._answer(one))
                    stack.callback(acceptor.close)
                    family = acceptor.family
                datagrams = stack.enter_context(socket.socket(family, socket.SOCK_DGRAM))
                datagrams.setblocking(False)
                datagrams.bind((address, gossip))
            except OSError as error:
                raise Unavailable(f"cannot listen on port {port}: {error.strerror}") from error
            loop.add_reader(datagrams, self._answer_datagram, datagrams)
            stack.callback(loop.remove_reader, datagrams)
            self._is_listening = True
            try:
                yield
            finally:
                self._is_listening = False

    async def admit(self, connection: socket.socket) -> None:
        """Answer and close a connection to the API's port that starts with FIRST_BYTE."""
        with contextlib.suppress(OSError):
            connection.recv(1)  # closing a socket with unread data would reset the connection
        self._answer(connection)

    def _answer(self, connection: socket.socket) -> None:
        with connection, contextlib.suppress(OSError):
            if self._is_listening:
                connection.send(self.nonce)

    def _answer_datagram(self, datagrams: socket.socket) -> None:
        with contextlib.suppress(OSError):
            data, sender = datagrams.recvfrom(len(GREETING))
            if data == GREETING:
                datagrams.sendto(self.nonce, sender)


async def silent_ports(at: AgentPorts, nonce: bytes, *, own: str) -> tuple[str, ...]:
    """Return the ports at which the host does not answer with `nonce`.

    `own` is the address at which this node listens. Gossip uses its family to resolve a name.
    """
    family = socket.AF_INET6 if ":" in own else socket.AF_INET
    tests = {
        f"{at.http}/tcp": _ask_stream(at.host, at.http, FIRST_BYTE, nonce),
        f"{at.raft}/tcp": _ask_stream(at.host, at.raft, b"", nonce),
        f"{at.gossip}/tcp": _ask_stream(at.host, at.gossip, b"", nonce),
        f"{at.gossip}/udp": _ask_datagram(at.host, at.gossip, family, nonce),
    }
    results = await asyncio.gather(*map(_succeeds, tests.values()))
    return tuple(port for port, is_ok in zip(tests, results, strict=True) if not is_ok)


async def answers_with(host: str, http: int, nonce: bytes) -> bool:
    """Return True if the API's port at `host` answers with `nonce`."""
    return await _succeeds(_ask_stream(host, http, FIRST_BYTE, nonce))


async def accepts(host: str, port: int) -> bool:
    """Return True if a TCP connection to the port can be opened."""
    return await _succeeds(_ask_stream(host, port, b"", b""))


async def _succeeds(test: Awaitable[bool]) -> bool:
    try:
        async with asyncio.timeout(TIMEOUT_S):
            return await test
    except OSError, EOFError, ValueError:
        return False


async def _ask_stream(host: str, port: int, greeting: bytes, nonce: bytes) -> bool:
    reader, writer = await asyncio.open_connection(host, port)
    with contextlib.closing(writer):
        writer.write(greeting)
        return await reader.readexactly(len(nonce)) == nonce


async def _ask_datagram(host: str, port: int, preferred: int, nonce: bytes) -> bool:
    loop = asyncio.get_running_loop()
    found = await loop.getaddrinfo(host, port, type=socket.SOCK_DGRAM)
    family, _, _, _, target = min(found, key=lambda one: one[0] != preferred)
    # The socket is not connected, because a host may answer from another of its addresses.
    with socket.socket(family, socket.SOCK_DGRAM) as datagrams:
        datagrams.setblocking(False)
        while True:
            datagrams.sendto(GREETING, target)
            with contextlib.suppress(TimeoutError):
                async with asyncio.timeout(RESEND_INTERVAL_S):
                    return await loop.sock_recv(datagrams, len(GREETING)) == nonce
