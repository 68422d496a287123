"""Relate the DNS records that Cube keeps to the nodes that they lead to."""

import ipaddress
from collections.abc import Mapping

from cube.model.cluster import ClusterState, Node
from cube.model.dns import Record, address_record
from cube.model.entry_nodes import public_addresses
from cube.model.ids import NodeId

SPREAD_MS = 5_000  # allowed for a change to reach all of the provider's name servers
# `is_private` would also include the ranges that are reserved for documentation.
_PRIVATE = tuple(
    ipaddress.ip_network(text)
    for text in ("10.0.0.0/8", "172.16.0.0/12", "192.168.0.0/16", "100.64.0.0/10", "fc00::/7")
)


def node_records(nodes: Mapping[NodeId, Node]) -> dict[NodeId, Record]:
    """Return the record that would lead visitors to each node that can have one.

    If some node has a public address, the private ones of that type are left out, since visitors
    could not reach them.
    """
    records = {n.id: address_record(one) for n in nodes.values() for one in public_addresses(n)}
    public = {record for record in records.values() if not _is_private(record.value)}
    types = {record.type for record in public}
    return {id_: one for id_, one in records.items() if one in public or one.type not in types}


def _is_private(text: str) -> bool:
    address = ipaddress.ip_address(text)
    return any(address in network for network in _PRIVATE)


def is_published(state: ClusterState, node: Node) -> bool:
    """Return True if Cube keeps a record that leads to the node."""
    records = [address_record(address) for address in public_addresses(node)]
    return any(
        record in one.seen and record in one.own and state.settings.ingress.dns.covers(name)
        for name, one in state.dns_names.items()
        for record in records
    )


def removal_ms(state: ClusterState) -> int:
    """Return how long it may take until the name servers have dropped a node from all names."""
    names = sum(bool(one.kept) for one in state.dns_names.values())
    return state.settings.ingress.dns.change_ms(names) + SPREAD_MS
