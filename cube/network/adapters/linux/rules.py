"""What one node's kernel does with packets: an nftables table, as transactions for `nft -f -`. Pure."""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass

from cube.model.network.addressing import (
    Transport,
    gateway,
    node_network,
    probe_address,
    services_network,
    tasks_network,
)
from cube.network.adapters.linux.dns_fallback import NAMES_PORT, elsewhere
from cube.network.adapters.linux.links import INBOUND_PORT, NOWHERE, remote
from cube.network.adapters.linux.names import ACCEPTED, NODE_MASK, Names
from cube.network.adapters.linux.sets import Filled, filled, ipv4
from cube.network.core.values import SLOTS_FEW, SLOTS_MANY, NodeNetwork

# The kernel reassembles fragments at priority -400, and the result seems to come from the interface of the
# last fragment. Checks of a packet's origin must see each fragment.
BEFORE_REASSEMBLY = -450


@dataclass(frozen=True)
class Table:
    """All that is in the kernel's tables of this name. `questions`: the one of the family `ip`."""

    name: str
    sets: tuple[Filled, ...]
    chains: str
    questions: str

    def whole(self) -> str:
        """The table is as it should be, whatever it was."""
        sets = "".join(one.declared() for one in self.sets)
        return (
            f"{drop(self.name)}table inet {self.name} {{\n{sets}{self.chains}}}\n{self.questions}"
        )

    def since(self, before: Table) -> str:
        """The same, where the one before is in place. Elements alone, as a rule: a packet that is under way
        when the whole table is replaced may miss what it looks for, and come a second late."""
        known = (before.name, before.chains, before.questions)
        if known != (self.name, self.chains, self.questions):
            return self.whole()
        changes: list[str] = []
        for old, new in zip(before.sets, self.sets, strict=True):
            changes += new.since(old, f"inet {self.name}")
        return "".join(f"{line}\n" for line in changes)


def table(
    wanted: NodeNetwork, names: Names, port: int, processes_at: str, macs: Mapping[str, str]
) -> Table:
    """`port`: UDP, where this node's tunnel listens. `processes_at`: the address of this host where its
    processes are asked: some listen at no other. `macs`: MAC addresses, by local address."""
    near = f"{names.gateway}, {names.tunnel}"  # whence tasks and hosts of the cluster come
    siblings = [names.sibling(peer.number) for peer in wanted.peers if not peer.address]
    inside = ", ".join([near, *[f"{one.gateway}, {one.tunnel}" for one in siblings]])
    ours = ", ".join([inside, names.inbound, *[one.inbound for one in siblings]])
    tunnels = ", ".join(one.tunnel for one in (names, *siblings))
    chains = (
        _entry(wanted, names, ours),
        _forged_tunnels(wanted, names, port),
        _came_from(names),
        _to(wanted, names.inbound, processes_at),
        _names(wanted, names),
        _to_node(wanted, names, inside),
        _input(wanted, names, port, ours, tunnels),
        _forward(wanted, names, ours),
        _to_here(wanted, inside, names),
        _postrouting(wanted, names, ours),
    )
    sets = tuple(filled(wanted, names, processes_at, macs))
    return Table(names.gateway, sets, "".join(chains), elsewhere(wanted, names))


def drop(name: str) -> str:
    """The tables are gone, whether they were there or not."""
    return "".join(f"table {kind} {name}\ndelete table {kind} {name}\n" for kind in ("inet", "ip"))


def lacks_bindings(listed: str) -> bool:
    """Return whether this output of `nft list table` shows a table that release 0.2.0 wrote."""
    return bool(listed) and "set bound {" not in listed


