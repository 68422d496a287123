"""The client side of one forwarded TCP connection. See cube.model.tunnels for the protocol.

One thread runs a poll() loop over both sockets. Neither is read while the other has a full buffer,
and a blocked direction does not hold up the opposite one.
"""

import http.client
import select
import socket
import ssl

import msgspec
from wsproto.connection import CLIENT, Connection
from wsproto.events import BytesMessage, CloseConnection, TextMessage

from cube.client.errors import ApiProblem, BadAnswer, ClientError, StreamBroken
from cube.model.tunnels import DATA_BYTES_MAX, PORT_HEADER, TASK_HEADER, TunnelControl
from cube.model.units import whole_number
from cube.model.views.answers import ProblemView
from cube.sockets import keep_alive

BUFFER_BYTES_MAX = 256 * 1024  # stop reading from one side while this much waits for the other
CONTROL_CHARS_MAX = 64 * 1024
_WOULD_BLOCK = (BlockingIOError, ssl.SSLWantReadError, ssl.SSLWantWriteError)
_CONTROL = msgspec.json.Decoder(TunnelControl)


class Tunnel:
    """An open WebSocket to the port `port` of the task `task`. The owner must close it."""

    def __init__(
        self, connection: http.client.HTTPConnection, response: http.client.HTTPResponse
    ) -> None:
        assert connection.sock is not None
        self.task = response.getheader(TASK_HEADER, "")
        self.port = whole_number(response.getheader(PORT_HEADER, "")) or 0
        self._connection = connection
        self._response = response
        self._remote: socket.socket = connection.sock
        self._remote.setblocking(False)
        keep_alive(self._remote)
        self._websocket = Connection(CLIENT)
        self._to_remote = bytearray()
        self._to_local = bytearray()
        self._control = ""  # the fragments of a text message
        self._has_local_ended = self._has_remote_ended = self._is_done = False
        self._failure: ClientError | None = None

    def close(self) -> None:
        self._response.close()
        self._connection.close()

    def run(self, local: socket.socket) -> None:
        """Relay data in both directions until both have ended.

        Raise ClientError if the tunnel fails, but only after passing on the data that has arrived.
        Raise OSError if the local connection fails.
        """
        local.setblocking(False)
        self._take_early_data()
        is_shut_down = False
        while True:
            if self._has_remote_ended and not self._to_local and not is_shut_down:
                local.shutdown(socket.SHUT_WR)
                is_shut_down = True
            if self._is_done and not self._to_local:
                break
            self._step(local)
        if self._failure is not None:
            raise self._failure

    def _take_early_data(self) -> None:
        """Take what http.client has read beyond the headers: some servers speak first."""
        try:
            self._handle(self._response.fp.read1(BUFFER_BYTES_MAX))
        except _WOULD_BLOCK:
            pass
        except OSError:
            self._break()

    def _step(self, local: socket.socket) -> None:
        """Wait until a socket is ready, and move what can be moved."""
        is_open = not self._is_done
        reads_remote = is_open and len(self._to_local) < BUFFER_BYTES_MAX
        reads_local = (
            is_open and not self._has_local_ended and len(self._to_remote) < BUFFER_BYTES_MAX
        )
        poll = select.poll()
        for end, reads, writes in (
            (self._remote, reads_remote, is_open and self._to_remote),
            (local, reads_local, self._to_local),
        ):
            # poll() would report a hang-up even if no events were requested
            if events := (select.POLLIN if reads else 0) | (select.POLLOUT if writes else 0):
                poll.register(end, events)
        # TLS may hold decrypted data, which poll() cannot detect.
        is_pending = isinstance(self._remote, ssl.SSLSocket) and self._remote.pending() > 0
        poll.poll(0 if reads_remote and is_pending else None)
        if reads_local:
            self._read_local(local)
        try:
            if reads_remote:
                self._read_remote()
            if not self._is_done:
                _flush(self._remote, self._to_remote)
        except OSError:
            self._break()
        _flush(local, self._to_local)

    def _read_local(self, local: socket.socket) -> None:
        try:
            data = local.recv(DATA_BYTES_MAX)
        except BlockingIOError:
            return
        self._has_local_ended = not data
        eof = TextMessage(msgspec.json.encode(TunnelControl(eof=True)).decode())
        self._to_remote += self._websocket.send(BytesMessage(data) if data else eof)

    def _read_remote(self) -> None:
        while not self._is_done and len(self._to_local) < BUFFER_BYTES_MAX:
            try:
                data = self._remote.recv(DATA_BYTES_MAX)
            except _WOULD_BLOCK:
                return
            if not data:
                self._break()
            self._handle(data)

    def _handle(self, data: bytes) -> None:
        if not data:
            return
        self._websocket.receive_data(data)
        for event in self._websocket.events():
            if self._is_done:
                return
            if isinstance(event, BytesMessage):
                self._to_local += event.data
            elif isinstance(event, TextMessage):
                self._control += event.data
                if event.message_finished or len(self._control) > CONTROL_CHARS_MAX:
                    self._handle_control()
            elif isinstance(event, CloseConnection):
                self._break()

    def _handle_control(self) -> None:
        text, self._control = self._control, ""
        try:
            control = _CONTROL.decode(text)
            if control.problem is not None:
                self._failure = ApiProblem(msgspec.convert(control.problem, ProblemView))
        except msgspec.MsgspecError as error:
            raise BadAnswer(f"cannot parse the agent's response: {error}") from None
        self._has_remote_ended |= control.eof
        self._is_done = control.done or control.problem is not None

    def _break(self) -> None:
        self._is_done = True
        self._failure = StreamBroken(f"lost the connection to {self.task}")


def _flush(end: socket.socket, buffer: bytearray) -> None:
    """Send as much of the buffer as the socket accepts now."""
    if buffer:
        try:
            del buffer[: end.send(buffer)]
        except _WOULD_BLOCK:
            return
