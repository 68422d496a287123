"""Check standbys and failovers against the writes that the simulated databases acknowledged.

A database acknowledges writes for as long as its container runs, because it may have clients on its
own side of a partition. The oracle knows the true time of each write. It treats the cluster's state
only as a list of claims, such as "this copy is good until then", and checks each of them.

Cube prints cluster time, which is wrong if too many clocks are. A printed time may therefore differ
from the true time by as much as a log entry's timestamp did since the copy was made, and no more.
With right clocks that is nothing. The bound on a loss is a duration, and gets no allowance.
"""

import dataclasses
from collections.abc import Iterator

from cube.model.cluster import ClusterState
from cube.model.ids import NodeId
from cube.model.launch import Launch
from cube.model.storage.operations import engine_name
from cube.model.storage.standbys import Failover, log_id
from tests.simulation.cluster import Cluster
from tests.simulation.host import BOOTED_MS, Host
from tests.simulation.volumes import Data, Volumes, mounted
from tests.support.builders import START_MS

ROUNDING_MS = 2  # simulated clocks show whole milliseconds
Times = tuple[float, ...]


@dataclasses.dataclass(frozen=True)
class Promise:
    """The terms that a volume's owner was given. `bound_s` is None without max_loss."""

    is_leased: bool  # even while no automatic failover is possible
    bound_s: float | None


@dataclasses.dataclass
class Diverged:
    """The writes that must stay in the Docker volume that a failover has set aside."""

    times_s: Times
    may_grow: bool  # True if the user was warned that the old task has no lease