def _entry(wanted: NodeNetwork, names: Names, ours: str) -> str:
    """Return the checks of addresses that every later rule, here and on other nodes, relies on.

    They run before NAT, so traffic to published ports and replies from the internet are not yet addressed
    to the cluster's range. Marks are cleared because macvlan keeps those that a container has set.
    IPv6 is off on these interfaces, but a write to the host's `all.disable_ipv6` turns it on again.
    """
    own = f"{names.gateway}, {names.tunnel}, {names.inbound}"
    return f"""
  chain entry {{ type filter hook prerouting priority {BEFORE_REASSEMBLY};
    iifname != {{ lo, {ours} }} ip daddr {wanted.range} drop
    iifname != {{ lo, {ours} }} ip saddr {wanted.range} drop
    iifname {{ {own} }} meta mark set 0
    iifname {{ {own} }} meta nfproto ipv6 drop
    iifname {{ {own} }} ip daddr 127.0.0.0/8 drop
    iifname {names.tunnel} ip saddr != {tasks_network(wanted.range)} drop
    iifname {names.gateway} ip saddr != @unbound ether saddr . ip saddr != @bound drop
  }}
"""


def _forged_tunnels(wanted: NodeNetwork, names: Names, port: int) -> str:
    """Return the rules that let only the kernel send to the VXLAN ports of other nodes.

    VXLAN is trusted by source address, which containers (through NAT) and local accounts share with the
    kernel. An outer packet inherits the mark of its inner packet, and an account cannot set marks.
    Only that exact mark counts, because a process's replies to outside clients have our other marks.
    A container on an engine's bridge can also forge a node's address towards its own host, so such a
    packet must arrive on the interface that leads to that node.
    """
    matches = [f"ip daddr @gateways udp dport {INBOUND_PORT}"]
    wrong_interface = ""
    if wanted.transport is Transport.PLAIN:
        ports = ", ".join(map(str, sorted({port, *(peer.port for peer in wanted.peers)})))
        matches.append(f"ip daddr != {wanted.range} udp dport {{ {ports} }}")
        wrong_interface = f"iifname != lo udp dport {port} fib saddr . iif oif missing drop"
    drops = "\n    ".join(f"{match} drop" for match in matches)
    return f"""
  chain tunnel_ports {{
    {drops}
  }}
  chain from_tunnel {{ type filter hook prerouting priority {BEFORE_REASSEMBLY};
    {wrong_interface}
  }}
  chain forwarded_to_tunnel {{ type filter hook forward priority filter - 10;
    jump tunnel_ports
  }}
  chain sent_to_tunnel {{ type filter hook output priority filter - 10;
    meta mark != {ACCEPTED:#x} jump tunnel_ports
  }}
  chain into_tunnel {{ type filter hook postrouting priority srcnat + 10;
    oifname {{ {names.tunnel}, {names.inbound} }} meta mark set {ACCEPTED:#x}
  }}
"""


def _came_from(names: Names) -> str:
    """Return the rules that route replies to outside clients back through the node that they came by.

    This includes replies of processes, but not those of the kernel itself, such as a reset.
    """
    ours = f"ct mark & {NODE_MASK:#x} == {names.marks:#x}"
    return f"""
  chain came_from {{ type filter hook prerouting priority mangle;
    iifname {names.inbound} ct state new ct mark set ether saddr map @node_by_mac
    iifname != {names.inbound} {ours} meta mark set ct mark
  }}
  chain answers {{ type route hook output priority mangle;
    fib saddr type local ct state established {ours} meta mark set ct mark
  }}
"""


