"""A simulated host, which runs one real Raft member with a small state machine."""

import contextlib
import zlib
from collections import deque
from collections.abc import Callable, Iterator
from typing import Any

import msgspec

from cube.cluster.log_follower import LEADERLESS_MS
from cube.model.errors import BadPacket, Unavailable
from cube.ports.log import LogPosition
from cube.raft.feeding import Answer, LogFeed, decode_answer
from cube.raft.node import RaftNode
from cube.raft.settings import RaftSettings
from tests.raft.simulation.disk import Disk, Path
from tests.raft.simulation.network import Network
from tests.raft.simulation.scheduler import Process, Thread


class Registers:
    """A state machine of versioned registers, with a checksum of all the data that it has applied."""

    def __init__(self) -> None:
        self.checksum = 0
        self.values: dict[str, tuple[int, str]] = {}  # maps a key to (version, value)

    def apply(self, index: int, term: int, at_ms: int, data: bytes) -> int:
        """Apply `key=value` and return the register's new version."""
        self.checksum = zlib.crc32(data, self.checksum)
        key, value = data.decode().split("=")
        version = self.values.get(key, (0, ""))[0] + 1
        self.values[key] = (version, value)
        return version

    def dump(self) -> Callable[[], Iterator[bytes]]:
        data = msgspec.msgpack.encode((self.checksum, self.values))
        return lambda: iter([data])

    def load(self, data: bytes, index: int) -> None:
        self.checksum, self.values = msgspec.msgpack.decode(
            data, type=tuple[int, dict[str, tuple[int, str]]]
        )


class Host:
    """A disk and the member that runs on it. `node` is None while the member is down or starting."""

    def __init__(
        self,
        address: str,
        network: Network,
        founders: tuple[str, ...],
        settings: RaftSettings,
        after_step: Callable[[Host], None],
    ) -> None:
        self.address = address
        self.name = f"n{address[-1]}"
        self.disk = Disk(network.scheduler)
        self.process: Process | None = None
        self.node: RaftNode | None = None
        self.replica = Registers()
        self._network = network
        self._scheduler = network.scheduler
        self._founders = founders
        self._settings = settings
        self._after_step = after_step
        self._directory: Any = Path(self.disk, self.name)
        self._feed: LogFeed
        self._calls: deque[Callable[[RaftNode], object]] = deque()
        self._next_position: LogPosition | None = None
        self._position = LogPosition(1, 0)
        self._leaderless_since = 0.0

    @property
    def is_leader(self) -> bool:
        return self.node is not None and self.node.member.is_leader

    def start(self) -> None:
        if self.process is None:
            self._network.powered_off.discard(self.address)
            self.process = Process(self._scheduler, self.address, lambda: self._after_step(self))
            Thread(self.process, self._run).start()

    def crash(self, *, is_power_cut: bool) -> None:
        """Kill the member. A power cut also loses unsynced writes and notifies no peer."""
        if self.process is not None:
            self.process.kill()
        self.process = self.node = self._next_position = None
        self._calls.clear()
        self._network.close_sockets(self.address, is_silent=is_power_cut)
        self.disk.is_full = False
        if is_power_cut:
            self._network.powered_off.add(self.address)
            self.disk.cut_power()

    def call(self, function: Callable[[RaftNode], object]) -> None:
        """Run `function` on the Raft thread before its next turn, if the member is up."""
        if self.node is not None:
            self._calls.append(function)
            self.node.member.wake()

    def _run(self) -> None:
        """Open the member and run its turns, as RaftThread does."""
        self.replica = Registers()
        self._feed = LogFeed(self._directory)
        node = RaftNode(
            self.address,
            members=self._founders,
            directory=self._directory,
            replica=self.replica,
            stamp=lambda: int(self._scheduler.now * 1000),
            settings=self._settings,
            joining=self.address not in self._founders,
            cluster="simulated",
        )

        def publish_position() -> None:
            self._position = node.learner.position()

        node.listen()
        node.member.before_poll(publish_position)
        publish_position()
        self.node = node
        while True:
            while self._calls:
                self._calls.popleft()(node)
            node.turn()

    # -- fetching the log, which an agent does over HTTP -------------------------------------------

    def must_fetch(self) -> bool:
        """Return True for a learner, and for a voter that has had no leader for a while."""
        member, now = self.node.member if self.node else None, self._scheduler.now
        if member is None or member.leader is not None:
            self._leaderless_since = now
        is_abandoned = now - self._leaderless_since >= LEADERLESS_MS / 1000
        return member is not None and (is_abandoned or not member.is_voter)

    def fetch_from(self, source: Host) -> None:
        """Fetch committed entries or a piece of a snapshot, as LogFollower does."""
        if self.node is None or self.node.journal.fault:
            return
        position = self._position
        if self._next_position is not None and self._next_position.index == position.index:
            position = self._next_position
        answer = source._answer(position)
        if answer is None:
            return

        def take(node: RaftNode) -> None:
            if node.journal.fault:
                return
            with contextlib.suppress(BadPacket):
                taken = node.learner.take(source.address, answer)
                self._next_position = taken.next
                if taken.is_more:
                    self._scheduler.after(0.01, self.fetch_from, source)

        self._scheduler.after(2 * self._network.latency_s, self.call, take)

    def _answer(self, position: LogPosition) -> Answer | None:
        poller: Any = self.node and self.node.member.poller
        if self.node is None or not poller.is_waiting:
            return None  # the Raft thread publishes its view only between turns
        self._feed.view = self.node.view(self.node.status())
        try:
            self._feed._answer(position, is_late=True).send(None)
        except StopIteration as done:
            return decode_answer(done.value)
        except Unavailable:
            return None
        raise AssertionError("the feed waited for an event loop")
