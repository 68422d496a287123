"""The client side of an exec session, which connects file descriptors to a WebSocket.

A single thread runs one poll() loop. Input is not read while it cannot be sent, and output is not
received while it cannot be written, so backpressure keeps all buffers bounded.
"""

import contextlib
import errno
import http.client
import os
import select
import socket
import ssl
from collections.abc import Callable

import msgspec
from wsproto.connection import CLIENT, Connection, ConnectionState
from wsproto.events import BytesMessage, CloseConnection, Ping, Pong, TextMessage
from wsproto.utilities import generate_accept_token, generate_nonce

from cube.client.errors import ApiProblem, BadAnswer, InputUnreadable, StreamBroken
from cube.client.transport import Request, Transport
from cube.model.sessions import MESSAGE_BYTES_MAX, ExecOrder, FromCommand, ToCommand
from cube.model.views.answers import ProblemView
from cube.sockets import keep_alive

READ_BYTES = 64 * 1024
UNSENT_BYTES_MAX = 256 * 1024  # stop reading input while this many bytes are waiting to be sent
_MESSAGE_DECODER = msgspec.json.Decoder(FromCommand)


class ExecResult(msgspec.Struct, frozen=True):
    """The result of an exec session.

    `exit_code` is None if it is unknown. `reason` gives additional details and may be empty.
    """

    exit_code: int | None
    reason: str


class ExecSession:
    """An exec session, which is open from `connect()` until `close()`."""

    def __init__(
        self, connection: http.client.HTTPConnection, response: http.client.HTTPResponse
    ) -> None:
        assert connection.sock is not None
        self._connection = connection
        self._response = response
        self._socket: socket.socket = connection.sock
        self._socket.setblocking(False)
        keep_alive(self._socket)
        self._websocket = Connection(CLIENT)
        # the fragments of the current message that have been received so far
        self._message = bytearray()
        self._unsent = bytearray()
        # The pong and resize messages to send once the buffer has space. Only the most recent
        # message of each type is kept, which bounds memory use if the agent stops reading.
        self._pong: Pong | None = None
        self._size: tuple[int, int] | None = None
        self._ended: ExecResult | None = None
        self.is_started = False
        self.on_start: Callable[[], None] | None = None  # called once, before any output

    def close(self) -> None:
        with contextlib.suppress(OSError):
            self._response.close()
        self._connection.close()

    def resize(self, rows: int, columns: int) -> None:
        self._size = (rows, columns)

    def send_message(self, message: ExecOrder | ToCommand) -> None:
        self._put(TextMessage(msgspec.json.encode(message).decode()))

    def _put(self, event: TextMessage | BytesMessage | Pong) -> None:
        self._unsent += self._websocket.send(event)

    def run(
        self, stdin: int | None, output_fds: dict[int, int], wake: int, on_wake: Callable[[], None]
    ) -> ExecResult:
        """Relay input and output until the command exits, and return its result.

        If `stdin` is None, the command gets no input. `output_fds` maps streams 1 and 2 to file
        descriptors. Whenever `wake` is readable, it is drained and `on_wake` is called. May raise
        ApiProblem, StreamBroken, BadAnswer or InputUnreadable, and
        BrokenPipeError if the output is closed.
        """
        if stdin is None:
            self.send_message(ToCommand(end_input=True))
        while self._ended is None:
            self._queue_pending_control()
            readers = [wake, self._socket.fileno()]
            if stdin is not None and self.is_started and len(self._unsent) < UNSENT_BYTES_MAX:
                readers.append(stdin)
            writers = [self._socket] if self._unsent else []
            # On macOS, poll() does not work with terminals.
            ready, _, _ = select.select(readers, writers, [], 0 if self._has_pending() else None)
            if wake in ready:
                os.read(wake, 4096)
                on_wake()
            if self._socket.fileno() in ready or self._has_pending():
                self._receive(output_fds)
            if self._unsent:
                self._send()
            if stdin is not None and stdin in ready and not self._read_input(stdin):
                stdin = None
        return self._ended

    def _queue_pending_control(self) -> None:
        if len(self._unsent) >= UNSENT_BYTES_MAX:
            return
        if self._pong is not None:
            self._put(self._pong)
            self._pong = None
        if self._size is not None:
            self.send_message(ToCommand(resize=self._size))
            self._size = None

    def _has_pending(self) -> bool:
        """Return True if TLS has buffered decrypted data, which select() cannot detect."""
        return isinstance(self._socket, ssl.SSLSocket) and self._socket.pending() > 0

    def _read_input(self, stdin: int) -> bool:
        """Read available input and queue it for sending.

        At end of input, notify the remote command and return False. May raise InputUnreadable.
        """
        try:
            data = os.read(stdin, READ_BYTES)
        except BlockingIOError:
            return True
        except OSError as error:
            if error.errno != errno.EBADF:  # nohup leaves an input that is not open for reading
                raise InputUnreadable(error.strerror or str(error)) from None
            data = b""
        if not data:
            self.send_message(ToCommand(end_input=True))
            return False
        self._put(BytesMessage(data))
        return True

    def _send(self) -> None:
        try:
            sent = self._socket.send(self._unsent)
        except BlockingIOError, ssl.SSLWantReadError, ssl.SSLWantWriteError:
            return
        except OSError as error:
            raise StreamBroken(_broken_connection_message(error)) from None
        del self._unsent[:sent]

    def _receive(self, output_fds: dict[int, int]) -> None:
        try:
            data = self._socket.recv(READ_BYTES)
        except BlockingIOError, ssl.SSLWantReadError, ssl.SSLWantWriteError:
            return
        except OSError as error:
            raise StreamBroken(_broken_connection_message(error)) from None
        if not data:
            raise StreamBroken(_broken_connection_message(None))
        self._websocket.receive_data(data)
        for event in self._websocket.events():
            match event:
                case TextMessage() | BytesMessage():
                    self._collect_fragment(event, output_fds)
                case Ping():
                    self._pong = event.response()
                case CloseConnection():
                    if (
                        self._websocket.state is ConnectionState.OPEN
                    ):  # wsproto reports protocol errors as a close event
                        raise BadAnswer(f"the server does not speak WebSocket: {event.reason}")
                    raise StreamBroken(_broken_connection_message(None))
                case _:
                    pass  # ignore unsolicited WebSocket pong frames
            if self._ended is not None:
                return

    def _collect_fragment(
        self, event: TextMessage | BytesMessage, output_fds: dict[int, int]
    ) -> None:
        """Collect a message fragment, and handle the message once it is complete."""
        data = event.data
        self._message += data.encode() if isinstance(data, str) else data
        if len(self._message) > MESSAGE_BYTES_MAX:
            raise BadAnswer("the agent sent a WebSocket message that is too long")
        if not event.message_finished:
            return
        message = bytes(self._message)
        self._message = bytearray()
        if isinstance(event, TextMessage):
            self._handle_control_message(message)
        elif message[:1] in (b"\x01", b"\x02"):
            _write_all(output_fds[message[0]], message[1:])

    def _handle_control_message(self, message: bytes) -> None:
        try:
            control = _MESSAGE_DECODER.decode(message)
            if control.problem is not None:
                raise ApiProblem(msgspec.convert(control.problem, ProblemView))
        except msgspec.MsgspecError as error:
            raise BadAnswer(f"cannot parse the agent's response: {error}") from None
        if control.started and not self.is_started and self.on_start is not None:
            self.on_start()
        self.is_started = self.is_started or control.started
        if control.ended:
            self._ended = ExecResult(control.exit_code, control.reason)


