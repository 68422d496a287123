"""Manage the host's kernel network settings, firewall and connection tracking.

These functions block, so call them in a thread.
"""

import contextlib
import json
import re
import socket
import time
from pathlib import Path
from typing import NamedTuple

from cube.model.errors import Unavailable
from cube.model.network.addressing import Firewall
from cube.network.adapters.linux.names import ACCEPTED, Names
from cube.network.adapters.linux.tools import attempt, find
from cube.network.core.values import Endpoint, NodeNetwork

IPV4 = Path("/proc/sys/net/ipv4")
# How long the kernel remembers a silent connection that one side has closed. After the default of
# 60 s, a slow answer is no longer translated and gets lost. Kubernetes also sets an hour.
HALF_CLOSED = IPV4.parent / "netfilter/nf_conntrack_tcp_timeout_close_wait"
HALF_CLOSED_S = 3_600
TUNNEL_BYTES = 80  # WireGuard's overhead per packet, even over IPv6; VXLAN's is smaller
MTU_DEFAULT = 1500
MTU_MAX = 9000  # the loopback interface reports an MTU of 65536, which is too large for a tunnel
# the original addresses and ports, and the reply's source address, in a conntrack line
_FLOW = re.compile(r" src=(\S+) dst=(\S+) sport=(\d+) dport=(\d+) .*?src=(\S+) ")
# Docker's bridge names consist of `br-` followed by 12 hexadecimal digits, unlike names such as
# `br-lan` or `br-ex`.
_LAN_BRIDGE = re.compile(r"br-(?![0-9a-f]{12})[\w.-]+", re.ASCII)
# maximum number of endpoints to flush connections for in one call; each endpoint takes 5 ms
CONNECTIONS_MAX = 256
# conntrack filters for flows that never close on their own
_UDP = ("-p", "udp")
_HANDSHAKES = ("-p", "tcp", "--state", "SYN_SENT")
# How long a handshake may stay unanswered. A client repeats its SYN after one second (RFC 6298).
HANDSHAKE_WAIT_S = 0.5


def set_up(names: Names) -> None:
    """Enable forwarding and set the interface sysctls that the rules rely on."""
    gate = names.gateway
    tunnel = names.tunnel
    inbound = names.inbound
    _write("ip_forward", 1)
    # In a container, the setting may be read-only.
    with contextlib.suppress(OSError):
        if int(HALF_CLOSED.read_text()) < HALF_CLOSED_S:
            HALF_CLOSED.write_text(str(HALF_CLOSED_S))
    # make the host answer ARP requests that tasks send to each other
    _write(f"conf/{gate}/proxy_arp_pvlan", 1)
    _write(f"neigh/{gate}/proxy_delay", 0)  # by default, each answer waits for up to 0.8 s
    _write(f"conf/{gate}/send_redirects", 0)
    for name in (gate, tunnel, inbound):
        _write(f"conf/{name}/route_localnet", 1)  # make published ports reachable on 127.0.0.1 too
    for name in (tunnel, inbound):
        # The kernel uses the larger of this value and the value for `all`, so loose filtering (2)
        # applies even if the host's default is strict.
        _write(f"conf/{name}/rp_filter", 2)
    for name in (gate, names.parent, tunnel, inbound):
        # Autoconfigured IPv6 addresses would bypass all IPv4 rules.
        with contextlib.suppress(OSError):
            (IPV4.parent / f"ipv6/conf/{name}/disable_ipv6").write_text("1")


def _write(key: str, value: int) -> None:
    path = IPV4 / key
    try:
        if path.read_text().strip() != str(value):
            path.write_text(str(value))
    except FileNotFoundError:
        return  # the interface does not exist; a node without peers has no tunnel
    except OSError as error:
        raise Unavailable(f"cannot write {path}: {error.strerror}") from error


