"""Keep containers out of the address ranges that sites trust or allow.

A container's traffic to another host has its own host's address. A range that was meant for the
hosts' LAN would therefore include every container of the cluster. A node's address counts only if
it is listed by itself.
"""

from collections.abc import Iterable, Mapping
from ipaddress import IPv4Network, ip_network

from msgspec.structs import replace

from cube.model.cluster import ClusterState, Node
from cube.model.derived import once_per_change
from cube.model.ids import NodeId
from cube.model.middlewares import Middleware
from cube.model.parsing.addresses import is_host_ipv4

_NOBODY = "255.255.255.255/32"  # an empty allow list would admit everyone


def trusted_proxies(state: ClusterState) -> tuple[str, ...]:
    """Return the ranges of `ingress_trusted_proxies`, without the nodes and the tasks' network."""
    ranges = state.settings.ingress.trusted_proxies
    return ranges and _trusted(ranges, _node_addresses(state.nodes), state.settings.network.range)


@once_per_change
def _trusted(
    ranges: tuple[str, ...], nodes: tuple[IPv4Network, ...], tasks: str
) -> tuple[str, ...]:
    holes = (*nodes, IPv4Network(tasks)) if tasks else nodes
    return tuple(part for text in ranges for part in _without(text, holes))


def closed_to_containers(state: ClusterState, step: Middleware) -> Middleware:
    """Return the middleware with the nodes' own addresses removed from its allow list.

    A container's request to another node seems to come from the container's host, and would
    otherwise pass. A list that covers the cluster's network admits containers, and is left alone.
    """
    if not step.allow:
        return step
    tasks = IPv4Network(state.settings.network.range or "0.0.0.0/0")
    if any(IPv4Network(text).supernet_of(tasks) for text in step.allow):
        return step
    nodes = _node_addresses(state.nodes)
    allow = tuple(part for text in step.allow for part in _without(text, nodes))
    return replace(step, allow=allow or (_NOBODY,))


@once_per_change
def _node_addresses(nodes: Mapping[NodeId, Node]) -> tuple[IPv4Network, ...]:
    facts = [node.facts for node in nodes.values()]
    found = {text for one in facts for text in (one.advertise, one.local_host, one.public_host)}
    return tuple(sorted(map(IPv4Network, filter(is_host_ipv4, found))))


def _without(text: str, holes: Iterable[IPv4Network]) -> list[str]:
    """Return the parts of a range that remain without the smaller ranges in it."""
    whole = ip_network(text, strict=False)
    if not isinstance(whole, IPv4Network):
        return [text]
    parts = [whole]
    for hole in holes:
        if hole != whole and hole.subnet_of(whole):
            split = (
                part.address_exclude(hole) if hole.subnet_of(part) else [part] for part in parts
            )
            parts = [part for pieces in split for part in pieces]
    return [str(part) for part in sorted(parts)]
