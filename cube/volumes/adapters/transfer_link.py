"""Carry a transfer's messages and its tools' streams over one connection, in a dedicated thread.

Volume data never passes through the event loop. Both ends send a frame every few seconds, so that a
slow disk or a task that is slow to stop is not mistaken for a dead connection.
"""

import asyncio
import contextlib
import enum
import select
import socket
import ssl
import struct
import threading
import time
from collections import deque
from collections.abc import Callable
from functools import partial
from typing import Any

import msgspec

from cube.asyncutil.timeouts import within
from cube.drivers.docker.engine.frames import Frames
from cube.model.errors import VolumeFailed
from cube.model.storage.operations import FailureCode, VolumeFailure
from cube.tls import is_cut_off

PING_INTERVAL_S = 2.0
SILENCE_MAX_S = 15.0  # the link is dead if nothing arrives for this long
TOOL_SILENCE_MAX_S = 600.0  # rsync is stuck if it neither sends nor receives for this long
FAREWELL_S = 5.0  # how long to wait for the peer to read a failure and disconnect
BUFFER_BYTES = 256 << 10  # reading pauses while this much waits to be written
FRAME_BYTES_MAX = 2 << 20
STDERR_BYTES_MAX = 16 << 10
UNREAD_MAX = 4  # maximum number of unread messages; a correct peer causes at most one
CLOSED = "the other node closed the connection"

_HEADER = struct.Struct(">BL")  # a frame's kind and size
_WOULD_BLOCK = (BlockingIOError, ssl.SSLWantReadError, ssl.SSLWantWriteError)


class _Kind(enum.IntEnum):
    PING = 0
    MESSAGE = 1
    DATA = 2  # a piece of a tool's output
    END = 3  # the end of a tool's output
    FAILURE = 4  # a VolumeFailure, which ends the transfer


class Link:
    """One end of a transfer's connection, for use on the event loop. It owns the non-blocking socket.

    Once the link has failed, receive() and relay() raise VolumeFailed.
    """

    def __init__(self, connection: socket.socket) -> None:
        loop = asyncio.get_running_loop()
        self._messages: deque[bytes] = deque()
        self._stderr: bytes | None = None
        self._failure: VolumeFailure | None = None
        self._changed = asyncio.Event()
        self._wake, woken = socket.socketpair()
        self._wake.setblocking(False)

        def notify(event: object) -> None:
            with contextlib.suppress(RuntimeError):  # the agent's loop has closed
                loop.call_soon_threadsafe(self._on_event, event)

        self._pump = _Pump(connection, woken, notify)
        threading.Thread(target=self._pump.run, name="volume-transfer", daemon=True).start()

    @property
    def received_bytes(self) -> int:
        """Return the number of bytes that the peer's tools have sent so far."""
        return self._pump.received_bytes

    @property
    def is_broken(self) -> bool:
        return self._failure is not None

    def send(self, message: msgspec.Struct) -> None:
        self._order(partial(self._pump.put, _Kind.MESSAGE, msgspec.json.encode(message)))

    async def receive(self, expected: Any) -> Any:
        """Wait for the next message, which must be of the `expected` type."""
        await self._until(lambda: bool(self._messages))
        try:
            return msgspec.json.decode(self._messages.popleft(), type=expected)
        except msgspec.DecodeError as error:
            raise VolumeFailed(FailureCode.TRANSFER, f"invalid message: {error}") from None

    def attach(self, tool: socket.socket, *, may_idle: bool) -> None:
        """Connect a tool's streams to the peer's tool. Unless it `may_idle`, a stall is a failure."""
        self._pump.tools.append(tool.dup())
        self._order(partial(self._pump.attach, may_idle=may_idle))

    async def relay(self, tool: socket.socket) -> bytes:
        """Connect the local rsync's streams to the peer's rsync until both have ended.

        `tool` is a socket from Toolbox.execute. Return the last lines of rsync's error output.
        """
        await self._until(lambda: True)
        self.attach(tool, may_idle=False)
        await self._until(lambda: self._stderr is not None)
        stderr, self._stderr = self._stderr, None
        return stderr or b""

    async def broken(self) -> None:
        """Wait until the link fails, and raise VolumeFailed."""
        await self._until(lambda: False)

    async def fail(self, failure: VolumeFailure) -> None:
        """Report a failure to the peer, and wait for it to disconnect.

        Closing first could reset the connection before the peer has read the report.
        """
        self._order(partial(self._pump.put, _Kind.FAILURE, msgspec.json.encode(failure)))
        with contextlib.suppress(VolumeFailed):
            await within(FAREWELL_S, self.broken())

    def close(self) -> None:
        """Make the thread close its sockets and exit."""
        self._wake.close()
        self._on_event(VolumeFailure(FailureCode.CANCELLED))

    def _order(self, work: Callable[[], None]) -> None:
        self._pump.orders.append(work)
        with contextlib.suppress(OSError):  # the thread has exited
            self._wake.send(b"!")

    def _on_event(self, event: object) -> None:
        match event:
            case VolumeFailure():
                self._failure = self._failure or event
            case _ToolEnded():
                self._stderr = event.stderr
            case bytes() if len(self._messages) < UNREAD_MAX:
                self._messages.append(event)
            case _:
                self._failure = VolumeFailure(FailureCode.TRANSFER, "too many messages")
                self._wake.close()
        self._changed.set()

    async def _until(self, is_done: Callable[[], bool]) -> None:
        while self._failure is None:
            if is_done():
                return
            self._changed.clear()
            await self._changed.wait()
        raise VolumeFailed(self._failure.code, self._failure.detail)


