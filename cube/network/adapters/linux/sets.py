"""The sets and maps of a node's table: who is where, and who may talk to whom. Pure."""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Mapping
from dataclasses import dataclass

from cube.model.job import Protocol
from cube.model.network.addressing import gateway, node_network
from cube.network.adapters.linux.links import remote
from cube.network.adapters.linux.names import Names, mac
from cube.network.core.values import (
    SLOTS_FEW,
    SLOTS_MANY,
    Endpoint,
    NodeNetwork,
    Peer,
    slot_count,
    slots,
)


@dataclass(frozen=True)
class Filled:
    """A set or map with its elements. `kind`: of what, as nft writes it."""

    what: str
    name: str
    kind: str
    elements: list[str]

    def declared(self) -> str:
        elements = f" elements = {{ {', '.join(self.elements)} }};" if self.elements else ""
        return f"  {self.what} {self.name} {{ {self.kind};{elements} }}\n"

    def since(self, before: Filled, table: str) -> Iterator[str]:
        """What makes this of the one before."""
        old, new = set(before.elements), set(self.elements)
        gone = [one.partition(" : ")[0] for one in before.elements if one not in new]
        if gone:
            yield f"delete element {table} {self.name} {{ {', '.join(gone)} }}"
        if added := [one for one in self.elements if one not in old]:
            yield f"add element {table} {self.name} {{ {', '.join(added)} }}"


def filled(
    wanted: NodeNetwork, names: Names, processes_at: str, macs: Mapping[str, str]
) -> Iterator[Filled]:
    """All of them, always in the same order."""
    yield from _balanced("vips", "ip daddr", "ip daddr", _vips(wanted))
    port, at = "ip daddr . meta l4proto . th dport", "ip daddr . th dport"
    yield from _balanced("vip_ports", port, at, _vip_ports(wanted, processes_at))
    port = "meta l4proto . th dport"
    yield from _balanced("published", port, at, _published(wanted, processes_at))
    for name, is_private in (("host_ports", False), ("private_ports", True)):
        ports = [one for one in wanted.host_ports if one.is_private is is_private]
        host = [f"{one.protocol} . {one.port} : {_at(one.endpoint)}" for one in ports]
        yield Filled("map", name, f"typeof {port} : {at}", host)
    yield Filled("set", "outside_nodes", "type ipv4_addr", list(wanted.outside_nodes))
    loopback = [
        f"{one.address} . {one.protocol} . {one.port} : {_at(one.endpoint)}"
        for one in wanted.loopback_ports
    ]
    yield Filled("map", "loopback", f"typeof ip daddr . {port} : {at}", loopback)
    bound = [f"{hardware} . {address}" for address, hardware in macs.items()]
    yield Filled("set", "bound", "type ether_addr . ipv4_addr", bound)
    unbound = [task.address for task in wanted.local_tasks if task.address not in macs]
    yield Filled("set", "unbound", "type ipv4_addr", unbound)
    for name, has_tasks in (("open", True), ("closed", False)):
        of = [one for one in wanted.published if bool(one.endpoints) is has_tasks]
        taken = [f"{one.protocol} . {one.port}" for one in of]
        yield Filled("set", name, f"typeof {port}", taken)
    served = [address for address, _ in _vips(wanted)]
    yield Filled("set", "served", "type ipv4_addr", served)
    processes = [f"{protocol} . {number}" for protocol, number in wanted.process_ports]
    yield Filled("set", "processes", f"typeof {port}", processes)

    peers = remote(wanted)
    by_mac = [f"{mac(peer.number)} : {names.mark(peer.number):#x}" for peer in peers]
    yield Filled("map", "node_by_mac", "typeof ether saddr : ct mark", by_mac)
    nets = {peer.number: node_network(wanted.range, peer.number) for peer in wanted.peers}
    # A host that asks one port of another, and is led back to a task of its own.
    back = [f"{peer.address} . {names.mark(peer.number):#x}" for peer in ipv4(peers)]
    yield Filled("set", "back", "typeof ip saddr . ct mark", back)
    by_net = [f"{nets[peer.number]} : {names.mark(peer.number):#x}" for peer in peers]
    yield Filled("map", "node_by_net", "typeof ip daddr : ct mark; flags interval", by_net)
    gone = [nets[peer.number] for peer in wanted.peers if not peer.is_up]
    yield Filled("set", "gone", "type ipv4_addr; flags interval", gone)
    numbers = (wanted.number, *nets)
    gateways = [gateway(wanted.range, number) for number in numbers]
    yield Filled("set", "gateways", "type ipv4_addr", gateways)

    # Who may send to whom: by the set of networks that the sender is in.
    classes: dict[tuple[str, ...], int] = {}
    senders = []
    for address, client in wanted.clients.items():
        senders.append(f"{address} : {classes.setdefault(client.networks, len(classes) + 1)}")
    yield Filled("map", "class", "type ipv4_addr : mark", senders)
    allowed = [
        f"{task.address} . {number}"
        for task in wanted.local_tasks
        for networks, number in classes.items()
        if not set(networks).isdisjoint(task.networks)
    ]
    yield Filled("set", "allow", "type ipv4_addr . mark", allowed)
    itself = [f"{task.address} . {task.address}" for task in wanted.local_tasks]
    yield Filled("set", "itself", "typeof ip saddr . ip daddr", itself)


