"""How often agents look around. In a quiet hour they find nothing new, so they look seldom, and the hour
costs a second; what happens when is not changed by it, but for how soon it is noticed."""

from __future__ import annotations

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
)
from cube.gossip.settings import GossipSettings
from cube.manager import leader_loop, voter_loop
from cube.trust.joining import registration
from cube.worker import exec_audit, orphans, usage_history
from cube.worker.core.settings import WorkerSettings
from cube.worker.driver_facts import DriverFacts

# (module, constant): while something happens, and in a quiet hour.
_LOOKS: tuple[tuple[object, str, float, float], ...] = (
    (leader_loop, "TICK_MS", 500, 120_000),
    (voter_loop, "TICK_S", 1.0, 120.0),
    (log_follower, "LOOK_S", 0.5, 120.0),
    (log_follower, "HOLD_MS", 1_000, 120_000),
    (state_repair, "LOOK_S", 2.0, 120.0),
    (member_list, "STATS_EVERY_S", 30.0, 3_600.0),
    (heartbeats, "HEARTBEAT_S", 1.0, 120.0),
    (registration, "LOOK_S", 60.0, 3_600.0),
    (orphans, "LOOK_S", 60.0, 3_600.0),
    (usage_history, "EVERY_MS", 120_000, 3_600_000),
    (exec_audit, "LOOK_S", 30.0, 3_600.0),
    (audit_notes, "LOOK_S", 30.0, 3_600.0),
    (state_digests, "PAUSE_S", 0.0, 0.0),
)
DRIVERS_MS = 60_000  # between two looks whether an engine answers
LEASED_S = 20.0  # between heartbeats where a task needs them
_GOSSIP = (("probe_ms", 120_000), ("sync_ms", 3_600_000))
WOKEN_S = 125.0  # then everybody has had a look since


class Pace:
    """`gossip` is shared by all agents of a run."""

    def __init__(self) -> None:
        self.gossip = GossipSettings()
        self._usual = GossipSettings()

    @contextlib.contextmanager
    def kept(self) -> Iterator[None]:
        """Constants of production's modules are as before afterwards."""
        before = [getattr(module, name) for module, name, _, _ in _LOOKS]
        defaults = DriverFacts.run.__defaults__
        DriverFacts.run.__defaults__ = (DRIVERS_MS,)
        self._set(is_quiet=False)
        try:
            yield
        finally:
            for (module, name, _, _), value in zip(_LOOKS, before, strict=True):
                setattr(module, name, value)
            DriverFacts.run.__defaults__ = defaults

    def _set(self, *, is_quiet: bool) -> None:
        for module, name, busy, quiet in _LOOKS:
            setattr(module, name, quiet if is_quiet else busy)
        for name, value in _GOSSIP:
            force_setattr(self.gossip, name, value if is_quiet else getattr(self._usual, name))

    def rest(self, nodes: Collection[Node], *, is_leased: bool) -> None:
        """A quiet hour begins. Leaders expect heartbeats as seldom as they come."""
        self._set(is_quiet=True)
        if is_leased:
            heartbeats.HEARTBEAT_S = LEASED_S
        _expect(nodes, 120_000, 3_600_000)

    def wake(self) -> None:
        """Call expect() WOKEN_S later."""
        self._set(is_quiet=False)

    def expect(self, nodes: Iterable[Node]) -> None:
        _expect(nodes, 1_000, WorkerSettings().resync_ms)


def _expect(nodes: Iterable[Node], heartbeat_ms: int, resync_ms: int) -> None:
    for node in nodes:
        if node.leader_loop._liveness is not None:
            node.leader_loop._liveness._heartbeat_ms = heartbeat_ms
        force_setattr(node._worker_loop._worker._settings, "resync_ms", resync_ms)