def accept(names: Names) -> None:
    """Make the host's iptables accept packets marked by Cube's rules, whatever the default policy.

    Do nothing on a host without iptables, because such a host has no Docker or ufw rules.
    """
    for program, chain in _chains():
        listed = attempt(program, "-w", "5", "-S", chain).stdout
        position, is_misplaced = accept_position(listed, names.gateway)
        if is_misplaced:
            attempt(program, "-w", "5", "-D", chain, *_accept_rule(names))
        if position:
            result = attempt(program, "-w", "5", "-I", chain, str(position), *_accept_rule(names))
            if result.returncode and program == "iptables":
                raise Unavailable(f"iptables rejected a rule: {result.stderr.strip()[:200]}")


def accept_position(listed: str, comment: str) -> tuple[int, bool]:
    """Return where to insert Cube's rule, and whether to delete the existing rule first.

    A position of 0 means that no insertion is needed. `listed` is the output of `iptables -S
    CHAIN`. The rule belongs right after the jump to DOCKER-USER, the chain in which administrators
    restrict published ports. If Docker starts later, it inserts that jump at the top.
    """
    rules = [line.replace('"', "") for line in listed.splitlines() if line.startswith("-A ")]
    own_positions = [n for n, rule in enumerate(rules, 1) if f" --comment {comment} " in rule]
    jump = max((n for n, rule in enumerate(rules, 1) if rule.endswith(" DOCKER-USER")), default=0)
    if not own_positions:
        return jump + 1, False
    return (jump, True) if own_positions[0] < jump else (0, False)


def suspected_firewall() -> Firewall:
    """Return the host firewall that may be dropping packets even though Cube's rules accept them."""
    listed = json.loads(attempt("nft", "-json", "list", "chains").stdout or "{}")
    chains = [item["chain"] for item in listed.get("nftables", ()) if "chain" in item]
    if any(chain["table"] == "firewalld" for chain in chains):
        return Firewall.FIREWALLD
    for chain in chains:
        is_iptables = chain["name"] in ("INPUT", "FORWARD")
        is_on_path = chain.get("hook") in ("input", "forward") and chain["family"] != "ip6"
        if is_on_path and chain.get("policy") == "drop" and not is_iptables:
            return Firewall.NFTABLES
    user_rules = (
        attempt("iptables", "-w", "5", "-S", "DOCKER-USER").stdout if find("iptables") else ""
    )
    return Firewall.DOCKER_USER if re.search("-j (DROP|REJECT)", user_rules) else Firewall.NONE


def restricts_published_ports() -> bool:
    """Return True if the administrator has rules in DOCKER-USER, which relayed clients never pass."""
    if find("iptables") is None:
        return False
    listed = attempt("iptables", "-w", "5", "-S", "DOCKER-USER").stdout.splitlines()
    rules = [line for line in listed if line.startswith("-A ")]
    return any(not rule.endswith(("-j RETURN", "-j ACCEPT")) for rule in rules)


def remove_accept_rules(names: Names) -> None:
    for program, chain in _chains():
        while attempt(program, "-w", "5", "-D", chain, *_accept_rule(names)).returncode == 0:
            pass


def _chains() -> list[tuple[str, str]]:
    """Return the (program, chain) pairs that need Cube's accept rule.

    For IPv6, only the INPUT chain needs the rule, because hosts may use IPv6 but tasks do not.
    """
    candidates = (("iptables", "INPUT"), ("iptables", "FORWARD"), ("ip6tables", "INPUT"))
    return [(program, chain) for program, chain in candidates if find(program)]


def _accept_rule(names: Names) -> tuple[str, ...]:
    mark = ("-m", "mark", "--mark", f"{ACCEPTED:#x}")
    return (*mark, "-m", "comment", "--comment", names.gateway, "-j", "ACCEPT")


class Flow(NamedTuple):
    """A tracked connection. NAT makes `reply_source` differ from `destination`."""

    source: str
    destination: str
    source_port: int
    destination_port: int
    reply_source: str


def list_flows(*flow_filter: str) -> set[Flow]:
    """Return the flows that match conntrack's options, or none if conntrack is not installed."""
    if find("conntrack") is None:
        return set()
    found = _FLOW.findall(attempt("conntrack", "-L", *flow_filter).stdout)
    return {
        Flow(source, destination, int(source_port), int(destination_port), reply_source)
        for source, destination, source_port, destination_port, reply_source in found
    }


