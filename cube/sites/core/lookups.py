"""Pure functions that choose the names to resolve, and match their addresses with the nodes."""

import ipaddress
from collections.abc import Iterator, Mapping
from typing import NamedTuple

from cube.model.cluster import ClusterState, Node
from cube.model.ids import NodeId
from cube.model.network.ingress import is_wildcard
from cube.model.network.lookups import DESTINATIONS_MAX, LOOKUPS_MAX, Destination, Lookup
from cube.model.parsing.addresses import canonical_ip, is_loopback
from cube.sites.core.certified_names import own_names
from cube.sites.core.proxy_config import owners

# A wildcard is resolved through a name that is unlikely to have a record of its own.
WILDCARD_LABEL = "cube-any-name"


class Answer(NamedTuple):
    """A resolver's answer. It has no addresses if the name does not exist."""

    addresses: tuple[str, ...] = ()
    alias_of: str = ""


Answers = Mapping[str, Answer]


def queries(state: ClusterState) -> list[str]:
    """Return the names to resolve: those of the sites, and those that stand for a node's address."""
    hosts = _hosts(state)
    nodes = state.nodes.values() if hosts else ()
    names = {name for node in nodes for name in _addresses_of(node) if not canonical_ip(name)}
    return [*sorted(names), *map(_query, hosts)]


def _hosts(state: ClusterState) -> list[str]:
    if all(is_loopback(node.facts.public_host) for node in state.nodes.values()):
        return []
    names = (state.settings.ingress.dashboard_site, *(site.host for site in owners(state.jobs)))
    hosts = (host for host in dict.fromkeys((*names, *sorted(own_names(state)))) if host)
    return [host for host in hosts if not f".{host}".endswith(".localhost")][:LOOKUPS_MAX]


def _query(host: str) -> str:
    return WILDCARD_LABEL + host[1:] if is_wildcard(host) else host


def _addresses_of(node: Node) -> set[str]:
    """Return the node's addresses or names. Behind NAT, the resolver may give the private one."""
    return {node.facts.public_host, node.facts.advertise, node.facts.local_host}


def changes(state: ClusterState, answers: Answers) -> Iterator[Lookup]:
    """Yield the lookups that differ from those in the state, beginning with the names to forget.

    A name keeps its known addresses until the resolver answers.
    """
    hosts = _hosts(state)
    yield from map(Lookup, sorted(set(state.lookups).difference(hosts)))
    own = _own_addresses(state, answers) if hosts else {}
    for host in hosts:
        known = state.lookups.get(host, Lookup(host))
        if (answer := answers.get(_query(host))) is not None:
            found = _lookup(host, answer, own)
        else:
            addresses = tuple(one.address for one in known.destinations)
            found = _lookup(host, Answer(addresses, known.alias_of), own, known.has_others)
        if found != known:
            yield found


def _own_addresses(state: ClusterState, answers: Answers) -> dict[str, NodeId]:
    """Map each address that is or was the cluster's to the node that has it, or to "".

    An address of several nodes is left out, because it is a router's or a load balancer's.
    """
    by_address: dict[str, set[NodeId]] = {}
    by_name: dict[str, set[NodeId]] = {}
    unresolved = set()
    for node in state.nodes.values():
        for text in _addresses_of(node):
            if address := canonical_ip(text):
                by_address.setdefault(address, set()).add(node.id)
            elif addresses := answers.get(text, Answer()).addresses:
                for address in addresses:
                    by_name.setdefault(address, set()).add(node.id)
            else:
                unresolved.add(node.id)
    nobody = NodeId("")
    own = {
        one.address: one.node_id if one.node_id in unresolved else nobody
        for lookup in state.lookups.values()
        for one in lookup.destinations
    }
    for address, node_ids in (by_name | by_address).items():
        own[address] = min(node_ids)
        if len(node_ids) > 1:
            del own[address]
    return own | {state.settings.ingress.address: nobody}


def _lookup(
    host: str, answer: Answer, own: Mapping[str, NodeId], has_others: bool = False
) -> Lookup:
    # A host's own name is often in its /etc/hosts, which says nothing about its visitors.
    found = sorted({one for one in answer.addresses if not is_loopback(one)})
    ours = [one for one in found if one in own][:DESTINATIONS_MAX]
    if not ours:
        return Lookup(host)
    # An unknown IPv6 address is probably a node's second one, and is of no use to IPv4 visitors.
    deciding = [one for one in found if ipaddress.ip_address(one).version == 4] or found
    destinations = tuple(Destination(address, own[address]) for address in ours)
    has_others = has_others or not set(deciding).issubset(ours)
    return Lookup(host, destinations, has_others, answer.alias_of)
