"""Determine the service addresses that a task receives when it starts.

Such an address stays the same while the tasks behind it come and go. If a node cannot offer a
stable address, the result explains why.
"""

from collections.abc import Mapping

import msgspec

from cube.model.cluster import ClusterState, Job, Node, in_mesh
from cube.model.job import DriverName, GroupSpec, JobSpec, PortSpec
from cube.model.lifecycle import NodeStatus
from cube.model.network.addressing import MeshKind, service_address
from cube.model.network.service_names import NamedPort, NoAddress, service_in, split
from cube.model.parsing.addresses import join_address
from cube.model.parsing.tree_reader import join
from cube.model.spelling import Spelling

# checking a few nodes is enough, since all nodes outside the task network behave alike
NODES_CHECKED_MAX = 16


class ServiceClient(msgspec.Struct, frozen=True):
    """A task that needs a service's address. `networks` is None if the task uses host networking."""

    networks: tuple[str, ...] | None


def client_of(group: GroupSpec, job: str, groups: Mapping[str, GroupSpec]) -> ServiceClient:
    """Return the ServiceClient for a task of this group. `groups` holds all of the job's groups."""
    # a group that shares another group's network uses that group's settings
    group = groups.get(group.partner, group)
    is_on_host = group.driver is DriverName.PROCESS or group.docker.network_mode == "host"
    return ServiceClient(None if is_on_host else group.networks or (job,))


def address_of(
    state: ClusterState, node: Node, client: ServiceClient, service: NamedPort
) -> tuple[str, int] | NoAddress:
    """Return a host and port for the service that stay valid for the life of a task on this node."""
    networks = service.spec.networks or (service.job,)
    service_name = f"{service.job}.{service.group}"
    if client.networks is not None and set(client.networks).isdisjoint(networks):
        return NoAddress(
            f"the task shares no network with {service_name} (networks: {', '.join(networks)})"
        )
    if in_mesh(state.settings, node):
        job = state.job_named(service.job)
        number = 0 if job is None else job.addresses.get(service.group, 0)
        if not number:
            return NoAddress(f"{service_name} has no address: all service addresses are in use")
        return service_address(state.settings.network.range, number), service.number
    if client.networks is None:
        return _on_host(state, node, service)
    if not state.settings.network.enabled:
        return NoAddress(
            "the network between tasks is disabled; run cube cluster settings network=on"
        )
    if node.facts.mesh.kind is not MeshKind.ENGINE:
        return NoAddress(_not_in_network_message(node))
    if service.spec.driver is DriverName.PROCESS or service.spec.docker.network_mode:
        return NoAddress(
            f"{_not_in_network_message(node)}, and {service_name} is not on a Docker network"
        )
    return engine_name(service), service.number


def warnings(state: ClusterState, spec: JobSpec, spelling: Spelling) -> list[str]:
    """Return a `path: message` warning for each service reference that no node can resolve."""
    nodes = sorted(state.nodes.values(), key=lambda node: node.name)
    if any(in_mesh(state.settings, node) for node in nodes):
        return []
    messages = []
    for name, group in spec.groups.items():
        for variable, text in group.env_services.items():
            job, group_name, port = split(text, spec.name)
            is_own = job == spec.name
            service = (
                service_in(spec, group_name, port) if is_own else state.service_named(text, "")
            )
            if isinstance(service, NoAddress):
                continue
            client = client_of(group, spec.name, spec.groups)
            answers = [
                address_of(state, node, client, service) for node in nodes[:NODES_CHECKED_MAX]
            ]
            problems = [answer for answer in answers if isinstance(answer, NoAddress)]
            if problems and len(problems) == len(answers):
                path = join(spelling.group(name, "env"), variable)
                messages.append(f"{path}: {text} has no stable address: {problems[0].text}")
    return messages


def scaling_warnings(state: ClusterState, spec: JobSpec) -> list[str]:
    """Warn about each group that gets more tasks while clients may know the address of its first."""
    job = state.job_named(spec.name)
    if job is None or len(spec.groups) < 2:
        return []
    grown = {
        name
        for name, group in spec.groups.items()
        if (old := job.spec.groups.get(name)) and job.spec.names_tasks(old)
        if (group.count > 1 or group.autoscale) and not spec.names_tasks(group)
    }
    tasks = state.tasks_of_job(job.id) if grown and state.kept_addresses else ()
    return [
        f"clients that resolve {name} only once, as nginx does, may keep using only its first "
        f"task; restart them with cube restart {spec.name}/CLIENT"
        for name in sorted(grown & {task.group for task in tasks if task.live and task.number})
    ]


def engine_name(service: NamedPort) -> str:
    """Return the service's name on the container engine's networks.

    The service has the same name in the task network.
    """
    return f"{service.group}.{service.job}"


def _on_host(state: ClusterState, node: Node, service: NamedPort) -> tuple[str, int] | NoAddress:
    """Return the service's host port, which is the only option without a task network.

    The resulting address is stable only if all nodes are on this host.
    """
    service_name = f"{service.job}.{service.group}"
    members = [member for member in state.nodes.values() if member.status is not NodeStatus.LEFT]
    others = {member.facts.advertise for member in members} - {node.facts.advertise}
    if others:
        return NoAddress(
            f"{_not_in_network_message(node)}, and tasks of {service_name} may be on other hosts"
        )
    port = service.spec.ports.get(service.name)
    if not service.host or port is None:
        return NoAddress(
            f"{_not_in_network_message(node)}, and {service_name} has no host port; give it "
            "a fixed one"
        )
    return port.address or node.facts.local_host, service.host


def _not_in_network_message(node: Node) -> str:
    suffix = f" ({node.facts.mesh.reason})" if node.facts.mesh.reason else ""
    return f"{node.name} is not in the network between nodes{suffix}"


def variables(state: ClusterState, node: Node, job: Job) -> dict[str, str]:
    """Return the environment variables that give a process the addresses of its job's services.

    Processes cannot resolve service names. CUBE_SERVICE_DB_5432 is the address of the port named
    5432, and CUBE_SERVICE_DB_HOST is only the host. Services without an address are omitted.
    """
    client = ServiceClient(None)
    hosts: dict[str, str] = {}
    addresses: dict[str, str] = {}
    for name, group in job.spec.groups.items():
        prefix = f"CUBE_SERVICE_{_env_name(name)}"
        for port_name in group.ports or ("",):
            number = _number(group.ports.get(port_name))
            service = NamedPort(job.name, name, group, port_name, number)
            address = address_of(state, node, client, service)
            if isinstance(address, NoAddress):
                continue
            hosts.setdefault(f"{prefix}_HOST", address[0])
            if address[1]:
                addresses.setdefault(f"{prefix}_{_env_name(port_name)}", join_address(*address))
    return hosts | addresses


def _number(port: PortSpec | None) -> int:
    return 0 if port is None else port.service_number


def _env_name(name: str) -> str:
    return name.upper().replace("-", "_")
