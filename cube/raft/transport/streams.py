"""Buffered, non-blocking socket streams, with and without TLS.

TLS runs in memory, between the buffers and the socket. A loop iteration therefore needs only one
send() and one recv() per peer, however many TLS records there are.
"""

import itertools
import socket
import ssl
from collections import deque
from collections.abc import Callable

RECEIVE_BYTES = 256 << 10
# Read limit for unauthenticated clients: enough for one handshake step or a hello message.
UNAUTHENTICATED_RECEIVE_BYTES = 16 << 10
_GATHER_MAX = 64  # maximum buffers per sendmsg() call, well under IOV_MAX
# Bytes encrypted or decrypted at a time. Short frames are merged up to this size, which reduces the
# number of TLS records and calls. If the socket is full, at most this much encrypted data is
# queued. OpenSSL never shrinks its buffers, so each connection uses about 90 KiB.
_CHUNK_BYTES = 64 << 10
_RECORD_BYTES = 16 << 10  # maximum size of a TLS record
# This much unsent TLS output means that the peer keeps requesting TLS key updates without reading
# the replies.
_TLS_REPLY_BYTES_MAX = 2 * _CHUNK_BYTES


class PlainStream:
    """A buffered, non-blocking stream without encryption.

    `pending_bytes` counts the bytes not yet written to the socket.
    """

    def __init__(self, sock: socket.socket) -> None:
        self._sock = sock
        self._out: deque[memoryview] = deque()
        self.pending_bytes = 0

    @property
    def wants_write(self) -> bool:
        """Return True if flush() has more to send once the socket is writable."""
        return bool(self._out)

    def put(self, frame: bytes) -> None:
        """Queue `frame` for the next flush()."""
        self._out.append(memoryview(frame))
        self.pending_bytes += len(frame)

    def flush(self) -> None:
        """Write as much queued data as the socket accepts. May raise OSError."""
        while self._out:
            try:
                if len(self._out) == 1:
                    sent = self._sock.send(self._out[0])
                else:
                    sent = self._sock.sendmsg(list(itertools.islice(self._out, _GATHER_MAX)))
            except BlockingIOError:
                return
            self.pending_bytes -= sent
            while sent:
                head = self._out[0]
                if sent < len(head):
                    self._out[0] = head[sent:]
                    break
                sent -= len(head)
                self._out.popleft()

    def receive(self, into: bytearray, bytes_max: int) -> bool:
        """Receive up to roughly `bytes_max` bytes and append them to `into`.

        Return False once the peer has closed the connection. May raise OSError.
        """
        received = 0
        while received < bytes_max:
            size = min(RECEIVE_BYTES, bytes_max)
            data = self._recv(size)
            if data is None:
                return True
            if not data:
                return False
            into += data
            received += len(data)
            if len(data) < size:
                # the socket is probably drained; if not, the poller will report it again
                return True
        return True

    def _recv(self, size: int) -> bytes | None:
        """Return the received bytes, None if no data is available, or b"" if the peer has disconnected."""
        try:
            return self._sock.recv(size)
        except BlockingIOError:
            return None


class TlsStream:
    """A buffered, non-blocking TLS stream. Call `advance_handshake` before any other method."""

    def __init__(self, sock: socket.socket, context: ssl.SSLContext, *, is_server: bool) -> None:
        self._wire = PlainStream(sock)
        self._incoming = ssl.MemoryBIO()
        self._outgoing = ssl.MemoryBIO()
        self.connection = context.wrap_bio(self._incoming, self._outgoing, server_side=is_server)
        self.is_begun = is_server  # the client sends the first message
        self._out: deque[memoryview] = deque()
        self._clear_bytes = 0

    @property
    def pending_bytes(self) -> int:
        return self._clear_bytes + self._wire.pending_bytes

    @property
    def wants_write(self) -> bool:
        return self._wire.wants_write or not self.is_begun

    def advance_handshake(self) -> bool:
        """Advance the TLS handshake and return True when it is complete.

        On the client, the handshake completes before the server has checked the client's
        certificate. May raise OSError, including ssl.SSLError.
        """
        self.is_begun = True
        data = self._wire._recv(UNAUTHENTICATED_RECEIVE_BYTES)
        if data == b"":
            raise ConnectionResetError("connection closed during the TLS handshake")
        if data:
            self._incoming.write(data)
        try:
            self.connection.do_handshake()
        except ssl.SSLWantReadError:
            return False
        finally:
            self._flush_tls_output()  # after an error, this sends the TLS alert
        return True

    def put(self, frame: bytes) -> None:
        self._out.append(memoryview(frame))
        self._clear_bytes += len(frame)

    def flush(self) -> None:
        """Encrypt and write as much queued data as the socket accepts. May raise OSError."""
        self._wire.flush()
        while self._out and not self._wire.wants_write:
            piece = self._take_chunk()
            written = self.connection.write(piece)
            assert written == len(piece), "memory takes everything"
            self._wire.put(self._outgoing.read())
            self._wire.flush()

    def _take_chunk(self) -> memoryview | bytes:
        head = self._out[0]
        if len(head) >= _CHUNK_BYTES:
            self._clear_bytes -= _CHUNK_BYTES
            if len(head) == _CHUNK_BYTES:
                self._out.popleft()
            else:
                self._out[0] = head[_CHUNK_BYTES:]
            return head[:_CHUNK_BYTES]
        frames = [self._out.popleft()]
        size = len(head)
        while self._out and size + len(self._out[0]) <= _CHUNK_BYTES:
            size += len(self._out[0])
            frames.append(self._out.popleft())
        self._clear_bytes -= size
        return head if len(frames) == 1 else b"".join(frames)

    def receive(self, into: bytearray, bytes_max: int) -> bool:
        """Append decrypted bytes to `into`, including any that arrived at the end of the handshake.

        Return False once the peer has closed the connection.
        """
        received = 0
        is_connected = self._decrypt(into)
        size = min(_CHUNK_BYTES, bytes_max)
        while is_connected and received < bytes_max:
            data = self._wire._recv(size)
            if data is None:
                break
            if not data:
                return False
            received += len(data)
            self._incoming.write(data)
            is_connected = self._decrypt(into)
            if len(data) < size:
                break
        if self._outgoing.pending:
            self._flush_tls_output()  # send the reply if the peer requested a TLS key update
        return is_connected

    def _decrypt(self, into: bytearray) -> bool:
        """Decrypt buffered data into `into`. Return False once the peer has ended the TLS session."""
        read: Callable[[int], bytes] = self.connection.read
        try:
            while self._incoming.pending or self.connection.pending():
                data = read(_RECORD_BYTES)
                if not data:
                    return False
                into += data
        except ssl.SSLWantReadError:
            pass  # wait for the rest of an incomplete TLS record
        return True

    def _flush_tls_output(self) -> None:
        if self._outgoing.pending:
            self._wire.put(self._outgoing.read())
        self._wire.flush()
        if self._wire.pending_bytes > _TLS_REPLY_BYTES_MAX:
            raise ConnectionResetError("the peer is not reading TLS responses")


Stream = PlainStream | TlsStream
