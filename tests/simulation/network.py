"""A simulated network with delays, packet loss and one-way or two-way partitions.

Addresses have the form host:port.
"""

import asyncio
import functools
import random
from collections.abc import Awaitable, Callable, Container, Coroutine
from typing import Any

from cube.model.errors import CubeError, OutcomeUnknown, Unavailable
from cube.model.ids import TaskId
from cube.ports.datagrams import DATAGRAM_BYTES_MAX
from cube.ports.remote import Redirected
from tests.simulation.raft import Member, Wire
from tests.simulation.time import ProcessLoop

DELAY_S = (0.0002, 0.002)  # latency range of a local network


@functools.cache
def host_of(address: str) -> str:
    return address.partition(":")[0]


class Network:
    """The network that connects the simulated hosts.

    `cut` holds the (source, target) host pairs whose messages are dropped. `late` maps slow hosts
    to the maximum extra delay of their messages, in seconds. `stalled` does the same for their
    proposals only, which arrive even if their sender has died meanwhile. Hosts in `raft_only` can
    use no port but Raft's.
    """

    def __init__(self, rng: random.Random) -> None:
        self.rng = rng
        self.cut: set[tuple[str, str]] = set()
        self.late: dict[str, float] = {}
        self.stalled: dict[str, float] = {}
        self.raft_only: set[str] = set()
        self.loss = 0.0  # probability that a datagram is dropped
        self.loops: dict[str, ProcessLoop] = {}  # event loops of running agents, by host
        self.sockets: dict[str, Datagrams] = {}
        self.running: Callable[[str], Container[TaskId]] = lambda _host: ()  # the tasks, by host
        self.raft = RaftWire(self)
        self._connected_since_s: dict[tuple[str, str], float] = {}
        # asyncio holds only weak references to tasks
        self._serving: set[asyncio.Task[None]] = set()

    def joins(self, source: str, target: str) -> bool:
        """Return True if messages from `source` can currently reach `target`."""
        loop = self.loops.get(target)
        sender = self.loops.get(source)
        return (
            loop is not None
            and sender is not None
            and loop.held is None
            and sender.held is None
            and (source, target) not in self.cut
        )

    def delay_s(self, source: str, target: str) -> float:
        delay_s = self.rng.uniform(*DELAY_S)
        if self.late:
            extra_s = max(self.late.get(source, 0.0), self.late.get(target, 0.0))
            delay_s += self.rng.uniform(0.0, extra_s)
        return delay_s

    def carry(self, source: str, target: str, act: Callable[[], None]) -> None:
        """Call `act` in the target's agent after a network delay.

        The call is dropped unless the link is up both when the message is sent and when it arrives.
        """
        loop = self.loops.get(target)
        if loop is None or not self.joins(source, target):
            return

        def arrive() -> None:
            if self.joins(source, target):
                act()

        loop.call_later(self.delay_s(source, target), arrive)

    def carry_other(self, source: str, target: str, act: Callable[[], None]) -> None:
        """Carry a message that is not Raft's."""
        if source == target or self.raft_only.isdisjoint((source, target)):
            self.carry(source, target, act)

    def changed(self) -> None:
        """Recompute connectivity. Call this after a host starts, stops or pauses, or a link changes."""
        now_s = self.now_s()
        before = self._connected_since_s
        impaired = self.late.keys() | self.raft_only
        self._connected_since_s = {
            (a, b): before.get((a, b), now_s)
            for a in self.loops
            for b in self.loops
            if self.joins(a, b) and self.joins(b, a) and not {a, b} & impaired
        }
        self.raft.changed()

    def now_s(self) -> float:
        return asyncio.get_running_loop().time()

    def connected_for_s(self, a: str, b: str) -> float:
        """Return how long both hosts have been running and connected by a link with no added delay."""
        now_s = self.now_s()
        return now_s - self._connected_since_s.get((a, b), now_s)

    async def ask[T](
        self,
        source: str,
        address: str,
        answer: Callable[[], Coroutine[Any, Any, T]],
        timeout_s: float,
        late: type[Unavailable | OutcomeUnknown] = Unavailable,
    ) -> T:
        """Run `answer` in the agent at `address`, and return its result or propagate its exception.

        On timeout, raise the exception given as `late`. Raise Unavailable immediately if no agent
        is running at that address.
        """
        caller_loop = asyncio.get_running_loop()
        target = host_of(address)
        if target not in self.loops and (source, target) not in self.cut:
            await asyncio.sleep(self.delay_s(source, target))
            raise Unavailable(f"cannot reach {address}: connection refused")
        future: asyncio.Future[T] = caller_loop.create_future()

        async def serve() -> None:
            result: Any = None
            failure: Exception | None = None
            try:
                result = await answer()
            except (CubeError, Redirected) as error:
                failure = error

            def settle() -> None:
                if future.done():
                    return
                if failure is None:
                    future.set_result(result)
                else:
                    future.set_exception(failure)

            self.carry_other(target, source, settle)

        def begin() -> None:
            task = asyncio.get_running_loop().create_task(serve(), name="serve")
            self._serving.add(task)
            task.add_done_callback(self._serving.discard)

        self.carry_other(source, target, begin)
        try:
            async with asyncio.timeout(timeout_s):
                return await future
        except TimeoutError:
            raise late(f"no response from {address} within {timeout_s}s") from None


