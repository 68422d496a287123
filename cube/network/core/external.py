"""Compute the addresses at which a job's groups can be reached from outside the task network.

A published port is open on every node in the task network. Without that network, and for `host`
ports, a port is open only where a task runs. A port without a configured number uses the number
assigned to its task.
"""

import msgspec

from cube.model.cluster import ClusterState, Job, Node, in_mesh, port_key
from cube.model.exposure import public_ports_of
from cube.model.ids import NodeId
from cube.model.job import GroupSpec, PortSpec, Protocol
from cube.model.lifecycle import NodeStatus
from cube.model.parsing.addresses import is_loopback, join_address
from cube.model.task import Task

# Well-known ports of protocols other than HTTP, which a browser cannot open.
_NOT_HTTP = frozenset(
    {
        21,
        22,
        23,
        25,
        53,
        110,
        143,
        389,
        465,
        587,
        636,
        993,
        995,
        1433,
        1521,
        1883,
        3306,
        3389,
        4222,
        5432,
        5671,
        5672,
        6379,
        8883,
        9042,
        9092,
        11211,
        25565,
        27017,
    }
)
_HTTPS = frozenset({443, 8443})


class ExternalAddress(msgspec.Struct, frozen=True):
    """An externally reachable address of a group's port.

    If `is_everywhere` is true, all nodes except those in `missing` serve the port. Otherwise only
    the node named in `node` serves it. `node` is empty if all nodes share one host. `is_local`
    means that only programs on that host can connect.
    """

    group: str
    port: str
    url: str
    node: str = ""
    is_everywhere: bool = False
    missing: tuple[str, ...] = ()
    is_local: bool = False


def external_addresses(
    state: ClusterState, job: Job, preferred_node: NodeId
) -> tuple[ExternalAddress, ...]:
    """Return the job's external addresses, sorted by group and port.

    If a port is reachable on every node, the address of `preferred_node` is used where possible.
    """
    ready = sorted(
        [node for node in state.nodes.values() if node.status is NodeStatus.READY],
        key=lambda node: (node.id != preferred_node, node.name),
    )
    tasks = [task for task in state.tasks_under(job) if task.live and task.serving]
    addresses: list[ExternalAddress] = []
    for name, group in sorted(job.spec.groups.items()):
        group_tasks = [task for task in tasks if task.group == name]
        for port_name, port in sorted(group.ports.items()):
            everywhere = _everywhere(state, ready, port) if port.publish else None
            if everywhere is not None:
                address_url, missing = everywhere
                addresses.append(
                    ExternalAddress(
                        name,
                        port_name,
                        address_url,
                        is_everywhere=True,
                        missing=missing,
                        is_local=bool(port.address),
                    )
                )
            else:
                addresses += _where_tasks_run(state, ready, group_tasks, name, port_name, group)
    return tuple(addresses)


def _everywhere(
    state: ClusterState, ready: list[Node], port: PortSpec
) -> tuple[str, tuple[str, ...]] | None:
    """Return a URL for the published port and the names of the nodes that do not serve it.

    Return None if no node serves the port.
    """
    key = port_key(port.publish, port.protocol)
    is_open = [
        in_mesh(state.settings, node) and key not in node.facts.mesh.ports_taken for node in ready
    ]
    if not any(is_open):
        return None
    first = ready[is_open.index(True)]
    missing = sorted(
        node.name for node, has_port in zip(ready, is_open, strict=True) if not has_port
    )
    return url(port.address or first.facts.public_host, port.publish, port), tuple(missing)


def _where_tasks_run(
    state: ClusterState,
    ready: list[Node],
    tasks: list[Task],
    group: str,
    name: str,
    spec: GroupSpec,
) -> list[ExternalAddress]:
    port = spec.ports[name]
    hosts = {node.facts.advertise for node in ready}
    addresses: dict[str, ExternalAddress] = {}
    for task in sorted(tasks, key=lambda task: task.slot):
        node = state.nodes.get(task.node_id)
        for task_port in task.ports:
            # Without a task network, only one task per host has the published port.
            if task_port.name != name or (port.publish and task_port.host != port.publish):
                continue
            is_local = is_loopback(task_port.address)
            if task.number and not is_local and name not in public_ports_of(state, task):
                continue
            public = node.facts.public if node else ""
            address_url = url(task_port.address or public or task.address, task_port.host, port)
            is_only_host = hosts == {task.address}
            node_name = "" if node is None or is_only_host else node.name
            addresses.setdefault(
                f"{address_url} {node_name}",
                ExternalAddress(group, name, address_url, node_name, is_local=is_local),
            )
    return list(addresses.values())


def url(host: str, number: int, port: PortSpec) -> str:
    """Format an address such as `http://10.0.0.1:8080/`, with no scheme for non-HTTP ports."""
    address = join_address(host or "?", number)
    if port.count > 1:
        address += f"-{number + port.count - 1}"
    if port.protocol is Protocol.UDP:
        return f"{address}/udp"
    if port.target in _NOT_HTTP or port.count > 1:
        return address
    return f"{'https' if port.target in _HTTPS else 'http'}://{address}/"
