"""Messages between members over TCP, on the library's poller and in its thread.

Every voter dials every other, and a learner dials the leader. A member sends on the connection that it has
dialled, and receives on the one that the peer has dialled. So two that dial at once need not agree on a
connection. A peer that is not a known voter, such as a learner or a new leader, is a guest: this member
answers by dialling back.

With TLS both ends show certificates. The peer's first message, the hello, must name the node of its
certificate, and that node must be the one known at its address. Without TLS any process on this host
can pose as a member, so the transport listens and dials on loopback only.

The library's own transport runs pickles of anybody who reaches its port, obeys utility commands, takes
frames of any length, and closes its listener for good when descriptors run out. Here a stranger costs
little: a few are connected at a time and the oldest makes way, their frames are short, and their
handshakes get a share of each turn.
"""

from __future__ import annotations

import logging
import socket
from collections.abc import Callable

from cube.host.descriptors import is_reserved
from cube.model.diagnostics.log_throttle import LogThrottle
from cube.model.errors import BadConfig, BadPacket, ConfigError, Unavailable
from cube.model.ids import NodeId
from cube.ports.log import LEARNERS_MAX
from cube.raft.library import POLL_ERROR, POLL_READ, Message, Peer, Poller, monotonic
from cube.raft.transport import wire
from cube.raft.transport.links import DIAL_RETRY_MAX_S, Inbound, Link
from cube.raft.transport.peer_tls import PeerTls, admit, check_contexts
from cube.raft.transport.sockets import (
    Find,
    Resolver,
    began_at,
    is_everywhere,
    is_loopback,
    resolve,
    split_address,
    tune,
)
from cube.raft.transport.streams import TlsStream

logger = logging.getLogger(__name__)

# Learners that forward proposals, and a few members that are not known as voters here.
GUESTS_MAX = LEARNERS_MAX + 8
# Accepted connections without a hello. Half of them in a handshake take some 10 MiB. A member that is
# refused for want of room dials again.
STRANGERS_MAX = 256
# The kernel keeps as many more, in their order.
BACKLOG = 256
ACCEPTS_PER_TURN_MAX = 16
# A handshake costs one or two milliseconds. Beyond this share of a turn the others wait for the next
# turn, so that messages and heartbeats come between.
SHAKE_S_PER_TURN_MAX = 0.005
# The same while the process is short of file descriptors.
STRANGERS_TIGHT_MAX = 16


