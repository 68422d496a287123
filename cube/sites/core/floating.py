"""Decide when a node takes, renews and releases the floating address.

Invariant: at no time do two hosts have the address. It rests on four rules.

1. The log holds one lease. A command replaces it only if it names the lease's current serial.
2. A node adds the address only after such a command was accepted. It gives the kernel a lifetime
   that ends one term after it *sent* the command, so the address goes even if the agent is dead.
3. Another node takes the lease only when it has *seen* the same serial for `wait_ms(term)`. It saw
   the serial after the holder sent it, so the lifetime has ended, however late the news arrived.
4. A node releases the lease, or asks for a shorter term, only after its kernel has caught up.

Each node uses only its own monotonic clock. Unlike the leases of tasks (scheduler/singleton.py),
the wait does not start again with a new leader, so an election adds nothing to an outage.

The rules cannot cover a host whose clock stands still, or a machine outside the cluster. For those,
a node asks the LAN who has the address before it takes it, and now and then while it holds it.
"""

from collections.abc import Iterator
from typing import Protocol

import msgspec

from cube.model.cluster import ClusterState, Node, in_mesh
from cube.model.entry_nodes import Obstacle, obstacles
from cube.model.ids import NodeId
from cube.model.lifecycle import NodeStatus
from cube.model.network.floating import AddressLease, AddressReport, Hindrance, LeaseAddress
from cube.model.network.ingress import INGRESS_JOB

TERM_MS = 4_500  # a lifetime of four seconds, which outlasts an election
# The holder keeps the address while its agent restarts, because a move resets connections. If the
# host dies meanwhile, the address is gone for the whole term, so the term is short unless no other
# node could take over. The long one is the default of restart_grace.
RESTART_TERM_MS = 15_000
LONE_RESTART_TERM_MS = 60_000
RENEW_MS = 1_000
# The kernel looks for expired addresses at most once a second (check_lifetime in devinet.c), and
# its timers may be late by an eighth of their length.
KERNEL_LATE_MS = 1_100
TIMER_LATE_DIVISOR = 8
TURN_MS, TURNS_MAX = 500, 4  # how long each node leaves to the better ones to take the address
INSPECT_MS = 3_000
PROBE_MS = 30_000  # how often the holder asks the LAN, and then announces the address again
ANNOUNCEMENTS = 3  # one with each renewal, in case some are lost
FAILURES_MAX = 3  # attempts in a row to add the address, before the node leaves it to others
FAILED_PAUSE_MS = 30_000
# If no better node takes the address, the node that gave way takes it back and keeps it this long.
GIVE_WAY_PAUSE_MS = 10_000

# A node's standing, best first. A holder gives way only if it is worse than SERVING.
ENTRY, SERVING, DRAINED, NOT_SERVING, DOWN = range(5)


class Lan(Protocol):
    """The host's interface to the LAN of the floating address."""

    async def inspect(self, address: str, *, probes: bool) -> AddressReport:
        """Find out if this host can hold the address. If `probes`, ask the LAN who has it."""
        ...

    async def add(self, address: str, until_ms: int, *, announces: bool) -> None:
        """Add the address, which expires by `until_ms` (monotonic) even if the caller freezes.

        This replaces any earlier lifetime. May raise Unavailable.
        """
        ...

    async def remove(self, address: str) -> bool:
        """Remove the address if Cube has added it, and return True if so. May raise Unavailable."""
        ...

    async def close(self) -> None:
        """Free all resources, but leave the address to expire."""
        ...


class Wait(msgspec.Struct, frozen=True):
    """Do nothing until the state changes, or until that time if it is not None."""

    until_ms: int | None = None


class Inspect(msgspec.Struct, frozen=True):
    address: str
    probes: bool


class Hold(msgspec.Struct, frozen=True):
    """Propose the command, and if it is accepted, add the address until `until_ms`."""

    command: LeaseAddress
    until_ms: int
    announces: bool


class Release(msgspec.Struct, frozen=True):
    """Remove the address, and then propose the command."""

    command: LeaseAddress


