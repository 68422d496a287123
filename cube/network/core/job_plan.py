"""What one job's tasks come to in the network, seen from one node.

A port's number at the service's address is its `target`, else `host`, else `publish`. With none of them
each task has its own, and SRV records tell it. `by_port` has processes, containers from before there was a
network, and tasks of a version that listens elsewhere; it counts before `endpoints`.

Shares are even without a hash: endpoints are in the order of task ids, turned by the node's number times
the slots that are left over. So over all nodes no task gets more than one slot more than another. Proxies
are in one more network with each group that has sites, and these groups are not with each other.
"""

from __future__ import annotations

from collections.abc import Iterable

import msgspec

from cube.model.cluster import ClusterState, Job, port_key
from cube.model.deployment import DeploymentStatus
from cube.model.ids import NodeId
from cube.model.job import GroupSpec, JobSpec, Protocol
from cube.model.lifecycle import Desired, TaskState
from cube.model.network.addressing import service_address
from cube.model.network.ingress import INGRESS_JOB, is_private_port
from cube.model.task import Task, TaskPort
from cube.network.core.values import (
    DnsClient,
    Endpoint,
    HostPort,
    PortEndpoints,
    PublishedPort,
    Service,
    ServicePort,
    TaskAddress,
    slot_count,
)

_HEALTHY, _WANTED, _LEAVING = range(3)  # of two tasks in a slot the first has its name


class MeshNode(msgspec.Struct, frozen=True, kw_only=True, gc=False):
    """A node in the network, as the planning one sees it. `prefix`: of its tasks' addresses."""

    number: int
    gateway: str
    prefix: str
    is_trusted: bool  # nobody suspects that it is silent
    is_near: bool  # on the same host
    is_mine: bool  # it is the planning one


class JobPart(msgspec.Struct, frozen=True, gc=False):
    """The job's part of a NodeNetwork, good while nothing is new of `nodes`, where its tasks are.
    `published`: by port_key."""

    nodes: frozenset[NodeId]
    services: tuple[Service, ...]
    published: dict[int, PublishedPort]
    host_ports: tuple[HostPort, ...]
    loopback_ports: tuple[HostPort, ...]
    process_ports: tuple[tuple[Protocol, int], ...]
    awaited_ports: tuple[tuple[Protocol, int], ...]
    local_tasks: tuple[TaskAddress, ...]
    clients: dict[str, DnsClient]


class _Backend(msgspec.Struct, frozen=True, gc=False):
    """A task that others may be sent to."""

    task: Task
    address: str
    place: MeshNode

    def at(self, port: TaskPort) -> Endpoint:
        """A container listens on its own port at its own address; a process on the host's."""
        return Endpoint(self.address, port.target if self.task.number else port.host)


def part_of(
    state: ClusterState,
    family: tuple[Job, ...],
    places: dict[NodeId, MeshNode],
    ways: tuple[str, ...] = (),
) -> JobPart:
    """`family`: a job, and its runs. `ways`: further networks that all of its groups are in."""
    job = family[0]
    by_group: dict[str, list[Task]] = {name: [] for name in sorted(job.spec.groups)}
    for member in family:
        for task_id in state.ids_of_job(member.id):
            task = state.tasks[task_id]
            if not task.released:
                by_group.setdefault(task.group, []).append(task)
    making = _Making(state.settings.network.range, job, places, ways)
    names = names_of(job, by_group)
    for group, tasks in by_group.items():
        making.add(group, names[group], tasks)
    return making.finish(frozenset([task.node_id for tasks in by_group.values() for task in tasks]))


def names_of(job: Job, groups: Iterable[str]) -> dict[str, tuple[str, ...]]:
    """By group. A name is one group's alone: first of those that have it for their own, then of those that
    have it as an alias; a group that the job has no longer comes last."""
    wanted = job.spec.groups
    ordered = sorted(groups, key=lambda group: (group not in wanted, group))
    found: dict[str, list[str]] = {group: [] for group in ordered}
    taken: set[str] = set()
    for group in [group for group in ordered if group in wanted]:
        found[group].append(group)
        taken.add(group)
    for group in ordered:
        for name in (group, *(wanted[group].aliases if group in wanted else ())):
            if name.lower() not in taken:
                taken.add(name.lower())
                found[group].append(name.lower())
    return {group: tuple(names) for group, names in found.items()}


