"""Generate a node's nftables rules as transactions for `nft -f -`. This module does no I/O.

Every packet of every request passes the filter chains that have a hook. Each of them therefore
begins with the cheapest test that rules most packets out: an address, a protocol or a connection's
state costs less than an interface's name, which costs less than a lookup in a set or a route.
"""

from collections.abc import Mapping, Sequence
from dataclasses import dataclass

from cube.host.ipv6_relay import REMOTE_CLIENTS
from cube.model.job import Protocol
from cube.model.network.addressing import (
    Transport,
    gateway,
    node_network,
    probe_address,
    services_network,
    tasks_network,
)
from cube.network.adapters.linux import egress
from cube.network.adapters.linux.dns_fallback import IS_RESOLVER, NAMES_PORT, fallback_table
from cube.network.adapters.linux.links import INBOUND_PORT, UNRESOLVED, remote
from cube.network.adapters.linux.names import ACCEPTED, DOOMED, NODE_MASK, Names
from cube.network.adapters.linux.sets import (
    NftSet,
    filled,
    interval,
    ipv4,
    owner_matches,
    port_matches,
)
from cube.network.core.port_ranges import outbound_ports
from cube.network.core.values import SLOTS_FEW, SLOTS_MANY, NodeNetwork

# The kernel reassembles fragments at priority -400, and the result appears to come from the last
# fragment's interface. Checks of a packet's origin must therefore run earlier and see each
# fragment.
BEFORE_REASSEMBLY = -450
# The names of the bridges that Docker, Podman and Cube's Docker driver create. Matching by prefix
# also covers networks that are created after the rules were written.
ENGINE_BRIDGES = ("docker*", "br-*", "cbr-*", "podman*", "cni-podman*")
# The source of relayed IPv6 clients as tasks see it: the relay's address, moved into 240.0.0.0/4.
# That block is reserved, so it is neither a real client's nor trusted as a private network.
STAND_IN = "ip saddr & 0.255.255.255 | 240.0.0.0"
# Matches the flows that the agent relays for remote IPv6 clients.
IS_RELAYED = f"ip saddr {REMOTE_CLIENTS} ct original ip daddr 127.0.0.1 ct status & dnat == dnat"


@dataclass(frozen=True)
class Table:
    """The contents of a node's nftables tables. `questions` is the DNS fallback table (family `ip`)."""

    name: str
    sets: tuple[NftSet, ...]
    chains: str
    questions: str

    def whole(self) -> str:
        """Return a transaction that replaces the tables completely."""
        sets = "".join(nft_set.declared() for nft_set in self.sets)
        return (
            f"{drop(self.name)}table inet {self.name} {{\n{sets}{self.chains}}}\n{self.questions}"
        )

    def since(self, before: Table) -> str:
        """Return a transaction that updates the tables from the previous state, `before`.

        Usually, only the elements of nftables sets need to change. Replacing a whole table can
        cause a packet in flight to miss a lookup and arrive a second late.
        """
        known = (before.name, before.chains, before.questions)
        if known != (self.name, self.chains, self.questions):
            return self.whole()
        changes: list[str] = []
        for old, new in zip(before.sets, self.sets, strict=True):
            changes += new.since(old, f"inet {self.name}")
        return "".join(f"{line}\n" for line in changes)


