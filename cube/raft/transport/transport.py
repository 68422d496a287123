"""The TCP transport between Raft members, which runs on PySyncObj's poller and thread.

Every voter dials every other voter, and a learner dials the leader. A member sends on the
connection that it dialled and receives on the connection that the peer dialled. Two members that
dial simultaneously therefore need not agree on a connection. A peer that is not a known voter, such
as a learner or a new leader, is called a guest. This member replies to a guest by dialling back.

With TLS, both ends present certificates. The peer's first message, the hello, must name the same
node as the peer's certificate. That node must also be the node registered at the peer's address.
Without TLS, any process on this host can impersonate a member, so the transport listens and dials
on loopback only.

PySyncObj's own transport unpickles data from any client, obeys utility commands, accepts frames of
any length, and closes its listener permanently when descriptors run out. In this transport,
unauthenticated clients cost little: their number is limited (the oldest is evicted), their frames
are short, and their handshakes get only a share of each loop iteration.
"""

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
    AddressFinder,
    Resolver,
    is_loopback,
    is_wildcard_address,
    original_address,
    resolve,
    split_address,
    tune,
)
from cube.raft.transport.streams import TlsStream

logger = logging.getLogger(__name__)

# This limit allows for all learners that forward proposals, plus a few voters that this member does
# not know about.
GUESTS_MAX = LEARNERS_MAX + 8
# Limit on accepted connections that have not sent a hello message. If half of them are in a
# handshake, they use about 10 MiB. If this limit causes a real member to be evicted, that member
# reconnects.
UNAUTHENTICATED_MAX = 256
# The kernel queues this many additional connections, in order of arrival.
BACKLOG = 256
ACCEPTS_PER_TURN_MAX = 16
# A handshake takes one or two milliseconds. Once this budget is spent, the remaining handshakes
# wait for the next loop iteration, so that they do not delay messages and heartbeats.
HANDSHAKE_BUDGET_PER_TURN_S = 0.005
# A reduced limit on unauthenticated connections, used while the process is short of file
# descriptors.
UNAUTHENTICATED_LOW_FDS_MAX = 16


