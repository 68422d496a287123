"""Generate the `ip -batch` and `bridge -batch` commands for a node's interfaces and routes."""

from collections.abc import Iterator, Mapping
from dataclasses import dataclass, field

from cube.model.network.addressing import (
    Transport,
    gateway,
    node_network,
    probe_address,
    services_network,
)
from cube.network.adapters.linux.names import Names, mac
from cube.network.core.values import NodeNetwork, Peer

# UDP port of the inner VXLAN that carries external traffic; used only inside the tunnel
INBOUND_PORT = 7704
INBOUND_BYTES = 50  # overhead per packet of the inner VXLAN encapsulation
ROUTE_PROTOCOL = 203  # marks Cube's routes and rules; unassigned in /etc/iproute2/rt_protos
UNRESOLVED = "0.0.0.0"  # placeholder for a peer whose host name cannot be resolved
RULE_PRIORITY = 7000  # priority of Cube's routing rules, ahead of `main`


@dataclass(frozen=True)
class HostState:
    """The links, routes and rules that currently exist for a node.

    `links` maps each name to its kind, including the port of a VXLAN. `routes` holds (table,
    destination) pairs. `rules` uses the format of `_rules`. `macs` maps link names to their MAC
    addresses.
    """

    links: Mapping[str, str] = field(default_factory=dict)
    routes: frozenset[tuple[int, str]] = frozenset()
    rules: frozenset[str] = frozenset()
    macs: Mapping[str, str] = field(default_factory=dict)


def remote(wanted: NodeNetwork) -> tuple[Peer, ...]:
    """Return the peers that need a tunnel because they are on other hosts."""
    return tuple(peer for peer in wanted.peers if peer.address)


def kinds(wanted: NodeNetwork, port: int) -> dict[str, tuple[str, ...]]:
    """Return a mapping from each tunnel to its acceptable link kinds.

    If there are no remote peers, no link kind is acceptable.
    """
    if not remote(wanted):
        return {"tunnel": (), "inbound": ()}
    plain = wanted.transport is Transport.PLAIN
    # wireguard-go creates a tun device
    tunnel = (f"vxlan {port}",) if plain else ("wireguard", "tun")
    return {"tunnel": tunnel, "inbound": (f"vxlan {INBOUND_PORT}",)}


def make(wanted: NodeNetwork, names: Names, current: HostState, port: int) -> str:
    """Return the commands that create missing interfaces and delete wrong or unneeded tunnels.

    Other existing interfaces are kept, because containers are attached to them. The WireGuard
    interface is created separately, in tunnel.py.

    Each interface is created with its MAC address. Otherwise udev assigns one a moment later, which
    can overwrite Cube's, and makes the kernel drop the interface's permanent neighbours.
    """
    gate = gateway(wanted.range, wanted.number)
    lines = []
    if names.gateway not in current.links:
        peer = f"peer name {names.parent} address {mac(wanted.number, 2)}"
        lines.append(f"link add {names.gateway} address {mac(wanted.number, 1)} type veth {peer}")
    valid_kinds = kinds(wanted, port)
    exists = {}
    for role, name in (("inbound", names.inbound), ("tunnel", names.tunnel)):
        exists[role] = current.links.get(name) in valid_kinds[role]
        if name in current.links and not exists[role]:
            lines.append(f"link del {name}")
    if remote(wanted) and wanted.transport is Transport.PLAIN and not exists["tunnel"]:
        vxlan = f"type vxlan id {wanted.number} dstport {port} nolearning"
        lines.append(f"link add {names.tunnel} address {mac(wanted.number)} {vxlan}")
    if remote(wanted) and not exists["inbound"]:
        vxlan = f"type vxlan id {wanted.number} dstport {INBOUND_PORT} local {gate} nolearning"
        lines.append(f"link add {names.inbound} address {mac(wanted.number)} {vxlan}")
    return _text(lines)


def connect(
    wanted: NodeNetwork, names: Names, current: HostState, limits: Mapping[int, int] | None = None
) -> str:
    """Return the commands that bring interfaces up and reconcile addresses, routes and rules.

    `limits` holds the MTUs of the paths that are narrower than the tunnel, by node number.
    """
    gate = gateway(wanted.range, wanted.number)
    lines = [
        f"link set {names.parent} mtu {wanted.mtu} up",
        f"link set {names.gateway} mtu {wanted.mtu} up",
        f"addr replace {gate}/24 dev {names.gateway}",
    ]
    if remote(wanted):
        # Setting a MAC address drops the neighbours, so do it first, and only if it is wrong.
        own = mac(wanted.number)
        is_plain = wanted.transport is Transport.PLAIN
        vxlans = (names.inbound, names.tunnel) if is_plain else (names.inbound,)
        wrong = [name for name in vxlans if current.macs.get(name, own) != own]
        lines += [f"link set {name} address {own}" for name in wrong]
        # Tunnels need an address, or a strict rp_filter rejects all their incoming packets.
        lines += [
            f"link set {names.tunnel} mtu {wanted.mtu} up",
            f"addr replace {gate}/32 dev {names.tunnel}",
            f"link set {names.inbound} mtu {wanted.mtu - INBOUND_BYTES} up",
            f"addr replace {gate}/32 dev {names.inbound}",
        ]
        lines += [line for peer in remote(wanted) for line in _neighbours(wanted, names, peer)]
    routes = dict(_routes(wanted, names, limits or {}))
    lines += [f"route replace {route} table {table}" for (table, _), route in routes.items()]
    lines += [f"route del {to} table {table}" for table, to in sorted(current.routes - set(routes))]
    rules = list(_rules(wanted, names))
    lines += [f"rule add {rule}" for rule in rules if rule not in current.rules]
    lines += [f"rule del {rule}" for rule in sorted(current.rules - set(rules))]
    return _text(lines)