def table(
    wanted: NodeNetwork,
    names: Names,
    port: int,
    processes_at: str,
    macs: Mapping[str, str],
    lan_bridges: Sequence[str] = (),
) -> Table:
    """Build the nftables tables for a node's network.

    `port` is the tunnel's UDP port. `processes_at` is the host address used to reach process tasks,
    since some of these tasks listen only on that address. `macs` maps local IP addresses to MAC
    addresses. `lan_bridges` are interfaces that match ENGINE_BRIDGES but are not an engine's.
    """
    # interfaces that carry traffic from the cluster's tasks and hosts
    own_interfaces = f"{names.gateway}, {names.tunnel}"
    siblings = [names.sibling(peer.number) for peer in wanted.peers if not peer.address]
    inside = ", ".join(
        [own_interfaces, *[f"{sibling.gateway}, {sibling.tunnel}" for sibling in siblings]]
    )
    all_interfaces = ", ".join([inside, names.inbound, *[sibling.inbound for sibling in siblings]])
    tunnels = ", ".join(sibling.tunnel for sibling in (names, *siblings))
    chains = (
        _entry(wanted, names, port, all_interfaces),
        _forged_tunnels(wanted, port),
        _around_nat(wanted, names),
        _reply_routing(names),
        _destination_nat(wanted, names, processes_at),
        _dns(wanted, names),
        _resolver_impostors(wanted, names),
        _to_node(wanted, names, inside),
        egress.hook("input", f"iifname {names.gateway}"),
        egress.chains(),
        _input(wanted, names, port, all_interfaces, tunnels),
        _forward(wanted, names, all_interfaces),
        _engine_bridges(lan_bridges),
        _task_access(wanted, inside, names),
        _postrouting(wanted, names, all_interfaces),
        _gateway_impostors(),
        _port_impostors(wanted),
    )
    metadata_users = [macs[task.address] for task in wanted.local_tasks if task.may_use_metadata]
    sets = (
        *filled(wanted, names, port, processes_at, macs),
        *egress.sets(wanted.agent_ports, metadata_users),
    )
    return Table(names.gateway, sets, "".join(chains), fallback_table(wanted, names))


def drop(name: str) -> str:
    """Return a transaction that deletes the tables if they exist."""
    return "".join(f"table {kind} {name}\ndelete table {kind} {name}\n" for kind in ("inet", "ip"))


def _each(before: str, matches: list[str], verdict: str) -> str:
    """Return one rule for each of the alternative matches."""
    return "\n    ".join(f"{before} {match} {verdict}" for match in matches)


def _entry(wanted: NodeNetwork, names: Names, port: int, all_interfaces: str) -> str:
    """Return the address checks that all later rules rely on, on this node and on other nodes.

    The checks run before NAT, so traffic to published ports and replies from the internet are not
    yet addressed to the cluster's range. Packet marks are cleared because macvlan keeps the marks
    that a container sets. IPv6 is off on these interfaces, but a write to the host's
    `all.disable_ipv6` turns it on again.

    A container on an engine's bridge can send packets to its own host with another node's source
    address. Incoming VXLAN packets must therefore arrive on the interface that leads to that node.
    """
    wrong_interface = ""
    if wanted.transport is Transport.PLAIN:
        wrong_interface = f"udp dport {port} iifname != lo fib saddr . iif oif missing drop"
    return f"""
  chain entry {{ type filter hook prerouting priority {BEFORE_REASSEMBLY};
    {wrong_interface}
    iifname {names.gateway} goto from_task
    iifname {{ {names.tunnel}, {names.inbound} }} goto from_tunnel
    ip daddr {wanted.range} iifname != {{ lo, {all_interfaces} }} drop
    ip saddr {wanted.range} iifname != {{ lo, {all_interfaces} }} drop
  }}
  chain from_task {{
    ip daddr != 127.0.0.0/8 ether saddr . ip saddr @bound meta mark set 0 accept
    drop
  }}
  chain from_tunnel {{
    ip saddr != {tasks_network(wanted.range)} iifname {names.tunnel} drop
    ip daddr != 127.0.0.0/8 meta mark set 0 accept
    drop
  }}
"""