class RaftWire(Wire):
    def __init__(self, network: Network) -> None:
        super().__init__()
        self._network = network

    def joins(self, source: str, target: str) -> bool:
        return super().joins(source, target) and self._network.joins(
            host_of(source), host_of(target)
        )

    def send(self, source: str, target: str, act: Callable[[Member], None]) -> None:
        def arrive() -> None:
            if self.speaks(target):
                act(self.members[target])

        if self.speaks(source):
            self._network.carry(host_of(source), host_of(target), arrive)

    def forward(self, source: str, leader: str, act: Callable[[Member], None]) -> None:
        network = self._network
        delay_s, loop = network.stalled.get(host_of(source)), network.loops.get(host_of(leader))
        if delay_s is None or loop is None:
            self.send(source, leader, act)
        else:
            loop.call_later(network.rng.uniform(0.0, delay_s), self.deliver, leader, leader, act)


class Datagrams:
    """A simulated implementation of cube.ports.datagrams.Datagrams."""

    def __init__(self, network: Network, address: str) -> None:
        self._network = network
        self._address = address
        self._host = host_of(address)
        self._on_packet: Callable[[str, bytes], None] | None = None
        self._on_exchange: Callable[[str, bytes], Awaitable[bytes]] | None = None

    async def open(
        self,
        on_packet: Callable[[str, bytes], None],
        on_exchange: Callable[[str, bytes], Awaitable[bytes]],
    ) -> None:
        self._on_packet, self._on_exchange = on_packet, on_exchange
        self._network.sockets[self._address] = self

    async def close(self) -> None:
        if self._network.sockets.get(self._address) is self:
            del self._network.sockets[self._address]

    def send(self, address: str, data: bytes) -> None:
        network = self._network
        if len(data) > DATAGRAM_BYTES_MAX or (network.loss and network.rng.random() < network.loss):
            return

        def arrive() -> None:
            peer = network.sockets.get(address)
            if peer is not None and peer._on_packet is not None:
                peer._on_packet(self._address, data)

        network.carry_other(self._host, host_of(address), arrive)

    async def exchange(self, address: str, request: bytes, timeout_ms: int) -> bytes:
        async def answer() -> bytes:
            peer = self._network.sockets.get(address)
            if peer is None or peer._on_exchange is None:
                raise Unavailable(f"no answer from {address}")
            return await peer._on_exchange(self._address, request)

        return await self._network.ask(self._host, address, answer, timeout_ms / 1000)
