"""Run one seed: a few seconds of requests and faults, then healing, then the final checks.

Each seed enables its own subset of the faults, because some bugs appear only when other faults are
absent. Some faults wait for a dangerous moment, such as a sync, a vote or an election.
"""

import functools
import hashlib
import traceback
from collections import Counter
from collections.abc import Callable
from typing import NamedTuple

from tests.raft.simulation.cluster import Cluster
from tests.raft.simulation.host import Host
from tests.raft.simulation.safety import Violation

FAULTS_S = 4.0
# Virtual time allowed for recovery. It covers TCP's timeouts and several elections.
RECOVERY_S = 30.0
VOTERS_MIN = 2


class Result(NamedTuple):
    """The outcome of one seed. `failure` is empty if all checks passed."""

    seed: int
    failure: str
    steps: int
    counts: Counter[str]
    history: list[str]

    @property
    def digest(self) -> str:
        return hashlib.sha256(repr((self.steps, self.history)).encode()).hexdigest()[:16]


def run_seed(seed: int) -> Result:
    cluster = Cluster(seed, voters=1 if seed % 25 == 0 else (5, 3, 5, 4)[seed % 4])
    failure = ""
    with cluster.running():
        try:
            cluster.scheduler.run_until(cluster.leader, RECOVERY_S)
            faults = Faults(cluster)
            cluster.scheduler.run_for(FAULTS_S)
            faults.stop()
            _check_recovery(cluster)
            cluster.check_linearizability()
        except Violation as violation:
            failure = str(violation)
        except Exception as error:  # noqa: BLE001 - a real member would have exited
            failure = f"exception: {error!r}"
            cluster.history += traceback.format_exc().splitlines()
        cluster.history += cluster.describe()
    return Result(seed, failure, cluster.scheduler.steps, cluster.counts, cluster.history)


def _check_recovery(cluster: Cluster) -> None:
    """Check that a majority makes progress without the last leader, and that all then converge."""
    scheduler = cluster.scheduler
    for host in cluster.hosts:
        host.start()
    scheduler.run_until(lambda: all(host.node for host in cluster.hosts), RECOVERY_S)
    leaders = cluster.safety.leaders
    absent = next(host for host in cluster.hosts if host.address == leaders[max(leaders)])
    # A membership that is not yet committed may still take effect, so it needs a majority too.
    memberships = [host.node.member.configuration.current for host in cluster.hosts if host.node]
    if all(len(voters) > VOTERS_MIN for voters in [*memberships, cluster.safety.voters]):
        absent.crash(is_power_cut=False)
        cluster.note("kept down", absent.name)
    cluster.network.blocked.clear()
    if not cluster.accepts_a_write(RECOVERY_S):
        raise Violation("convergence: a majority is up, but no write is acknowledged")
    absent.start()
    for host in cluster.hosts:
        cluster.read(host)
    if not scheduler.run_until(cluster.has_converged, RECOVERY_S):
        raise Violation("convergence: a member does not catch up")


