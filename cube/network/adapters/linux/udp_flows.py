"""Delete the tracked UDP flows that no longer lead where the rules would send them.

The kernel translates only a flow's first packet and remembers the result for as long as packets
keep coming. A client that never pauses would otherwise miss every change to a host port or a kept address.
"""

import functools
from collections.abc import Callable, Iterator
from ipaddress import IPv4Address, IPv4Network

from cube.model.job import Protocol
from cube.network.adapters.linux import host
from cube.network.adapters.linux.tools import attempt
from cube.network.core.values import NodeNetwork

# The addresses that each UDP port leads to, by (host address or "" for all, ports).
Routes = dict[tuple[str, range], frozenset[str]]


def routes(network: NodeNetwork) -> Routes:
    """Return where the flows to this node's UDP ports may lead.

    A flow may stay with any healthy task of its service, even if new flows prefer another.
    """
    ports = [p for p in (*network.host_ports, *network.loopback_ports) if not p.is_private]
    entries = [("", p.protocol, p.port, 1, p.endpoints) for p in network.published]
    entries += [(p.address, p.protocol, p.port, 1, (p.endpoint,)) for p in ports]
    entries += [
        (p.address, p.protocol, p.port, 1, p.endpoints) for p in network.published_at_loopback
    ]
    for p in network.port_ranges:
        entries.append(("", p.protocol, p.port, p.count, (p.endpoint,) if p.endpoint else ()))
    found: Routes = {}
    for address, protocol, first, count, endpoints in entries:
        if protocol is Protocol.UDP:
            targets = frozenset(endpoint.address for endpoint in endpoints)
            peers = [s.healthy for s in network.services if not targets.isdisjoint(s.healthy)]
            found[address, range(first, first + count)] = targets.union(*peers)
    return found


def stale(
    flows: set[host.Flow], range_: str, now: Routes, before: Routes, is_local: Callable[[str], bool]
) -> Iterator[tuple[str, int, str]]:
    """Yield (destination, port, reply source) for the flows that are stale."""
    cluster = IPv4Network(range_)

    def lookup(table: Routes, address: str, port: int) -> frozenset[str] | None:
        matches = (to for (at, ports), to in table.items() if port in ports and at in ("", address))
        return next(matches, None)

    paths = {(flow.destination, flow.destination_port, flow.reply_source) for flow in flows}
    for address, port, source in sorted(paths):
        targets = lookup(now, address, port)
        if targets is None and lookup(before, address, port) is None:
            continue
        if IPv4Address(address) in cluster or not is_local(address):
            continue
        is_forwarded = IPv4Address(source) in cluster
        if source not in (targets or ()) and (targets or is_forwarded):
            yield address, port, source


def forwards(network: NodeNetwork) -> dict[str, tuple[str, bool]]:
    """Map each forwarded address to its target, and to whether a task still has the address."""
    return {
        address: (target, address in network.clients)
        for service in network.services
        for address, target in service.forwards
    }


def misdirected(
    flows: set[host.Flow], changed: set[str], now: dict[str, tuple[str, bool]]
) -> set[tuple[str, ...]]:
    """Return conntrack's options for the flows that bypass the forwarding of a changed address."""
    found: set[tuple[str, ...]] = set()
    for flow in flows:
        to = flow.destination
        source = flow.reply_source
        if to in changed and source != now.get(to, (to,))[0]:
            found.add(("--orig-dst", to, "--reply-src", source))
        # Packets to the address would count as replies to a task that is gone.
        if flow.source in changed and not now.get(flow.source, ("", True))[1]:
            found.add(("--orig-src", flow.source))
    return found


def flush_forwarded(changed: set[str], now: dict[str, tuple[str, bool]]) -> None:
    """Delete the misdirected flows. This blocks."""
    found = misdirected(host.list_flows("-f", "ipv4", "-p", "udp"), changed, now)
    for options in sorted(found)[: host.CONNECTIONS_MAX]:
        attempt("conntrack", "-D", "-p", "udp", *options)


def flush(range_: str, now: Routes, before: Routes) -> None:
    """Delete the stale flows. This blocks."""
    listed = host.list_flows("-f", "ipv4", "-p", "udp")
    flows = list(stale(listed, range_, now, before, functools.cache(host.is_local)))
    filters: list[tuple[str, str, tuple[str, ...]]]
    if len(flows) <= host.CONNECTIONS_MAX:
        filters = [(to, source, ("--orig-port-dst", str(port))) for to, port, source in flows]
    else:
        # A large range has too many ports to name. Flows that are deleted needlessly are tracked
        # again with their next packet.
        filters = [(to, source, ()) for to, source in sorted({(f[0], f[2]) for f in flows})]
    for to, source, port in filters[: host.CONNECTIONS_MAX]:
        attempt("conntrack", "-D", "-p", "udp", "--orig-dst", to, "--reply-src", source, *port)