class Oracle(Volumes):
    """Simulated volumes that may lose writes only as their owners were told."""

    def __init__(self, cluster: Cluster) -> None:
        super().__init__(cluster)
        self.promises: dict[str, Promise] = {}  # by volume
        self.requested: set[str] = set()  # the ids of the failovers that a user asked for
        self.histories: dict[str, Times] = {}  # the writes that were not given up, by volume
        self._diverged: dict[tuple[str, str], Diverged] = {}  # by host and Docker name
        self._errors: list[tuple[float, int]] = []  # when a timestamp was wrong, and by how much
        self.on_overwrite = lambda: self._check_standbys(cluster.watch.state)
        cluster.watch.on_storage = self._on_storage
        cluster.network.raft.on_stamp = self._on_stamp

    # Time

    def _on_stamp(self, at_ms: int) -> None:
        now_s = self.cluster.time.now_s
        if abs(error_ms := at_ms - true_ms(now_s)) > ROUNDING_MS:
            self._errors.append((now_s, error_ms))

    def _errors_since(self, since_s: float) -> tuple[int, int]:
        """Return how far the log's timestamps were at most behind and ahead since a true time."""
        behind_ms = ahead_ms = ROUNDING_MS
        for at_s, error_ms in reversed(self._errors):
            if at_s < since_s:
                break
            behind_ms, ahead_ms = max(behind_ms, -error_ms), max(ahead_ms, error_ms)
        return behind_ms + ROUNDING_MS, ahead_ms + ROUNDING_MS

    # Tasks

    def _mount(self, host: Host, launch: Launch) -> None:
        for volume, name in mounted(launch).items():
            if volume not in self.histories:
                self.histories[volume] = ()
                self.on(host)[name] = Data(volume, is_whole=True)
            if not self.on(host).setdefault(name, Data()).is_whole:
                self.cluster.fail(f"{launch.task_name} starts on the empty or half-written {name}")
            writers = {(host.name, name), *self._writers(volume)}
            if len(strict := [one for one in sorted(writers) if not self._may_grow(*one)]) > 1:
                self.cluster.fail(f"{volume} has two writers: {strict}")

    def _writers(self, volume: str) -> Iterator[tuple[str, str]]:
        """Yield the host and the Docker name of each copy of the volume that a task is using."""
        for host in self.cluster.hosts.values():
            for attempt in host.running().values():
                if name := mounted(attempt.launch).get(volume):
                    yield host.name, name

    def _may_grow(self, host: str, name: str) -> bool:
        return (host, name) in self._diverged and self._diverged[host, name].may_grow

    def _write(self, host: Host, launch: Launch) -> None:
        for volume, name in mounted(launch).items():
            data, diverged = self.on(host)[name], self._diverged.get((host.name, name))
            if diverged is None and data.times_s != self.histories[volume]:
                self.cluster.fail(f"{name} on {host.name} silently lacks acknowledged writes")
            data.writes += 1
            data.times_s += (self.cluster.time.now_s,)
            self.cluster.counts["write: acknowledged"] += 1
            if diverged is None:
                self.histories[volume], self.homes[volume] = data.times_s, host.name
            elif diverged.may_grow:
                diverged.times_s = data.times_s
                self.cluster.counts["write: on the old host, without a lease"] += 1
            else:
                self.cluster.fail(f"{host.name} acknowledges a write to {name} after the failover")

    # Claims

    def _on_storage(self, before: ClusterState, after: ClusterState) -> None:
        known = {one.id for one in before.storage.failovers}
        for failover in after.storage.failovers:
            if failover.id not in known:
                self._on_failover(before, after, failover)
        self._check_standbys(after)

    def _check_standbys(self, state: ClusterState) -> None:
        for standby in state.storage.standbys:
            if (copy := standby.copy) is not None:
                for volume in copy.names:
                    name = engine_name(volume, copy.copy_id)
                    self._check_copy(volume, copy.node_id, name, copy.at_ms, copy.round)

    def _check_copy(
        self, volume: str, node_id: NodeId, name: str, good_until_ms: int, committed: int = 0
    ) -> Times:
        """Check that a copy has all writes before `good_until_ms`, and return its writes."""
        data, history = self._data(node_id, name), self.histories[volume]
        log = self._data(node_id, log_id(name)).rounds
        data = log.get(max((number for number in log if number <= committed), default=0), data)
        kept = data.times_s
        if not data.is_whole:
            self.cluster.fail(f"the good copy {name} on {node_id} is missing or half-written")
        elif kept[-1:] != history[len(kept) - 1 : len(kept)]:
            self.cluster.fail(f"the good copy {name} on {node_id} has writes that were given up")
        elif len(kept) < len(history):
            early_ms = good_until_ms - true_ms(history[len(kept)])
            if early_ms > 0 and early_ms > self._errors_since(kept[-1])[1]:
                self.cluster.fail(f"{name} lacks a write made {early_ms} ms before its good time")
        return kept

    def _data(self, node_id: NodeId, name: str) -> Data:
        return self.on(self.cluster.hosts[node_id.removeprefix("id-")]).get(name, Data())

    def _on_failover(self, before: ClusterState, after: ClusterState, failover: Failover) -> None:
        is_manual = failover.id in self.requested
        self.cluster.counts[f"failover: {'manual' if is_manual else 'automatic'}"] += 1
        for volume in failover.names:
            promise, history = self.promises[volume], self.histories[volume]
            old = failover.source_name, before.storage.data_of(failover.source, volume).engine_name
            new = after.storage.data_of(failover.target, volume).engine_name
            kept = self._check_copy(volume, failover.target, new, failover.good_until_ms)
            if not is_manual:
                self._check_bound(volume, history[len(kept) :])
            is_fenced = promise.is_leased or not is_manual or bool(failover.stopped_by_ms)
            if is_fenced and old in self._writers(volume):
                self.cluster.fail(f"{volume} fails over while its task runs on {old[0]}")
            may_grow = not is_fenced
            self._check_span(volume, failover, kept, history[len(kept) :])
            self._diverged[old] = Diverged(history, may_grow)
            self.histories[volume] = kept

    def _check_bound(self, volume: str, lost: Times) -> None:
        bound_s = self.promises[volume].bound_s
        if bound_s is None:
            self.cluster.fail(f"{volume} fails over by itself without max_loss")
        elif lost and (span_s := lost[-1] - lost[0]) > bound_s:
            self.cluster.fail(f"{volume} loses {span_s:.1f} s of writes, not at most {bound_s} s")

    def _check_span(self, volume: str, failover: Failover, kept: Times, lost: Times) -> None:
        if not kept or not lost:
            return
        self.cluster.counts["write: given up"] += len(lost)
        behind_ms, ahead_ms = self._errors_since(kept[-1])
        if volume == failover.names[0] and ahead_ms > 2 * ROUNDING_MS:
            self.cluster.counts["failover: of these, while cluster time was ahead"] += 1
        late_ms = true_ms(lost[-1]) - failover.stopped_by_ms
        if failover.stopped_by_ms and late_ms > behind_ms:
            self.cluster.fail(f"{volume} loses a write made {late_ms} ms after the recorded span")

    def check_set_aside(self) -> None:
        """Check that every write that was given up is still on its host, and that Cube lists it."""
        listed = {
            (one.node_id, one.engine_name) for one in self.cluster.watch.state.storage.set_aside
        }
        for (host, name), diverged in self._diverged.items():
            node_id = self.cluster.hosts[host].node_id
            if self._data(node_id, name).times_s != diverged.times_s:
                self.cluster.fail(f"{name} on {host} no longer has the writes that were given up")
            if (node_id, name) not in listed:
                self.cluster.fail(f"{name} on {host} is not listed as set aside")


def true_ms(at_s: float) -> int:
    """Return the time that a right clock shows at a moment of the simulation."""
    return START_MS + BOOTED_MS + round(at_s * 1000)