class Faults:
    """The source of random requests and faults, which is active until stop() is called."""

    def __init__(self, cluster: Cluster) -> None:
        self._cluster = cluster
        self._scheduler = cluster.scheduler
        self._network = cluster.network
        rng = self._rng = cluster.rng
        self._is_active = True
        self._network.latency_s = rng.choice((0.001, 0.005, 0.02))
        self._network.mangling = rng.choice((0.0, 0.0, 0.05, 0.25))
        # the probabilities of a fault at each dangerous moment
        self._at_sync = rng.choice((0.0, 0.01, 0.05))
        self._at_vote = rng.choice((0.0, 0.0, 0.5))
        self._at_election = rng.choice((0.0, 0.3, 0.7))
        self._at_change = rng.choice((0.0, 0.5))
        self._milestones: dict[Host, tuple[object, ...]] = {}
        cluster.on_step = self._on_step
        for host in cluster.hosts:
            host.disk.sync_s = rng.choice((0.001, 0.005, 0.02))
            host.disk.on_sync = functools.partial(self._on_sync, host)
        self._repeat(self._send_request, rng.choice((0.06, 0.12, 0.3)))
        for fault in (
            self._crash_one,
            self._crash_all,
            self._partition,
            self._reset_connections,
            self._pause,
            self._fill_disk,
            self._change_voters,
            self._transfer,
            self._lead_again,
        ):
            if rng.random() < 0.35:
                interval_s = rng.choice((0.4, 1.5))
                self._repeat(fault, 4.0 if fault == self._crash_all else interval_s)

    def stop(self) -> None:
        """Stop causing faults. Crashed hosts and partitions are left to the caller."""
        self._is_active = False
        self._network.mangling, self._network.latency_s = 0.0, 0.001
        self._cluster.on_step = lambda _host: None
        for host in self._cluster.hosts:
            host.disk.is_full, host.disk.sync_s = False, 0.001

    def _later(self, delay_s: float, action: Callable[..., object], *arguments: object) -> None:
        self._scheduler.after(delay_s, lambda: self._is_active and action(*arguments))

    def _repeat(self, action: Callable[[], None], mean_interval_s: float) -> None:
        def run() -> None:
            action()
            self._repeat(action, mean_interval_s)

        self._later(self._rng.expovariate(1 / mean_interval_s), run)

    def _duration_s(self) -> float:
        return self._rng.choice((0.02, 0.3, 2.0)) * self._rng.random()

    def _pick_host(self) -> Host:
        """Return a random host, preferring those that consider themselves leader."""
        leaders = [host for host in self._cluster.hosts if host.is_leader]
        is_leader_wanted = leaders and self._rng.random() < 0.5
        return self._rng.choice(leaders if is_leader_wanted else self._cluster.hosts)

    # -- faults at dangerous moments ---------------------------------------------------------------

    def _on_sync(self, host: Host, duration_s: float) -> None:
        if self._rng.random() < self._at_sync:
            self._later(duration_s * self._rng.random(), self._crash, host)

    def _on_step(self, host: Host) -> None:
        assert host.node is not None
        member = host.node.member
        vote = (member.term, member.journal.getVotedForNodeId())
        now = (member.is_leader, vote, member.configuration.last_index)
        before, self._milestones[host] = self._milestones.get(host, now), now
        if now == before:
            return
        rng = self._rng
        delay_s = rng.random() * rng.choice((0.0, 2.0, 6.0)) * self._network.latency_s
        if member.is_leader:
            if rng.random() < (self._at_change if before[0] else self._at_election):
                self._cluster.write(host)
                self._later(delay_s, rng.choice((self._crash, self._isolate)), host)
        elif vote != before[1] and vote[1] and rng.random() < self._at_vote:
            self._later(delay_s + 2 * host.disk.sync_s, self._crash, host, 0.001)

    # -- faults ------------------------------------------------------------------------------------

    def _crash(self, host: Host, down_s: float = 0.0) -> None:
        if host.process is not None:
            is_power_cut = self._rng.random() < 0.6
            self._cluster.note("power cut" if is_power_cut else "killed", host.name)
            host.crash(is_power_cut=is_power_cut)
            self._later(down_s or self._duration_s(), host.start)

    def _crash_one(self) -> None:
        self._crash(self._pick_host())

    def _crash_all(self) -> None:
        """Crash all hosts while a write is under way."""
        self._cluster.write(self._cluster.leader() or self._pick_host())
        delay_s = 4 * self._network.latency_s * self._rng.random()
        for host in self._cluster.hosts:
            self._later(delay_s, self._crash, host)

    def _partition(self) -> None:
        self._isolate(self._pick_host())

    def _isolate(self, host: Host) -> None:
        """Partition the network for a while, with `host` and sometimes a second host on one side.

        Usually all traffic between the two sides is blocked. Sometimes only the traffic that leaves
        this side is blocked, and sometimes a third of the routes stay open.
        """
        rng, hosts = self._rng, self._cluster.hosts
        inside = sorted({host.address, rng.choice((host, rng.choice(hosts))).address})
        routes = [(a, b.address) for a in inside for b in hosts if b.address not in inside]
        if rng.random() < 0.8:
            routes += [(target, source) for source, target in routes]
        if rng.random() < 0.2:
            routes = rng.sample(routes, len(routes) * 2 // 3)
        self._cluster.note("partition", " ".join(f"{a[-1]}>{b[-1]}" for a, b in routes))
        self._network.blocked.update(routes)
        if rng.random() < 0.6:  # the others notice at once, and the data in flight is lost
            for sock in list(self._network.sockets):
                if (sock.address, sock.getpeername()) in routes:
                    sock.break_connection()
        self._later(rng.uniform(0.1, 2.0), self._heal, routes)

    def _heal(self, routes: list[tuple[str, str]]) -> None:
        self._cluster.note("partition healed", " ".join(f"{a[-1]}>{b[-1]}" for a, b in routes))
        self._network.blocked.difference_update(routes)

    def _reset_connections(self) -> None:
        host = self._pick_host()
        self._cluster.note("connections reset", host.name)
        for sock in list(self._network.sockets):
            if host.address in (sock.address, sock.getpeername()) and self._rng.random() < 0.7:
                sock.break_connection()

    def _pause(self) -> None:
        host = self._pick_host()
        if host.process is not None:
            self._cluster.note("paused", host.name)
            host.process.paused_until = self._scheduler.now + self._duration_s()

    def _fill_disk(self) -> None:
        host = self._pick_host()
        if host.node is not None:
            self._cluster.note("disk full", host.name)
            host.disk.is_full = True
            self._later(self._duration_s(), setattr, host.disk, "is_full", False)

    # -- requests ----------------------------------------------------------------------------------

    def _send_request(self) -> None:
        request = self._cluster.write if self._rng.random() < 0.7 else self._cluster.read
        request(self._pick_host())

    def _change_voters(self) -> None:
        """Ask the leader to add or remove one or two voters."""
        leader = self._cluster.leader()
        if leader is None or leader.node is None or leader.node.membership.is_changing:
            return
        voters = leader.node.member.configuration.current
        removable = len(voters) - VOTERS_MIN
        others = [host for host in self._cluster.hosts if host is not leader]
        for host in self._rng.sample(others, self._rng.choice((1, 2))):
            is_addition = host.address not in voters
            removable -= not is_addition
            if is_addition or removable >= 0:
                self._cluster.change_voter(leader, host, is_addition=is_addition)

    def _transfer(self) -> None:
        if (leader := self._cluster.leader()) is not None:
            others = [host for host in self._cluster.hosts if host is not leader]
            self._cluster.transfer(leader, self._rng.choice(others))

    def _lead_again(self) -> None:
        """Delay one follower's replies until their leader has left office and returned to it."""
        if (leader := self._cluster.leader()) is None:
            return
        slow, deputy = self._rng.sample(
            [host for host in self._cluster.hosts if host is not leader], 2
        )
        routes = [(slow.address, leader.address)]
        self._cluster.note("partition", f"{slow.address[-1]}>{leader.address[-1]}")
        self._network.blocked.update(routes)
        self._cluster.write(leader)
        self._later(0.1, self._cluster.transfer, leader, deputy)
        self._later(0.4, self._cluster.transfer, deputy, leader)
        self._later(0.8, self._heal, routes)
