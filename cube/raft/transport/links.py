"""One-way connections between Raft members.

A Link is opened by this member and is used only for sending. An Inbound connection is opened by a
peer and is used only for receiving.
"""

import contextlib
import errno
import logging
import socket
import ssl
from collections.abc import Callable
from typing import Protocol

from cube.model.errors import BadPacket
from cube.model.ids import NodeId
from cube.raft.library import (
    POLL_ERROR,
    POLL_READ,
    POLL_WRITE,
    Message,
    Peer,
    Poller,
    monotonic,
)
from cube.raft.transport import wire
from cube.raft.transport.peer_tls import PeerTls, admit
from cube.raft.transport.sockets import AddressFinder, Resolver, is_loopback, original_address, tune
from cube.raft.transport.streams import (
    UNAUTHENTICATED_RECEIVE_BYTES,
    PlainStream,
    Stream,
    TlsStream,
)

logger = logging.getLogger(__name__)

# A slow peer is disconnected once this many bytes are queued for it. The peer catches up after
# reconnecting.
PENDING_BYTES_MAX = 64 << 20
# Outgoing data below this size is buffered and sent together by the next flush().
FLUSH_AT_BYTES = 64 << 10
DIAL_RETRY_MIN_S = 0.03
DIAL_RETRY_MAX_S = 0.5
DIAL_TIMEOUT_S = 2.0
# Polling interval while a host name is being resolved.
NAME_RETRY_S = 0.02
HANDSHAKE_TIMEOUT_S = 3.0
# A connection that closes within this time was probably rejected by the peer, so the reconnection
# delay keeps growing.
STABLE_CONNECTION_S = 1.0
# Time allowed for the handshake and the hello message after accept().
HELLO_DEADLINE_S = 3.0
# Maximum bytes read from a peer per poll event, so that a busy peer does not starve the others.
RECEIVE_BYTES_PER_EVENT_MAX = 2 << 20


class Owner(Protocol):
    """The services and callbacks that the transport provides to its connections."""

    tls: PeerTls | None
    poller: Poller
    resolver: Resolver
    find: AddressFinder
    on_peer_up: Callable[[Peer], None]
    on_peer_down: Callable[[Peer], None]

    def hello(self, receiver: str) -> bytes: ...
    def advance_handshake(self, stream: TlsStream) -> bool: ...
    def identify(self, stream: TlsStream) -> NodeId: ...
    def flush_later(self, link: Link) -> None: ...
    def on_hello(self, inbound: Inbound, message: Message) -> None: ...
    def on_message(self, peer: Peer, message: Message) -> None: ...
    def on_inbound_closed(self, inbound: Inbound) -> None: ...
    def on_refused(self, peer: str, error: Exception) -> None: ...


