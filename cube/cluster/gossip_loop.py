"""The event loop task that drives the gossip state machine.

One owner task reads inputs from a bounded queue and executes the resulting effects. It makes no
protocol decisions. Datagrams that do not fit in the queue are dropped, just as the network may drop
them.
"""

import asyncio
import logging
from collections import Counter, deque
from collections.abc import Callable, Iterable
from typing import Literal

import msgspec

from cube.asyncutil.timeouts import within
from cube.gossip.effects import Effect, Exchange, MemberChanged, Send
from cube.gossip.member import Member, MemberState
from cube.gossip.packets import PACKET_BYTES_MAX, Gossip, Packet, decode, encode
from cube.gossip.replay_filter import StalePacket
from cube.gossip.seal import SEAL_BYTES_MAX, Seal
from cube.gossip.swim import Swim
from cube.model.errors import BadPacket, Unavailable
from cube.model.ids import NodeId
from cube.ports.clock import Clock
from cube.ports.datagrams import DATAGRAM_BYTES_MAX, Datagrams

assert PACKET_BYTES_MAX + SEAL_BYTES_MAX <= DATAGRAM_BYTES_MAX

# The queue holds about one second of inputs (1.4 kB each) in a cluster of a few hundred nodes.
QUEUE_MAX = 1_024
QUEUE_RESERVED = 64  # slots reserved for local calls, so that a packet flood cannot crowd them out
BATCH_MAX = 64  # maximum number of inputs to handle between two timer checks
# Maximum concurrent outgoing exchanges. Further exchanges are skipped, and the state machine
# retries them later.
EXCHANGES_MAX = 8
INPUT_HISTORY_MAX = 1_000  # number of recent inputs kept for debugging
# Minimum gap between restart notifications (see `_notify_of_restart`), so that replayed packets cannot make
# this node flood the network.
GREETING_INTERVAL_MS = 20

log = logging.getLogger(__name__)

OnChange = Callable[[MemberChanged], None]


class PacketIn(msgspec.Struct, frozen=True):
    sender: str
    data: bytes


class RequestIn(msgspec.Struct, frozen=True):
    sender: str
    data: bytes
    answer: asyncio.Future[bytes]


class AnswerIn(msgspec.Struct, frozen=True):
    address: str
    data: bytes


class LocalCall(msgspec.Struct, frozen=True):
    """A call that this node makes to its own gossip state machine."""

    name: str
    act: Callable[[int], list[Effect]]


Input = PacketIn | RequestIn | AnswerIn | LocalCall
Count = Literal[
    "received", "sent", "bad", "lost", "exchanges", "exchanges_failed", "ticks", "greetings"
]


