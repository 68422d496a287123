"""Controls the agents' polling intervals during a simulation.

Polling finds no changes while the cluster is idle, so the intervals are lengthened during idle
periods. Simulating an hour then takes about a second. The longer intervals affect only how soon
agents notice events.
"""

import contextlib
from collections.abc import Collection, Iterable, Iterator

from msgspec.structs import force_setattr

from cube.agent.node import Node
from cube.cluster import (
    audit_notes,
    heartbeats,
    log_follower,
    member_list,
    state_digests,
    state_repair,
    task_probes,
)
from cube.gossip.settings import GossipSettings
from cube.manager import leader_loop, voter_loop
from cube.trust.joining import registration
from cube.worker import exec_audit, orphans, usage_history
from cube.worker.core.settings import WorkerSettings
from cube.worker.driver_facts import REFRESH_MS, DriverFacts

# Each row is (module, constant, value when the cluster is busy, value when it is idle).
_INTERVALS: tuple[tuple[object, str, float, float], ...] = (
    (leader_loop, "TICK_MS", 500, 120_000),
    (voter_loop, "TICK_S", 1.0, 120.0),
    (log_follower, "POLL_INTERVAL_S", 0.5, 120.0),
    (log_follower, "LONG_POLL_MS", 1_000, 120_000),
    (state_repair, "POLL_INTERVAL_S", 2.0, 120.0),
    (member_list, "STATS_INTERVAL_S", 30.0, 3_600.0),
    (heartbeats, "HEARTBEAT_S", 1.0, 120.0),
    (task_probes, "ROUND_S", 1.0, 120.0),
    (registration, "POLL_INTERVAL_S", 60.0, 3_600.0),
    (orphans, "POLL_INTERVAL_S", 60.0, 3_600.0),
    (usage_history, "SAMPLE_INTERVAL_MS", 120_000, 3_600_000),
    (exec_audit, "FLUSH_INTERVAL_S", 30.0, 3_600.0),
    (audit_notes, "FLUSH_INTERVAL_S", 30.0, 3_600.0),
    (state_digests, "PAUSE_S", 0.0, 0.0),
)
DRIVER_CHECK_INTERVAL_MS = 60_000  # interval between engine health checks
LEASED_HEARTBEAT_S = 20.0  # heartbeat interval to use during idle periods if any task needs a lease
_GOSSIP = (("probe_ms", 120_000), ("sync_ms", 3_600_000))
WAKE_UP_S = 125.0  # long enough for every loop to poll once after an idle period


class Pace:
    """A switch between the polling intervals for busy and idle periods.

    All agents share the gossip settings in `gossip`.
    """

    def __init__(self) -> None:
        self.gossip = GossipSettings()
        self._usual = GossipSettings()

    @contextlib.contextmanager
    def kept(self) -> Iterator[None]:
        """Apply the simulation's intervals, and restore the production constants on exit."""
        before = [getattr(module, name) for module, name, _, _ in _INTERVALS]
        defaults = DriverFacts.run.__defaults__
        DriverFacts.run.__defaults__ = (DRIVER_CHECK_INTERVAL_MS,)
        self._set(is_quiet=False)
        try:
            yield
        finally:
            for (module, name, _, _), value in zip(_INTERVALS, before, strict=True):
                setattr(module, name, value)
            DriverFacts.run.__defaults__ = defaults

    def watch_engines(self) -> None:
        """Check the engines as often as in production. Call this before any agent starts."""
        DriverFacts.run.__defaults__ = (REFRESH_MS,)

    def _set(self, *, is_quiet: bool) -> None:
        for module, name, busy, quiet in _INTERVALS:
            setattr(module, name, quiet if is_quiet else busy)
        for name, value in _GOSSIP:
            force_setattr(self.gossip, name, value if is_quiet else getattr(self._usual, name))

    def rest(self, nodes: Collection[Node], *, is_leased: bool) -> None:
        """Start an idle period, and make leaders expect less frequent heartbeats."""
        self._set(is_quiet=True)
        if is_leased:
            heartbeats.HEARTBEAT_S = LEASED_HEARTBEAT_S
        _expect(nodes, 120_000, 3_600_000)

    def wake(self) -> None:
        """End an idle period. The caller must wait `WAKE_UP_S` seconds and then call `expect()`."""
        self._set(is_quiet=False)

    def expect(self, nodes: Iterable[Node]) -> None:
        _expect(nodes, 1_000, WorkerSettings().resync_ms)


def _expect(nodes: Iterable[Node], heartbeat_ms: int, resync_ms: int) -> None:
    for node in nodes:
        if node.leader_loop._liveness is not None:
            node.leader_loop._liveness._heartbeat_ms = heartbeat_ms
        force_setattr(node._worker_loop._worker._settings, "resync_ms", resync_ms)