class Link:
    """An outgoing connection to a peer, which reconnects automatically.

    `node_id` comes from the peer's certificate. It is None before the handshake and without TLS.
    """

    def __init__(self, owner: Owner, peer: Peer, *, is_guest: bool) -> None:
        self._owner = owner
        self.peer = peer
        self.is_guest = is_guest
        self.sock: socket.socket | None = None
        self.node_id: NodeId | None = None
        self.is_up = False
        self.next_dial = monotonic()
        self._known_address = ""  # the peer's last known address
        self._dialled = ""
        self._misses = 0  # failed connection attempts since the peer's address was set
        self._up_at = 0.0
        self._dial_retry = DIAL_RETRY_MIN_S
        self._dial_deadline = 0.0
        self.stream: Stream | None = None
        self._mask = 0

    @property
    def pending_bytes(self) -> int:
        """Return the number of bytes that are queued but not yet written to the socket."""
        return self.stream.pending_bytes if self.stream is not None else 0

    def next_wake(self) -> float:
        if self.sock is None:
            return self.next_dial
        return float("inf") if self.is_up else self._dial_deadline

    def set_peer_address(self, place: str) -> None:
        """Record the address that the peer announced, and dial it without waiting for a retry."""
        if self.sock is not None and self._dialled != place:
            self.close()
        self._known_address = place
        self._misses = 0
        if self.sock is None:
            self.next_dial = monotonic()

    def _next_address(self) -> str:
        """Return the next address to dial.

        All known addresses are tried in turn, because any of them may be stale. The handshake or
        the hello message shows whether the right peer answered.
        """
        peer = self.peer.id
        places = dict.fromkeys(
            (self._known_address, *self._owner.find(peer), original_address(peer))
        )
        places.pop("", None)
        return list(places)[self._misses % len(places)]

    def on_tick(self, now: float) -> None:
        if self.sock is None and now >= self.next_dial:
            self._dial(now)
        elif self.sock is not None and not self.is_up and now >= self._dial_deadline:
            self.close()

    def send(self, frame: bytes) -> bool:
        """Send `frame` now or on the next flush(). Return False if it certainly will not be sent."""
        if not self.is_up:
            return False
        assert self.stream is not None
        pending_bytes = self.stream.pending_bytes + len(frame)
        if pending_bytes > PENDING_BYTES_MAX:
            logger.warning("raft_peer_stalled peer=%s", self.peer.id)
            self.close()
            return False
        self.stream.put(frame)
        if pending_bytes >= FLUSH_AT_BYTES:
            self.flush()
        else:
            self._owner.flush_later(self)
        return self.is_up

    def flush(self) -> None:
        """Write as much queued data as the kernel accepts."""
        stream = self.stream
        if stream is None or not self.is_up or self._mask & POLL_WRITE:
            return  # wait for the poller to report that the socket is writable
        try:
            stream.flush()
        except OSError:
            self.close()
        else:
            self._watch(stream)

    def close(self) -> None:
        """Disconnect, and redial after a delay unless the peer was dropped."""
        sock, self.sock = self.sock, None
        was_up, self.is_up = self.is_up, False
        if sock is not None:
            self._owner.poller.unsubscribe(sock.fileno())
            sock.close()
        self.stream = None
        self.node_id = None
        now = monotonic()
        if was_up and now - self._up_at >= STABLE_CONNECTION_S:
            self._dial_retry = DIAL_RETRY_MIN_S
            self._known_address = self._dialled
            self._misses = 0
        elif sock is not None:
            self._misses += 1
        self.next_dial = now + self._dial_retry
        self._dial_retry = min(2 * self._dial_retry, DIAL_RETRY_MAX_S)
        if was_up:
            self._owner.on_peer_down(self.peer)

    def _dial(self, now: float) -> None:
        self._dial_deadline = now + DIAL_TIMEOUT_S
        self._dialled = self._next_address()
        try:
            found = self._owner.resolver.find(self._dialled)
            if found is None:
                self.next_dial = now + NAME_RETRY_S
                return
            family, place = found
            if self._owner.tls is None and not is_loopback(place):
                raise OSError("TLS is required for a non-loopback address")
            sock = socket.socket(family, socket.SOCK_STREAM | socket.SOCK_NONBLOCK)
        except OSError as error:
            logger.debug("raft_dial_failed peer=%s error=%s", self.peer.id, error)
            self._misses += 1
            self.close()
            return
        self.sock = sock
        tune(sock)
        code = sock.connect_ex(place)
        if code not in (0, errno.EINPROGRESS):
            self.close()
            return
        self._subscribe(sock, POLL_READ | POLL_WRITE | POLL_ERROR)

    def _on_ready(self, _descr: int, events: int) -> None:
        sock = self.sock
        if sock is None:
            return
        if sock.getsockopt(socket.SOL_SOCKET, socket.SO_ERROR):
            self.close()
            return
        try:
            if not self.is_up:
                self._advance_handshake(sock)
            elif events & POLL_WRITE:
                assert self.stream is not None
                self.stream.flush()
                self._watch(self.stream)
            if events & POLL_READ and self.is_up:
                self._expect_silence()
            if events & POLL_ERROR:
                self.close()  # close only after the peer's last data has been read
        except (BadPacket, ssl.SSLError) as error:
            self._owner.on_refused(self.peer.id, error)
            self._dial_retry = DIAL_RETRY_MAX_S
            self.close()
        except OSError:
            self.close()

    def _advance_handshake(self, sock: socket.socket) -> None:
        """Advance the handshake on a connected socket, then send the hello message.

        May raise BadPacket or OSError.
        """
        tls = self._owner.tls
        if self.stream is None:
            if sock.getsockname() == sock.getpeername():
                # Dialling a free ephemeral port on loopback can connect a socket to itself.
                self.close()
                return
            self._dial_deadline = monotonic() + HANDSHAKE_TIMEOUT_S
            if tls is None:
                self.stream = PlainStream(sock)
            else:
                self.stream = TlsStream(sock, tls.client, is_server=False)
        stream = self.stream
        if isinstance(stream, TlsStream):
            is_done = self._owner.advance_handshake(stream)
            self._watch(stream)
            if not is_done:
                return
            assert tls is not None
            self.node_id = self._owner.identify(stream)
            admit(tls, self.node_id, self.peer.id)
        self.is_up = True
        self._up_at = monotonic()
        self._subscribe(sock, POLL_READ | POLL_ERROR)
        self.send(self._owner.hello(self.peer.id))
        if self.is_up:
            self._owner.on_peer_up(self.peer)

    def _expect_silence(self) -> None:
        """Close the connection if it has reached EOF or has data to read.

        The connection is one-way, so readability means that the peer has disconnected or is not a
        member.
        """
        assert self.stream is not None
        received = bytearray()
        if not self.stream.receive(received, UNAUTHENTICATED_RECEIVE_BYTES) or received:
            self.close()

    def _watch(self, stream: Stream) -> None:
        """Poll the socket for writability while data is queued."""
        assert self.sock is not None
        mask = POLL_READ | POLL_ERROR | (POLL_WRITE if stream.wants_write else 0)
        if mask != self._mask:
            self._subscribe(self.sock, mask)

    def _subscribe(self, sock: socket.socket, mask: int) -> None:
        self._mask = mask
        self._owner.poller.subscribe(sock.fileno(), self._on_ready, mask)


