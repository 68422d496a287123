"""Generate the nftables sets and maps that hold a node's endpoints and access rules."""

from collections.abc import Iterable, Iterator, Mapping
from dataclasses import dataclass

from cube.model.job import Protocol
from cube.model.network.addressing import gateway, node_network, service_address
from cube.network.adapters.linux.dns_fallback import NAMES_PORT
from cube.network.adapters.linux.links import INBOUND_PORT, remote
from cube.network.adapters.linux.names import Names, mac
from cube.network.core.job_plan import is_ingress_network
from cube.network.core.port_ranges import merged
from cube.network.core.values import (
    SLOTS_FEW,
    SLOTS_MANY,
    Endpoint,
    NodeNetwork,
    Peer,
    PortRange,
    slot_count,
    slots,
)


@dataclass(frozen=True)
class NftSet:
    """An nftables set or map with its elements. `kind` is its type declaration in nft syntax."""

    what: str
    name: str
    kind: str
    elements: list[str]

    def declared(self) -> str:
        elements = f" elements = {{ {', '.join(self.elements)} }};" if self.elements else ""
        return f"  {self.what} {self.name} {{ {self.kind};{elements} }}\n"

    def since(self, before: NftSet, table: str) -> Iterator[str]:
        """Yield the nft commands that turn `before` into this set."""
        old, new = set(before.elements), set(self.elements)
        removed = [element.partition(" : ")[0] for element in before.elements if element not in new]
        if removed:
            yield f"delete element {table} {self.name} {{ {', '.join(removed)} }}"
        if added := [element for element in self.elements if element not in old]:
            yield f"add element {table} {self.name} {{ {', '.join(added)} }}"


def filled(
    wanted: NodeNetwork, names: Names, tunnel_port: int, processes_at: str, macs: Mapping[str, str]
) -> Iterator[NftSet]:
    """Yield all sets and maps of the node's table, always in the same order."""
    yield from _balanced("vips", "ip daddr", "ip daddr", _vips(wanted))
    port = "ip daddr . meta l4proto . th dport"
    at = "ip daddr . th dport"
    yield from _balanced("vip_ports", port, at, _vip_ports(wanted, processes_at))
    port = "meta l4proto . th dport"
    yield from _balanced("published", port, at, _published(wanted, processes_at))
    for name, is_private in (("host_ports", False), ("private_ports", True)):
        ports = [entry for entry in wanted.host_ports if entry.is_private is is_private]
        host = [
            f"{entry.protocol} . {entry.port} : {_format_endpoint(entry.endpoint)}"
            for entry in ports
        ]
        yield NftSet("map", name, f"typeof {port} : {at}", host)
    yield NftSet("set", "outside_nodes", "type ipv4_addr", list(wanted.outside_nodes))
    yield from _loopback(wanted)
    bound = [f"{hardware} . {address}" for address, hardware in macs.items()]
    yield NftSet("set", "bound", "type ether_addr . ipv4_addr", bound)
    for name, has_tasks in (("open", True), ("closed", False)):
        matching = [entry for entry in wanted.published if bool(entry.endpoints) is has_tasks]
        taken = [f"{entry.protocol} . {entry.port}" for entry in matching]
        yield NftSet("set", name, f"typeof {port}", taken)
    yield from _range_maps(wanted)
    yield from _forwards(wanted)
    yield from _confined(wanted)
    served = [address for address, _ in _vips(wanted)]
    yield NftSet("set", "served", "type ipv4_addr", served)
    processes = [f"{protocol} . {number}" for protocol, number in wanted.process_ports]
    yield NftSet("set", "processes", f"typeof {port}", processes)
    proxies = [f"{address} . {number}" for address, number in wanted.dashboard_proxies]
    yield NftSet("set", "dashboard", "type ipv4_addr . inet_service", proxies)
    yield from _port_claims(wanted, tunnel_port)

    peers = remote(wanted)
    by_mac = [f"{mac(peer.number)} : {names.mark(peer.number):#x}" for peer in peers]
    yield NftSet("map", "node_by_mac", "typeof ether saddr : ct mark", by_mac)
    nets = {peer.number: node_network(wanted.range, peer.number) for peer in wanted.peers}
    # Matches connections that a host makes to another host's port and that are routed back to a
    # task on the first host.
    back = [f"{peer.address} . {names.mark(peer.number):#x}" for peer in ipv4(peers)]
    yield NftSet("set", "back", "typeof ip saddr . ct mark", back)
    by_net = [f"{nets[peer.number]} : {names.mark(peer.number):#x}" for peer in peers]
    yield NftSet("map", "node_by_net", "typeof ip daddr : ct mark; flags interval", by_net)
    gone = [nets[peer.number] for peer in wanted.peers if not peer.is_up]
    yield NftSet("set", "gone", "type ipv4_addr; flags interval", gone)
    numbers = (wanted.number, *nets)
    gateways = [gateway(wanted.range, number) for number in numbers]
    yield NftSet("set", "gateways", "type ipv4_addr", gateways)

    # Access control classifies each sender by the set of networks that it belongs to.
    classes: dict[tuple[str, ...], int] = {}
    senders = []
    for address, client in wanted.clients.items():
        senders.append(f"{address} : {classes.setdefault(client.networks, len(classes) + 1)}")
    yield NftSet("map", "class", "type ipv4_addr : mark", senders)
    allowed = [
        f"{task.address} . {number}"
        for task in wanted.local_tasks
        for networks, number in classes.items()
        if not set(networks).isdisjoint(task.networks)
    ]
    yield NftSet("set", "allow", "type ipv4_addr . mark", allowed)
    itself = [f"{task.address} . {task.address}" for task in wanted.local_tasks]
    yield NftSet("set", "itself", "typeof ip saddr . ip daddr", itself)