def connect(transport: Transport, path: str, order: ExecOrder) -> ExecSession:
    """Open an exec session through the first agent that responds, and queue the request.

    May raise ApiProblem, NoAgent or BadAnswer.
    """
    conversation = ExecSession(*upgrade(transport, path, {}))
    conversation.send_message(order)
    return conversation


def upgrade(
    transport: Transport, path: str, query: dict[str, str]
) -> tuple[http.client.HTTPConnection, http.client.HTTPResponse]:
    """Open a WebSocket to the first agent that responds. May raise ApiProblem, NoAgent or BadAnswer."""
    nonce = generate_nonce()
    headers = {
        "Connection": "Upgrade",
        "Upgrade": "websocket",
        "Sec-WebSocket-Version": "13",
        "Sec-WebSocket-Key": nonce.decode(),
    }
    connection, response = transport.open_stream(Request("GET", path, query, None, headers), None)
    accepted = response.getheader("Sec-WebSocket-Accept", "")
    if response.status != 101 or accepted != generate_accept_token(nonce).decode():
        connection.close()
        raise BadAnswer("the server does not speak WebSocket")
    return connection, response


def _write_all(fd: int, data: bytes) -> None:
    """Write all of `data`, blocking indefinitely if the reader is slow."""
    view = memoryview(data)
    while view:
        try:
            view = view[os.write(fd, view) :]
        except BlockingIOError:  # another process made the descriptor non-blocking
            select.select([], [fd], [])


def _broken_connection_message(error: OSError | None) -> str:
    why = f" ({error.strerror or error})" if error is not None else ""
    return (
        f"lost the connection to the command{why}; the command was disconnected, and its exit code "
        "is unknown"
    )