def _forged_tunnels(wanted: NodeNetwork, port: int) -> str:
    """Return the rules that let only the kernel send to the VXLAN ports of other nodes.

    VXLAN packets are trusted based on their source address. However, local users and containers
    (through NAT) send from the same address as the kernel. The rules therefore require a packet
    mark: an outer packet inherits the mark of its inner packet, and users cannot set marks. Only
    the ACCEPTED mark counts, because a process's replies to outside clients carry Cube's other
    marks.

    Both VXLAN interfaces listen only on IPv4, so IPv6 needs no such rules.
    """
    matches = [f"udp dport {INBOUND_PORT} ip daddr @gateways"]
    if wanted.transport is Transport.PLAIN:
        ports = ", ".join(map(str, sorted({port, *(peer.port for peer in wanted.peers)})))
        matches.append(f"ip daddr != {wanted.range} udp dport {{ {ports} }}")
    drops = "\n    ".join(f"{match} drop" for match in matches)
    return f"""
  chain tunnel_ports {{
    {drops}
  }}
  chain sent_to_tunnel {{ type filter hook output priority filter - 10;
    meta mark != {ACCEPTED:#x} jump tunnel_ports
  }}
"""


def _around_nat(wanted: NodeNetwork, names: Names) -> str:
    """Return the two hooks that see a packet with the addresses that it has on the wire.

    The last rule sets the mark that `_forged_tunnels` requires of the kernel's own VXLAN packets.
    """
    gate = gateway(wanted.range, wanted.number)
    return f"""
  chain before_nat {{ type filter hook prerouting priority mangle;
    ip daddr {gate} jump to_gateway_port
    ct status & snat == snat ct direction reply meta l4proto {{ tcp, udp }} jump to_host_port
    ct state established ct mark 0 accept
    goto came_from
  }}
  chain after_nat {{ type filter hook postrouting priority srcnat + 1;
    ip saddr {gate} jump from_gateway_port
    ct state new ct status & snat == snat meta l4proto {{ tcp, udp }} jump from_host_port
    oifname {{ {names.tunnel}, {names.inbound} }} meta mark set {ACCEPTED:#x}
  }}
"""


def _reply_routing(names: Names) -> str:
    """Return the rules that route replies to external clients.

    Each reply is sent back through the node that the client connected to. The rules cover replies
    from processes, but not replies from the kernel itself, such as a TCP reset.
    """
    is_own_mark = f"ct mark & {NODE_MASK:#x} == {names.marks:#x}"
    return f"""
  chain came_from {{
    ct state new iifname {names.inbound} ct mark set ether saddr map @node_by_mac
    {is_own_mark} iifname != {names.inbound} meta mark set ct mark
  }}
  chain answers {{ type route hook output priority mangle;
    {is_own_mark} ct state established fib saddr type local meta mark set ct mark
  }}
"""


def _destination_nat(wanted: NodeNetwork, names: Names, processes_at: str) -> str:
    """Return the DNAT rules for service addresses, kept addresses and this host's ports.

    Only the client's node forwards a kept address, so that two nodes cannot disagree about it.
    """
    services = services_network(wanted.range)
    tasks = tasks_network(wanted.range)
    is_local = f"ip daddr != {tasks} fib daddr type local"
    port = "meta l4proto . th dport"
    is_host_address = f"ip daddr != 127.0.0.0/8 ip daddr != {wanted.range}"
    loopback = "ip daddr 127.0.0.0/8 dnat ip to ip daddr . meta l4proto . th dport"
    kept = f"ip daddr {tasks} iifname {names.gateway} ip saddr . ip daddr != @direct dnat ip to ip daddr"
    ranges = [f"{protocol} dport map @{protocol}_ranges" for protocol in Protocol]
    gate = gateway(wanted.range, wanted.number)
    process = f"ip daddr {gate} meta l4proto . th dport @processes dnat ip to {processes_at}"
    processes = f"meta l4proto tcp {process}\n    iifname {names.inbound} {process}"
    return f"""
  chain prerouting {{ type nat hook prerouting priority dstnat - 5;
    ip daddr {gate} meta l4proto {{ tcp, udp }} th dport {NAMES_PORT} goto names
    {processes if processes_at != gate else ""}
    {_each(kept, [*_spread("forwards"), "map @forwards"], "")}
    ip saddr @outside_nodes {is_local} dnat ip to {port} map @private_ports
    jump to_task
  }}
  chain output {{ type nat hook output priority -105;
    {_each(loopback, _spread("at_loopback"), "")}
    {loopback} map @loopback
    {is_local} dnat ip to {port} map @private_ports
    jump to_task
  }}
  chain to_task {{
    ip daddr {services} goto to_service
    {is_local} goto to_port
  }}
  chain to_service {{
    {_each(f"dnat ip to ip daddr . {port}", _spread("vip_ports"), "")}
    {_each("dnat ip to ip daddr", _spread("vips"), "")}
  }}
  chain to_port {{
    {is_host_address} dnat ip to ip daddr . {port} map @loopback
    {_each(f"dnat ip to {port}", ["map @host_ports", *_spread("published"), "map @shifted"], "")}
    {_each("dnat ip to", ranges, "")}
  }}
"""