class _ToolEnded(msgspec.Struct, frozen=True):
    stderr: bytes


class _Relay:
    """The state of a relay between the local rsync (`tool`) and the peer's.

    The peer's output may arrive before `tool` is attached.
    """

    def __init__(self) -> None:
        self.tool: socket.socket | None = None
        self.frames = Frames()
        self.input = bytearray()
        self.stderr = b""
        self.may_idle = False
        self.has_peer_ended = False
        self.has_input_ended = False
        self.has_output_ended = False
        self.active_at = time.monotonic()


class _Pump:
    """The link's thread. The event loop only appends to `orders` and `tools`, and reads a counter.

    `notify` receives each message, a _ToolEnded for each relay, and finally a VolumeFailure. The
    thread exits when the other end of `woken` is closed.
    """

    def __init__(
        self, peer: socket.socket, woken: socket.socket, notify: Callable[[object], None]
    ) -> None:
        self.orders: deque[Callable[[], None]] = deque()
        self.tools: deque[socket.socket] = deque()
        self.received_bytes = 0
        self._peer = peer
        self._woken = woken
        self._notify = notify
        self._incoming = bytearray()
        self._outgoing = bytearray()
        self._relay = _Relay()
        self._heard_at = self._pinged_at = time.monotonic()

    def put(self, kind: _Kind, body: bytes = b"") -> None:
        self._outgoing += _HEADER.pack(kind, len(body))
        self._outgoing += body

    def attach(self, *, may_idle: bool) -> None:
        self._relay.may_idle = may_idle
        self._relay.tool = self.tools.popleft()
        self._relay.active_at = time.monotonic()

    def run(self) -> None:
        failure = VolumeFailure(FailureCode.CANCELLED)
        try:
            with contextlib.suppress(OSError):
                self._peer.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
            while self._turn():
                pass
        except VolumeFailed as error:
            failure = error.failure
        except (OSError, ValueError, msgspec.DecodeError) as error:
            cause = CLOSED if is_cut_off(error) else getattr(error, "strerror", None) or error
            failure = VolumeFailure(FailureCode.TRANSFER, f"connection lost: {cause}")
        finally:
            # Report the cause first, because the tool fails too once its socket is closed.
            self._notify(failure)
            for owned in filter(None, (self._peer, self._woken, self._relay.tool, *self.tools)):
                owned.close()

    def _turn(self) -> bool:
        """Do all reads and writes that are ready, then wait. Return False once the link is closed."""
        while self.orders:
            self.orders.popleft()()
        self._read_peer()
        if (tool := self._relay.tool) is not None:
            self._read_tool(tool)
            self._write_tool(tool)
            self._finish_relay(tool)
        self._keep_time()
        with contextlib.suppress(*_WOULD_BLOCK):
            while self._outgoing:
                del self._outgoing[: self._peer.send(self._outgoing)]
        return self._wait()

    def _wait(self) -> bool:
        relay = self._relay
        poll = select.poll()
        wants_peer = len(relay.input) < BUFFER_BYTES
        wants_tool = not relay.has_output_ended and len(self._outgoing) < BUFFER_BYTES
        for one, reads, writes in (
            (self._woken, True, False),
            (self._peer, wants_peer, bool(self._outgoing)),
            (relay.tool, wants_tool, bool(relay.input)),
        ):
            if one is not None and (reads or writes):
                poll.register(one, reads * select.POLLIN | writes * select.POLLOUT)
        ready = dict(poll.poll(PING_INTERVAL_S * 1000))
        return self._woken.fileno() not in ready or bool(self._woken.recv(BUFFER_BYTES))

    def _read_peer(self) -> None:
        # A read takes a whole TLS record, so no data hides from poll() in OpenSSL's buffer.
        with contextlib.suppress(*_WOULD_BLOCK):
            for _ in range(BUFFER_BYTES >> 14):
                if len(self._relay.input) >= BUFFER_BYTES:
                    # Reading is paused here, so the peer is not to blame for the silence.
                    self._heard_at = time.monotonic()
                    return
                if not (data := self._peer.recv(1 << 16)):
                    raise ConnectionError(CLOSED)
                self._heard_at = time.monotonic()
                self._incoming += data
                self._take_frames()

    def _take_frames(self) -> None:
        while len(self._incoming) >= _HEADER.size:
            kind, size = _HEADER.unpack_from(self._incoming)
            if size > FRAME_BYTES_MAX:
                raise ValueError("a frame is too large")
            if len(self._incoming) < (end := _HEADER.size + size):
                return
            body = self._incoming[_HEADER.size : end]
            del self._incoming[:end]
            match _Kind(kind):
                case _Kind.MESSAGE:
                    self._notify(bytes(body))
                case _Kind.DATA:
                    self._relay.input += body
                    self._relay.active_at = self._heard_at
                    self.received_bytes += size
                case _Kind.END:
                    self._relay.has_peer_ended = True
                case _Kind.FAILURE:
                    failure = msgspec.json.decode(body, type=VolumeFailure)
                    raise VolumeFailed(failure.code, failure.detail)
                case _Kind.PING:
                    pass

    def _write_tool(self, tool: socket.socket) -> None:
        relay = self._relay
        if relay.has_output_ended:  # the engine may neither take more input nor close the socket
            relay.input.clear()
            return
        try:
            while relay.input:
                del relay.input[: tool.send(relay.input)]
            if relay.has_peer_ended and not relay.has_input_ended:
                relay.has_input_ended = True
                tool.shutdown(socket.SHUT_WR)
        except BlockingIOError:
            pass
        except OSError:  # rsync has exited, and its exit code says why
            relay.input.clear()

    def _read_tool(self, tool: socket.socket) -> None:
        relay = self._relay
        while not relay.has_output_ended and len(self._outgoing) < BUFFER_BYTES:
            try:
                data = tool.recv(BUFFER_BYTES)
            except BlockingIOError:
                return
            except ConnectionResetError:  # rsync exited without reading all of its input
                data = b""
            for stream, piece in relay.frames.feed(data):
                if stream == "stdout":
                    self.put(_Kind.DATA, piece)
                    relay.active_at = time.monotonic()
                elif len(stderr := relay.stderr + piece) > STDERR_BYTES_MAX:
                    relay.stderr = stderr[-STDERR_BYTES_MAX:].partition(b"\n")[2]
                else:
                    relay.stderr = stderr
            if not data:
                relay.has_output_ended = True
                self.put(_Kind.END)

    def _finish_relay(self, tool: socket.socket) -> None:
        relay = self._relay
        if relay.has_output_ended and relay.has_peer_ended:
            tool.close()
            self._relay = _Relay()
            self._notify(_ToolEnded(relay.stderr))

    def _keep_time(self) -> None:
        now = time.monotonic()
        if now - self._heard_at > SILENCE_MAX_S:
            detail = f"the other node sent nothing for {SILENCE_MAX_S:g}s"
            raise VolumeFailed(FailureCode.TRANSFER, detail)
        is_relaying = self._relay.tool is not None or self._relay.input
        if (
            is_relaying
            and not self._relay.may_idle
            and now - self._relay.active_at > TOOL_SILENCE_MAX_S
        ):
            detail = f"rsync made no progress for {TOOL_SILENCE_MAX_S:g}s"
            raise VolumeFailed(FailureCode.TRANSFER, detail)
        if now - self._pinged_at >= PING_INTERVAL_S and not self._outgoing:
            self._pinged_at = now
            self.put(_Kind.PING)