def wait_ms(term_ms: int) -> int:
    """Return how long a lease with this term must stay unchanged before another node takes it."""
    return term_ms and term_ms + term_ms // TIMER_LATE_DIVISOR + KERNEL_LATE_MS


class Claimant:
    """One node's part in holding the floating address. All times are monotonic.

    `report` belongs in the node's facts. Call `leave` when the agent is about to exit.
    """

    def __init__(self, node_id: NodeId) -> None:
        self.report: AddressReport | None = None
        self._node_id = node_id
        self._is_leaving = self._is_restarting = False
        self._seen: AddressLease | None = None
        self._seen_ms = 0
        self._inspect_at_ms = self._probe_at_ms = self._renew_at_ms = self._give_way_at_ms = 0
        self._is_probed = False  # True if the LAN was asked in the previous step
        self._announcements = 0
        self._failures = 0
        self._until_ms = 0  # when the lifetime that this agent last gave the kernel ends
        # False while the kernel may have a longer lifetime than TERM_MS, perhaps an earlier agent's.
        self._is_short = False

    def leave(self, state: ClusterState) -> None:
        """Decide once whether this is a restart, since a late registration would clear the mark."""
        me = state.nodes.get(self._node_id)
        self._is_leaving = True
        self._is_restarting = bool(me and me.restarting_until_ms)

    def next_step(self, state: ClusterState, now_ms: int) -> Wait | Inspect | Hold | Release:
        """Return what to do now. Call this again after carrying out any step but Wait."""
        lease = state.address_lease
        address = state.settings.ingress.address
        is_probed, self._is_probed = self._is_probed, False
        self._observe(lease, address, now_ms)
        is_mine = lease.holder == self._node_id
        me = state.nodes.get(self._node_id)
        if me is None:
            return Wait()
        if is_mine and self._must_release(state, now_ms):
            self._until_ms = 0
            self._give_way_at_ms = now_ms + GIVE_WAY_PAUSE_MS
            return Release(LeaseAddress(lease.address, me.id, 0, lease.serial))
        if self._is_leaving:
            is_due = is_mine and self._is_restarting and now_ms < self._until_ms <= now_ms + TERM_MS
            term_ms = _restart_term_ms(state, me.id)
            return self._hold(lease, address, term_ms, now_ms) if is_due else Wait()
        if not address:
            return Wait()
        if self.report is None or now_ms >= self._inspect_at_ms:
            was_in_use = self.report is not None and self.report.hindrance is Hindrance.IN_USE
            return Inspect(address, was_in_use or (is_mine and now_ms >= self._probe_at_ms))
        if self.report.hindrance is not None:
            return Wait(self._inspect_at_ms)
        due_ms = self._renew_at_ms if is_mine else self._seen_ms + wait_ms(lease.term_ms)
        if not is_mine and now_ms >= due_ms:
            due_ms += TURN_MS * min(_turn(state, me), TURNS_MAX)
        if now_ms < due_ms:
            return Wait(min(due_ms, self._inspect_at_ms))
        if now_ms >= self._until_ms and not is_probed:
            return Inspect(address, probes=True)
        return self._hold(lease, address, TERM_MS, now_ms)

    def _observe(self, lease: AddressLease, address: str, now_ms: int) -> None:
        if self.report is not None and self.report.address != address:
            self.report = None
        if lease == self._seen:
            return
        self._seen = lease
        self._seen_ms = now_ms
        is_in_use = self.report is not None and self.report.hindrance is Hindrance.IN_USE
        if is_in_use and lease.holder not in (None, self._node_id):
            self.report = AddressReport(address)  # it was the holder that answered

    def _must_release(self, state: ClusterState, now_ms: int) -> bool:
        if state.address_lease.address != state.settings.ingress.address:
            return True
        if self.report is not None and self.report.hindrance is not None:
            return True
        if self._is_restarting or (now_ms < self._give_way_at_ms and not self._is_leaving):
            return False
        standings = _standings(state)
        own = DOWN if self._is_leaving else standings[self._node_id]
        successors = _successors(state, self._node_id)
        return own > SERVING and any(standings[node.id] < own for node in successors)

    def _hold(self, lease: AddressLease, address: str, term_ms: int, now_ms: int) -> Hold:
        self._is_short &= term_ms == TERM_MS
        is_longer = lease.holder == self._node_id and not self._is_short
        asked_ms = max(term_ms, lease.term_ms) if is_longer else term_ms
        command = LeaseAddress(address, self._node_id, asked_ms, lease.serial)
        return Hold(command, now_ms + term_ms, self._announcements > 0)

    def on_inspected(self, step: Inspect, report: AddressReport, now_ms: int) -> None:
        self.report = report
        self._inspect_at_ms = now_ms + INSPECT_MS
        if step.probes:
            self._is_probed = True
            self._probe_at_ms = now_ms + PROBE_MS
            self._announcements = ANNOUNCEMENTS

    def on_added(self, step: Hold, now_ms: int) -> None:
        self._until_ms = step.until_ms
        self._is_short = step.until_ms <= now_ms + TERM_MS
        self._renew_at_ms = step.until_ms - TERM_MS + RENEW_MS
        self._announcements = max(0, self._announcements - 1)
        self._failures = 0

    def on_not_added(self, step: Hold, cause: str, now_ms: int) -> None:
        self._renew_at_ms = 0
        self._failures = self._failures + 1
        if self._failures >= FAILURES_MAX:
            self.report = AddressReport(step.command.address, Hindrance.FAILED, cause)
            self._inspect_at_ms = now_ms + FAILED_PAUSE_MS


