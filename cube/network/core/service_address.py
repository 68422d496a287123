"""The address of a service that a task is told when it starts.

It holds: it stays the same while tasks behind it come and go. Where a node has none to give, a problem
says why.
"""

from __future__ import annotations

from collections.abc import Mapping

import msgspec

from cube.model.cluster import ClusterState, Job, Node, in_mesh
from cube.model.job import DriverName, GroupSpec, JobSpec, PortSpec
from cube.model.lifecycle import NodeStatus
from cube.model.network.addressing import MeshKind, service_address
from cube.model.network.service_names import NamedPort, NoAddress, service_in, split
from cube.model.parsing.addresses import join_address
from cube.model.parsing.tree_reader import join

NODES_ASKED_MAX = 16  # of those outside the network: they are alike


class ServiceClient(msgspec.Struct, frozen=True):
    """Whose task wants an address. `networks`: of a container; None: it has the network of its host."""

    networks: tuple[str, ...] | None


def client_of(group: GroupSpec, job: str, groups: Mapping[str, GroupSpec]) -> ServiceClient:
    """A task of this group, one of the job's `groups`."""
    group = groups.get(group.partner, group)  # whose network it has
    is_on_host = group.driver is DriverName.PROCESS or group.docker.network_mode == "host"
    return ServiceClient(None if is_on_host else group.networks or (job,))


def address_of(
    state: ClusterState, node: Node, client: ServiceClient, service: NamedPort
) -> tuple[str, int] | NoAddress:
    """Host and port that hold for a task on this node, for as long as it lives."""
    networks = service.spec.networks or (service.job,)
    what = f"{service.job}.{service.group}"
    if client.networks is not None and set(client.networks).isdisjoint(networks):
        return NoAddress(f"it is in no network with {what} (networks: {', '.join(networks)})")
    if in_mesh(state.settings, node):
        job = state.job_named(service.job)
        number = 0 if job is None else job.addresses.get(service.group, 0)
        if not number:
            return NoAddress(f"{what} has no address: all of the cluster's are taken")
        return service_address(state.settings.network.range, number), service.number
    if client.networks is None:
        return _on_host(state, node, service)
    if not state.settings.network.enabled:
        return NoAddress(
            "the cluster has no network between tasks: cube cluster settings network=on"
        )
    if node.facts.mesh.kind is not MeshKind.ENGINE:
        return NoAddress(_outside(node))
    if service.spec.driver is DriverName.PROCESS or service.spec.docker.network_mode:
        return NoAddress(f"{_outside(node)}, and {what} is not on a network of its engine")
    return what_engines_call(service), service.number


def warnings(state: ClusterState, spec: JobSpec) -> list[str]:
    """`path: sentence` for each service of which no node could tell the group's tasks an address."""
    nodes = sorted(state.nodes.values(), key=lambda node: node.name)
    if any(in_mesh(state.settings, node) for node in nodes):
        return []
    found = []
    for name, group in spec.groups.items():
        for variable, text in group.env_services.items():
            job, of_group, port = split(text, spec.name)
            is_own = job == spec.name
            service = service_in(spec, of_group, port) if is_own else state.service_named(text, "")
            if isinstance(service, NoAddress):
                continue
            client = client_of(group, spec.name, spec.groups)
            answers = [address_of(state, node, client, service) for node in nodes[:NODES_ASKED_MAX]]
            problems = [one for one in answers if isinstance(one, NoAddress)]
            if problems and len(problems) == len(answers):
                path = join(f"groups.{name}.env", variable)
                found.append(f"{path}: no address of {text} holds: {problems[0].text}")
    return found


def what_engines_call(service: NamedPort) -> str:
    """Its name on the networks of an engine: the same as between nodes."""
    return f"{service.group}.{service.job}"


def _on_host(state: ClusterState, node: Node, service: NamedPort) -> tuple[str, int] | NoAddress:
    """Without a network between tasks a host's port is all there is. It stays where it is as long as all
    nodes are on this host."""
    what = f"{service.job}.{service.group}"
    there = [one for one in state.nodes.values() if one.status is not NodeStatus.LEFT]
    others = {one.facts.advertise for one in there} - {node.facts.advertise}
    if others:
        return NoAddress(f"{_outside(node)}, and tasks of {what} may be on other hosts")
    port = service.spec.ports.get(service.name)
    if not service.host or port is None:
        return NoAddress(
            f"{_outside(node)}, and {what} has no port of the host: write host = NUMBER"
        )
    return port.address or node.facts.advertise, service.host


def _outside(node: Node) -> str:
    why = f" ({node.facts.mesh.reason})" if node.facts.mesh.reason else ""
    return f"{node.name} is not in the network between nodes{why}"


def variables(state: ClusterState, node: Node, job: Job) -> dict[str, str]:
    """What a process is told of its own job, which cannot ask for names: CUBE_SERVICE_DB_5432 is the
    address of the port called 5432, CUBE_SERVICE_DB_HOST the host alone. Those that have none are left
    out."""
    client = ServiceClient(None)
    hosts: dict[str, str] = {}
    found: dict[str, str] = {}
    for name, group in job.spec.groups.items():
        prefix = f"CUBE_SERVICE_{_word(name)}"
        for port_name in group.ports or ("",):
            number = _number(group.ports.get(port_name))
            service = NamedPort(job.name, name, group, port_name, number)
            address = address_of(state, node, client, service)
            if isinstance(address, NoAddress):
                continue
            hosts.setdefault(f"{prefix}_HOST", address[0])
            if address[1]:
                found.setdefault(f"{prefix}_{_word(port_name)}", join_address(*address))
    return hosts | found


def _number(port: PortSpec | None) -> int:
    return 0 if port is None else port.service_number


def _word(name: str) -> str:
    return name.upper().replace("-", "_")
