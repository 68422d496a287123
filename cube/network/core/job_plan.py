"""Plan one job's part of the task network, from the point of view of one node.

On the service address, a port's number is the first of `target`, `host` and `publish` that is set.
If none is set, each task has its own number, which SRV records provide. `by_port` covers processes,
containers started before the network was enabled, and tasks whose version listens on another port.
It takes precedence over `endpoints`.

Load is spread evenly without hashing. Each node fills a fixed number of load-balancing slots with
the endpoints, ordered by task id. When the slots do not divide evenly, the order is rotated by the
node's number times the remainder. Across all nodes, any two tasks' slot counts then differ by at
most one.

Each group with sites shares a separate network with the proxies, so these groups stay isolated from
each other.
"""

from collections.abc import Iterable

import msgspec

from cube.model.cluster import ClusterState, Job, port_key
from cube.model.deployment import DeploymentStatus
from cube.model.exposure import (
    Opening,
    Way,
    loopback_openings,
    newest_group,
    openings,
    public_host_ports,
    serving_port,
)
from cube.model.ids import NodeId
from cube.model.job import EndpointMode, GroupSpec, OnCheckFailure, PortSpec, Protocol
from cube.model.lifecycle import Desired, Health, TaskState
from cube.model.network.addressing import KeptAddress, service_address, task_address
from cube.model.network.ingress import FORWARDED_PORT, HTTP_PORT, INGRESS_JOB
from cube.model.network.templates import hostname_of
from cube.model.parsing.addresses import PORT_MAX, is_loopback
from cube.model.reasons import TaskReason
from cube.model.storage.copy_names import is_test_copy
from cube.model.storage.volumes import shared_by, volumes_of
from cube.model.task import Task, TaskPort
from cube.network.core.forwarding import forwards, own_addresses
from cube.network.core.values import (
    DnsClient,
    Endpoint,
    HostPort,
    PortEndpoints,
    PortRange,
    PublishedPort,
    Service,
    ServicePort,
    TaskAddress,
    slot_count,
)

# Ranks for the tasks in one slot. The task with the lowest value gets the slot's DNS name.
_HEALTHY, _WANTED, _LEAVING = range(3)


class MeshNode(msgspec.Struct, frozen=True, kw_only=True, gc=False):
    """A node in the task network, as seen by the planning node.

    `prefix` is the common prefix of the addresses of the node's tasks.
    """

    number: int
    gateway: str
    prefix: str
    is_trusted: bool  # gossip does not suspect that the node has failed
    is_near: bool  # the node is on the same host as the node that is computing the plan
    is_mine: bool  # this is the node that is computing the plan
    name: str = ""


class JobPart(msgspec.Struct, frozen=True, gc=False):
    """One job's services, ports and task addresses in a node's network plan (NodeNetwork).

    `nodes` holds the nodes that run the job's tasks. If any of these nodes changes, the part must
    be recomputed. `published` is keyed by address, which is empty for a public port, and by
    port_key. `loopback_range_ports` holds the ports of the ranges that are limited to one address,
    except for those in `loopback_ports`.
    """

    nodes: frozenset[NodeId]
    services: tuple[Service, ...]
    published: dict[tuple[str, int], PublishedPort]
    port_ranges: tuple[PortRange, ...]
    host_ports: tuple[HostPort, ...]
    loopback_ports: tuple[HostPort, ...]
    loopback_range_ports: tuple[HostPort, ...]
    process_ports: tuple[tuple[Protocol, int], ...]
    awaited_ports: tuple[tuple[Protocol, int], ...]
    local_tasks: tuple[TaskAddress, ...]
    clients: dict[str, DnsClient]


class _Backend(msgspec.Struct, frozen=True, gc=False):
    """A task that can receive traffic."""

    task: Task
    address: str
    place: MeshNode

    def at(self, port: TaskPort) -> Endpoint:
        """Return the endpoint for a port.

        A container's endpoint uses the target port, and a process's endpoint uses the host port.
        """
        return Endpoint(self.address, port.target if self.task.number else port.host)