def _loopback(wanted: NodeNetwork) -> Iterator[NftSet]:
    """Yield the sets and maps for the ports that are limited to one address."""
    port = "meta l4proto . th dport"
    at = "ip daddr . th dport"
    loopback = [
        f"{entry.address} . {entry.protocol} . {entry.port} : {_format_endpoint(entry.endpoint)}"
        for entry in {(p.address, p.protocol, p.port): p for p in wanted.loopback_ports}.values()
    ]
    yield NftSet("map", "loopback", f"typeof ip daddr . {port} : {at}", loopback)
    local = {
        f"{entry.address} . {entry.protocol} . {entry.port}": entry.endpoints
        for entry in wanted.published_at_loopback
        if entry.endpoints
    }
    yield from _balanced("at_loopback", f"ip daddr . {port}", at, local.items())
    yield NftSet("set", "open_at_loopback", f"typeof ip daddr . {port}", list(local))


def _forwards(wanted: NodeNetwork) -> Iterator[NftSet]:
    """Yield the maps of forwarded addresses, and the set of clients that are exempt from them.

    A group's own tasks must be able to reach a peer that is joining or leaving. The proxies follow
    the state themselves, and may send a request only to the version that they chose.
    """
    nowhere = service_address(wanted.range, 0)  # no service has it, so it is refused
    by_group: dict[object, tuple[tuple[str, str], ...]] = {}  # also by the proxies' network
    targets: list[str] = []
    for service in wanted.services:
        if service.forwards:
            targets += [f"{address} : {to or nowhere}" for address, to in service.forwards]
            keys = (service.job_id, service.group), *filter(is_ingress_network, service.networks)
            by_group |= dict.fromkeys(keys, service.forwards)
    yield NftSet("map", "forwards", "type ipv4_addr : ipv4_addr", targets)
    spread = (
        (address, service.endpoints)
        for service in wanted.services
        if service.spreads_forwards and service.endpoints
        for address, _ in service.forwards
    )
    yield from _balanced("forwards", "ip daddr", "ip daddr", spread)
    direct = {
        f"{task.address} . {address}": None
        for task in (wanted.local_tasks if by_group else ())
        if (client := wanted.clients.get(task.address))
        for key in ((client.job_id, client.group), *client.networks)
        for address, _ in by_group.get(key, ())
    }
    yield NftSet("set", "direct", "type ipv4_addr . ipv4_addr", list(direct))


def _confined(wanted: NodeNetwork) -> Iterator[NftSet]:
    """Yield the addresses of the local tasks whose outgoing traffic is restricted."""
    addresses = (task.address for task in wanted.local_tasks)
    clients = [(one, wanted.clients[one]) for one in addresses if one in wanted.clients]
    internal = [address for address, client in clients if client.is_internal]
    sealed = [address for address, client in clients if client.is_sealed]
    yield NftSet("set", "internal", "type ipv4_addr", internal)
    yield NftSet("set", "sealed", "type ipv4_addr", sealed)


def interval(ports: range) -> str:
    return f"{ports[0]}-{ports[-1]}" if len(ports) > 1 else str(ports[0])


def _range_maps(wanted: NodeNetwork) -> Iterator[NftSet]:
    """Yield the maps for ranges of ports.

    A range whose numbers stay the same is one element. nftables cannot add an offset to a port, so
    any other range needs an element for each port.
    """
    same: dict[Protocol, list[str]] = {protocol: [] for protocol in Protocol}
    shifted: list[str] = []
    for entry in wanted.port_ranges:
        if (to := entry.endpoint) is None:
            continue
        if to.port == entry.port:
            same[entry.protocol].append(f"{interval(entry.numbers)} : {to.address}")
        else:
            shifted += [
                f"{entry.protocol} . {entry.port + n} : {to.address} . {to.port + n}"
                for n in range(entry.count)
            ]
    for protocol, elements in same.items():
        kind = "type inet_service : ipv4_addr; flags interval"
        yield NftSet("map", f"{protocol}_ranges", kind, elements)
    yield NftSet("map", "shifted", "typeof meta l4proto . th dport : ip daddr . th dport", shifted)


def port_matches(name: str, field: str, ranges: Iterable[PortRange]) -> list[str]:
    """Return the matches for a packet whose `field` is in the set `name` or in one of the ranges.

    The ranges are not in the set, because some kernels lack intervals in concatenated keys.
    """
    matches = [f"meta l4proto . th {field} @{name}"]
    entries = list(ranges)
    for protocol in Protocol:
        if spans := merged(entry.numbers for entry in entries if entry.protocol is protocol):
            ports = ", ".join(map(interval, spans))
            matches.append(f"meta l4proto {protocol} th {field} {{ {ports} }}")
    return matches