def _to(wanted: NodeNetwork, inbound: str, processes_at: str) -> str:
    """Where service addresses and ports of this host lead."""
    services, tasks = services_network(wanted.range), tasks_network(wanted.range)
    local = f"ip daddr != {tasks} fib daddr type local dnat ip to meta l4proto . th dport"
    lines = [f"{local} map @host_ports"]
    for count in (SLOTS_FEW, SLOTS_MANY):
        slot = f"numgen random mod {count} map"
        port = f"ip daddr {services} dnat ip to ip daddr . meta l4proto . th dport"
        lines.append(f"{port} . {slot} @vip_ports_{count}")
        lines.append(f"{local} . {slot} @published_{count}")
    for count in (SLOTS_FEW, SLOTS_MANY):
        slot = f"numgen random mod {count} map"
        lines.append(f"ip daddr {services} dnat ip to ip daddr . {slot} @vips_{count}")
    rules = "\n    ".join(lines)
    gate = gateway(wanted.range, wanted.number)
    process = f"ip daddr {gate} meta l4proto . th dport @processes dnat ip to {processes_at}"
    processes = f"meta l4proto tcp {process}\n    iifname {inbound} {process}"
    return f"""
  chain prerouting {{ type nat hook prerouting priority dstnat - 5;
    ip daddr {gate} meta l4proto {{ tcp, udp }} th dport {NAMES_PORT} goto names
    {processes if processes_at != gate else ""}
    ip saddr @outside_nodes {local} map @private_ports
    jump to_task
  }}
  chain output {{ type nat hook output priority -105;
    ip daddr 127.0.0.0/8 dnat ip to ip daddr . meta l4proto . th dport map @loopback
    {local} map @private_ports
    jump to_task
  }}
  chain to_task {{
    {rules}
  }}
"""


def _names(wanted: NodeNetwork, names: Names) -> str:
    """Questions go to the resolver here; while none listens, those of its own tasks go to another node's
    (over UDP: questions.py). Another node's task has asked others as well: nobody tells it anything."""
    live = [gateway(wanted.range, peer.number) for peer in wanted.peers if peer.is_up]
    choice = ", ".join(f"{slot} : {there}" for slot, there in enumerate(live))
    there = f"dnat ip to numgen random mod {len(live)} map {{ {choice} }}" if live else "drop"
    return f"""
  chain names {{
    socket wildcard 0 accept
    iifname {names.gateway} meta l4proto tcp {there}
    meta l4proto udp drop
  }}
"""


def _to_node(wanted: NodeNetwork, names: Names, inside: str) -> str:
    """What comes in from outside for a task elsewhere goes there in an envelope of its own, so that the
    client keeps its address. Tasks of this node that ask one of its public ports are clients as well."""
    net = node_network(wanted.range, wanted.number)
    far = f"ct state new ct status & dnat == dnat ip daddr != {net}"
    mark = "ct mark set ip daddr map @node_by_net meta mark set ct mark"
    return f"""
  chain to_node {{ type filter hook prerouting priority dstnat + 5;
    iifname != {{ {inside}, {names.inbound} }} {far} {mark}
    iifname {names.gateway} ct original ip daddr != {wanted.range} {far} {mark}
  }}
"""


def _input(wanted: NodeNetwork, names: Names, port: int, ours: str, tunnels: str) -> str:
    """What reaches the host itself. Names and processes are for the cluster's tasks, not for the LAN; of
    other nodes' tasks and hosts, nothing else of this host is.

    What was meant for a published port and came this far while the table was replaced is dropped: clients
    send it again, and would take a refusal for the truth. Services' addresses have the same in _forward.
    Questions for names are let in before: their port may be published, too. The resolver's limits
    are per address, so local accounts may not ask it from the many addresses of loopback.
    """
    gate = gateway(wanted.range, wanted.number)
    accept = f"meta mark set {ACCEPTED:#x} accept"
    strangers = ""
    if wanted.transport is Transport.PLAIN:
        # NOWHERE is no peer's address, and the kernel accepts it as the source of a broadcast.
        known = ", ".join(one.address for one in ipv4(remote(wanted)) if one.address != NOWHERE)
        others = f"ip saddr != {{ {known} }}" if known else "meta nfproto ipv4"
        strangers = f"udp dport {port} {others} drop"
    return f"""
  chain input {{ type filter hook input priority filter - 5;
    udp dport {INBOUND_PORT} iifname != {{ {tunnels} }} drop
    udp dport {INBOUND_PORT} ip saddr != @gateways drop
    udp dport {INBOUND_PORT} ip daddr != @gateways drop
    {strangers}
    udp dport {port} {accept}
    ip daddr {gate} iifname != {{ lo, {ours} }} drop
    ip saddr 127.0.0.0/8 ct original ip daddr {gate} meta l4proto {{ tcp, udp }} th dport {NAMES_PORT} drop
    iifname != {names.inbound} ip daddr {gate} meta l4proto {{ tcp, udp }} th dport {NAMES_PORT} {accept}
    fib daddr type local meta l4proto . th dport @open drop
    fib daddr type local meta l4proto . th dport @closed goto refuse
    iifname {{ {ours} }} ct state established,related {accept}
    iifname {names.tunnel} ip daddr {gate} udp dport {INBOUND_PORT} {accept}
    iifname {{ {ours} }} meta l4proto . th dport @processes {accept}
    ct status & dnat == dnat meta l4proto . th dport @processes {accept}
    iifname {{ {names.tunnel}, {names.inbound} }} icmp type echo-request {accept}
    iifname {{ {names.tunnel}, {names.inbound} }} goto refuse
  }}
  chain refuse {{
    meta l4proto tcp reject with tcp reset
    reject
  }}
"""