def _spread(name: str) -> list[str]:
    """Return the ends of the lookups that choose a random endpoint from a pair of maps."""
    return [f". numgen random mod {n} map @{name}_{n}" for n in (SLOTS_FEW, SLOTS_MANY)]


def _dns(wanted: NodeNetwork, names: Names) -> str:
    """Return the chain that sends DNS queries to the local resolver if it is listening.

    Otherwise, TCP queries from local tasks go to another node; dns_fallback.py does the same for
    UDP. UDP queries from other nodes' tasks are dropped silently, since other nodes also received a
    copy.
    """
    live = [gateway(wanted.range, peer.number) for peer in wanted.peers if peer.is_up]
    choice = ", ".join(f"{slot} : {target}" for slot, target in enumerate(live))
    target = f"dnat ip to numgen random mod {len(live)} map {{ {choice} }}" if live else "drop"
    return f"""
  chain names {{
    {IS_RESOLVER} accept
    iifname {names.gateway} meta l4proto tcp {target}
    meta l4proto udp drop
  }}
"""


def _resolver_impostors(wanted: NodeNetwork, names: Names) -> str:
    """Return the rules that keep other programs on the host from acting as the resolver.

    A program that has bound the resolver's port, on whatever address, can send from the gateway's
    address with IP_PKTINFO, so answers are checked as well as queries.
    """
    gate = gateway(wanted.range, wanted.number)
    dns = "meta l4proto { tcp, udp } th"
    return f"""
  chain to_resolver {{ type filter hook input priority filter - 10;
    iifname != {names.inbound} ip daddr {gate} {dns} dport {NAMES_PORT} socket transparent 0 drop
  }}
  chain from_resolver {{ type filter hook output priority filter - 10;
    ip saddr {gate} udp sport {NAMES_PORT} socket transparent 0 drop
  }}
"""


def _to_node(wanted: NodeNetwork, names: Names, inside: str) -> str:
    """Return the rules that route external traffic to tasks on other nodes.

    The traffic is encapsulated separately, so that the client's address is preserved. Local tasks
    that connect to one of this node's published ports are treated as external clients.
    """
    net = node_network(wanted.range, wanted.number)
    far = f"ct state new ct status & dnat == dnat ip daddr != {net}"
    mark = "ct mark set ip daddr map @node_by_net meta mark set ct mark"
    return f"""
  chain to_node {{ type filter hook prerouting priority dstnat + 5;
    {far} iifname != {{ {inside}, {names.inbound} }} {mark}
    {far} iifname {names.gateway} ct original ip daddr != {wanted.range} {mark}
  }}
  chain relayed_to_node {{ type route hook output priority -95;
    {IS_RELAYED} {far} {mark}
  }}
"""