def flush_connections(removed: set[Endpoint]) -> None:
    """Delete the conntrack entries of removed endpoints, so that clients switch to other endpoints.

    This covers UDP flows, which never close, and TCP connections that have not received a first
    reply, for example because the node is dead. Established TCP connections last until the task
    closes them. The conntrack table, which may be large, is scanned once in full and again for each
    endpoint that still has clients.
    """
    _delete_flows(_UDP, removed, _flows_to(_UDP, removed))
    if pending := _flows_to(_HANDSHAKES, removed):
        # `conntrack -D` lists the entries before it deletes them. If a handshake completed in
        # between, the server's packets would no longer be translated, and a client that waits for
        # the server to speak first would hang. So leave endpoints alone that still answer.
        time.sleep(HANDSHAKE_WAIT_S)
        _delete_flows(_HANDSHAKES, removed, pending & _flows_to(_HANDSHAKES, removed))


def _flows_to(flow_filter: tuple[str, ...], targets: set[Endpoint]) -> set[Flow]:
    addresses = {endpoint.address for endpoint in targets}
    return {
        flow for flow in list_flows(*flow_filter, "--dst-nat") if flow.reply_source in addresses
    }


def _delete_flows(flow_filter: tuple[str, ...], targets: set[Endpoint], flows: set[Flow]) -> None:
    """Delete all matching flows of the endpoints that occur in `flows`."""
    addresses = {flow.reply_source for flow in flows}
    affected = sorted(endpoint for endpoint in targets if endpoint.address in addresses)
    for endpoint in affected[:CONNECTIONS_MAX]:
        port = ("--reply-port-src", f"{endpoint.port}") if endpoint.port else ()
        attempt("conntrack", "-D", *flow_filter, "--reply-src", endpoint.address, *port)


def endpoints(network: NodeNetwork) -> set[Endpoint]:
    """Return all endpoints that the network routes clients to."""
    found: set[Endpoint] = set()
    for service in network.services:
        found.update(service.endpoints)
        for port in service.by_port:
            found.update(port.endpoints)
    for published in (*network.published, *network.published_at_loopback):
        found.update(published.endpoints)
    found.update(
        Endpoint(entry.endpoint.address) for entry in network.port_ranges if entry.endpoint
    )
    return found | {mapping.endpoint for mapping in (*network.host_ports, *network.loopback_ports)}


def ip_of(address: str) -> str:
    """Resolve a host name or address to an IP address, or return "" on failure."""
    try:
        return (
            str(socket.getaddrinfo(address, None, type=socket.SOCK_DGRAM)[0][4][0])
            if address
            else ""
        )
    except OSError:
        return ""


def is_local(address: str) -> bool:
    """Return True if the IPv4 address is assigned to this host. A public NAT address is not."""
    if not address or ":" in address:
        return False
    with socket.socket(socket.AF_INET, socket.SOCK_DGRAM) as sock:
        try:
            sock.bind((address, 0))
        except OSError:
            return False
    return True


def mtu(links: str, address: str) -> int:
    """Return the MTU for task interfaces, which is the host link's MTU minus tunnel overhead.

    `links` is the output of `ip -json address show`.
    """
    mtus: dict[str, int] = {}
    for link in json.loads(links or "[]"):
        for info in link.get("addr_info", ()):
            mtus[info.get("local", "")] = link.get("mtu", MTU_DEFAULT)
    return min(mtus.get(address, MTU_DEFAULT), MTU_MAX) - TUNNEL_BYTES


def lan_bridges() -> list[str]:
    """Return the interfaces whose names start with `br-` but do not follow Docker's pattern."""
    try:
        interfaces = socket.if_nameindex()
    except OSError as error:
        raise Unavailable(f"cannot list the network interfaces: {error}") from error
    return sorted(name for _, name in interfaces if _LAN_BRIDGE.fullmatch(name))