def hindrance_of(node: Node, address: str) -> Hindrance | None:
    """Return the reason why the node cannot hold the address, or None if it has reported none."""
    report = node.facts.floating
    return report.hindrance if report is not None and report.address == address else None


def _ready_others(state: ClusterState, holder: NodeId) -> Iterator[Node]:
    return (n for n in state.nodes.values() if n.id != holder and n.status is NodeStatus.READY)


def _successors(state: ClusterState, holder: NodeId) -> Iterator[Node]:
    """Yield the other nodes that are ready and have reported that they can hold the address."""
    able = AddressReport(state.address_lease.address)
    return (node for node in _ready_others(state, holder) if node.facts.floating == able)


def _restart_term_ms(state: ClusterState, holder: NodeId) -> int:
    # Taking over needs a quorum. The state does not list the voters, so count all nodes.
    has_majority = 2 * len(list(_ready_others(state, holder))) > len(state.nodes)
    is_replaceable = has_majority and any(_successors(state, holder))
    return RESTART_TERM_MS if is_replaceable else LONE_RESTART_TERM_MS


def _turn(state: ClusterState, me: Node) -> int:
    """Return the number of nodes that should try to take the address before this one."""
    standings = _standings(state)
    address = state.settings.ingress.address

    def order(node: Node) -> tuple[bool, int, str]:
        return node.id == state.address_lease.node_id, standings[node.id], node.name

    able = (node for node in state.nodes.values() if hindrance_of(node, address) is None)
    return sum(order(node) < order(me) for node in able if standings[node.id] != DOWN)


def _standings(state: ClusterState) -> dict[NodeId, int]:
    """Return how well each node would serve the address.

    A node in the network between tasks passes visitors on while it lacks a proxy. Without that
    network and without sites, only published ports are left, and any node may serve those.
    """
    found = obstacles(state)
    has_mesh = any(in_mesh(state.settings, node) for node in state.nodes.values())
    are_equal = not has_mesh and state.job_named(INGRESS_JOB) is None
    by_obstacle = {
        None: ENTRY,
        Obstacle.SUSPECT: SERVING,
        Obstacle.DRAINED: DRAINED,
        Obstacle.DOWN: DOWN,
    }

    def standing(node: Node) -> int:
        obstacle = found.get(node.id)
        if obstacle is Obstacle.NO_PROXY and (are_equal or in_mesh(state.settings, node)):
            return SERVING
        return by_obstacle.get(obstacle, NOT_SERVING)

    return {node.id: standing(node) for node in state.nodes.values()}
