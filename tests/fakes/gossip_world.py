"""A deterministic virtual-time simulation of gossip nodes, with packet loss, delay and partitions.

The random seed determines the whole run. Packets go through the real encoder and decoder.
"""

import heapq
import random
from collections import Counter
from collections.abc import Callable

from cube.gossip.effects import Effect, Exchange, MemberChanged, Send
from cube.gossip.member import Member, MemberState
from cube.gossip.packets import PACKET_BYTES_MAX, Packet, decode, encode
from cube.gossip.settings import GossipSettings
from cube.gossip.swim import Swim
from cube.model.ids import NodeId

TCP_SYN_RETRY_MS = 1_000
TCP_RETRY_MS = 200


class World:
    """A simulated network of gossip nodes.

    `changes` records every MemberChanged as (at_ms, observing node, change).
    """

    def __init__(
        self, seed: int, size: int, *, loss: float = 0.0, settings: GossipSettings | None = None
    ) -> None:
        self.rng = random.Random(f"world/{seed}")
        self.seed = seed
        self.loss = loss
        self.settings = settings or GossipSettings()
        self.now_ms = 1_000_000
        self.nodes: dict[str, Swim] = {}
        # the partition that each node is in; packets do not cross partitions
        self.islands: dict[str, int] = {}
        self.has_udp = True
        self.deaf: set[str] = set()  # nodes that can send but not receive
        self.stopped: dict[str, list[Callable[[], None]]] = {}  # queued input of paused nodes
        self.changes: list[tuple[int, str, MemberChanged]] = []
        self.counts: Counter[str] = Counter()
        self._heap: list[tuple[int, int, Callable[[], None]]] = []
        self._order = 0
        self._boots = 0
        self._ticks_at: dict[str, int] = {}
        for i in range(size):
            self.boot(f"n{i:03}")
        for name in list(self.nodes)[1:]:
            self.join(name, "n000")

    def boot(self, name: str, incarnation: int | None = None) -> Swim:
        """Start a fresh process for this node id, with no memory of earlier runs."""
        self._boots += 1
        swim = Swim(
            settings=self.settings,
            self_id=NodeId(name),
            address=_address(name),
            meta=f"meta of {name}".encode(),
            boot_incarnation=self.now_ms + self._boots if incarnation is None else incarnation,
            rng=random.Random(f"{name}/{self.seed}/{self._boots}"),
        )
        self.nodes[name] = swim
        self._ticks_at.pop(name, None)
        self._at(self.now_ms + self.rng.randrange(100), lambda: self._tick(name, swim))
        return swim

    def join(self, name: str, *seeds: str) -> None:
        swim = self.nodes[name]
        self._apply_effects(name, swim.on_join(self.now_ms, [_address(seed) for seed in seeds]))

    def kill(self, name: str) -> None:
        del self.nodes[name]

    def stop(self, name: str) -> None:
        self.stopped[name] = []

    def resume(self, name: str) -> None:
        for action in self.stopped.pop(name):
            action()

    def act(self, name: str, action: Callable[[Swim], list[Effect]]) -> None:
        self._apply_effects(name, action(self.nodes[name]))

    def run(self, duration_ms: int) -> None:
        self.run_until(lambda: False, duration_ms, must=False)

    def run_until(self, condition: Callable[[], bool], within_ms: int, *, must: bool = True) -> int:
        """Run until the condition holds, and return the elapsed virtual time in milliseconds.

        The condition is checked every 10 ms.
        """
        started_ms = self.now_ms
        next_check_ms = started_ms
        while self.now_ms < next_check_ms or not condition():
            next_check_ms = self.now_ms - self.now_ms % 10 + 10
            if not self._heap or self._heap[0][0] > started_ms + within_ms:
                assert not must, f"seed {self.seed}: not within {within_ms} ms\n{self.story()}"
                self.now_ms = started_ms + within_ms
                break
            self.now_ms, _, action = heapq.heappop(self._heap)
            action()
        return self.now_ms - started_ms

    def all_see(self, expected: dict[str, MemberState], *, by: list[str] | None = None) -> bool:
        return all(
            {m.node_id: m.state for m in self.nodes[name].members()} == expected
            for name in (by or self.nodes)
        )

    def all_alive(self) -> bool:
        expected = dict.fromkeys(self.nodes, MemberState.ALIVE)
        return all(
            {m.node_id: m.state for m in swim.members() if m.is_live} == expected
            for swim in self.nodes.values()
        )

    def state(self, viewer: str, name: str) -> MemberState | None:
        member = self.nodes[viewer].member(NodeId(name))
        return None if member is None else member.state

    def verdicts(self, state: MemberState) -> list[tuple[int, str, Member]]:
        """Return every occasion on which a node saw a member enter a state such as suspect or dead."""
        return [
            (at_ms, by, change.after)
            for at_ms, by, change in self.changes
            if change.after is not None
            and change.after.state is state
            and (change.before is None or change.before.state is not state)
        ]

    def story(self, lines: int = 50) -> str:
        return "\n".join(
            f"{at_ms} {by}: {change.before and change.before.state.name} -> {change.after}"
            for at_ms, by, change in self.changes[-lines:]
        )

    def _tick(self, name: str, swim: Swim) -> None:
        if self.nodes.get(name) is not swim:
            return
        if name in self.stopped:
            self.stopped[name].append(lambda: self._tick(name, swim))
            return
        self.counts["ticks"] += 1
        self._ticks_at.pop(name, None)
        self._apply_effects(name, swim.on_tick(self.now_ms))

    def _apply_effects(self, name: str, effects: list[Effect]) -> None:
        for effect in effects:
            match effect:
                case Send():
                    self._send(name, effect)
                case Exchange():
                    self._exchange(name, effect)
                case MemberChanged():
                    self.changes.append((self.now_ms, name, effect))
        swim = self.nodes[name]
        due_ms = max(self.now_ms, swim.next_tick_ms)
        if due_ms < self._ticks_at.get(name, 1 << 62):
            self._ticks_at[name] = due_ms
            self._at(due_ms, lambda: self._tick_if_due(name, swim, due_ms))

    def _tick_if_due(self, name: str, swim: Swim, due_ms: int) -> None:
        if self._ticks_at.get(name) == due_ms:
            self._tick(name, swim)

    def _send(self, name: str, effect: Send) -> None:
        data = encode(effect.packet)
        assert len(data) <= PACKET_BYTES_MAX
        self.counts["packets"] += 1
        self.counts["bytes"] += len(data)
        is_lost = self.rng.random() < self.loss or not self.has_udp
        if is_lost or not self._can_reach(name, effect.address):
            return
        target = _name(effect.address)
        self._at(
            self.now_ms + 1 + self.rng.randrange(3),
            lambda: self._deliver(target, _address(name), data),
        )

    def _deliver(self, target: str, sender: str, data: bytes) -> None:
        swim = self.nodes.get(target)
        if swim is None:
            return
        if target in self.stopped:
            self.stopped[target].append(lambda: self._deliver(target, sender, data))
            return
        self._apply_effects(target, swim.on_packet(self.now_ms, sender, decode(data)))

    def _exchange(self, name: str, effect: Exchange) -> None:
        self.counts["exchanges"] += 1
        self.counts["bytes"] += len(encode(effect.packet))
        target = _name(effect.address)
        delay_ms = 2
        while self.rng.random() < 1 - (1 - self.loss) ** 2:
            delay_ms += TCP_SYN_RETRY_MS
        while self.rng.random() < 1 - (1 - self.loss) ** 2:
            delay_ms += TCP_RETRY_MS
        if delay_ms > effect.timeout_ms:
            return
        initiator = self.nodes[name]

        def arrive() -> None:
            swim = self.nodes.get(target)
            ways = self._can_reach(name, effect.address) and self._can_reach(target, _address(name))
            if swim is None or not ways or target in self.stopped:
                return
            request: Packet = decode(encode(effect.packet))
            answer, effects = swim.on_exchange(self.now_ms, _address(name), request)
            self._apply_effects(target, effects)
            if (
                answer is not None
                and self.nodes.get(name) is initiator
                and name not in self.stopped
            ):
                self.counts["bytes"] += len(encode(answer))
                self._apply_effects(name, initiator.on_answer(self.now_ms, effect.address, answer))

        self._at(self.now_ms + delay_ms, arrive)

    def _can_reach(self, sender: str, address: str) -> bool:
        target = _name(address)
        if target in self.deaf:
            return False
        return self.islands.get(sender, 0) == self.islands.get(target, 0)

    def _at(self, at_ms: int, action: Callable[[], None]) -> None:
        self._order += 1
        heapq.heappush(self._heap, (at_ms, self._order, action))


def _address(name: str) -> str:
    return f"{name}:7702"


def _name(address: str) -> str:
    return address.partition(":")[0]