def part_of(
    state: ClusterState,
    family: tuple[Job, ...],
    places: dict[NodeId, MeshNode],
    extra_networks: tuple[str, ...] = (),
    kept: Iterable[KeptAddress] = (),
) -> JobPart:
    """Plan the network for `family`, which holds a job followed by its cron runs.

    All of the job's groups also join the networks in `extra_networks`. `kept` holds the addresses
    that its slots keep, oldest first.
    """
    job = family[0]
    by_group: dict[str, list[Task]] = {name: [] for name in sorted(job.spec.groups)}
    for member in family:
        for task_id in state.ids_of_job(member.id):
            task = state.tasks[task_id]
            if not task.released:
                by_group.setdefault(task.group, []).append(task)
    builder = _JobPartBuilder(state, job, places, extra_networks)
    names = names_of(job, by_group)
    slots_at: dict[str, dict[str, int]] = {}
    for one in kept:
        address = task_address(state.settings.network.range, one.node_number, one.number)
        slots_at.setdefault(one.group, {})[address] = one.slot
    for group, tasks in by_group.items():
        builder.add(group, names[group], tasks, slots_at.get(group, {}))
    return builder.finish(
        frozenset([task.node_id for tasks in by_group.values() for task in tasks])
    )


def names_of(job: Job, groups: Iterable[str]) -> dict[str, tuple[str, ...]]:
    """Return the DNS names of each group, ensuring that no two groups get the same name.

    A group's own name takes precedence over aliases. Groups that were removed from the job come
    last.
    """
    wanted = job.spec.groups
    ordered = sorted(groups, key=lambda group: (group not in wanted, group))
    names_by_group: dict[str, list[str]] = {group: [] for group in ordered}
    taken: set[str] = set()
    for group in [group for group in ordered if group in wanted]:
        names_by_group[group].append(group)
        taken.add(group)
    for group in ordered:
        for name in (group, *(wanted[group].aliases if group in wanted else ())):
            if name.lower() not in taken:
                taken.add(name.lower())
                names_by_group[group].append(name.lower())
    return {group: tuple(names) for group, names in names_by_group.items()}


def name_pairs(entries: tuple[str, ...]) -> list[tuple[str, str]]:
    """Split each `OWNER:ALIAS` entry, and convert the alias to lower case."""
    parts = [entry.partition(":") for entry in entries]
    return [(owner, alias.lower()) for owner, _, alias in parts]


def ingress_network(job: str, group: str) -> str:
    """Return the name of the private network between the group and the proxies.

    Users cannot join this network.
    """
    return f"{job}.{group}/{INGRESS_JOB}"


def is_ingress_network(network: str) -> bool:
    return network.endswith(f"/{INGRESS_JOB}")


def replaced_version(job: Job) -> int:
    """Return the version that a rollout is replacing, or else the newest version.

    Groups that were removed in the newest version keep serving until that version is healthy.
    """
    newest = job.deployment
    if newest is None or newest.status is DeploymentStatus.SUCCESSFUL:
        return job.version
    return newest.from_version or job.version - 1  # a version may serve without ever being stable


def is_behind_proxy(job: Job, name: str) -> bool:
    """Return True if the group has sites in the newest version, or in the one that it replaces."""
    specs = (job.spec, job.spec_of(replaced_version(job)))
    return any([spec and name in spec.groups and spec.groups[name].ingress for spec in specs])


def networks_of(job: Job, group: GroupSpec) -> tuple[str, ...]:
    """Return the group's networks. Tasks can reach each other only if they share a network."""
    return tuple(sorted(set(group.networks))) or (job.name,)


def preferred_backends(backends: list[_Backend]) -> list[_Backend]:
    """Return the backends on nodes that gossip does not suspect of having failed.

    If there are no such backends, return all backends.
    """
    trusted = [backend for backend in backends if backend.place.is_trusted]
    return trusted or backends