def _forward(wanted: NodeNetwork, names: Names, ours: str) -> str:
    services = services_network(wanted.range)
    clamp = "tcp flags & syn == syn tcp option maxseg size set rt mtu"
    far = f"{names.tunnel}, {names.inbound}"
    return f"""
  chain forward {{ type filter hook forward priority filter - 5;
    iifname {{ {ours} }} meta mark set {ACCEPTED:#x}
    oifname {{ {ours} }} meta mark set {ACCEPTED:#x}
    oifname {{ {far} }} {clamp}
    iifname {{ {far} }} {clamp}
    ip daddr @gone goto refuse
    ip daddr @served drop
    ip daddr {services} goto refuse
    ip daddr {wanted.range} oifname != {{ {ours} }} goto refuse
    oifname {names.gateway} ct state new,invalid,untracked goto to_here
  }}
  chain from_host {{ type filter hook output priority filter - 5;
    ip daddr @gone goto refuse
    ip daddr @served drop
    ip daddr {services} goto refuse
  }}
"""


def _to_here(wanted: NodeNetwork, inside: str, names: Names) -> str:
    """Who may begin to talk to a task of this node: everybody by a port that is open to the world. A task
    that this node has not heard of yet is not refused: it tries again, and is known by then."""
    return f"""
  chain to_here {{
    iifname {names.inbound} accept
    ct original ip daddr != {wanted.range} accept
    iifname != {{ {inside} }} drop
    ip saddr @gateways accept
    ip daddr {probe_address(wanted.range, wanted.number)} ip saddr & 0.0.0.255 == 0.0.0.0 accept
    meta mark set ip saddr map @class
    meta mark {ACCEPTED:#x} drop
    ip daddr . meta mark @allow meta mark set {ACCEPTED:#x} accept
    goto refuse
  }}
"""


def _postrouting(wanted: NodeNetwork, names: Names, ours: str) -> str:
    """The host's processes are its gateway to others; tasks keep their address among each other, and have
    the host's towards the world. Each node of a host decides for its own tasks alone."""
    tasks, net = tasks_network(wanted.range), node_network(wanted.range, wanted.number)
    gate = gateway(wanted.range, wanted.number)
    return f"""
  chain postrouting {{ type nat hook postrouting priority srcnat - 5;
    oifname {names.inbound} ip saddr . ct mark @back snat ip to {gate}
    oifname {names.gateway} ip saddr . ip daddr @itself snat ip to {gate}
    oifname {names.gateway} ip saddr 127.0.0.0/8 snat ip to {gate}
    oifname {names.tunnel} ip saddr != {tasks} snat ip to {gate}
    ip saddr {net} ip daddr {tasks} snat ip to ip saddr
    oifname {names.gateway} ip saddr {tasks} snat ip to ip saddr
    ip saddr {net} oifname != {{ {ours} }} masquerade
  }}
"""