class Inbound:
    """An incoming connection, which is unauthenticated until its hello message is accepted.

    Once authenticated, the connection delivers messages from `peer`. `node_id` comes from the
    peer's certificate, as in Link.
    """

    def __init__(self, owner: Owner, sock: socket.socket) -> None:
        self._owner = owner
        self.sock = sock
        self.peer: Peer | None = None
        self.node_id: NodeId | None = None
        self.hello_deadline = monotonic() + HELLO_DEADLINE_S
        self.is_open = True
        # TLS state uses memory, so it is created only when the client's first bytes arrive.
        self.stream: Stream | None = None if owner.tls else PlainStream(sock)
        self._is_handshaking = owner.tls is not None
        self._wants_write = False
        self._buffer = bytearray()
        owner.poller.subscribe(sock.fileno(), self._on_ready, POLL_READ | POLL_ERROR)

    def close(self) -> None:
        if self.is_open:
            self.is_open = False
            self._owner.poller.unsubscribe(self.sock.fileno())
            self.sock.close()
            self.stream = None
            self._buffer = bytearray()
            self._owner.on_inbound_closed(self)

    def _on_ready(self, _descr: int, events: int) -> None:
        if not self.is_open:
            return
        try:
            is_connected = self._step()
            # Messages that arrived before the error have still been processed.
            is_connected = is_connected and not events & POLL_ERROR
            if self.stream is not None:
                self._watch(self.stream)
        except (BadPacket, OSError) as error:
            self._owner.on_refused(self.peer.id if self.peer else "unknown", error)
            is_connected = False
        if not is_connected:
            self.close()

    def _step(self) -> bool:
        """Advance the handshake and process incoming data. Return False once the peer has closed.

        May raise BadPacket or OSError.
        """
        stream = self.stream
        if stream is None:
            assert self._owner.tls is not None
            with contextlib.suppress(BlockingIOError):
                if not self.sock.recv(1, socket.MSG_PEEK):
                    return False  # a joining host has tested the port, which is no refusal
            stream = TlsStream(self.sock, self._owner.tls.server, is_server=True)
            self.stream = stream
        if self._is_handshaking:
            assert isinstance(stream, TlsStream)
            if not self._owner.advance_handshake(stream):
                return True
            self._is_handshaking = False
            self.node_id = self._owner.identify(stream)
        limit = RECEIVE_BYTES_PER_EVENT_MAX if self.peer else UNAUTHENTICATED_RECEIVE_BYTES
        is_connected = stream.receive(self._buffer, limit)
        self._deliver()
        return is_connected

    def _watch(self, stream: Stream) -> None:
        wants_write = stream.wants_write
        if wants_write and self._wants_write:
            stream.flush()
            wants_write = stream.wants_write
        if wants_write != self._wants_write:
            self._wants_write = wants_write
            mask = POLL_READ | POLL_ERROR | (POLL_WRITE if wants_write else 0)
            self._owner.poller.subscribe(self.sock.fileno(), self._on_ready, mask)

    def _deliver(self) -> None:
        """Dispatch every complete frame in the buffer. Raise BadPacket for an invalid frame."""
        buffer = self._buffer
        offset = 0
        prefix = wire.LENGTH.size
        while self.is_open and len(buffer) - offset >= prefix:
            (length,) = wire.LENGTH.unpack_from(buffer, offset)
            if length > (wire.FRAME_BYTES_MAX if self.peer else wire.HELLO_BYTES_MAX):
                raise BadPacket(f"invalid frame size: {length} bytes")
            end = offset + prefix + length
            if end > len(buffer):
                break
            message = wire.decode(buffer[offset + prefix : end])
            offset = end
            if self.peer is None:
                self._owner.on_hello(self, message)
            else:
                self._owner.on_message(self.peer, message)
        if self.is_open:
            del buffer[:offset]
