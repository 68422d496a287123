"""From the cluster's state to what one node does for the network between tasks. Pure.

Rules: who is a backend follows from the tasks and is stored nowhere: it serves, and is meant to run. (Tasks
of a node that is down are lost, and do not serve.) What a job file says of names, networks and ports holds
for all tasks of the group at once, whatever version they were made for.
"""

from __future__ import annotations

from collections.abc import Iterable

import immutables

from cube.model.cluster import ClusterState, Job, Node
from cube.model.derived import are_same
from cube.model.ids import JobId, NodeId
from cube.model.lifecycle import NodeStatus
from cube.model.network.addressing import gateway
from cube.model.network.ingress import INGRESS_JOB
from cube.network.core.job_plan import JobPart, MeshNode, ingress_network, part_of, replaced_spec
from cube.network.core.values import NodeNetwork, Peer, PublishedPort

_AWAY = (NodeStatus.DOWN, NodeStatus.LEFT)
_NOBODY: frozenset[NodeId] = frozenset()


def plan(
    state: ClusterState, node_id: NodeId, suspects: frozenset[NodeId] = _NOBODY
) -> NodeNetwork | None:
    """None: this node takes no part. `suspects`: nodes that gossip finds silent; tasks there are left out
    while there are others."""
    return Planner(node_id).plan(state, suspects)


class Planner:
    """Plans again and again for one node. What has not changed since the last time is taken from it: a
    change costs what its own job has of tasks."""

    def __init__(self, node_id: NodeId) -> None:
        self._node_id = node_id
        self._seen: tuple[object, ...] = ()
        self._places: dict[NodeId, MeshNode] = {}
        self._families: list[tuple[Job, ...]] = []
        self._ways: tuple[str, ...] = ()  # to all groups that have sites
        self._jobs: object = None
        self._parts: dict[JobId, tuple[tuple[object, ...], JobPart]] = {}
        self._last: NodeNetwork | None = None

    def plan(
        self, state: ClusterState, suspects: frozenset[NodeId] = _NOBODY
    ) -> NodeNetwork | None:
        """The very same value as last time when nothing that concerns it has changed."""
        seen = (state.settings.network, state.nodes, state.jobs, state.tasks, suspects)
        if are_same(self._seen, seen):
            return self._last
        self._seen = seen
        made = self._make(state, suspects)
        if made != self._last:
            self._last = made
        return self._last

    def _make(self, state: ClusterState, suspects: frozenset[NodeId]) -> NodeNetwork | None:
        settings, me = state.settings.network, state.nodes.get(self._node_id)
        if not (settings.enabled and settings.range and me is not None and _takes_part(me)):
            self._parts.clear()
            return None
        places = places_of(state, me, suspects)
        known, self._places = self._places, places
        moved = {id_ for id_ in {**known, **places} if known.get(id_) != places.get(id_)}
        if me.id in moved:
            self._parts.clear()
        if state.jobs is not self._jobs:
            self._jobs = state.jobs
            self._families = families(state.jobs)
            ways = ways_in(state.jobs)
            self._ways = self._ways if ways == self._ways else ways
        parts = self._parts_of(state, moved)
        clients = {}
        for part in parts:
            clients.update(part.clients)
        return NodeNetwork(
            range=settings.range,
            number=me.number,
            transport=settings.transport,
            mtu=me.facts.mesh.mtu,
            address=me.facts.advertise,
            peers=peers_of(state.nodes.values(), me),
            services=tuple([service for part in parts for service in part.services]),
            published=self._published(state),
            host_ports=tuple([port for part in parts for port in part.host_ports]),
            outside_nodes=_outside_nodes(state.nodes.values()),
            loopback_ports=tuple([port for part in parts for port in part.loopback_ports]),
            process_ports=tuple(sorted([port for part in parts for port in part.process_ports])),
            awaited_ports=tuple(sorted([port for part in parts for port in part.awaited_ports])),
            local_tasks=tuple([task for part in parts for task in part.local_tasks]),
            clients=clients,
        )

    def _parts_of(self, state: ClusterState, moved: set[NodeId]) -> list[JobPart]:
        """Of each job, in order; from the last time where nothing of the job has changed, nor of the nodes
        that it is on. `moved`: those of which something has."""
        known, self._parts = self._parts, {}
        parts = []
        for family in self._families:
            ways = self._ways if family[0].name == INGRESS_JOB else ()
            key = (*family, *[state.tasks_by_job.get(job.id) for job in family], ways)
            before = known.get(family[0].id)
            if (
                before is not None
                and are_same(before[0], key)
                and moved.isdisjoint(before[1].nodes)
            ):
                part = before[1]
            else:
                part = part_of(state, family, self._places, ways)
                if before is not None and part == before[1]:
                    part = before[1]  # what was made of it stays good as well
            self._parts[family[0].id] = (key, part)
            parts.append(part)
        return parts

    def _published(self, state: ClusterState) -> tuple[PublishedPort, ...]:
        found = []
        for key, holders in sorted(state.published.items()):
            published = self._parts[holders[0]][1].published.get(key)
            if published is not None:
                found.append(published)
        return tuple(found)


def _takes_part(node: Node) -> bool:
    return bool(node.number) and node.facts.mesh.has_addresses


def _outside_nodes(nodes: Iterable[Node]) -> tuple[str, ...]:
    """Return the addresses of the nodes that reach tasks only by host ports."""
    members = [node for node in nodes if node.status is not NodeStatus.LEFT]
    return tuple(sorted({node.facts.advertise for node in members if not _takes_part(node)}))


def places_of(state: ClusterState, me: Node, suspects: frozenset[NodeId]) -> dict[NodeId, MeshNode]:
    """Where tasks are that this node sends to: the nodes in the network."""
    found = {}
    for node in state.nodes.values():
        if _takes_part(node):
            gateway_ = gateway(state.settings.network.range, node.number)
            found[node.id] = MeshNode(
                number=node.number,
                gateway=gateway_,
                prefix=gateway_.rpartition(".")[0] + ".",
                is_trusted=node.id == me.id or node.id not in suspects,
                is_near=node.facts.advertise == me.facts.advertise,
                is_mine=node.id == me.id,
            )
    return found


def peers_of(nodes: Iterable[Node], me: Node) -> tuple[Peer, ...]:
    """By number."""
    others = [node for node in nodes if node.id != me.id and _takes_part(node)]
    others.sort(key=lambda node: node.number)
    return tuple(
        [
            Peer(
                node_id=node.id,
                number=node.number,
                address="" if node.facts.advertise == me.facts.advertise else node.facts.advertise,
                port=node.facts.mesh.port,
                public_key=node.facts.mesh.public_key,
                is_up=node.status not in _AWAY,
            )
            for node in others
        ]
    )


def ways_in(jobs: immutables.Map[JobId, Job]) -> tuple[str, ...]:
    """The networks in which groups with sites are reached, sorted."""
    return tuple(
        sorted(
            {
                ingress_network(job.name, name)
                for job in jobs.values()
                if not job.deleted
                for spec in (job.spec, replaced_spec(job))
                for name, group in spec.groups.items()
                if group.ingress
            }
        )
    )


def families(jobs: immutables.Map[JobId, Job]) -> list[tuple[Job, ...]]:
    """Each job, with the runs of a cron job behind it: what a user means by the job. By name; of two with
    the same, the one that is not deleted first."""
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
