"""Five simulated hosts, the requests that clients send them, and the history of those requests."""

import contextlib
import math
from collections import Counter
from collections.abc import Callable, Iterator

from cube.ports.log import Committed
from cube.raft.commands import NO_OP, unstamped
from cube.raft.library import Callback, Reason
from cube.raft.log import _REFUSED
from cube.raft.membership import Change
from cube.raft.node import RaftNode
from cube.raft.proposing import Submission
from cube.raft.settings import RaftSettings
from cube.raft.transfer import Transfer
from tests.faults import lincheck
from tests.raft.simulation.environment import simulated_environment
from tests.raft.simulation.host import Host
from tests.raft.simulation.network import Network
from tests.raft.simulation.safety import Safety, Violation
from tests.raft.simulation.scheduler import START_S, Scheduler

ADDRESSES = tuple(f"127.0.0.1:700{number}" for number in range(1, 6))
KEYS = ("a", "b", "c")
REQUEST_TIMEOUT_S = 1.0
FETCH_INTERVAL_S = 0.4


class Cluster:
    """Five members, of which the first `voters` found the cluster and the others are learners."""

    def __init__(self, seed: int, voters: int, settings: RaftSettings | None = None) -> None:
        self.scheduler = Scheduler(seed)
        self.rng = self.scheduler.rng
        self.counts: Counter[str] = Counter()
        self.history: list[str] = []
        self.network = Network(self.scheduler, self.counts)
        self.safety = Safety(frozenset(ADDRESSES[:voters]))
        self.network.on_vote = self.safety.record_vote
        self.network.on_ack = self.safety.record_ack
        self.on_step: Callable[[Host], None] = lambda _host: None
        self.acknowledged_at = 0.0  # when the last acknowledged write was sent
        settings = settings or RaftSettings(
            snapshot_every=self.rng.choice((4, 10, 1000)),
            snapshot_tail=self.rng.choice((1, 4)),
            segment_bytes=self.rng.choice((300, 1500, 1 << 20)),
        )
        self.hosts = [
            Host(address, self.network, ADDRESSES[:voters], settings, self._after_step)
            for address in ADDRESSES
        ]
        self._operations: dict[int, lincheck.Operation] = {}
        self._requests = 0
        self._snapshot_indexes: Counter[str] = Counter()

    @contextlib.contextmanager
    def running(self) -> Iterator[None]:
        """Start all members, and kill them when the block ends."""
        with simulated_environment(self.scheduler, self.network):
            try:
                for host in self.hosts:
                    host.start()
                    self._follow(host)
                yield
            finally:
                for host in self.hosts:
                    host.crash(is_power_cut=False)

    def note(self, event: str, detail: object = "") -> None:
        self.counts[event] += 1
        self.history.append(f"{self.scheduler.now - START_S:9.5f} {event} {detail}")

    def leader(self) -> Host | None:
        """Return the leader with the highest term."""
        terms = {host: host.node.member.term for host in self.hosts if host.node and host.is_leader}
        return max(terms, key=terms.__getitem__, default=None)

    def describe(self) -> list[str]:
        """Return one line about the state of each member."""
        lines = []
        for host in self.hosts:
            state = "down"
            if host.node is not None:
                member = host.node.member
                voters = "".join(sorted(voter[-1] for voter in member.configuration.current))
                state = (
                    f"term={member.term} leader={member.leader} voters={voters} "
                    f"last={member.journal[-1][1:]} commit={member.commit_index} "
                    f"applied={member.applied_index} snapshot={host.node.snapshots.index}"
                )
            lines.append(f"{host.name}: {state}")
        return lines

    def _after_step(self, host: Host) -> None:
        if host.node is not None:
            terms = len(self.safety.leaders)
            self.safety.check(host.node, host.replica.checksum)
            if len(self.safety.leaders) > terms:
                self.note("elected", f"{host.name} term={host.node.member.term}")
            self._count_snapshot(host.address, host.node)
            self.on_step(host)

    def _count_snapshot(self, address: str, node: RaftNode) -> None:
        index = node.snapshots.index
        if index > self._snapshot_indexes[address]:
            self._snapshot_indexes[address] = index
            is_received = index > node.member.applied_index
            self.counts["snapshot received" if is_received else "snapshot written"] += 1

    def _follow(self, host: Host) -> None:
        """Make the host fetch the log from a random other host, whenever an agent would."""
        self.scheduler.after(FETCH_INTERVAL_S * self.rng.uniform(0.5, 1.5), self._follow, host)
        if not host.must_fetch():
            return
        source = self.rng.choice([other for other in self.hosts if other is not host])
        route = (host.address, source.address)
        if self.network.can_reach(*route) and self.network.can_reach(*reversed(route)):
            host.fetch_from(source)

    # -- requests ----------------------------------------------------------------------------------

    def write(self, host: Host) -> None:
        """Write a unique value. Unless the member refuses it, the write may take effect."""
        number, key, called_at = self._new_request()
        value = str(number)

        def record(action: lincheck.Action, end: float) -> None:
            self._operations[number] = lincheck.Operation(number, key, action, called_at, end)

        def settle(result: object, reason: int) -> None:
            if isinstance(result, Committed):
                version = result.result if isinstance(result.result, int) else 0
                record(lincheck.Write(value, version), self.scheduler.now)
                self.acknowledged_at = max(self.acknowledged_at, called_at)
                self.note("write acknowledged", f"{host.name} {key}={value} index={result.index}")
            elif reason in _REFUSED:
                del self._operations[number]
                self.counts["write refused"] += 1

        if self._submit(host, unstamped(f"{key}={value}".encode()), settle):
            record(lincheck.Unknown(value), math.inf)

    def read(self, host: Host) -> None:
        """Read the member's own state after a barrier, as Log.barrier() allows."""
        number, key, called_at = self._new_request()

        def settle(_result: object, reason: int) -> None:
            if reason == Reason.SUCCESS:
                seen = lincheck.Register(*host.replica.values.get(key, (0, "")))
                self._operations[number] = lincheck.Operation(
                    number, key, lincheck.Read(seen), called_at, self.scheduler.now
                )
                self.note("read", f"{host.name} {key}={seen.value}")

        self._submit(host, NO_OP, settle)

    def change_voter(self, leader: Host, voter: Host, *, is_addition: bool) -> None:
        event = "voter added" if is_addition else "voter removed"
        deadline = self.scheduler.now + REQUEST_TIMEOUT_S
        settle = self._note_success(event, voter)
        change = Change(voter.address, deadline, settle, is_addition=is_addition)
        leader.call(lambda node: node.membership.request(change))

    def transfer(self, leader: Host, successor: Host) -> None:
        deadline = self.scheduler.now + REQUEST_TIMEOUT_S
        settle = self._note_success("leadership transferred", successor)
        leader.call(
            lambda node: node.transfer.request(Transfer(deadline, settle, successor.address))
        )

    def _note_success(self, event: str, host: Host) -> Callback:
        def settle(_result: object, reason: int) -> None:
            if reason == Reason.SUCCESS:
                self.note(event, host.name)

        return settle

    def _new_request(self) -> tuple[int, str, float]:
        self._requests += 1
        return self._requests, self.rng.choice(KEYS), self.scheduler.now

    def _submit(self, host: Host, command: bytes, settle: Callback) -> bool:
        node = host.node
        if node is None or node.journal.fault:
            return False
        node.member.wake()
        return node.proposals.queue.put(Submission(command, settle))

    # -- checks ------------------------------------------------------------------------------------

    def accepts_a_write(self, limit_s: float) -> bool:
        """Keep writing to the leader. Return True if a write is acknowledged within `limit_s`."""
        start = self.scheduler.now

        def is_acknowledged() -> bool:
            if self.acknowledged_at >= start:
                return True
            if (leader := self.leader()) is not None:
                self.write(leader)
                self.scheduler.run_for(0.1)
            return self.acknowledged_at >= start

        return self.scheduler.run_until(is_acknowledged, limit_s)

    def has_converged(self) -> bool:
        """Return True if every member has applied every committed entry."""
        index = len(self.safety.commits)
        return all(host.node and host.node.member.applied_index == index for host in self.hosts)

    def check_linearizability(self) -> None:
        for finding in lincheck.check(self._operations.values()):
            if finding.verdict is not lincheck.Verdict.GOOD:
                raise Violation(f"linearizability: {finding.verdict.value}: {finding.why}")