class PeerTransport:
    """A member's connections to its peers.

    The creator sets the callbacks. `on_peer_message` receives messages. `on_peer_up` and
    `on_peer_down` report the state of the outgoing connection. `on_peer_silent` is called when the
    incoming connection closes, which is the earliest sign of a dead process.
    """

    def __init__(
        self,
        address: str,
        cluster: str,
        tls: PeerTls | None = None,
        listen_at: str | None = None,
        *,
        at: str | None = None,
        find: AddressFinder = lambda _member: (),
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
        self.is_mute = False  # True while no messages are sent or received, after a disk failure
        self.is_transfer = False  # True while this member is campaigning at the leader's request
        self.poller: Poller
        self._ignore_peers()
        self._listener: socket.socket | None = None
        self._accepts_again_at = float("inf")
        self._links: dict[str, Link] = {}
        self._inbound: dict[str, Inbound] = {}
        self._unauthenticated: dict[Inbound, None] = {}  # in order of arrival
        self._unflushed: list[Link] = []
        self._must_recheck = False
        self._handshake_s = 0.0  # time spent on handshakes in this loop iteration
        self.refusals = 0  # number of connections rejected since startup
        # rate-limits log messages about rejected connections
        self._rejection_throttle = LogThrottle()
        self._failure_throttle = LogThrottle()  # rate-limits log messages about accept() failures

    # -- called by the member's components ---------------------------------------------------------

    def send(self, peer: Peer, message: Message) -> bool:
        """Send a message to `peer`. Return False if it was certainly not sent."""
        if self.is_transfer and message["type"] == "request_vote":
            message = {**message, "transfer": True}
        link = None if self.is_mute else self._links.get(peer.id)
        return link is not None and link.send(wire.encode(message))

    def destroy(self) -> None:
        self._ignore_peers()
        self.flush()
        for link in list(self._links.values()):
            self._drop(link)
        for inbound in [*self._inbound.values(), *self._unauthenticated]:
            inbound.close()
        if self._listener is not None:
            self.poller.unsubscribe(self._listener.fileno())
            self._listener.close()
            self._listener = None

    def _ignore_peers(self) -> None:
        self.on_peer_message: Callable[[Peer, Message], None] = lambda _peer, _message: None
        self.on_peer_up: Callable[[Peer], None] = lambda _peer: None
        self.on_peer_down: Callable[[Peer], None] = lambda _peer: None
        self.on_peer_silent: Callable[[Peer], None] = lambda _peer: None

    def listen(self, poller: Poller) -> None:
        """Start accepting connections.

        Raise BadConfig for an unsuitable address, and Unavailable if the port is in use.
        """
        self.poller = poller
        try:
            family, place = resolve(self.listen_at)
        except OSError as error:
            raise Unavailable(f"cannot listen on {self.listen_at}: {error}") from None
        if self.tls is None and not is_loopback(place):
            problem = f"{self.listen_at} is not a loopback address"
            hint = "without TLS, all nodes must be on the same host"
            raise BadConfig([ConfigError("bind.raft", problem, hint)])
        if is_wildcard_address(self.at):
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
        """Maintain a connection to `peer` until part() or drop() is called."""
        link = self._links.get(peer.id)
        if link is None:
            self._links[peer.id] = Link(self, peer, is_guest=False)
        else:
            link.is_guest = False
            if link.is_up:
                self.on_peer_up(peer)

    def mute(self) -> None:
        """Stop sending and receiving messages.

        This is used after a disk failure, because the member can no longer persist its votes and
        acknowledgements.
        """
        self.is_mute = True

    def unmute(self) -> None:
        self.is_mute = False

    def hang_up(self) -> None:
        """Close all outgoing connections so that the peers notice immediately.

        The connections are reopened shortly afterwards.
        """
        for link in list(self._links.values()):
            if link.is_up:
                link.close()

    def part(self, peer: Peer) -> None:
        """Stop maintaining a connection to `peer`.

        From now on, connect to the peer only to send replies, and only while it is connected to
        this member.
        """
        link = self._links.get(peer.id)
        if link is not None and peer.id in self._inbound:
            link.is_guest = True
        elif link is not None:
            self._drop(link)

    def recheck_peers(self) -> None:
        """Make the next on_tick() close the connections of peers that are no longer accepted.

        Requests are combined, because every joining node causes one. A check of hundreds of
        connections for each request would delay the leader's heartbeats.
        """
        self._must_recheck = True

    def _close_rejected_peers(self) -> None:
        for inbound in [*self._inbound.values(), *self._unauthenticated]:
            if not self._is_still_admitted(inbound):
                inbound.close()
        for link in list(self._links.values()):
            if not self._is_still_admitted(link):
                link.close()

    def _is_still_admitted(self, connection: Inbound | Link) -> bool:
        """Return True if the connection's peer would still be admitted.

        Since the peer connected, its certificate or the node registered at its address may have
        changed.
        """
        if self.tls is None or connection.node_id is None:
            return True
        peer_name = "unknown" if connection.peer is None else connection.peer.id
        try:
            assert isinstance(connection.stream, TlsStream), "who has a certificate speaks TLS"
            self.identify(connection.stream)
            if connection.peer is not None:
                admit(self.tls, connection.node_id, connection.peer.id)
        except BadPacket as error:
            logger.warning("raft_peer_turned_out peer=%s reason=%s", peer_name, error)
            return False
        return True

    def drop(self, peer: Peer) -> None:
        link = self._links.get(peer.id)
        if link is not None:
            self._drop(link)
        inbound = self._inbound.get(peer.id)
        if inbound is not None:
            inbound.close()

    def flush_later(self, link: Link) -> None:
        self._unflushed.append(link)

    def flush(self) -> None:
        """Write queued messages to the sockets.

        Call this before waiting for peers or for the disk.
        """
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

    def is_in_contact(self, peer: Peer) -> bool:
        """Return True if `peer` has an incoming connection to this member."""
        return peer.id in self._inbound

    def dials(self, peer: Peer) -> bool:
        """Return True if a connection to `peer` is being maintained (see add())."""
        link = self._links.get(peer.id)
        return link is not None and not link.is_guest

    def is_dialling(self, peer: Peer) -> bool:
        """Return True if `peer` is being dialled, or will be in this loop iteration."""
        link = self._links.get(peer.id)
        if link is None or link.is_up:
            return False
        return link.sock is not None or link.next_dial <= monotonic()

    def next_wake(self) -> float:
        """Return the time at which on_tick() next has work to do, on the Raft library's clock."""
        wakes = [link.next_wake() for link in self._links_to_dial()]
        wakes += [inbound.hello_deadline for inbound in self._unauthenticated]
        return min([*wakes, self._accepts_again_at])

    def _links_to_dial(self) -> list[Link]:
        """Return the links that have timers. A leader may have hundreds of others."""
        return [link for link in self._links.values() if not link.is_up]

    def on_tick(self, now: float) -> None:
        self._handshake_s = 0.0
        if self._must_recheck:
            self._must_recheck = False
            self._close_rejected_peers()
        for link in self._links_to_dial():
            link.on_tick(now)
        for stranger in [s for s in self._unauthenticated if now >= s.hello_deadline]:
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

    # -- called by the connections -----------------------------------------------------------------

    def advance_handshake(self, stream: TlsStream) -> bool:
        """Advance a handshake. Return False if it must wait for the peer or the next loop iteration.

        May raise OSError.
        """
        if self._handshake_s > HANDSHAKE_BUDGET_PER_TURN_S:
            return False
        started_at = monotonic()
        try:
            return stream.advance_handshake()
        finally:
            self._handshake_s += monotonic() - started_at

    def identify(self, stream: TlsStream) -> NodeId:
        """Return the peer's node id. Raise BadPacket if it is unauthenticated or was removed."""
        assert self.tls is not None
        node_id = self.tls.peer_id(stream.connection)
        if self.tls.is_removed(node_id):
            raise BadPacket(f"node {node_id} was removed from the cluster")
        return node_id

    def on_hello(self, inbound: Inbound, message: Message) -> None:
        """Accept a connection's hello message. Raise BadPacket if the sender is not a member."""
        if message["type"] != wire.HELLO or message["sender"] == self.address:
            raise BadPacket("expected a hello message from another member")
        if message["receiver"] != self.address or message["cluster"] != self.cluster:
            raise BadPacket("the message is addressed to another member or cluster")
        sender: str = message["sender"]
        if self.tls is not None:
            if inbound.node_id is None or message.get("node") != inbound.node_id:
                raise BadPacket("the sender's node id does not match its certificate")
            admit(self.tls, inbound.node_id, sender)
        address: str = message.get("at", original_address(sender))
        try:
            split_address(address)
        except OSError:
            raise BadPacket("invalid sender address") from None
        link = self._links.get(sender)
        if link is None:
            if sum(guest_link.is_guest for guest_link in self._links.values()) >= GUESTS_MAX:
                raise BadPacket("too many connections from non-members")
            link = self._links[sender] = Link(self, Peer(sender), is_guest=True)
        self._unauthenticated.pop(inbound, None)
        previous = self._inbound.pop(sender, None)
        if previous is not None:
            previous.close()
        inbound.peer = link.peer
        self._inbound[sender] = inbound
        link.set_peer_address(address)

    def on_message(self, peer: Peer, message: Message) -> None:
        if message["type"] == wire.HELLO:
            raise BadPacket("duplicate hello message")
        if not self.is_mute:
            self.on_peer_message(peer, message)

    def on_inbound_closed(self, inbound: Inbound) -> None:
        self._unauthenticated.pop(inbound, None)
        peer = inbound.peer
        if peer is None or self._inbound.get(peer.id) is not inbound:
            return
        del self._inbound[peer.id]
        link = self._links.get(peer.id)
        if link is not None and link.is_guest:
            self._drop(link)
        self.on_peer_silent(peer)

    def on_refused(self, peer: str, error: Exception) -> None:
        self.refusals += 1
        count = self._rejection_throttle.note(int(monotonic() * 1000))
        if count:
            logger.warning("raft_refused peer=%s count=%d error=%s", peer, count, error)

    def _drop(self, link: Link) -> None:
        if self._links.get(link.peer.id) is link:
            del self._links[link.peer.id]
        link.close()

    def _on_acceptable(self, _descr: int, _events: int) -> None:
        for _ in range(ACCEPTS_PER_TURN_MAX):
            if self._listener is None or not self._accept(self._listener):
                return

    def _accept(self, listener: socket.socket) -> bool:
        """Accept one connection. Return False if none is pending or none can be accepted now."""
        try:
            sock, _ = listener.accept()
        except BlockingIOError:
            return False
        except OSError as error:
            # The process has run out of file descriptors. Stop accepting connections for a while,
            # because poll() would otherwise spin.
            count = self._failure_throttle.note(int(monotonic() * 1000))
            if count:
                logger.warning("raft_accept_failed count=%d error=%s", count, error)
            self.poller.unsubscribe(listener.fileno())
            self._accepts_again_at = monotonic() + DIAL_RETRY_MAX_S
            return False
        try:
            sock.setblocking(False)
            tune(sock)
        except OSError:  # the client has already disconnected
            sock.close()
            return True
        allowed = UNAUTHENTICATED_LOW_FDS_MAX if is_reserved(sock.fileno()) else UNAUTHENTICATED_MAX
        while len(self._unauthenticated) >= allowed:
            # Members send their hello message immediately, so the oldest unauthenticated client is
            # probably not a member.
            next(iter(self._unauthenticated)).close()
        self._unauthenticated[Inbound(self, sock)] = None
        return True