def ingress_network(job: str, group: str) -> str:
    """The network in which the group's sites are served; nobody else is in it, and no user can name it."""
    return f"{job}.{group}/{INGRESS_JOB}"


def replaced_spec(job: Job) -> JobSpec:
    """What still serves while a rollout is under way: groups that the newest version does not have stay
    until it is healthy. The newest spec when there is no such version."""
    newest = job.deployment
    if newest is None or newest.status is DeploymentStatus.SUCCESSFUL:
        return job.spec
    return job.spec_of(newest.from_version) or job.spec


def networks_of(job: Job, group: GroupSpec) -> tuple[str, ...]:
    """Its tasks find, and are found by, those that are in one of these."""
    return tuple(sorted(set(group.networks))) or (job.name,)


def chosen(backends: list[_Backend]) -> list[_Backend]:
    """Without those on silent nodes, while there are others."""
    trusted = [one for one in backends if one.place.is_trusted]
    return trusted or backends


class _Making:
    def __init__(
        self, range_: str, job: Job, places: dict[NodeId, MeshNode], ways: tuple[str, ...]
    ) -> None:
        self._ways = ways
        self._range = range_
        self._job = job
        self._places = places
        self._turn = next((place.number for place in places.values() if place.is_mine), 0)
        self._services: list[Service] = []
        self._published: dict[int, PublishedPort] = {}
        self._host_ports: list[HostPort] = []
        self._loopback_ports: list[HostPort] = []
        self._process_ports: list[tuple[Protocol, int]] = []
        self._awaited_ports: list[tuple[Protocol, int]] = []
        self._local_tasks: list[TaskAddress] = []
        self._askers: dict[str, DnsClient] = {}

    def add(self, name: str, names: tuple[str, ...], tasks: list[Task]) -> None:
        """A group of the job, with its tasks that are not released."""
        group = _newest(self._job, name)
        networks = networks_of(self._job, group) + self._ways
        if group.ingress:
            networks = (*networks, ingress_network(self._job.name, name))
        client = DnsClient(self._job.id, name, networks)
        backends: list[_Backend] = []
        slots: list[tuple[int, int, str]] = []
        for task in tasks:
            place = self._places.get(task.node_id)
            if place is None:  # it has no way there
                continue
            address = f"{place.prefix}{task.number}" if task.number else place.gateway
            if task.number:
                self._askers[address] = client
            if place.is_mine:
                self._add_local(task, address, networks, group)
            if task.ended:
                continue
            if task.desired is not Desired.RUN:
                slots.append((task.slot, _LEAVING, address))
            elif task.serving:
                slots.append((task.slot, _HEALTHY, address))
                backends.append(_Backend(task, address, place))
            else:
                slots.append((task.slot, _WANTED, address))
        slots.sort()
        service = Service(
            job_id=self._job.id,
            job=self._job.name,
            group=name,
            address=self._address(name),
            names=names,
            networks=networks,
            tasks=tuple([(slot, address) for slot, _, address in slots]),
        )
        self._services.append(self._filled(service, group, chosen(backends)))
        self._publish(group, backends, is_leaving=name not in self._job.spec.groups)

    def _add_local(
        self, task: Task, address: str, networks: tuple[str, ...], group: GroupSpec
    ) -> None:
        if not task.number:
            open_ = [(port.protocol, port.host) for port in task.ports if not port.address]
            # Only a task that runs has passed the test that no other program has its ports.
            is_running = task.state in (TaskState.RUNNING, TaskState.STOPPING)
            (self._process_ports if is_running else self._awaited_ports).extend(open_)
            return
        self._local_tasks.append(TaskAddress(address, networks, task.id))
        for port in task.ports:
            found = HostPort(port.protocol, port.host, Endpoint(address, port.target))
            if port.address:
                # Tasks have no IPv6, so a port at ::1 is served at the IPv4 address of localhost.
                # Release 0.2.0 accepted a trailing bracket, which is a syntax error in the rules.
                at = "127.0.0.1" if ":" in port.address else port.address.removesuffix("]")
                self._loopback_ports.append(msgspec.structs.replace(found, address=at))
            else:
                is_private = is_private_port(group, port.name)
                self._host_ports.append(msgspec.structs.replace(found, is_private=is_private))

    def _address(self, group: str) -> str:
        number = self._job.addresses.get(group, 0)
        return service_address(self._range, number) if number else ""

    def _filled(self, service: Service, group: GroupSpec, backends: list[_Backend]) -> Service:
        """With those that it leads to."""
        newest = self._job.version
        are_alike = all([one.task.number and one.task.version == newest for one in backends])
        ports: list[ServicePort] = []
        by_port: dict[tuple[Protocol, int], PortEndpoints] = {}
        for name, port in sorted(group.ports.items()):
            number = port.service_number if service.address else 0
            if number:
                ports.append(ServicePort(name, port.protocol, number))
            if number and port.target == number and are_alike:
                continue  # all listen on it: nothing to say of ten thousand tasks
            found = _having(backends, name)
            if not number:
                ports.extend(
                    [
                        ServicePort(name, port.protocol, one.at(its).port, one.task.slot)
                        for one, its in found
                    ]
                )
            elif any(not one.task.number or its.target != number for one, its in found):
                endpoints = self._turned([one.at(its) for one, its in found])
                key = (port.protocol, number)
                by_port.setdefault(key, PortEndpoints(port.protocol, number, endpoints))
        containers = [Endpoint(one.address) for one in backends if one.task.number]
        return msgspec.structs.replace(
            service,
            endpoints=self._turned(containers),
            by_port=tuple([by_port[key] for key in sorted(by_port)]),
            ports=tuple(ports),
            healthy=tuple(dict.fromkeys([one.address for one in backends])),
        )

    def _publish(self, group: GroupSpec, backends: list[_Backend], *, is_leaving: bool) -> None:
        """`is_leaving`: the job's newest version does not have the group. Until its tasks stop, they serve
        beside those of the group that has the port now."""
        near = [one for one in backends if one.place.is_near and one.place.is_trusted]
        for name, port in sorted(group.ports.items()):
            if port.publish:
                found = _having(near, name) or _having(chosen(backends), name)
                endpoints = self._turned([one.at(its) for one, its in found])
                key = port_key(port.publish, port.protocol)
                known = self._published.get(key)
                if is_leaving and known is not None:
                    endpoints = (*known.endpoints, *endpoints)
                if is_leaving or known is None:
                    self._published[key] = PublishedPort(port.protocol, port.publish, endpoints)

    def _turned(self, endpoints: list[Endpoint]) -> tuple[Endpoint, ...]:
        """Begun elsewhere on each node: what does not divide evenly among the slots evens out over the
        nodes."""
        count = len(endpoints)
        first = self._turn * (slot_count(count) % count) % count if count else 0
        return (*endpoints[first:], *endpoints[:first])

    def finish(self, nodes: frozenset[NodeId]) -> JobPart:
        return JobPart(
            nodes=nodes,
            services=tuple(self._services),
            published=self._published,
            host_ports=tuple(self._host_ports),
            loopback_ports=tuple(self._loopback_ports),
            process_ports=tuple(self._process_ports),
            awaited_ports=tuple(self._awaited_ports),
            local_tasks=tuple(self._local_tasks),
            clients=self._askers,
        )


def _having(backends: list[_Backend], name: str) -> list[tuple[_Backend, TaskPort]]:
    """Those whose tasks have the port where others reach it: one made for an older version may lack it, and
    what the engine bound to a loopback address is its host's alone."""
    return [
        (one, port)
        for one in backends
        for port in one.task.ports
        if port.name == name and (one.task.number or not port.address)
    ]


def _newest(job: Job, group: str) -> GroupSpec:
    """As the newest version that has the group says."""
    for entry in reversed(job.versions):
        if group in entry.spec.groups:
            return entry.spec.groups[group]
    return GroupSpec()
