"""Allocate host ports, taking into account both the cluster state and the current plan.

Nodes with the same advertise address form a domain and share their ports. If a job requests a port
by number, other jobs get that port only as a last resort, and such ports are handed out in
ascending order. Without this rule, a plan's random seed would affect where the requesting job fits.
Published ports are never allocated as dynamic ports, because their traffic is redirected.
"""

import hashlib
from collections.abc import Iterable

import immutables

from cube.jobfile.warnings import PATHS_MAX
from cube.model.cluster import ClusterState, Job, Node, in_mesh, port_key
from cube.model.exposure import openings, restriction_of
from cube.model.ids import JobId, TaskId
from cube.model.job import GroupSpec, JobSpec, PortSpec
from cube.model.lifecycle import NodeStatus
from cube.model.parsing.addresses import is_loopback
from cube.model.spelling import Spelling
from cube.model.task import Task
from cube.model.units import listed

# maximum port warnings per job; further warnings appear once some of these are fixed
WARNINGS_MAX = 100


def awaited_port(state: ClusterState, node: Node, group: GroupSpec) -> tuple[PortSpec, Task] | None:
    """Return (port, task) if a stopping task on this node still uses a published port.

    This applies only if the group's next task would bind the port itself. The next task then waits
    for the port to be freed. It never waits for a port that a live task uses.
    """
    used = state.ports.get(node.facts.advertise)
    if used is None or in_mesh(state.settings, node):
        return None
    for _, port in sorted(group.ports.items()):
        if port.publish and not port.host:
            task = state.tasks.get(used.get(port_key(port.publish, port.protocol), TaskId("")))
            if task is not None and not task.live:
                return port, task
    return None


def warnings(state: ClusterState, spec: JobSpec, spelling: Spelling) -> list[str]:
    """Return `path: message` warnings about ports published on nodes outside the task network.

    Such a port is not available on every node, or does not reach every task.
    """
    hosts = {
        node.facts.advertise
        for node in state.nodes.values()
        if node.status is not NodeStatus.LEFT and not in_mesh(state.settings, node)
    }
    is_reachable = not all(map(is_loopback, hosts))
    messages: list[str] = []
    groups = sorted(spec.groups.items())
    paths = [spelling.group(name, "ingress") for name, group in groups if _has_only_site(group)]
    if is_reachable and paths:
        messages.append(
            f"{listed(paths, PATHS_MAX)}: on nodes outside the task network, the "
            "site is also exposed on a dynamic host port, without HTTPS"
        )
    for group_name, group in groups:
        for name, port in sorted(group.ports.items()):
            if not hosts or not port.publish or port.host or len(messages) == WARNINGS_MAX:
                continue
            path = spelling.group(group_name, f"ports.{name}.publish")
            if len(hosts) > 1:
                messages.append(
                    f"{path}: port {port.publish} is reachable only on hosts where {group_name} runs; "
                    "there is no network between the nodes"
                )
            elif group.count > 1:
                messages.append(
                    f"{path}: port {port.publish} reaches only one of the {group.count} tasks; there is no "
                    "network between the nodes"
                )
    return messages


def _has_only_site(group: GroupSpec) -> bool:
    """Return True if the file exposes a named port as a site, and in no other way."""
    found = [] if restriction_of(group) else openings(group)  # see filters.isolation
    return bool({one.name for one in found} - {one.name for one in found if not one.site} - {""})


def binds_published_port(task: Task, group: GroupSpec) -> bool:
    """Return True if the task itself binds a port that the group publishes.

    In that case, a replacement that runs alongside the task cannot bind the same port.
    """
    wanted = {(port.publish, port.protocol) for port in group.ports.values() if port.publish}
    return bool(wanted) and any((port.host, port.protocol) in wanted for port in task.ports)