class _JobPartBuilder:
    def __init__(
        self,
        state: ClusterState,
        job: Job,
        places: dict[NodeId, MeshNode],
        extra_networks: tuple[str, ...],
    ) -> None:
        self._extra_networks = extra_networks
        self._state = state
        self._range = state.settings.network.range
        self._openings: dict[tuple[str, int], list[Opening]] = {}  # by group and version
        self._job = job
        self._places = places
        self._node_number = next((place.number for place in places.values() if place.is_mine), 0)
        self._services: list[Service] = []
        self._published: dict[tuple[str, int], PublishedPort] = {}
        self._port_ranges: list[PortRange] = []
        self._host_ports: list[HostPort] = []
        self._loopback_ports: list[HostPort] = []
        self._loopback_range_ports: list[HostPort] = []
        self._process_ports: list[tuple[Protocol, int]] = []
        self._awaited_ports: list[tuple[Protocol, int]] = []
        self._local_tasks: list[TaskAddress] = []
        self._clients: dict[str, DnsClient] = {}

    def add(
        self, name: str, names: tuple[str, ...], tasks: list[Task], kept: dict[str, int]
    ) -> None:
        """Add a group with its unreleased tasks. `kept` maps its kept addresses to their slots."""
        group = newest_group(self._job, name)
        if name not in self._job.spec.groups and tasks and all(task.one_off for task in tasks):
            group = self._state.group_of(tasks[-1]) or group  # a tool brings its own spec
        wanted = openings(group)
        networks = networks_of(self._job, group) + self._extra_networks
        if group.ingress or is_behind_proxy(self._job, name):
            networks = (*networks, ingress_network(self._job.name, name))
        links = tuple([(alias, target.lower()) for target, alias in name_pairs(group.links)])
        is_internal = group.internal or self._state.settings.network.is_closed
        client = DnsClient(
            self._job.id,
            name,
            networks,
            is_internal=is_internal,
            is_sealed=is_test_copy(self._job.name),
            links=links,
        )
        unready: list[_Backend] = []
        hostnames: dict[str, tuple[str, ...]] = {}
        backends: list[_Backend] = []
        unhealthy: list[_Backend] = []
        leaving: list[_Backend] = []
        slots: list[tuple[int, int, str]] = []
        task_at: dict[str, Task] = {}
        for task in tasks:
            place = self._places.get(task.node_id)
            if place is None:  # the task's node is not in the network
                continue
            address = f"{place.prefix}{task.number}" if task.number else place.gateway
            if task.number:
                self._clients[address] = client
            if place.is_mine:
                self._add_local(task, address, networks, wanted)
            if task.ended or task.one_off:  # a one-off has no names and receives no traffic
                continue
            task_at[address] = task
            if task.number:
                hostnames[address] = self._hostnames(task, group, place)
            if task.desired is not Desired.RUN:
                slots.append((task.slot, _LEAVING, address))
                if task.may_serve_last:
                    leaving.append(_Backend(task, address, place))
            elif task.serving:
                slots.append((task.slot, _HEALTHY, address))
                backends.append(_Backend(task, address, place))
            else:
                slots.append((task.slot, _WANTED, address))
                if task.number and task.state is TaskState.RUNNING:
                    unready.append(_Backend(task, address, place))
                if _stays_unhealthy(task, group) or _is_rechecked(self._job, task):
                    unhealthy.append(_Backend(task, address, place))
        # As in Docker, a broken health check must not take the whole service offline.
        backends = backends or leaving or unhealthy
        slots.sort()
        service = Service(
            job_id=self._job.id,
            job=self._job.name,
            group=name,
            address=self._address(name),
            names=names,
            networks=networks,
            tasks=tuple([(slot, address) for slot, _, address in slots]),
            hostnames=tuple([(host, at) for _, _, at in slots for host in hostnames.get(at, ())]),
            scoped_names=tuple([(alias, net) for net, alias in name_pairs(group.network_aliases)]),
        )
        # Peers whose health checks call each other could never become healthy if the address led
        # only to healthy tasks.
        chosen = preferred_backends(backends or unready)
        service = self._with_endpoints(service, group, chosen)
        self._services.append(self._with_kept(service, group, kept, task_at, chosen))
        is_leaving = name not in self._job.spec.groups
        self._publish(wanted, backends, is_leaving=is_leaving)
        if local := loopback_openings(group):
            # A task without an address is bound to the loopback of its own host.
            self._publish(local, [b for b in backends if b.task.number], is_leaving=is_leaving)

    def _with_kept(
        self,
        service: Service,
        group: GroupSpec,
        kept: dict[str, int],
        task_at: dict[str, Task],
        backends: list[_Backend],
    ) -> Service:
        """Return the service with its own addresses and forwards filled in."""
        if not kept and group.endpoint_mode is not EndpointMode.DNSRR:
            return service
        own: tuple[str, ...] = ()
        if self._job.spec.names_tasks(group):
            is_single = group.endpoint_mode is EndpointMode.AUTO
            own = own_addresses(kept, task_at, [b.address for b in backends], is_single=is_single)
        # A volume that the group no longer mounts still has a record.
        volumes = self._state.volumes.get(self._job.id)
        mounted = set(volumes_of(group)).difference(shared_by(group))
        has_data = volumes is not None and any(
            one.group == service.group and (one.target or one.name in mounted)
            for one in volumes.values()
        )
        containers = {address: task for address, task in task_at.items() if task.number}
        serving = [endpoint.address for endpoint in service.endpoints]
        found = forwards(kept, containers, serving, has_data=has_data)
        spreads = not (has_data or self._job.spec.names_tasks(group))
        return msgspec.structs.replace(
            service, own_addresses=own, forwards=found, spreads_forwards=spreads
        )

    def _hostnames(self, task: Task, group: GroupSpec, place: MeshNode) -> tuple[str, ...]:
        """Return what `hostname` and `hostname -f` print in the task's container."""
        spec = self._job.spec_of(task.version)
        group = group if spec is None else spec.groups.get(task.group, group)
        host = hostname_of(task, group, place.name, self._job.spec.type)
        domain = group.docker.domainname
        suffixes = ("", f".{domain}") if domain else ("",)
        return tuple([f"{host}{suffix}".lower() for suffix in suffixes]) if host else ()

    def _own_openings(self, task: Task) -> list[Opening]:
        """Return the openings of the task's own version."""
        key = (task.group, task.version)
        if key not in self._openings:
            self._openings[key] = openings(self._state.group_of(task))
        return self._openings[key]

    def _add_local(
        self, task: Task, address: str, networks: tuple[str, ...], wanted: list[Opening]
    ) -> None:
        if not task.number:
            open_ = [(port.protocol, port.host) for port in task.ports if not port.address]
            # Only a running task has passed the check that no other program uses its ports.
            is_running = task.state in (TaskState.RUNNING, TaskState.STOPPING)
            (self._process_ports if is_running else self._awaited_ports).extend(open_)
            return
        group = self._state.group_of(task)
        may_use_metadata = group is not None and group.docker.metadata
        if task.reason == TaskReason.HANDOVER:  # the proxies retry until the replacement serves
            networks = tuple([name for name in networks if not is_ingress_network(name)])
        self._local_tasks.append(TaskAddress(address, networks, task.id, may_use_metadata))
        if group is None or not task.ports:
            return
        public = public_host_ports(self._own_openings(task), wanted)
        for port in task.ports:
            host_port = HostPort(port.protocol, port.host, Endpoint(address, port.target))
            spec = group.ports[port.name]
            at = _served_at(port.address)
            count = public.get(port.name, 0)
            if at and is_loopback(at):
                count = 1 if spec.publish else spec.count
            if not count:
                self._host_ports.append(msgspec.structs.replace(host_port, is_private=True))
            elif at:
                self._loopback_ports.append(
                    HostPort(port.protocol, port.host, host_port.endpoint, at)
                )
                self._loopback_range_ports += [
                    HostPort(port.protocol, port.host + n, Endpoint(address, port.target + n), at)
                    for n in range(1, min(count, PORT_MAX + 1 - port.target))
                ]
            elif count > 1 and port.target + count - 1 <= PORT_MAX:
                self._port_ranges.append(
                    PortRange(port.protocol, port.host, count, host_port.endpoint)
                )
            else:
                self._host_ports.append(host_port)

    def _address(self, group: str) -> str:
        number = self._job.addresses.get(group, 0)
        return service_address(self._range, number) if number else ""

    def _with_endpoints(
        self, service: Service, group: GroupSpec, backends: list[_Backend]
    ) -> Service:
        """Return the service with its endpoints and ports filled in."""
        newest = self._job.version
        are_alike = all(
            [backend.task.number and backend.task.version == newest for backend in backends]
        )
        ports: list[ServicePort] = []
        by_port: dict[tuple[Protocol, int], PortEndpoints] = {}
        for name, port in sorted(group.ports.items()):
            number = port.service_number if service.address else 0
            if number:
                ports.append(ServicePort(name, port.protocol, number))
            if number and port.target == number and are_alike:
                continue  # all tasks listen on this port, so skip the per-task entries
            exposed = _backends_with_port(backends, name)
            if not number:
                ports.extend(
                    [
                        ServicePort(
                            name, port.protocol, backend.at(task_port).port, backend.task.slot
                        )
                        for backend, task_port in exposed
                    ]
                )
            elif any(
                not backend.task.number or task_port.target != number
                for backend, task_port in exposed
            ):
                endpoints = self._rotate([backend.at(task_port) for backend, task_port in exposed])
                key = (port.protocol, number)
                by_port.setdefault(key, PortEndpoints(port.protocol, number, endpoints))
        containers = [Endpoint(backend.address) for backend in backends if backend.task.number]
        return msgspec.structs.replace(
            service,
            endpoints=self._rotate(containers),
            by_port=tuple([by_port[key] for key in sorted(by_port)]),
            ports=tuple(ports),
            healthy=tuple(dict.fromkeys([b.address for b in backends if b.task.serving])),
        )

    def _publish(
        self, wanted: list[Opening], backends: list[_Backend], *, is_leaving: bool
    ) -> None:
        """Add the group's published ports.

        `is_leaving` means that the group was removed in the job's newest version. The tasks of such
        a group keep serving until they stop, alongside the tasks of the group that now owns the
        port.
        """
        near = [
            backend for backend in backends if backend.place.is_near and backend.place.is_trusted
        ]
        for opening in wanted:
            if opening.way is Way.PUBLISH:
                port = opening.port
                exposed = self._behind(opening, near) or self._behind(
                    opening, preferred_backends(backends)
                )
                endpoints = self._rotate([self._published_at(*one) for one in exposed])
                if port.count > 1:
                    self._publish_range(port, exposed, is_leaving=is_leaving)
                    continue
                at = _served_at(port.address)
                key = at, port_key(port.publish, port.protocol)
                known = self._published.get(key)
                if is_leaving and known is not None:
                    endpoints = (*known.endpoints, *endpoints)
                if is_leaving or known is None:
                    self._published[key] = PublishedPort(port.protocol, port.publish, endpoints, at)

    def _published_at(self, backend: _Backend, port: TaskPort) -> Endpoint:
        """Return the endpoint for a published port's clients.

        Another host's proxy must not pass a load balancer's health check on behalf of this node.
        """
        is_http = self._job.name == INGRESS_JOB and port.target == HTTP_PORT
        is_far = backend.task.number and not backend.place.is_near
        if is_http and is_far:
            return Endpoint(backend.address, FORWARDED_PORT)
        return backend.at(port)

    def _behind(
        self, opening: Opening, backends: list[_Backend]
    ) -> list[tuple[_Backend, TaskPort]]:
        """Return the backends that may serve a published port, each with its own port."""
        tasks = {backend.task.version: backend.task for backend in backends}
        names = {}
        for version, task in tasks.items():
            offered = self._own_openings(task)
            if opening.port.address:
                offered = offered + loopback_openings(self._state.group_of(task))
            if own := serving_port(offered, opening):
                names[version] = own.name
        return [
            (backend, port)
            for backend in backends
            for port in backend.task.ports
            if port.name == names.get(backend.task.version)
        ]

    def _publish_range(
        self, port: PortSpec, exposed: list[tuple[_Backend, TaskPort]], *, is_leaving: bool
    ) -> None:
        """Route a range to a single task, because the ports of a session belong together.

        The lowest slot is chosen, so that adding tasks does not move the range.
        """
        able = [b for b, own in exposed if b.task.number and own.target == port.target]
        chosen = min(able, key=lambda backend: (backend.task.slot, backend.task.id), default=None)
        endpoint = None if chosen is None else Endpoint(chosen.address, port.target)
        if at := _served_at(port.address):
            self._loopback_range_ports += [
                HostPort(port.protocol, port.publish + n, Endpoint(to.address, to.port + n), at)
                for to in ([endpoint] if endpoint else [])
                for n in range(port.count)
            ]
        elif endpoint or not is_leaving:
            self._port_ranges.append(PortRange(port.protocol, port.publish, port.count, endpoint))

    def _rotate(self, endpoints: list[Endpoint]) -> tuple[Endpoint, ...]:
        """Rotate the endpoints by node number, so that load is spread evenly across the cluster."""
        count = len(endpoints)
        first = self._node_number * (slot_count(count) % count) % count if count else 0
        return (*endpoints[first:], *endpoints[:first])

    def finish(self, nodes: frozenset[NodeId]) -> JobPart:
        return JobPart(
            nodes=nodes,
            services=tuple(self._services),
            published=self._published,
            port_ranges=tuple(sorted(self._port_ranges, key=lambda entry: entry.endpoint is None)),
            host_ports=tuple(self._host_ports),
            loopback_ports=tuple(self._loopback_ports),
            loopback_range_ports=tuple(self._loopback_range_ports),
            process_ports=tuple(self._process_ports),
            awaited_ports=tuple(self._awaited_ports),
            local_tasks=tuple(self._local_tasks),
            clients=self._clients,
        )