def pin_neighbours(names: Names, macs: Mapping[str, str], before: Mapping[str, str] | None) -> str:
    """Return the commands that add permanent ARP entries for the addresses in `macs`.

    `before` is the previous value of `macs`, or None if the kernel's entries are unknown. A stale
    entry can stay until its address is reused, because the rules drop packets from unassigned
    addresses.
    """
    return _text(
        [
            f"neigh replace {address} lladdr {hardware} dev {names.gateway} nud permanent"
            for address, hardware in macs.items()
            if before is None or before.get(address) != hardware
        ]
    )


def forwarding(wanted: NodeNetwork, names: Names) -> str:
    """Return the `bridge -batch` commands that map each peer's MAC address to its tunnel endpoint."""
    lines = []
    for peer in remote(wanted):
        peer_gateway = gateway(wanted.range, peer.number)
        entry = f"fdb replace {mac(peer.number)} dev"
        to = f"vni {peer.number} self permanent"
        lines.append(f"{entry} {names.inbound} dst {peer_gateway} {to}")
        if wanted.transport is Transport.PLAIN and peer.address != UNRESOLVED:
            lines.append(f"{entry} {names.tunnel} dst {peer.address} port {peer.port} {to}")
    return _text(lines)


def remove(names: Names, current: HostState) -> str:
    """Return the commands that remove a node's routing rules and tunnels, but not its gateway.

    The kernel removes routes along with their interface, and both ends of a veth pair together.
    """
    lines = [f"rule del {rule}" for rule in sorted(current.rules)]
    lines += [f"link del {name}" for name in (names.inbound, names.tunnel) if name in current.links]
    return _text(lines)


def forget(before: NodeNetwork, wanted: NodeNetwork, names: Names) -> str:
    """Return the commands for `bridge -batch` that delete the VXLAN entries of removed peers."""
    removed = {peer.number for peer in remote(before)} - {peer.number for peer in wanted.peers}
    devices = (names.inbound, names.tunnel)
    return _text([f"fdb del {mac(n)} dev {dev} self" for n in sorted(removed) for dev in devices])


def _neighbours(wanted: NodeNetwork, names: Names, peer: Peer) -> Iterator[str]:
    entry = f"neigh replace {gateway(wanted.range, peer.number)} lladdr {mac(peer.number)}"
    yield f"{entry} dev {names.inbound} nud permanent"
    if wanted.transport is Transport.PLAIN:
        yield f"{entry} dev {names.tunnel} nud permanent"


def _routes(
    wanted: NodeNetwork, names: Names, limits: Mapping[int, int]
) -> Iterator[tuple[tuple[int, str], str]]:
    """Yield each route, keyed by table and destination.

    Each node has its own tables, because two nodes on one host may route to the same peer.
    """
    source = f"src {gateway(wanted.range, wanted.number)} proto {ROUTE_PROTOCOL}"
    services = services_network(wanted.range)
    yield (names.marks, services), f"{services} dev {names.gateway} {source}"
    for peer in remote(wanted):
        peer_gateway = gateway(wanted.range, peer.number)
        to = node_network(wanted.range, peer.number)
        via = f"via {peer_gateway} dev {names.tunnel} onlink"
        next_hop = via if wanted.transport is Transport.PLAIN else f"dev {names.tunnel}"
        mtu = inbound_mtu = ""
        if limit := limits.get(peer.number):
            # Before Linux 5.13, only a locked MTU applies to forwarded packets.
            mtu = f" mtu lock {limit}"
            inbound_mtu = f" mtu lock {limit - INBOUND_BYTES}"
            probe = probe_address(wanted.range, peer.number)  # it must notice a repair
            yield (names.marks, probe), f"{probe} {next_hop} {source}"
        yield (names.marks, to), f"{to} {next_hop} {source}{mtu}"
        return_route = (
            f"default via {peer_gateway} dev {names.inbound} onlink proto {ROUTE_PROTOCOL}"
        )
        yield (names.mark(peer.number), "default"), return_route + inbound_mtu


def _rules(wanted: NodeNetwork, names: Names) -> Iterator[str]:
    """Yield the node's routing rules in priority order.

    First, the node's own traffic, including encapsulated packets, goes through the tunnel. Second,
    external connections are routed by their mark. Third, traffic from the node's tasks goes through
    this node's tunnel. The last rule covers all other traffic from the host.
    """
    gate = gateway(wanted.range, wanted.number)
    net = node_network(wanted.range, wanted.number)
    yield _rule(0, f"from {gate} to {wanted.range}", names.marks)
    for peer in remote(wanted):
        mark = names.mark(peer.number)
        yield _rule(1, f"fwmark {mark:#x}", mark)
    yield _rule(2, f"from {net} to {wanted.range}", names.marks)
    yield _rule(3, f"to {wanted.range}", names.marks)


def _rule(offset: int, selector: str, table: int) -> str:
    return f"pref {RULE_PRIORITY + offset} {selector} lookup {table} protocol {ROUTE_PROTOCOL}"


def _text(lines: list[str]) -> str:
    return "".join(f"{line}\n" for line in lines)
