"""Derive one node's task network configuration from the cluster's state, without any I/O.

Backends are computed, not stored. A task is a backend if it is serving and should keep running.
Tasks on a node that is down count as lost, so they are not backends. The names and networks in a job
file apply to all of a group's tasks at once. For public ports, see cube.model.exposure.
"""

import contextlib
from collections.abc import Iterable, Iterator, Mapping
from typing import NamedTuple

import immutables

from cube.model.cluster import ClusterState, Job, Node, port_key
from cube.model.derived import are_same
from cube.model.entry_nodes import proxy_addresses
from cube.model.ids import JobId, NodeId
from cube.model.job import Protocol
from cube.model.lifecycle import NodeStatus
from cube.model.network.addressing import KeptAddress, gateway, task_address
from cube.model.network.ingress import INGRESS_JOB
from cube.model.parsing.addresses import is_loopback, split_address
from cube.network.core.job_plan import JobPart, MeshNode, ingress_network, part_of, replaced_version
from cube.network.core.port_ranges import split
from cube.network.core.values import (
    AgentPort,
    DownHost,
    HostPort,
    NodeNetwork,
    Peer,
    PortRange,
    PublishedPort,
)

_ABSENT_STATUSES = (NodeStatus.DOWN, NodeStatus.LEFT)
_NO_SUSPECTS: frozenset[NodeId] = frozenset()


class _Ranges(NamedTuple):
    """The ranges that a node forwards at all addresses, and the ports of those at one address."""

    everywhere: tuple[PortRange, ...] = ()
    loopback: tuple[HostPort, ...] = ()


class _KeptByJob:
    """An index of the kept addresses by job name. An unchanged job's entry stays the same object."""

    def __init__(self) -> None:
        self._seen: Mapping[int, Mapping[int, KeptAddress]] = {}
        self.of: dict[str, tuple[KeptAddress, ...]] = {}  # oldest first

    def update(self, kept: Mapping[int, Mapping[int, KeptAddress]]) -> None:
        seen, self._seen = self._seen, kept
        changed: dict[str, set[KeptAddress]] = {}
        for number in () if kept is seen else {*seen, *kept}:
            old = seen.get(number, {})
            new = kept.get(number, {})
            for one in () if old is new else {*old.values()} ^ {*new.values()}:
                changed.setdefault(one.job, set()).add(one)
        for job, differences in changed.items():
            if now := differences.symmetric_difference(self.of.pop(job, ())):
                self.of[job] = tuple(sorted(now, key=lambda one: (one.index, one.slot, one.group)))


def plan(
    state: ClusterState, node_id: NodeId, suspects: frozenset[NodeId] = _NO_SUSPECTS
) -> NodeNetwork | None:
    """Return the node's network plan, or None if the node is not part of the network.

    `suspects` are the nodes that gossip suspects of having failed. Their tasks are omitted as long
    as other backends exist.
    """
    return Planner(node_id).plan(state, suspects)


