"""Where the groups of a job answer to those outside the network between tasks. Pure.

A published port is open on every node that is in the network; elsewhere, and for `host` ports, it is open
where a task runs. A port that nobody gave a number has the one that its task was given.
"""

from __future__ import annotations

import msgspec

from cube.model.cluster import ClusterState, Job, Node, in_mesh, port_key
from cube.model.ids import NodeId
from cube.model.job import GroupSpec, PortSpec, Protocol
from cube.model.lifecycle import NodeStatus
from cube.model.network.ingress import is_private_port
from cube.model.parsing.addresses import join_address
from cube.model.task import Task

# What listens on these ports speaks no HTTP: a browser is no help there.
_NOT_HTTP = frozenset(
    {21, 22, 23, 25, 53, 110, 143, 389, 465, 587, 636, 993, 995, 1433, 1521, 1883, 3306, 3389, 4222,
     5432, 5671, 5672, 6379, 8883, 9042, 9092, 11211, 25565, 27017}
)  # fmt: skip
_HTTPS = frozenset({443, 8443})


class ExternalAddress(msgspec.Struct, frozen=True):
    """A port of a group, at an address that others can use. `is_everywhere`: every node but `missing` has
    it; else `node` alone, or empty where all nodes share one host. `is_local`: only programs of that host
    reach it."""

    group: str
    port: str
    url: str
    node: str = ""
    is_everywhere: bool = False
    missing: tuple[str, ...] = ()
    is_local: bool = False


def external_addresses(state: ClusterState, job: Job, asked: NodeId) -> tuple[ExternalAddress, ...]:
    """By group and port. `asked`: the node whose address is given where every node's would do."""
    ready = sorted(
        [node for node in state.nodes.values() if node.status is NodeStatus.READY],
        key=lambda node: (node.id != asked, node.name),
    )
    tasks = [task for task in state.tasks_under(job) if task.live and task.serving]
    found: list[ExternalAddress] = []
    for name, group in sorted(job.spec.groups.items()):
        own = [task for task in tasks if task.group == name]
        for port_name, port in sorted(group.ports.items()):
            everywhere = _everywhere(state, ready, port) if port.publish else None
            if everywhere is not None:
                there, missing = everywhere
                found.append(
                    ExternalAddress(name, port_name, there, is_everywhere=True, missing=missing)
                )
            else:
                found += _where_tasks_run(state, ready, own, name, port_name, group)
    return tuple(found)


def _everywhere(
    state: ClusterState, ready: list[Node], port: PortSpec
) -> tuple[str, tuple[str, ...]] | None:
    """The address of a node that leads to the published port, and the nodes that do not. None: no node
    does."""
    key = port_key(port.publish, port.protocol)
    is_open = [
        in_mesh(state.settings, node) and key not in node.facts.mesh.ports_taken for node in ready
    ]
    if not any(is_open):
        return None
    first = ready[is_open.index(True)]
    missing = sorted(node.name for node, one in zip(ready, is_open, strict=True) if not one)
    return url(first.facts.advertise, port.publish, port), tuple(missing)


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
    found: dict[str, ExternalAddress] = {}
    for task in sorted(tasks, key=lambda task: task.slot):
        node = state.nodes.get(task.node_id)
        for one in task.ports:
            # Where nodes have no network between them, one task of each host has the published port.
            if one.name != name or (port.publish and one.host != port.publish):
                continue
            if task.number and is_private_port(spec, name):
                continue
            there = url(one.address or task.address, one.host, port)
            is_only_host = hosts == {task.address}
            where = "" if node is None or is_only_host else node.name
            found.setdefault(
                f"{there} {where}",
                ExternalAddress(group, name, there, where, is_local=bool(one.address)),
            )
    return list(found.values())


def url(host: str, number: int, port: PortSpec) -> str:
    """`http://10.0.0.1:8080/`; without a scheme what no browser opens."""
    address = join_address(host or "?", number)
    if port.protocol is Protocol.UDP:
        return f"{address}/udp"
    if port.target in _NOT_HTTP:
        return address
    return f"{'https' if port.target in _HTTPS else 'http'}://{address}/"
