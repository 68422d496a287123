"""Simulated TCP sockets and poll(), on which the real Raft transport runs.

TCP never loses, repeats or reorders data within a connection. The real transport therefore loses
messages only when a connection breaks, reorders them only across connections, and never duplicates
them. The simulation does the same, unless `Network.mangling` is set. It then also drops, repeats
and delays single messages within a connection, which Raft must tolerate too. There are two
exceptions: a connection's hello is left alone, and a forwarded proposal is never repeated, because
the leader relies on TCP for that and would append it twice.

Send buffers are unlimited, and there are no keepalive probes.
"""

import enum
import errno
from collections import Counter, deque
from collections.abc import Callable, Iterable, Iterator

from cube.raft.library import POLL_ERROR, POLL_READ, POLL_WRITE, Message
from cube.raft.transport import wire
from cube.raft.transport.sockets import UNACKNOWLEDGED_MS_MAX
from tests.raft.simulation.scheduler import Scheduler

RETRANSMIT_S = 0.2
WAKE_S = 0.00005  # the time that a thread needs to wake up
MANGLED_DELAY_S = 0.3


class Control(enum.Enum):
    CONNECT = enum.auto()
    ACCEPT = enum.auto()
    CLOSE = enum.auto()
    RESET = enum.auto()


class Network:
    """The routes between hosts.

    `blocked` holds (source, target) pairs. `mangling` is the probability that a message is dropped,
    repeated or delayed.
    """

    def __init__(self, scheduler: Scheduler, counts: Counter[str]) -> None:
        self.scheduler = scheduler
        self.counts = counts
        self.latency_s = 0.001
        self.mangling = 0.0
        self.blocked: set[tuple[str, str]] = set()
        self.powered_off: set[str] = set()
        self.listeners: dict[str, Socket] = {}
        self.sockets: dict[Socket, None] = {}  # the open sockets, oldest first
        # called with (voter, term, candidate) when a vote arrives, or a candidate's request for one
        self.on_vote: Callable[[str, int, str], None] = lambda _voter, _term, _candidate: None
        self.on_ack: Callable[[str, Message], None] = lambda _follower, _ack: None

    def can_reach(self, source: str, target: str) -> bool:
        return (source, target) not in self.blocked and target not in self.powered_off

    def close_sockets(self, address: str, *, is_silent: bool) -> None:
        """Close a host's sockets. After a power cut (`is_silent`), the peers are not notified."""
        for sock in [sock for sock in self.sockets if sock.address == address]:
            sock.close()
            if is_silent:
                sock.in_flight.clear()