def _served_at(address: str) -> str:
    """Return the IPv4 address at which the rules serve a port that is limited to `address`.

    Tasks have no IPv6, so a port at ::1 is served at 127.0.0.1.
    """
    return "127.0.0.1" if ":" in address else address


def _backends_with_port(backends: list[_Backend], name: str) -> list[tuple[_Backend, TaskPort]]:
    """Return a (backend, port) pair for each backend that exposes the named port to other hosts.

    Tasks of an older version may lack the port, and a port that the engine bound to loopback is
    reachable only on its host.
    """
    return [
        (backend, port)
        for backend in backends
        for port in backend.task.ports
        if port.name == name and (backend.task.number or not port.address)
    ]


def _is_rechecked(job: Job, task: Task) -> bool:
    """Return True if the task awaits a verdict only because a deploy has changed its checks."""
    is_unknown = task.state is TaskState.RUNNING and task.health is Health.UNKNOWN
    return is_unknown and job.is_updated_in_place(task)


def _stays_unhealthy(task: Task, group: GroupSpec) -> bool:
    """Return True if the task is running and unhealthy, and no check is going to restart it."""
    if task.is_up:
        return True  # only its site's port is closed, and its other ports may work
    is_unhealthy = task.state is TaskState.RUNNING and task.health is Health.UNHEALTHY
    return is_unhealthy and all(check.on_failure is OnCheckFailure.IGNORE for check in group.checks)