def _input(wanted: NodeNetwork, names: Names, port: int, all_interfaces: str, tunnels: str) -> str:
    """Return the rules for traffic to the host itself.

    The resolver and process tasks are open to the cluster's tasks but not to the LAN. Other nodes
    and their tasks can reach nothing else on this host.

    A packet for a published port only gets here while the table is being replaced. It is dropped,
    because clients retry after a drop but treat a rejection as final. `_forward` does the same for
    service addresses. DNS queries are accepted first, since their port may also be published. Local
    users may not query the resolver from loopback addresses, because they could use many of these
    addresses to evade its per-address limits.

    Over IPv6, only the agent's relay may receive a published port's clients. They get no ACCEPTED
    mark, so the host's firewall decides whether they arrive.
    """
    gate = gateway(wanted.range, wanted.number)
    accept = f"meta mark set {ACCEPTED:#x} accept"
    served = port_matches("open", "dport", (e for e in wanted.port_ranges if e.endpoint))
    unserved = port_matches("closed", "dport", (e for e in wanted.port_ranges if not e.endpoint))
    drop_unknown_senders = ""
    if wanted.transport is Transport.PLAIN:
        # Exclude the placeholder 0.0.0.0. It is not a real peer, and the kernel accepts it as the
        # source of a broadcast.
        known = ", ".join(
            peer.address for peer in ipv4(remote(wanted)) if peer.address != UNRESOLVED
        )
        others = f"ip saddr != {{ {known} }}" if known else "meta nfproto ipv4"
        drop_unknown_senders = f"udp dport {port} {others} drop"
    return f"""
  chain input {{ type filter hook input priority filter - 5;
    udp dport {INBOUND_PORT} iifname != {{ {tunnels} }} drop
    udp dport {INBOUND_PORT} ip saddr != @gateways drop
    udp dport {INBOUND_PORT} ip daddr != @gateways drop
    {drop_unknown_senders}
    udp dport {port} {accept}
    ip daddr {gate} iifname != {{ lo, {all_interfaces} }} drop
    ip saddr 127.0.0.0/8 ct original ip daddr {gate} meta l4proto {{ tcp, udp }} th dport {NAMES_PORT} drop
    iifname != {names.inbound} ip daddr {gate} meta l4proto {{ tcp, udp }} th dport {NAMES_PORT} {accept}
    {_each("meta nfproto ipv4 fib daddr type local", served, "drop")}
    {_each("meta nfproto ipv6", served, "socket transparent 0 goto refuse")}
    {_each("fib daddr type local", unserved, "goto refuse")}
    iifname {{ {all_interfaces} }} ct state established,related {accept}
    iifname {names.tunnel} ip daddr {gate} udp dport {INBOUND_PORT} {accept}
    iifname {names.gateway} ip saddr . tcp dport @dashboard {accept}
    iifname {names.gateway} ip saddr @internal ct original ip daddr != {wanted.range} goto refuse
    iifname {names.gateway} ip saddr @sealed meta l4proto != icmp goto refuse
    iifname {{ {all_interfaces} }} meta l4proto . th dport @processes {accept}
    ct status & dnat == dnat meta l4proto . th dport @processes {accept}
    iifname {{ {names.tunnel}, {names.inbound} }} icmp type echo-request {accept}
    iifname {{ {names.tunnel}, {names.inbound} }} goto refuse
    iifname {names.gateway} ip saddr @internal ip daddr != {gate} goto refuse
    iifname {names.gateway} ip saddr @internal meta l4proto != icmp goto refuse
  }}
"""