class Socket:
    """A simulated non-blocking socket.socket, which is also its own file descriptor."""

    def __init__(self, network: Network, address: str) -> None:
        self._network = network
        self._scheduler = network.scheduler
        self.address = address
        self.in_flight: deque[tuple[float, bytes | Control]] = deque()  # (time sent, packet)
        self.poller: Poller | None = None
        self._target = ""
        self._peer: Socket | None = None
        self._backlog: deque[Socket] = deque()
        self._received = b""
        self._error = 0
        self._is_connected = self._is_at_end = self._is_closed = self._has_sent = False
        network.sockets[self] = None

    # -- the interface of socket.socket ------------------------------------------------------------

    def setsockopt(self, *_arguments: object) -> None:
        """Ignore the call."""

    setblocking = bind = setsockopt

    def getsockopt(self, _level: int, _option: int) -> int:
        return self._error

    def fileno(self) -> Socket:
        return self

    def getsockname(self) -> str:
        return self.address

    def getpeername(self) -> str:
        return self._target

    def listen(self, _backlog: int) -> None:
        self._network.listeners[self.address] = self

    def accept(self) -> tuple[Socket, None]:
        if not self._backlog:
            raise BlockingIOError
        return self._backlog.popleft(), None

    def connect_ex(self, place: tuple[str, int]) -> int:
        self._target = f"{place[0]}:{place[1]}"
        self._transmit(Control.CONNECT)
        return errno.EINPROGRESS

    def send(self, data: bytes | memoryview) -> int:
        if self._error:
            raise OSError(self._error, "Connection lost")
        if self._network.mangling and self._has_sent:
            self._transmit_mangled(bytes(data))
        else:
            self._transmit(bytes(data))
        self._has_sent = True
        return len(data)

    def sendmsg(self, buffers: Iterable[memoryview]) -> int:
        return self.send(b"".join(buffers))

    def recv(self, size: int) -> bytes:
        data, self._received = self._received[:size], self._received[size:]
        if data or self._is_at_end:
            return data
        raise OSError(self._error or errno.EAGAIN, "No data")

    def close(self) -> None:
        if self._is_closed:
            return
        self._is_closed = True
        del self._network.sockets[self]
        if self._network.listeners.get(self.address) is self:
            del self._network.listeners[self.address]
        elif self._peer is None:
            self.in_flight.clear()
        else:
            self._transmit(Control.CLOSE)

    # -- the kernel's side -------------------------------------------------------------------------

    def events(self) -> int:
        is_readable = self._received or self._backlog or self._is_at_end
        return (
            (POLL_READ if is_readable else 0)
            | (POLL_WRITE if self._is_connected else 0)
            | (POLL_ERROR if self._error else 0)
        )

    def break_connection(self) -> None:
        """Fail the connection and lose the data in flight. Do nothing to a listener."""
        if self._target:
            self._error = errno.ECONNRESET
            self.in_flight.clear()
            self._notify()

    def _notify(self) -> None:
        if self.poller is not None:
            self.poller.signal(self)

    def _transmit_mangled(self, data: bytes) -> None:
        rng, counts = self._scheduler.rng, self._network.counts
        for frame in _frames(data):
            if rng.random() >= self._network.mangling:
                self._transmit(frame)
                continue
            fate = rng.choice(("lost", "reordered", "duplicated"))
            if fate == "duplicated":
                self._transmit(frame)
                if _decode(frame)["type"] == "apply_command":
                    continue
            counts[f"message {fate}"] += 1
            if fate != "lost":
                delay_s = MANGLED_DELAY_S * rng.choice((0.03, 1, 3)) * rng.random()
                self._scheduler.after(delay_s, self._transmit_late, frame)

    def _transmit_late(self, frame: bytes) -> None:
        if not self._is_closed and not self._error:
            self._transmit(frame)

    def _transmit(self, packet: bytes | Control) -> None:
        item = (self._scheduler.now, packet)
        self.in_flight.append(item)
        if len(self.in_flight) == 1:
            self._deliver_later(item)

    def _deliver_later(self, item: tuple[float, bytes | Control]) -> None:
        scheduler = self._scheduler
        arrival = item[0] + self._network.latency_s * (0.2 + 1.6 * scheduler.rng.random())
        scheduler.after(max(0.0, arrival - scheduler.now), self._deliver, item)

    def _deliver(self, item: tuple[float, bytes | Control]) -> None:
        """Deliver the oldest packet in flight. If the route is blocked, retry as TCP does."""
        if not self.in_flight or self.in_flight[0] is not item:
            return
        sent_at, packet = item
        if not self._network.can_reach(self.address, self._target):
            if self._scheduler.now - sent_at > UNACKNOWLEDGED_MS_MAX / 1000:
                self.break_connection()
            else:
                self._scheduler.after(RETRANSMIT_S, self._deliver, item)
            return
        self.in_flight.popleft()
        if self.in_flight:
            self._deliver_later(self.in_flight[0])
        if self._peer is None:
            self._reach_listener()
        else:
            self._peer._receive(packet)

    def _reach_listener(self) -> None:
        listener = self._network.listeners.get(self._target)
        if listener is None:
            self.break_connection()
            return
        accepted = self._peer = Socket(self._network, self._target)
        accepted._peer, accepted._target = self, self.address
        accepted._transmit(Control.ACCEPT)
        listener._backlog.append(accepted)
        listener._notify()

    def _receive(self, packet: bytes | Control) -> None:
        if self._is_closed or self._error:
            if isinstance(packet, bytes):
                self._transmit(Control.RESET)
            return
        if isinstance(packet, bytes):
            self._received += packet
            self._report_replies(packet)
        elif packet is Control.ACCEPT:
            self._is_connected = True
        elif packet is Control.CLOSE:
            self._is_at_end = True
        else:
            self.break_connection()
        self._notify()

    def _report_replies(self, data: bytes) -> None:
        # Decoding every message would slow the simulation down.
        if b"_vote" not in data and b"next_node_idx" not in data:
            return
        for message in map(_decode, _frames(data)):
            if message["type"] == "response_vote":
                self._network.on_vote(self._target, message["term"], self.address)
            elif message["type"] == "request_vote":
                self._network.on_vote(self._target, message["term"], self._target)
            elif message["type"] == "next_node_idx":
                self._network.on_ack(self._target, message)


def _frames(data: bytes) -> Iterator[bytes]:
    while data:
        size = wire.LENGTH.size + wire.LENGTH.unpack_from(data)[0]
        yield data[:size]
        data = data[size:]


def _decode(frame: bytes) -> Message:
    return wire.decode(frame[wire.LENGTH.size :])


class Poller:
    """A replacement for PySyncObj's poller and the member's Waker, for the thread that creates it."""

    def __init__(self, scheduler: Scheduler) -> None:
        self._thread = scheduler.current
        self._subscribed: dict[Socket, tuple[Callable[[Socket, int], None], int]] = {}
        self._signalled: dict[Socket, None] = {}  # the sockets that may be ready
        self._is_notified = False
        self.is_waiting = False

    def subscribe(self, sock: Socket, callback: Callable[[Socket, int], None], mask: int) -> None:
        self._subscribed[sock] = (callback, mask)
        sock.poller = self
        if sock.events() & mask:
            self.signal(sock)

    def unsubscribe(self, sock: Socket) -> None:
        self._subscribed.pop(sock, None)
        sock.poller = None

    def signal(self, sock: Socket) -> None:
        self._signalled[sock] = None
        self.notify()

    def notify(self) -> None:
        if self.is_waiting and not self._is_notified:
            self._thread.wake_after(WAKE_S)
        self._is_notified = True

    def poll(self, timeout_s: float) -> None:
        self.is_waiting = True
        self._thread.sleep(WAKE_S + (0.0 if self._is_notified else timeout_s))
        self.is_waiting = self._is_notified = False
        signalled, self._signalled = self._signalled, {}
        for sock in signalled:
            if events := self._ready_events(sock):
                self._subscribed[sock][0](sock, events)
                if self._ready_events(sock):
                    self.signal(sock)

    def _ready_events(self, sock: Socket) -> int:
        return sock.events() & self._subscribed[sock][1] if sock in self._subscribed else 0