class PeerTransport:
    """The library's transport interface (camelCase) and what the member's parts need besides.

    Whoever makes it sets what is to happen: `on_peer_message`; `on_peer_up` and `on_peer_down`, of the
    connection that we dialled; `on_peer_silent`, when the one that the peer dialled closes: the quickest
    sign of a dead process.
    """

    ready = True

    def __init__(
        self,
        address: str,
        cluster: str,
        tls: PeerTls | None = None,
        listen_at: str | None = None,
        *,
        at: str | None = None,
        find: Find = lambda _member: (),
    ) -> None:
        if tls is not None:
            check_contexts(tls)
        self.address = address
        self.at = at or address
        self.find = find
        self.cluster = cluster
        self.tls = tls
        self.listen_at = listen_at or self.at
        self.resolver = Resolver()
        self.is_mute = False  # see mute()
        self.is_transfer = False  # this member campaigns because the leader told it to
        self.poller: Poller
        self._ignore_peers()
        self._listener: socket.socket | None = None
        self._accepts_again_at = float("inf")
        self._links: dict[str, Link] = {}
        self._inbound: dict[str, Inbound] = {}
        self._strangers: dict[Inbound, None] = {}  # in the order they came
        self._unflushed: list[Link] = []
        self._shake_s = 0.0  # spent on handshakes in this turn
        self.refusals = 0  # since the start
        self._refusals_told = LogThrottle()  # what strangers did wrong
        self._failures_told = LogThrottle()  # of accept()

    # --- what the library calls

    def _ignore(self, *_: object) -> None:
        """RaftNode hears of peers itself: see `on_peer_…`."""

    setOnMessageReceivedCallback = _ignore  # noqa: N815
    setOnNodeConnectedCallback = setOnNodeDisconnectedCallback = _ignore  # noqa: N815
    setOnReadonlyNodeConnectedCallback = setOnReadonlyNodeDisconnectedCallback = _ignore  # noqa: N815
    setOnUtilityMessageCallback = _ignore  # noqa: N815

    def send(self, node: Peer, message: Message) -> bool:
        if self.is_transfer and message["type"] == "request_vote":
            message = {**message, "transfer": True}
        return self.send_frame(node, wire.encode(message))

    def destroy(self) -> None:
        self._ignore_peers()
        self.flush()
        for link in list(self._links.values()):
            self._drop(link)
        for inbound in [*self._inbound.values(), *self._strangers]:
            inbound.close()
        if self._listener is not None:
            self.poller.unsubscribe(self._listener.fileno())
            self._listener.close()
            self._listener = None

    # --- what the member's parts call

    def _ignore_peers(self) -> None:
        self.on_peer_message: Callable[[Peer, Message], None] = lambda _peer, _message: None
        self.on_peer_up: Callable[[Peer], None] = lambda _peer: None
        self.on_peer_down: Callable[[Peer], None] = lambda _peer: None
        self.on_peer_silent: Callable[[Peer], None] = lambda _peer: None

    def listen(self, poller: Poller) -> None:
        """Accepts connections from now on. Raises BadConfig for an unsuitable address, Unavailable when the
        port is in use."""
        self.poller = poller
        try:
            family, place = resolve(self.listen_at)
        except OSError as error:
            raise Unavailable(f"cannot listen on {self.listen_at}: {error}") from None
        if self.tls is None and not is_loopback(place):
            problem = f"{self.listen_at} is not a loopback address"
            hint = "without TLS nodes talk on one host only"
            raise BadConfig([ConfigError("bind.raft", problem, hint)])
        if is_everywhere(self.at):
            problem = f"other nodes cannot connect to {self.at}"
            raise BadConfig(
                [ConfigError("bind.advertise", problem, "set an address that they can reach")]
            )
        listener = socket.socket(family, socket.SOCK_STREAM | socket.SOCK_NONBLOCK)
        try:
            listener.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
            listener.bind(place)
            listener.listen(BACKLOG)
        except OSError as error:
            listener.close()
            raise Unavailable(f"cannot listen on {self.listen_at}: {error.strerror}") from None
        self._listener = listener
        poller.subscribe(listener.fileno(), self._on_acceptable, POLL_READ | POLL_ERROR)

    def add(self, peer: Peer) -> None:
        """Keeps a connection to `peer` until part() or drop()."""
        link = self._links.get(peer.id)
        if link is None:
            self._links[peer.id] = Link(self, peer, is_guest=False)
        else:
            link.is_guest = False
            if link.is_up:
                self.on_peer_up(peer)

    def mute(self) -> None:
        """Sends and receives nothing from now on. The disk failed, so any message could be a promise that
        this member cannot keep."""
        self.is_mute = True

    def unmute(self) -> None:
        self.is_mute = False

    def hang_up(self) -> None:
        """Closes all connections, so that the peers notice at once; dials again soon."""
        for link in list(self._links.values()):
            if link.is_up:
                link.close()

    def part(self, peer: Peer) -> None:
        """Makes `peer` a guest: answers it as long as it is connected, and dials it no more."""
        link = self._links.get(peer.id)
        if link is not None and peer.id in self._inbound:
            link.is_guest = True
        elif link is not None:
            self._drop(link)

    def recheck_peers(self) -> None:
        """Closes connections of peers that would not be accepted now."""
        for inbound in [*self._inbound.values(), *self._strangers]:
            if not self._may_stay(inbound):
                inbound.close()
        for link in list(self._links.values()):
            if not self._may_stay(link):
                link.close()

    def _may_stay(self, one: Inbound | Link) -> bool:
        """Its certificate, or the node at its address, may have changed since it connected."""
        if self.tls is None or one.node_id is None:
            return True
        who = "unknown" if one.peer is None else one.peer.id
        try:
            assert isinstance(one.stream, TlsStream), "who has a certificate speaks TLS"
            self.identify(one.stream)
            if one.peer is not None:
                admit(self.tls, one.node_id, one.peer.id)
        except BadPacket as error:
            logger.warning("raft_peer_turned_out peer=%s reason=%s", who, error)
            return False
        return True

    def drop(self, peer: Peer) -> None:
        link = self._links.get(peer.id)
        if link is not None:
            self._drop(link)
        inbound = self._inbound.get(peer.id)
        if inbound is not None:
            inbound.close()

    def send_frame(self, peer: Peer, frame: bytes) -> bool:
        """False when it was certainly not sent."""
        link = None if self.is_mute else self._links.get(peer.id)
        return link is not None and link.send(frame)

    def flush_later(self, link: Link) -> None:
        self._unflushed.append(link)

    def flush(self) -> None:
        """Hands waiting messages to the kernel. Call it before the thread waits for peers or for its
        disk."""
        if self._unflushed:
            links, self._unflushed = self._unflushed, []
            for link in links:
                link.flush()

    def pending_bytes(self, peer: Peer) -> int:
        link = self._links.get(peer.id)
        return link.pending_bytes if link is not None else 0

    def is_up(self, peer: Peer) -> bool:
        link = self._links.get(peer.id)
        return link is not None and link.is_up

    def is_heard(self, peer: Peer) -> bool:
        """`peer` is connected to this member."""
        return peer.id in self._inbound

    def dials(self, peer: Peer) -> bool:
        """add() was called last, not part() or drop()."""
        link = self._links.get(peer.id)
        return link is not None and not link.is_guest

    def is_dialling(self, peer: Peer) -> bool:
        """The connection to it is being made, or will be in this turn."""
        link = self._links.get(peer.id)
        if link is None or link.is_up:
            return False
        return link.sock is not None or link.next_dial <= monotonic()

    def next_wake(self) -> float:
        """When on_tick() has something to do next, on the library's clock."""
        wakes = [link.next_wake() for link in self._links.values()]
        wakes += [stranger.hello_deadline for stranger in self._strangers]
        return min([*wakes, self._accepts_again_at])

    def on_tick(self, now: float) -> None:
        self._shake_s = 0.0
        for link in list(self._links.values()):
            link.on_tick(now)
        for stranger in [s for s in self._strangers if now >= s.hello_deadline]:
            stranger.close()
        if now >= self._accepts_again_at and self._listener is not None:
            self._accepts_again_at = float("inf")
            mask = POLL_READ | POLL_ERROR
            self.poller.subscribe(self._listener.fileno(), self._on_acceptable, mask)

    def hello(self, receiver: str) -> bytes:
        message = {
            "type": wire.HELLO,
            "sender": self.address,
            "receiver": receiver,
            "cluster": self.cluster,
        }
        if self.tls is not None:
            message["node"] = self.tls.node_id
        if self.at != self.address:
            message["at"] = self.at
        return wire.encode(message)

    # --- what connections report

    def shake(self, stream: TlsStream) -> bool:
        """Continues a handshake. False while it waits for the peer, or for the next turn. Raises
        OSError."""
        if self._shake_s > SHAKE_S_PER_TURN_MAX:
            return False
        began = monotonic()
        try:
            return stream.shake()
        finally:
            self._shake_s += monotonic() - began

    def identify(self, stream: TlsStream) -> NodeId:
        """The node at the other end. Raises BadPacket for a stranger and for a removed node."""
        assert self.tls is not None
        node_id = self.tls.peer_id(stream.connection)
        if self.tls.is_removed(node_id):
            raise BadPacket(f"node {node_id} was removed from the cluster")
        return node_id

    def on_hello(self, inbound: Inbound, message: Message) -> None:
        """Makes the stranger a peer. Raises BadPacket when it is not a member."""
        if message["type"] != wire.HELLO or message["sender"] == self.address:
            raise BadPacket("not introduced")
        if message["receiver"] != self.address or message["cluster"] != self.cluster:
            raise BadPacket("meant for another member or cluster")
        sender: str = message["sender"]
        if self.tls is not None:
            if inbound.node_id is None or message.get("node") != inbound.node_id:
                raise BadPacket("it is not the node that its certificate says")
            admit(self.tls, inbound.node_id, sender)
        place: str = message.get("at", began_at(sender))
        try:
            split_address(place)
        except OSError:
            raise BadPacket("an address that cannot be dialled") from None
        link = self._links.get(sender)
        if link is None:
            if sum(one.is_guest for one in self._links.values()) >= GUESTS_MAX:
                raise BadPacket("too many guests")
            link = self._links[sender] = Link(self, Peer(sender), is_guest=True)
        self._strangers.pop(inbound, None)
        previous = self._inbound.pop(sender, None)
        if previous is not None:
            previous.close()
        inbound.peer = link.peer
        self._inbound[sender] = inbound
        link.note_place(place)

    def on_message(self, peer: Peer, message: Message) -> None:
        if message["type"] == wire.HELLO:
            raise BadPacket("introduced twice")
        if not self.is_mute:
            self.on_peer_message(peer, message)

    def on_inbound_closed(self, inbound: Inbound) -> None:
        self._strangers.pop(inbound, None)
        peer = inbound.peer
        if peer is None or self._inbound.get(peer.id) is not inbound:
            return
        del self._inbound[peer.id]
        link = self._links.get(peer.id)
        if link is not None and link.is_guest:
            self._drop(link)
        self.on_peer_silent(peer)

    def on_refused(self, who: str, error: Exception) -> None:
        self.refusals += 1
        count = self._refusals_told.note(int(monotonic() * 1000))
        if count:
            logger.warning("raft_refused peer=%s count=%d error=%s", who, count, error)

    def _drop(self, link: Link) -> None:
        if self._links.get(link.peer.id) is link:
            del self._links[link.peer.id]
        link.close()

    def _on_acceptable(self, _descr: int, _events: int) -> None:
        for _ in range(ACCEPTS_PER_TURN_MAX):
            if self._listener is None or not self._accept(self._listener):
                return

    def _accept(self, listener: socket.socket) -> bool:
        """False when nobody waits, or no connection can be accepted now."""
        try:
            sock, _ = listener.accept()
        except BlockingIOError:
            return False
        except OSError as error:
            # Out of descriptors. Pause, or poll() would return at once again and again.
            count = self._failures_told.note(int(monotonic() * 1000))
            if count:
                logger.warning("raft_accept_failed count=%d error=%s", count, error)
            self.poller.unsubscribe(listener.fileno())
            self._accepts_again_at = monotonic() + DIAL_RETRY_MAX_S
            return False
        try:
            sock.setblocking(False)
            tune(sock)
        except OSError:  # it has hung up already
            sock.close()
            return True
        allowed = STRANGERS_TIGHT_MAX if is_reserved(sock.fileno()) else STRANGERS_MAX
        while len(self._strangers) >= allowed:
            # A member introduces itself at once, so the oldest stranger is probably none.
            next(iter(self._strangers)).close()
        self._strangers[Inbound(self, sock)] = None
        return True