def _forward(wanted: NodeNetwork, names: Names, ours: str) -> str:
    """Return the rules for forwarded packets, and their counterparts for the host's own.

    `established` is a shortcut, and must accept only what the rest of `forward` would: a task's
    replies to outside clients, and packets for a local task. It leaves out all that can be cut off
    later, such as outbound connections and those to other nodes.
    """
    accept = f"meta mark set {ACCEPTED:#x} accept"
    net = node_network(wanted.range, wanted.number)
    services = services_network(wanted.range)
    clamp = "tcp option maxseg size set rt mtu"
    far = f"{names.tunnel}, {names.inbound}"
    reset = f"ct mark {DOOMED:#x} tcp flags & rst == 0 goto refuse"
    # A client that was sent to a dead node repeats its SYN. Once flush_connections() has forgotten
    # the first one, the next goes to another task, so the client must not be refused before then.
    await_flush = "ct state new ct status dnat ct status confirmed ip daddr @gone drop"
    return f"""
  chain forward {{ type filter hook forward priority filter - 5;
    ct state established ct mark != {DOOMED:#x} tcp flags & syn == 0 jump established
    iifname {names.gateway} jump egress
    meta l4proto udp jump tunnel_ports
    iifname {{ {ours} }} meta mark set {ACCEPTED:#x} jump to_bridges
    oifname {{ {ours} }} meta mark set {ACCEPTED:#x}
    tcp flags & syn == syn oifname {{ {far} }} {clamp}
    tcp flags & syn == syn iifname {{ {far} }} {clamp}
    ip saddr {net} ip saddr @internal jump from_internal
    {reset}
    ip daddr {wanted.range} ip daddr != {net} jump to_cluster
    ip daddr {wanted.range} oifname != {{ {ours} }} goto refuse
    ct state new,invalid,untracked oifname {names.gateway} goto to_here
  }}
  chain established {{
    ip daddr != {wanted.range} ct direction reply iifname {names.gateway} {accept}
    ip daddr {net} ip saddr != {net} oifname {names.gateway} {accept}
    ip daddr {net} ct original ip daddr {wanted.range} oifname {names.gateway} {accept}
  }}
  chain from_internal {{
    ct direction original ct original ip daddr != {wanted.range} goto refuse
    ct state invalid,untracked ip daddr != {wanted.range} drop
    ct direction original ip saddr @sealed ip daddr @gateways th dport != {NAMES_PORT} goto refuse
  }}
  chain to_cluster {{
    {await_flush}
    ip daddr @gone goto refuse
    ip daddr {services} ip daddr @served drop
    ip daddr {services} goto refuse
  }}
  chain from_host {{ type filter hook output priority filter - 5;
    meta mark {DOOMED:#x} ct mark set meta mark accept
    {reset}
    ip daddr {wanted.range} jump to_cluster
    ip daddr . meta l4proto . th dport @open_at_loopback drop
  }}
"""


def _engine_bridges(lan_bridges: Sequence[str]) -> str:
    """Return the chain that keeps tasks away from unpublished ports on the engine's bridges.

    The engine isolates its bridges only from each other, and the ACCEPTED mark bypasses its other
    rules. Replies and connections to published ports, which use DNAT, are not affected.
    """
    lines = [f'oifname "{name}" return' for name in lan_bridges]
    lines += [f'oifname "{pattern}" drop' for pattern in ENGINE_BRIDGES]
    rules = "\n    ".join(lines)
    return f"""
  chain to_bridges {{
    ct state established,related return
    ct status & dnat == dnat return
    {rules}
  }}
"""


def _task_access(wanted: NodeNetwork, inside: str, names: Names) -> str:
    """Return the chain that decides which new connections may reach this node's tasks.

    Public ports are open to all clients. Packets from a task that this node does not know yet are
    dropped instead of rejected, so that a retry succeeds once the task is known.
    """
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