class PortAllocator:
    """An allocator that hands out each (domain, protocol, port) only once.

    `begin` discards the uncommitted allocations.
    """

    def __init__(self) -> None:
        self._state = ClusterState()
        self._seed = ""
        self._allocated: dict[str, set[int]] = {}
        self._cursor: dict[str, int] = {}
        self._requested: frozenset[int] = frozenset()
        # the jobs from which `_requested` was computed
        self._requested_source: immutables.Map[JobId, Job] | None = None

    def sync(self, state: ClusterState) -> None:
        self._state = state
        self._allocated = {}
        self._cursor = {}

    def begin(self, seed: str) -> None:
        """Start allocating ports for a new plan.

        Dynamic ports start at an offset derived from the plan's random seed. This avoids
        immediately reusing a freed port, which peers may still be connecting to.
        """
        self._seed = seed
        self._allocated = {}
        self._cursor = {}

    def any_taken(self, domain: str, keys: Iterable[int]) -> bool:
        used = self._state.ports.get(domain)
        allocated = self._allocated.get(domain)
        return any(
            (used is not None and key in used) or (allocated is not None and key in allocated)
            for key in keys
        )

    def awaits(self, node: Node, group: GroupSpec) -> bool:
        """Return True if a port that the group publishes is about to be freed. See awaited_port()."""
        return awaited_port(self._state, node, group) is not None

    def allocate(self, node: Node, group: GroupSpec) -> tuple[int, ...] | None:
        """Allocate a host port for each of the group's ports, and return them sorted by name.

        Allocate nothing and return None if a port is taken or the node's range is exhausted.
        """
        domain = node.facts.advertise
        allocated = self._allocated.setdefault(domain, set())
        chosen: dict[str, int] = {}
        keys: list[int] = []
        for name in sorted(group.ports, key=lambda name: (group.ports[name].host == 0, name)):
            port = group.ports[name]
            if port.host:
                key = port_key(port.host, port.protocol)
                host = None if key in allocated or self._used(domain, key) else port.host
            else:
                host = self._published(node, allocated, port)
                if host is None:
                    host = self._free_port(node, allocated, port.protocol == "udp")
                key = -1 if host is None else port_key(host, port.protocol)
            if host is None:
                allocated.difference_update(keys)
                return None
            allocated.add(key)
            keys.append(key)
            chosen[name] = host
        return tuple(chosen[name] for name in sorted(chosen))

    def take(self, node: Node, group: GroupSpec, hosts: tuple[int, ...]) -> None:
        """Mark the host ports in `hosts` as already allocated. They must be sorted by port name."""
        allocated = self._allocated.setdefault(node.facts.advertise, set())
        for name, host in zip(sorted(group.ports), hosts, strict=True):
            allocated.add(port_key(host, group.ports[name].protocol))

    def take_back(self, node: Node, group: GroupSpec, hosts: tuple[int, ...]) -> None:
        """Release the ports of an allocation that was not used."""
        allocated = self._allocated.get(node.facts.advertise, set())
        for name, host in zip(sorted(group.ports), hosts, strict=True):
            allocated.discard(port_key(host, group.ports[name].protocol))

    def _published(self, node: Node, allocated: set[int], port: PortSpec) -> int | None:
        """Return the published port's number if the port is free and the task must bind it directly."""
        if not port.publish or in_mesh(self._state.settings, node):
            return None
        key = port_key(port.publish, port.protocol)
        return None if key in allocated or self._used(node.facts.advertise, key) else port.publish

    def _used(self, domain: str, key: int) -> bool:
        used = self._state.ports.get(domain)
        return used is not None and key in used

    def _free_port(self, node: Node, allocated: set[int], udp: bool) -> int | None:
        facts = node.facts
        size = facts.port_last - facts.port_first + 1
        if size <= 0:
            return None
        domain = facts.advertise
        requested = self._requested_keys()
        published = self._state.published
        used = self._state.ports.get(domain)
        at = self._cursor.get(domain)
        if at is None:
            digest = hashlib.blake2b(f"{self._seed}/{domain}".encode(), digest_size=4).digest()
            at = int.from_bytes(digest, "big")
        for step in range(size):
            port = facts.port_first + (at + step) % size
            key = port * 2 + udp
            if key in published or key in requested:
                continue
            if key not in allocated and (used is None or key not in used):
                self._cursor[domain] = (at + step + 1) % size
                return port
        for key in sorted(requested):
            port = key // 2
            if (
                key % 2 == udp
                and facts.port_first <= port <= facts.port_last
                and key not in allocated
                and key not in published
                and (used is None or key not in used)
            ):
                return port
        return None

    def _requested_keys(self) -> frozenset[int]:
        """Return the port_key() of each host port that any job requests by number."""
        jobs = self._state.jobs
        if self._requested_source is not jobs:
            self._requested_source = jobs
            self._requested = frozenset(
                [
                    port_key(number, port.protocol)
                    for job in jobs.values()
                    for group in job.spec.groups.values()
                    for port in group.ports.values()
                    for number in (port.host, port.publish)
                    if number
                ]
            )
        return self._requested