class Planner:
    """An incremental planner for one node's network.

    Unchanged parts are reused, so the cost of a change depends only on the size of the affected
    job.
    """

    def __init__(self, node_id: NodeId) -> None:
        self._node_id = node_id
        self._last_inputs: tuple[object, ...] = ()
        self._places: dict[NodeId, MeshNode] = {}
        self._families: list[tuple[Job, ...]] = []
        # the ingress networks of all groups with sites
        self._ingress_networks: tuple[str, ...] = ()
        self._jobs: object = None
        self._agent_ports: tuple[object, tuple[AgentPort, ...]] = (None, ())  # with their nodes
        self._parts: dict[JobId, tuple[tuple[object, ...], JobPart]] = {}
        self._kept = _KeptByJob()
        self._last: NodeNetwork | None = None
        # the inputs and the result of _port_ranges(), which looks at every port
        self._ranges: tuple[object, object, _Ranges] = (None, None, _Ranges())

    def plan(
        self, state: ClusterState, suspects: frozenset[NodeId] = _NO_SUSPECTS
    ) -> NodeNetwork | None:
        """Return the node's plan. If nothing relevant has changed, return the same object as before."""
        inputs = (
            state.settings,
            state.nodes,
            state.jobs,
            state.tasks,
            suspects,
            state.volumes,
            state.kept_addresses,
        )
        if are_same(self._last_inputs, inputs):
            return self._last
        self._last_inputs = inputs
        network = self._build(state, suspects)
        if network != self._last:
            self._last = network
        return self._last

    def _build(self, state: ClusterState, suspects: frozenset[NodeId]) -> NodeNetwork | None:
        settings = state.settings.network
        me = state.nodes.get(self._node_id)
        if not (settings.enabled and settings.range and me is not None and _is_member(me)):
            self._parts.clear()
            return None
        places = mesh_nodes(state, me, suspects)
        previous, self._places = self._places, places
        changed_nodes = {
            id_ for id_ in {**previous, **places} if previous.get(id_) != places.get(id_)
        }
        if me.id in changed_nodes:
            self._parts.clear()
        if state.jobs is not self._jobs:
            self._jobs = state.jobs
            self._families = families(state.jobs)
            networks = ingress_networks(state.jobs)
            self._ingress_networks = (
                self._ingress_networks if networks == self._ingress_networks else networks
            )
        if state.nodes is not self._agent_ports[0]:
            self._agent_ports = (state.nodes, agent_ports(state, me.id))
        parts = self._parts_of(state, changed_nodes)
        clients = {}
        for part in parts:
            clients.update(part.clients)
        published = self._published(state)
        ranges = self._port_ranges(state, published)
        loopback = [port for part in parts for port in part.loopback_ports]
        return NodeNetwork(
            range=settings.range,
            number=me.number,
            transport=settings.transport,
            mtu=me.facts.mesh.mtu,
            ready_since_ms=me.status_at_ms if me.status is NodeStatus.READY else 0,
            peers=peers_of(state.nodes.values(), me),
            agent_ports=self._agent_ports[1],
            dashboard_proxies=_dashboard_proxies(state, me),
            down_hosts=_down_hosts(state, me),
            abandoned=_abandoned(state, places),
            services=tuple([service for part in parts for service in part.services]),
            published=published,
            published_at_loopback=tuple(self._published_at_loopback(state, me)),
            port_ranges=ranges.everywhere,
            host_ports=tuple([port for part in parts for port in part.host_ports]),
            outside_nodes=_outside_nodes(state.nodes.values()),
            loopback_ports=(*loopback, *ranges.loopback),
            process_ports=tuple(sorted([port for part in parts for port in part.process_ports])),
            awaited_ports=tuple(sorted([port for part in parts for port in part.awaited_ports])),
            local_tasks=tuple([task for part in parts for task in part.local_tasks]),
            clients=clients,
        )

    def _parts_of(self, state: ClusterState, changed_nodes: set[NodeId]) -> list[JobPart]:
        """Return each job's part of the network plan, in order.

        A part is reused if its job and nodes are unchanged. `changed_nodes` holds the ids of the
        nodes that have changed.
        """
        previous, self._parts = self._parts, {}
        self._kept.update(state.kept_addresses)
        parts = []
        for family in self._families:
            networks = self._ingress_networks if family[0].name == INGRESS_JOB else ()
            kept = self._kept.of.get(family[0].name, ()) if family[0].listed else ()
            tasks = [state.tasks_by_job.get(job.id) for job in family]
            volumes = state.volumes.get(family[0].id)
            key = (*family, *tasks, networks, kept, volumes, state.settings.network.is_closed)
            before = previous.get(family[0].id)
            if (
                before is not None
                and are_same(before[0], key)
                and changed_nodes.isdisjoint(before[1].nodes)
            ):
                part = before[1]
            else:
                part = part_of(state, family, self._places, networks, kept)
                if before is not None and part == before[1]:
                    # keep the old object, so that values derived from it stay cached
                    part = before[1]
            self._parts[family[0].id] = (key, part)
            parts.append(part)
        return parts

    def _published(self, state: ClusterState) -> tuple[PublishedPort, ...]:
        """Return the published ports, except those at which another job's task has its clients."""
        ports = {
            key: port
            for job_id, (_, part) in self._parts.items()
            for (address, key), port in part.published.items()
            if not address and _is_owner(state, key, job_id)
        }
        for job_id, (_, part) in self._parts.items():
            public = [(port.protocol, port.port) for port in part.host_ports if not port.is_private]
            for protocol, number in (*public, *part.process_ports, *part.awaited_ports):
                if not _is_owner(state, key := port_key(number, protocol), job_id):
                    ports.pop(key, None)
        return tuple([ports[key] for key in sorted(ports)])

    def _published_at_loopback(self, state: ClusterState, me: Node) -> Iterator[PublishedPort]:
        """Yield the published loopback ports, except those that stay with a task on this host.

        Such a task belongs to another job, or has its port from the engine.
        """
        used = state.ports.get(me.facts.advertise)
        for job_id, (_, part) in self._parts.items():
            for (address, key), port in part.published.items():
                if address and _is_owner(state, key, job_id):
                    task = state.tasks[used[key]] if used and key in used else None
                    if task is None or (task.number and task.job_id == job_id):
                        yield port

    def _port_ranges(self, state: ClusterState, published: tuple[PublishedPort, ...]) -> _Ranges:
        """Return the parts of each range that its job owns, without overlaps.

        A port that was assigned to another job's task before the range existed stays with the task.
        """
        parts = [(id_, part) for id_, (_, part) in self._parts.items()]
        wanted = [(id_, entry) for id_, part in parts for entry in part.port_ranges]
        limited = [(id_, ports) for id_, part in parts if (ports := part.loopback_range_ports)]
        assigned = {
            port_key(port.host, port.protocol)
            for task in (state.tasks_of_node(self._node_id) if wanted or limited else ())
            if not task.released
            for port in task.ports
            if _is_published_by_other(state, port_key(port.host, port.protocol), task.job_id)
        }
        inputs = (wanted, limited, published, assigned)
        if self._ranges[0] is state.published and self._ranges[1] == inputs:
            return self._ranges[2]
        used = assigned | {port_key(entry.port, entry.protocol) for entry in published}
        found: list[PortRange] = []
        for job_id, entry in wanted:
            keys = {port_key(number, entry.protocol) for number in entry.numbers} - used
            own = {key for key in keys if _is_owner(state, key, job_id)}
            used |= own
            found += split(entry, {key // 2 for key in own}.__contains__)
        loopback = [
            port
            for job_id, ports in limited
            for port in ports
            if (key := port_key(port.port, port.protocol)) not in assigned
            and _is_owner(state, key, job_id)
        ]
        self._ranges = (state.published, inputs, _Ranges(tuple(found), tuple(loopback)))
        return self._ranges[2]


def _is_owner(state: ClusterState, key: int, job_id: JobId) -> bool:
    return state.published.get(key, ())[:1] == (job_id,)


def _is_published_by_other(state: ClusterState, key: int, job_id: JobId) -> bool:
    owners = state.published.get(key, ())
    job = state.jobs.get(job_id)
    return bool(owners) and owners[0] not in (job_id, job and job.parent)


def _is_member(node: Node) -> bool:
    return bool(node.number) and node.facts.mesh.has_addresses


def _outside_nodes(nodes: Iterable[Node]) -> tuple[str, ...]:
    """Return the addresses of the nodes that can reach tasks only through host ports."""
    members = [node for node in nodes if node.status is not NodeStatus.LEFT]
    return tuple(sorted({node.facts.advertise for node in members if not _is_member(node)}))


def agent_ports(state: ClusterState, node_id: NodeId) -> tuple[AgentPort, ...]:
    """Return the Raft and gossip ports of all nodes that a container could reach, sorted."""
    me = state.nodes.get(node_id)
    found = set()
    for node in state.nodes.values():
        facts = node.facts
        is_here = me is not None and facts.advertise == me.facts.advertise
        for protocol, at in (
            (Protocol.TCP, facts.raft_address),
            (Protocol.TCP, facts.gossip_address),
            (Protocol.UDP, facts.gossip_address),
        ):
            with contextlib.suppress(ValueError):
                address, port = split_address(at)
                if not is_loopback(address):
                    found.add(AgentPort(address, protocol, port, is_here))
                if facts.local:  # hosts behind NAT may also share a private network
                    found.add(AgentPort(facts.local, protocol, port, is_here))
                if facts.floating:  # the holder's agent may listen on all its addresses
                    found.add(AgentPort(facts.floating.address, protocol, port, is_here))
    return tuple(sorted(found))


def _dashboard_proxies(state: ClusterState, me: Node) -> tuple[tuple[str, int], ...]:
    if not state.settings.ingress.dashboard_site:
        return ()
    _, port = split_address(me.facts.http_address)
    return tuple((address, port) for address in proxy_addresses(state, me.id))


def _down_hosts(state: ClusterState, me: Node) -> tuple[DownHost, ...]:
    down = [node for node in state.nodes.values() if node.status in _ABSENT_STATUSES]
    return tuple(
        DownHost(
            node.facts.advertise,
            int(node.facts.http_address.rpartition(":")[2]),
            frozenset(port.host for task in state.tasks_of_node(node.id) for port in task.ports),
        )
        for node in sorted(down, key=lambda node: node.id)
        if node.facts.advertise != me.facts.advertise
    )


def _abandoned(state: ClusterState, places: Mapping[NodeId, MeshNode]) -> frozenset[str]:
    tasks = (state.tasks[id_] for ids in state.ending.values() for id_ in ids)
    return frozenset(
        task_address(state.settings.network.range, places[task.node_id].number, task.number)
        for task in tasks
        if task.is_abandoned and task.number and task.node_id in places
    )


def mesh_nodes(
    state: ClusterState, me: Node, suspects: frozenset[NodeId]
) -> dict[NodeId, MeshNode]:
    """Return the nodes in the task network as seen from the node `me`, keyed by node id."""
    nodes = {}
    for node in state.nodes.values():
        if _is_member(node):
            gateway_ = gateway(state.settings.network.range, node.number)
            nodes[node.id] = MeshNode(
                number=node.number,
                gateway=gateway_,
                prefix=gateway_.rpartition(".")[0] + ".",
                is_trusted=node.id == me.id or node.id not in suspects,
                is_near=node.facts.advertise == me.facts.advertise,
                is_mine=node.id == me.id,
                name=node.name,
            )
    return nodes


def peers_of(nodes: Iterable[Node], me: Node) -> tuple[Peer, ...]:
    """Return the other nodes in the task network, sorted by number."""
    others = [node for node in nodes if node.id != me.id and _is_member(node)]
    others.sort(key=lambda node: node.number)
    return tuple(
        [
            Peer(
                node_id=node.id,
                number=node.number,
                address="" if node.facts.advertise == me.facts.advertise else node.facts.advertise,
                port=node.facts.mesh.port,
                public_key=node.facts.mesh.public_key,
                is_up=node.status not in _ABSENT_STATUSES,
            )
            for node in others
        ]
    )


def ingress_networks(jobs: immutables.Map[JobId, Job]) -> tuple[str, ...]:
    """Return the sorted ingress networks of all groups that have sites."""
    return tuple(
        sorted(
            {
                ingress_network(job.name, name)
                for job in jobs.values()
                if not job.deleted
                for spec in (job.spec, job.spec_of(replaced_version(job)) or job.spec)
                for name, group in spec.groups.items()
                if group.ingress
            }
        )
    )


def families(jobs: immutables.Map[JobId, Job]) -> list[tuple[Job, ...]]:
    """Return each job together with its cron runs, since users think of them as a single job.

    The result is sorted by name. A live job precedes a deleted job with the same name.
    """
    runs: dict[JobId, list[Job]] = {}
    owners = []
    for job in jobs.values():
        if job.parent and job.parent in jobs:
            runs.setdefault(job.parent, []).append(job)
        else:
            owners.append(job)
    owners.sort(key=lambda job: (job.name, not job.listed, job.id))
    if not runs:
        return [(job,) for job in owners]
    return [(job, *sorted(runs.get(job.id, ()), key=lambda run: run.id)) for job in owners]
