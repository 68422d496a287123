"""Interfaces and routes of one node, as lines for `ip -batch` and `bridge -batch`. Pure."""

from __future__ import annotations

from collections.abc import Iterator, Mapping
from dataclasses import dataclass, field

from cube.model.network.addressing import Transport, gateway, node_network, services_network
from cube.network.adapters.linux.names import Names, mac
from cube.network.core.values import NodeNetwork, Peer

INBOUND_PORT = 7704  # UDP, inside the tunnel only
INBOUND_BYTES = 50  # what the second envelope takes of a packet
ROUTE_PROTOCOL = (
    203  # says in `ip route` and `ip rule` whose they are; free in /etc/iproute2/rt_protos
)
NOWHERE = "0.0.0.0"  # the address of a peer whose host's name nobody knows now
RULES_AT = 7000  # their place among the host's: before `main`


@dataclass(frozen=True)
class Seen:
    """What is there of the node's own. `links`: name → kind, with the port of a VXLAN; `routes`: table and
    destination; `rules`: as `_rules` writes them."""

    links: Mapping[str, str] = field(default_factory=dict)
    routes: frozenset[tuple[int, str]] = frozenset()
    rules: frozenset[str] = frozenset()


def remote(wanted: NodeNetwork) -> tuple[Peer, ...]:
    """Peers behind a tunnel: those that share this host need none."""
    return tuple(peer for peer in wanted.peers if peer.address)


def kinds(wanted: NodeNetwork, port: int) -> dict[str, tuple[str, ...]]:
    """What the tunnels may be, as Seen has them; none: there is nobody to reach by them."""
    if not remote(wanted):
        return {"tunnel": (), "inbound": ()}
    plain = wanted.transport is Transport.PLAIN
    tunnel = (f"vxlan {port}",) if plain else ("wireguard", "tun")  # wireguard-go's is a tun
    return {"tunnel": tunnel, "inbound": (f"vxlan {INBOUND_PORT}",)}


def make(wanted: NodeNetwork, names: Names, seen: Seen, port: int) -> str:
    """The interfaces that are missing, but WireGuard's (see tunnel.py); those that are there stay, since
    containers hang on them. Tunnels of another kind are gone, or not needed any more."""
    gate, lines = gateway(wanted.range, wanted.number), []
    if names.gateway not in seen.links:
        lines.append(f"link add {names.gateway} type veth peer name {names.parent}")
    may_be = kinds(wanted, port)
    has = {}
    for role, name in (("inbound", names.inbound), ("tunnel", names.tunnel)):
        has[role] = seen.links.get(name) in may_be[role]
        if name in seen.links and not has[role]:
            lines.append(f"link del {name}")
    if remote(wanted) and wanted.transport is Transport.PLAIN and not has["tunnel"]:
        lines.append(
            f"link add {names.tunnel} type vxlan id {wanted.number} dstport {port} nolearning"
        )
        lines.append(f"link set {names.tunnel} address {mac(wanted.number)}")
    if remote(wanted) and not has["inbound"]:
        vxlan = f"type vxlan id {wanted.number} dstport {INBOUND_PORT} local {gate} nolearning"
        lines.append(f"link add {names.inbound} {vxlan}")
        lines.append(f"link set {names.inbound} address {mac(wanted.number)}")
    return _text(lines)


def connect(wanted: NodeNetwork, names: Names, seen: Seen) -> str:
    """Interfaces are up and have their addresses; routes and rules are as wanted, others of ours gone."""
    gate = gateway(wanted.range, wanted.number)
    lines = [
        f"link set {names.parent} mtu {wanted.mtu} up",
        f"link set {names.gateway} mtu {wanted.mtu} up",
        f"addr replace {gate}/24 dev {names.gateway}",
    ]
    if remote(wanted):
        # They need an address: where there is none, a strict rp_filter refuses whatever comes in.
        lines += [
            f"link set {names.tunnel} mtu {wanted.mtu} up",
            f"addr replace {gate}/32 dev {names.tunnel}",
            f"link set {names.inbound} mtu {wanted.mtu - INBOUND_BYTES} up",
            f"addr replace {gate}/32 dev {names.inbound}",
        ]
        lines += [line for peer in remote(wanted) for line in _neighbours(wanted, names, peer)]
    routes = dict(_routes(wanted, names))
    lines += [f"route replace {route} table {table}" for (table, _), route in routes.items()]
    lines += [f"route del {to} table {table}" for table, to in sorted(seen.routes - set(routes))]
    rules = list(_rules(wanted, names))
    lines += [f"rule add {rule}" for rule in rules if rule not in seen.rules]
    lines += [f"rule del {rule}" for rule in sorted(seen.rules - set(rules))]
    return _text(lines)