class GossipLoop:
    """The loop that feeds packets and timer ticks to the SWIM state machine.

    After start(), only this loop may call the input methods of `swim`. Other code on the same event
    loop may read `swim` at any time. Callbacks passed to subscribe() run in the loop's own task, so
    they must be short and must not raise.
    """

    def __init__(self, swim: Swim, datagrams: Datagrams, clock: Clock, seal: Seal) -> None:
        self._swim = swim
        self._datagrams = datagrams
        self._clock = clock
        self._seal = seal
        self._queue: asyncio.Queue[Input] = asyncio.Queue(QUEUE_MAX)
        self._subscribers: list[OnChange] = []
        self._exchanges: set[asyncio.Task[None]] = set()
        self._owner: asyncio.Task[None] | None = None
        self._heard_ms: dict[NodeId, int] = {}
        self._quiet = asyncio.Event()
        self._greet_after_ms = 0
        self.counts: Counter[Count] = Counter()
        self.inputs: deque[tuple[int, str, str]] = deque(maxlen=INPUT_HISTORY_MAX)

    async def start(self, seeds: Iterable[str] = ()) -> None:
        """Start listening, and keep trying to join through the seed addresses until one responds.

        Raise Unavailable if the port is in use.
        """
        assert self._owner is None
        await self._datagrams.open(self._on_packet, self._on_exchange)
        self.join(seeds)
        self._owner = asyncio.get_running_loop().create_task(self._run(), name="gossip")

    async def wait(self) -> None:
        """Wait until the loop stops. If a bug crashed the owner task, re-raise its exception."""
        assert self._owner is not None
        try:
            await asyncio.shield(self._owner)
        except asyncio.CancelledError:
            if not self._owner.cancelled():
                raise

    async def stop(self) -> None:
        """Stop without notifying other members, which will declare this node dead. Idempotent."""
        owner = self._owner
        if owner is None:
            return
        tasks = [owner, *self._exchanges]
        for task in tasks:
            task.cancel()
        await asyncio.wait(tasks)
        if not owner.cancelled() and owner.exception() is not None:
            log.error("gossip_ended cause=%r", owner.exception())
        self._reject_queued_requests()
        await self._datagrams.close()

    async def leave(self, timeout_ms: int = 1_000) -> None:
        """Announce that this node is leaving permanently, and wait until the message has spread.

        Give up after `timeout_ms`. Call stop() afterwards.
        """
        self._quiet.clear()
        self._call("leave", self._swim.leave)
        if not await within(timeout_ms / 1000, self._quiet.wait()):
            log.info("goodbye_unfinished timeout_ms=%d", timeout_ms)

    def join(self, seeds: Iterable[str]) -> None:
        """Keep contacting the seed addresses until a join request is answered."""
        addresses = tuple(seeds)
        if addresses:
            self._call("join", lambda now_ms: self._swim.on_join(now_ms, addresses))

    def set_meta(self, meta: bytes) -> None:
        """Publish this node's metadata, which must not exceed META_BYTES_MAX bytes."""
        self._call("set_meta", lambda now_ms: self._swim.set_meta(now_ms, meta))

    def set_stats(self, stats: bytes) -> None:
        """Publish this node's statistics, which must not exceed STATS_BYTES_MAX bytes.

        Other members soon receive this value or a newer one. Each change costs a few datagrams, so
        updating every few seconds is enough.
        """
        self._call("set_stats", lambda now_ms: self._swim.set_stats(now_ms, stats))

    def probe_next(self, node_id: NodeId) -> None:
        """Probe this member ahead of the others."""
        self._call("probe_next", lambda _now_ms: self._swim.probe_next(node_id))

    def members(self) -> tuple[Member, ...]:
        """Return all known members, including this node, sorted by id."""
        return self._swim.members()

    def member(self, node_id: NodeId) -> Member | None:
        return self._swim.member(node_id)

    def states(self) -> dict[NodeId, MemberState]:
        """Return the gossip state of each known member."""
        return self._swim.states()

    def heard_ms(self, node_id: NodeId) -> int:
        """Return the local wall-clock time of the last packet from the member, or 0 if none.

        In a large cluster, members rarely hear from each other directly. Use this value for display
        only, and use the member's state to decide whether it is alive.
        """
        if node_id == self._swim.me.node_id:
            return self._clock.now_ms()
        return self._heard_ms.get(node_id, 0)

    @property
    def live_count(self) -> int:
        return self._swim.live_count

    @property
    def health_score(self) -> int:
        return self._swim.health_score

    def subscribe(self, on_change: OnChange) -> Callable[[], None]:
        """Call `on_change` for every future membership change. Return an unsubscribe function."""
        self._subscribers.append(on_change)
        return lambda: self._subscribers.remove(on_change)

    async def _run(self) -> None:
        while True:
            await self._serve_inputs()
            if self._clock.monotonic_ms() >= self._swim.next_tick_ms:
                self.counts["ticks"] += 1
                self._run_effects(self._swim.on_tick(self._clock.monotonic_ms()))
            if not self._swim.has_pending_rumours:
                self._quiet.set()

    async def _serve_inputs(self) -> None:
        """Wait for input until the next timer is due, then handle a batch of queued inputs.

        Inputs are handled before the timer fires. If this process was paused, replies waiting in
        the socket are therefore processed before their timeouts.
        """
        wait_ms = self._swim.next_tick_ms - self._clock.monotonic_ms()
        try:
            async with asyncio.timeout(max(0, wait_ms) / 1000):
                self._serve(await self._queue.get())
        except TimeoutError:
            pass
        for _ in range(min(BATCH_MAX, self._queue.qsize())):
            self._serve(self._queue.get_nowait())

    def _serve(self, item: Input) -> None:
        now_ms = self._clock.monotonic_ms()
        match item:
            case PacketIn():
                packet = self._open_packet(item.sender, item.data, may_greet=True)
                if packet is not None:
                    if packet == Gossip(packet.source):  # see _notify_of_restart
                        self._seal.on_greeting(packet.source)
                    self._record_packet(now_ms, item.sender, packet)
                    self._run_effects(self._swim.on_packet(now_ms, item.sender, packet))
            case RequestIn():
                self._serve_request(now_ms, item)
            case AnswerIn():
                packet = self._open_packet(item.address, item.data)
                if packet is not None:
                    self._record_packet(now_ms, item.address, packet)
                    self._run_effects(self._swim.on_answer(now_ms, item.address, packet))
            case LocalCall():
                self.inputs.append((now_ms, "self", item.name))
                self._run_effects(item.act(now_ms))

    def _serve_request(self, now_ms: int, item: RequestIn) -> None:
        if item.answer.done():
            return  # the requester has given up
        request = self._open_packet(item.sender, item.data)
        answer: Packet | None = None
        if request is not None:
            self._record_packet(now_ms, item.sender, request)
            answer, effects = self._swim.on_exchange(now_ms, item.sender, request)
            self._run_effects(effects)
        if answer is None:
            item.answer.set_exception(BadPacket("unexpected request"))
        else:
            item.answer.set_result(self._seal.seal(encode(answer)))

    def _open_packet(self, sender: str, data: bytes, *, may_greet: bool = False) -> Packet | None:
        self.counts["received"] += 1
        try:
            return decode(self._seal.open(data))
        except BadPacket as error:
            self.counts["bad"] += 1
            if may_greet and isinstance(error, StalePacket):
                self._notify_of_restart(sender)
            log.debug("packet_refused sender=%s reason=%s", sender, error)
            return None

    def _notify_of_restart(self, sender: str) -> None:
        """Notify a member that this node has restarted.

        This allows packets from that member to be accepted again. See cube.gossip.replay_filter.
        """
        now_ms = self._clock.monotonic_ms()
        if now_ms >= self._greet_after_ms:
            self._greet_after_ms = now_ms + GREETING_INTERVAL_MS
            self.counts["greetings"] += 1
            self._datagrams.send(sender, self._seal.seal(encode(Gossip(self._swim.me.node_id))))

    def _record_packet(self, now_ms: int, sender: str, packet: Packet) -> None:
        self.inputs.append((now_ms, sender, type(packet).__name__))
        if self._swim.member(packet.source) is not None:
            self._heard_ms[packet.source] = self._clock.now_ms()

    def _run_effects(self, effects: list[Effect]) -> None:
        for effect in effects:
            match effect:
                case Send():
                    self.counts["sent"] += 1
                    self._datagrams.send(effect.address, self._seal.seal(encode(effect.packet)))
                case Exchange():
                    self._start_exchange(effect)
                case MemberChanged():
                    self._notify_subscribers(effect)

    def _start_exchange(self, effect: Exchange) -> None:
        if len(self._exchanges) >= EXCHANGES_MAX:
            self.counts["exchanges_failed"] += 1
            return
        self.counts["exchanges"] += 1
        request = self._seal.seal(encode(effect.packet))
        task = asyncio.get_running_loop().create_task(
            self._exchange(effect.address, request, effect.timeout_ms)
        )
        self._exchanges.add(task)
        task.add_done_callback(self._exchanges.discard)

    async def _exchange(self, address: str, request: bytes, timeout_ms: int) -> None:
        try:
            data = await self._datagrams.exchange(address, request, timeout_ms)
        except Unavailable as error:
            self.counts["exchanges_failed"] += 1
            log.debug("exchange_failed address=%s reason=%s", address, error)
            return
        self._put(AnswerIn(address, data))

    def _notify_subscribers(self, change: MemberChanged) -> None:
        member = change.after or change.before
        assert member is not None
        log.info(
            "member_changed node=%s address=%s incarnation=%d from=%s to=%s",
            member.node_id,
            member.address,
            member.incarnation,
            "unknown" if change.before is None else change.before.state.name.lower(),
            "forgotten" if change.after is None else change.after.state.name.lower(),
        )
        if change.after is None:
            self._heard_ms.pop(member.node_id, None)
        for on_change in tuple(self._subscribers):
            on_change(change)

    def _on_packet(self, sender: str, data: bytes) -> None:
        self._put(PacketIn(sender, data))

    async def _on_exchange(self, sender: str, data: bytes) -> bytes:
        answer: asyncio.Future[bytes] = asyncio.get_running_loop().create_future()
        if not self._put(RequestIn(sender, data, answer)):
            raise Unavailable("too busy")
        return await answer

    def _call(self, name: str, act: Callable[[int], list[Effect]]) -> None:
        if not self._put(LocalCall(name, act)):
            log.warning("gossip_queue_full lost=%s", name)

    def _put(self, item: Input) -> bool:
        limit = QUEUE_MAX if isinstance(item, LocalCall) else QUEUE_MAX - QUEUE_RESERVED
        if self._queue.qsize() >= limit:
            self.counts["lost"] += 1
            return False
        self._queue.put_nowait(item)
        return True

    def _reject_queued_requests(self) -> None:
        while not self._queue.empty():
            item = self._queue.get_nowait()
            if isinstance(item, RequestIn) and not item.answer.done():
                item.answer.set_exception(Unavailable("this node is stopping"))