def _vips(wanted: NodeNetwork) -> Iterator[tuple[str, tuple[Endpoint, ...]]]:
    for service in wanted.services:
        if service.address and service.endpoints:
            yield service.address, service.endpoints


def _vip_ports(
    wanted: NodeNetwork, processes_at: str
) -> Iterator[tuple[str, tuple[Endpoint, ...]]]:
    for service in wanted.services:
        for one in service.by_port if service.address else ():
            if one.endpoints:
                # Answers over UDP come from the address nearest to who asks: of a task, the gateway's.
                is_udp = one.protocol is Protocol.UDP
                found = one.endpoints if is_udp else _own(wanted, one.endpoints, processes_at)
                asked = tuple(Endpoint(each.address, each.port or one.port) for each in found)
                yield f"{service.address} . {one.protocol} . {one.port}", asked


def _published(
    wanted: NodeNetwork, processes_at: str
) -> Iterator[tuple[str, tuple[Endpoint, ...]]]:
    for one in wanted.published:
        if one.endpoints:
            endpoints = _own(wanted, one.endpoints, processes_at)
            yield f"{one.protocol} . {one.port}", endpoints


def _own(
    wanted: NodeNetwork, endpoints: tuple[Endpoint, ...], processes_at: str
) -> tuple[Endpoint, ...]:
    """This node's processes are asked where they listen."""
    gate = gateway(wanted.range, wanted.number)
    return tuple(
        Endpoint(processes_at, one.port) if one.address == gate else one for one in endpoints
    )


def ipv4(peers: tuple[Peer, ...]) -> tuple[Peer, ...]:
    return tuple(peer for peer in peers if ":" not in peer.address)


def _at(endpoint: Endpoint) -> str:
    return f"{endpoint.address} . {endpoint.port}" if endpoint.port else endpoint.address


def _balanced(
    name: str, key: str, value: str, entries: Iterable[tuple[str, tuple[Endpoint, ...]]]
) -> Iterator[Filled]:
    """Two maps by key and slot: for up to 12 endpoints, and for more."""
    filled: dict[int, list[str]] = {SLOTS_FEW: [], SLOTS_MANY: []}
    for which, endpoints in entries:
        elements = filled[slot_count(len(endpoints))]
        for slot, endpoint in enumerate(slots(endpoints)):
            elements.append(f"{which} . {slot} : {_at(endpoint)}")
    for count, elements in filled.items():
        kind = f"typeof {key} . numgen random mod {count} : {value}"
        yield Filled("map", f"{name}_{count}", kind, elements)