def pin_neighbours(names: Names, macs: Mapping[str, str], before: Mapping[str, str] | None) -> str:
    """Return the commands that make the host ignore ARP for these addresses.

    `before` is the previous `macs`, or None if the entries in the kernel are unknown. An entry stays
    until its address is used again, because the rules drop the packets of an address without a task.
    """
    return _text(
        [
            f"neigh replace {address} lladdr {hardware} dev {names.gateway} nud permanent"
            for address, hardware in macs.items()
            if before is None or before.get(address) != hardware
        ]
    )


def forwarding(wanted: NodeNetwork, names: Names) -> str:
    """For `bridge -batch`: behind which address each peer's end of a tunnel is."""
    lines = []
    for peer in remote(wanted):
        there = gateway(wanted.range, peer.number)
        entry = f"fdb replace {mac(peer.number)} dev"
        to = f"vni {peer.number} self permanent"
        lines.append(f"{entry} {names.inbound} dst {there} {to}")
        if wanted.transport is Transport.PLAIN and peer.address != NOWHERE:
            lines.append(f"{entry} {names.tunnel} dst {peer.address} port {peer.port} {to}")
    return _text(lines)


def remove(names: Names, seen: Seen) -> str:
    """Nothing is left but the gateway. Routes go with their interfaces, and one end of a pair with the
    other."""
    lines = [f"rule del {rule}" for rule in sorted(seen.rules)]
    lines += [f"link del {name}" for name in (names.inbound, names.tunnel) if name in seen.links]
    return _text(lines)


def forget(before: NodeNetwork, wanted: NodeNetwork, names: Names) -> str:
    """Return the commands for `bridge -batch` that delete the VXLAN entries of removed peers."""
    gone = {peer.number for peer in remote(before)} - {peer.number for peer in wanted.peers}
    devices = (names.inbound, names.tunnel)
    return _text([f"fdb del {mac(n)} dev {dev} self" for n in sorted(gone) for dev in devices])


def _neighbours(wanted: NodeNetwork, names: Names, peer: Peer) -> Iterator[str]:
    entry = f"neigh replace {gateway(wanted.range, peer.number)} lladdr {mac(peer.number)}"
    yield f"{entry} dev {names.inbound} nud permanent"
    if wanted.transport is Transport.PLAIN:
        yield f"{entry} dev {names.tunnel} nud permanent"


def _routes(wanted: NodeNetwork, names: Names) -> Iterator[tuple[tuple[int, str], str]]:
    """By table and destination. In tables of our own: two nodes of a host may lead to the same peer."""
    source = f"src {gateway(wanted.range, wanted.number)} proto {ROUTE_PROTOCOL}"
    services = services_network(wanted.range)
    yield (names.marks, services), f"{services} dev {names.gateway} {source}"
    for peer in remote(wanted):
        there, to = gateway(wanted.range, peer.number), node_network(wanted.range, peer.number)
        via = f"via {there} dev {names.tunnel} onlink"
        way = via if wanted.transport is Transport.PLAIN else f"dev {names.tunnel}"
        yield (names.marks, to), f"{to} {way} {source}"
        back = f"default via {there} dev {names.inbound} onlink proto {ROUTE_PROTOCOL}"
        yield (names.mark(peer.number), "default"), back


def _rules(wanted: NodeNetwork, names: Names) -> Iterator[str]:
    """In this order: what the node itself sends, envelopes among it, takes the tunnel; connections from
    outside go by their mark; a node's tasks take its own tunnel; then whatever else the host sends."""
    gate, net = gateway(wanted.range, wanted.number), node_network(wanted.range, wanted.number)
    yield _rule(0, f"from {gate} to {wanted.range}", names.marks)
    for peer in remote(wanted):
        mark = names.mark(peer.number)
        yield _rule(1, f"fwmark {mark:#x}", mark)
    yield _rule(2, f"from {net} to {wanted.range}", names.marks)
    yield _rule(3, f"to {wanted.range}", names.marks)


def _rule(place: int, which: str, table: int) -> str:
    return f"pref {RULES_AT + place} {which} lookup {table} protocol {ROUTE_PROTOCOL}"


def _text(lines: list[str]) -> str:
    return "".join(f"{line}\n" for line in lines)