def _postrouting(wanted: NodeNetwork, names: Names, all_interfaces: str) -> str:
    """Return the source NAT rules.

    Traffic from host processes appears to come from the gateway's address. Tasks keep their own
    addresses within the cluster and use the host's address externally. Each node on a host handles
    only its own tasks. Outside clients of local tasks need no rule, and leave the chain first.

    A flow whose source address is shared (the gateway's or the host's) must not use a source port
    that belongs to someone else, or packets for the port's owner would count as replies and go to
    the sender. Unless the sender owns its port, the flow therefore gets an unowned port from
    outbound_ports(). Every rule must specify that range, because after a port collision the kernel
    may pick any port that the rule allows. `_gateway_impostors` and `_port_impostors` check the
    result.

    The resolver owns its port. Its answers are new flows if the query was not tracked (see
    dns_fallback.py).
    """
    tasks = tasks_network(wanted.range)
    net = node_network(wanted.range, wanted.number)
    gate = gateway(wanted.range, wanted.number)
    outbound = interval(outbound_ports(wanted.port_ranges))
    claimed = port_matches("claimed", "sport", wanted.port_ranges)
    return f"""
  chain postrouting {{ type nat hook postrouting priority srcnat - 5;
    ip daddr {net} ip saddr != {tasks} ip saddr != 127.0.0.0/8 oifname {names.gateway} accept
    {IS_RELAYED} snat ip to {STAND_IN}
    oifname {names.inbound} ip saddr . ct mark @back goto as_gateway
    oifname {names.gateway} ip saddr . ip daddr @itself goto as_gateway
    oifname {names.gateway} ip saddr 127.0.0.0/8 goto as_gateway
    oifname {names.tunnel} ip saddr != {tasks} goto as_gateway
    ip saddr {gate} ip daddr {tasks} udp sport {NAMES_PORT} snat ip to ip saddr
    ip saddr {gate} ip daddr {tasks} goto as_gateway
    ip saddr {net} ip daddr {tasks} snat ip to ip saddr
    oifname {names.gateway} ip saddr {tasks} snat ip to ip saddr
    ip saddr {net} oifname != {{ {all_interfaces} }} goto outbound
  }}
  chain as_gateway {{
    meta l4proto {{ tcp, udp }} meta l4proto . th sport @reserved snat ip to {gate}:{outbound} random
    meta l4proto {{ tcp, udp }} snat ip to {gate}:{outbound}
    snat ip to {gate}
  }}
  chain outbound {{
    {_each("ip saddr", owner_matches(wanted, "sport"), "masquerade")}
    {_each("meta l4proto { tcp, udp }", claimed, f"masquerade to :{outbound} random")}
    meta l4proto {{ tcp, udp }} masquerade to :{outbound}
    masquerade
  }}
"""


def _gateway_impostors() -> str:
    """Return the rules that prevent flows from using a reserved gateway port as their source port.

    The first chain runs after NAT, because the engine also masquerades its bridges to the gateway's
    address. It checks only a flow's first packet, so that reserving a port does not break a VXLAN
    flow that happens to use it. The second chain covers flows that are older than the reservation.
    """
    return f"""
  chain from_gateway_port {{
    udp sport {NAMES_PORT} ct status & snat == 0 return
    ct status & confirmed == 0 meta l4proto . th sport @reserved drop
  }}
  chain to_gateway_port {{
    ct direction reply meta l4proto . th dport @reserved drop
  }}
"""


def _port_impostors(wanted: NodeNetwork) -> str:
    """Return the rules that prevent masqueraded connections from using a claimed host port.

    If a container sent a packet to a client from such a port, the client's packets to that port
    would count as replies and go to the container. The first chain runs after NAT, because the
    kernel may choose another port, and because the engine masquerades its own bridges. The second
    chain covers connections that were opened before the port was claimed. Each node on a host
    checks only its own tasks. Tasks have no IPv6, so no masqueraded IPv6 flow owns a claimed port.
    """
    net = node_network(wanted.range, wanted.number)
    outbound = interval(outbound_ports(wanted.port_ranges))
    from_claimed = port_matches("claimed", "sport", wanted.port_ranges)
    to_claimed = port_matches("claimed", "dport", wanted.port_ranges)
    sender = "ct original ip saddr"
    return f"""
  chain from_host_port {{
    ip saddr != {wanted.range} goto check_source_port
    {_each("meta nfproto ipv6", from_claimed, "drop")}
  }}
  chain check_source_port {{
    {_each(sender, owner_matches(wanted, "sport"), "return")}
    ct original ip saddr {net} th sport != {outbound} drop
    {_each(f"{sender} {net}", from_claimed, "drop")}
    {_each(f"{sender} != {wanted.range}", from_claimed, "drop")}
  }}
  chain to_host_port {{
    {_each(f"ip daddr != {wanted.range}", to_claimed, "goto check_owner")}
    {_each("meta nfproto ipv6", to_claimed, "drop")}
  }}
  chain check_owner {{
    {_each(sender, owner_matches(wanted, "dport"), "return")}
    ct original ip saddr {net} drop
    ct original ip saddr != {wanted.range} drop
  }}
"""