def owner_matches(wanted: NodeNetwork, field: str) -> list[str]:
    """Return the matches, to follow `saddr`, for a local task that owns the port in `field`."""
    local = {task.address for task in wanted.local_tasks}
    return [f". meta l4proto . th {field} @port_owners"] + [
        f"{entry.endpoint.address} {entry.protocol} {field} {interval(entry.numbers)}"
        for entry in wanted.port_ranges
        if entry.endpoint and entry.endpoint.address in local
    ]


def _port_claims(wanted: NodeNetwork, tunnel_port: int) -> Iterator[NftSet]:
    """Yield the sets of ports that other senders must not use as their source.

    `reserved` holds the gateway's ports, `claimed` holds the host's ports, and `port_owners` holds
    the tasks that may use a claimed port.
    """
    servers = [(Protocol.UDP, INBOUND_PORT), *((protocol, NAMES_PORT) for protocol in Protocol)]
    reserved = {f"{protocol} . {port}" for protocol, port in (*servers, *wanted.process_ports)}
    yield NftSet("set", "reserved", "type inet_proto . inet_service", sorted(reserved))
    claims = [(entry.protocol, entry.port, entry.endpoints) for entry in wanted.published]
    claims += [(entry.protocol, entry.port, (entry.endpoint,)) for entry in wanted.host_ports]
    claims += [(protocol, port, ()) for protocol, port in wanted.process_ports]
    claims.append((Protocol.UDP, tunnel_port, ()))
    claimed = {f"{protocol} . {port}" for protocol, port, _ in claims}
    yield NftSet("set", "claimed", "type inet_proto . inet_service", sorted(claimed))
    local = {task.address for task in wanted.local_tasks}
    owners = {
        f"{endpoint.address} . {protocol} . {port}"
        for protocol, port, endpoints in claims
        for endpoint in endpoints
        if endpoint.address in local
    }
    yield NftSet("set", "port_owners", "type ipv4_addr . inet_proto . inet_service", sorted(owners))


def _vips(wanted: NodeNetwork) -> Iterator[tuple[str, tuple[Endpoint, ...]]]:
    for service in wanted.services:
        if service.address and service.endpoints:
            yield service.address, service.endpoints


def _vip_ports(
    wanted: NodeNetwork, processes_at: str
) -> Iterator[tuple[str, tuple[Endpoint, ...]]]:
    for service in wanted.services:
        for entry in service.by_port if service.address else ():
            if entry.endpoints:
                # The kernel sends a UDP reply from the address of the interface that leads to the
                # client. For a task, that is the gateway's address.
                is_udp = entry.protocol is Protocol.UDP
                endpoints = (
                    entry.endpoints
                    if is_udp
                    else _redirect_local_processes(wanted, entry.endpoints, processes_at)
                )
                targets = tuple(
                    Endpoint(target.address, target.port or entry.port) for target in endpoints
                )
                yield f"{service.address} . {entry.protocol} . {entry.port}", targets


def _published(
    wanted: NodeNetwork, processes_at: str
) -> Iterator[tuple[str, tuple[Endpoint, ...]]]:
    for entry in wanted.published:
        if entry.endpoints:
            endpoints = _redirect_local_processes(wanted, entry.endpoints, processes_at)
            yield f"{entry.protocol} . {entry.port}", endpoints


def _redirect_local_processes(
    wanted: NodeNetwork, endpoints: tuple[Endpoint, ...], processes_at: str
) -> tuple[Endpoint, ...]:
    """Return the endpoints, using the actual listening address for each local process."""
    gate = gateway(wanted.range, wanted.number)
    return tuple(
        Endpoint(processes_at, entry.port) if entry.address == gate else entry
        for entry in endpoints
    )


def ipv4(peers: tuple[Peer, ...]) -> tuple[Peer, ...]:
    return tuple(peer for peer in peers if ":" not in peer.address)


def _format_endpoint(endpoint: Endpoint) -> str:
    return f"{endpoint.address} . {endpoint.port}" if endpoint.port else endpoint.address


def _balanced(
    name: str, key: str, value: str, entries: Iterable[tuple[str, tuple[Endpoint, ...]]]
) -> Iterator[NftSet]:
    """Yield two nftables maps that map a key and a random load-balancing slot to an endpoint.

    The first map is for entries with up to 12 endpoints, and the second is for larger entries.
    """
    elements_by_count: dict[int, list[str]] = {SLOTS_FEW: [], SLOTS_MANY: []}
    for entry_key, endpoints in entries:
        elements = elements_by_count[slot_count(len(endpoints))]
        for slot, endpoint in enumerate(slots(endpoints)):
            elements.append(f"{entry_key} . {slot} : {_format_endpoint(endpoint)}")
    for count, elements in elements_by_count.items():
        kind = f"typeof {key} . numgen random mod {count} : {value}"
        yield NftSet("map", f"{name}_{count}", kind, elements)
