"""The rest of the host's network that has a say: its settings, its own firewall, what it remembers of
connections. Blocking; for a thread."""

from __future__ import annotations

import contextlib
import json
import re
import socket
from pathlib import Path

from cube.model.errors import Unavailable
from cube.model.network.addressing import Firewall
from cube.network.adapters.linux.names import ACCEPTED, Names
from cube.network.adapters.linux.tools import attempt, find
from cube.network.core.values import Endpoint, NodeNetwork

IPV4 = Path("/proc/sys/net/ipv4")
TUNNEL_BYTES = 80  # what WireGuard takes of a packet, over IPv6 too; VXLAN takes less
MTU_DEFAULT = 1500
MTU_MAX = 9000  # loopback says 65536, and no tunnel likes that
_REPLY_SOURCE = re.compile(r" src=\S+ dst=.* src=(\S+) ")  # of a line of conntrack's
CONNECTIONS_MAX = 256  # endpoints at once whose clients are led elsewhere: 5 ms each
_WITHOUT_END = (("-p", "udp"), ("-p", "tcp", "--state", "SYN_SENT"))  # for conntrack


def set_up(names: Names) -> None:
    """The host routes, and its interfaces do what the rules expect."""
    gate, tunnel, inbound = names.gateway, names.tunnel, names.inbound
    _write("ip_forward", 1)
    _write(f"conf/{gate}/proxy_arp_pvlan", 1)  # tasks ask for each other, and find the host
    _write(f"conf/{gate}/send_redirects", 0)
    for name in (gate, tunnel):
        _write(f"conf/{name}/route_localnet", 1)  # a public port answers on 127.0.0.1 as well
    for name in (tunnel, inbound):
        # The larger of `all` and this one counts, so that 2 (loose) holds on strict hosts too.
        _write(f"conf/{name}/rp_filter", 2)
    for name in (gate, names.parent, tunnel, inbound):
        # Addresses that come by themselves would be a way around all rules for IPv4.
        with contextlib.suppress(OSError):
            (IPV4.parent / f"ipv6/conf/{name}/disable_ipv6").write_text("1")


def _write(key: str, value: int) -> None:
    path = IPV4 / key
    try:
        if path.read_text().strip() != str(value):
            path.write_text(str(value))
    except FileNotFoundError:
        return  # no such interface: a node without others needs no tunnel
    except OSError as error:
        raise Unavailable(f"cannot write {path}: {error.strerror}") from error


def accept(names: Names) -> None:
    """The host's own firewall lets through what our rules have marked, whatever its policy is. A host
    without iptables has none of Docker's or ufw's."""
    for program, chain in _chains():
        listed = attempt(program, "-w", "5", "-S", chain).stdout
        position, is_misplaced = accept_position(listed, names.gateway)
        if is_misplaced:
            attempt(program, "-w", "5", "-D", chain, *_accepting(names))
        if position:
            done = attempt(program, "-w", "5", "-I", chain, str(position), *_accepting(names))
            if done.returncode and program == "iptables":
                raise Unavailable(f"iptables rejected a rule: {done.stderr.strip()[:200]}")


def accept_position(listed: str, comment: str) -> tuple[int, bool]:
    """Return where to insert our rule (0: nowhere), and whether to delete the present one first.

    `listed` is the output of `iptables -S CHAIN`. The rule belongs right after the jump to DOCKER-USER,
    where administrators restrict published ports. A Docker that starts later puts that jump first.
    """
    rules = [line.replace('"', "") for line in listed.splitlines() if line.startswith("-A ")]
    ours = [n for n, rule in enumerate(rules, 1) if f" --comment {comment} " in rule]
    jump = max((n for n, rule in enumerate(rules, 1) if rule.endswith(" DOCKER-USER")), default=0)
    if not ours:
        return jump + 1, False
    return (jump, True) if ours[0] < jump else (0, False)


def suspected_firewall() -> Firewall:
    """Return the firewall of this host that may drop packets which Cube's rules accept."""
    listed = json.loads(attempt("nft", "-json", "list", "chains").stdout or "{}")
    chains = [one["chain"] for one in listed.get("nftables", ()) if "chain" in one]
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


def accept_no_more(names: Names) -> None:
    for program, chain in _chains():
        while attempt(program, "-w", "5", "-D", chain, *_accepting(names)).returncode == 0:
            pass


def _chains() -> list[tuple[str, str]]:
    """Of IPv6 only what comes in: hosts may know each other by it, tasks do not have it."""
    every = (("iptables", "INPUT"), ("iptables", "FORWARD"), ("ip6tables", "INPUT"))
    return [(program, chain) for program, chain in every if find(program)]


def _accepting(names: Names) -> tuple[str, ...]:
    mark = ("-m", "mark", "--mark", f"{ACCEPTED:#x}")
    return (*mark, "-m", "comment", "--comment", names.gateway, "-j", "ACCEPT")


def forget(left: set[Endpoint]) -> None:
    """Clients find another endpoint when theirs has left: those over UDP, which has no end, and those who
    still wait for a first answer, as of a node that has died. TCP connections that are made live on until
    their task ends them. One look at all that the kernel remembers, which may be much, and another for each
    endpoint that somebody still sends to."""
    if find("conntrack") is None:
        return
    for which in _WITHOUT_END:
        told = attempt("conntrack", "-L", *which, "--dst-nat").stdout
        known = set(_REPLY_SOURCE.findall(told))
        for endpoint in sorted(one for one in left if one.address in known)[:CONNECTIONS_MAX]:
            port = ("--reply-port-src", f"{endpoint.port}") if endpoint.port else ()
            attempt("conntrack", "-D", *which, "--reply-src", endpoint.address, *port)


def endpoints(network: NodeNetwork) -> set[Endpoint]:
    """Where clients are sent."""
    found: set[Endpoint] = set()
    for service in network.services:
        found.update(service.endpoints)
        for port in service.by_port:
            found.update(port.endpoints)
    for published in network.published:
        found.update(published.endpoints)
    return found | {one.endpoint for one in (*network.host_ports, *network.loopback_ports)}


def ip_of(address: str) -> str:
    """The same, if it is no name. Empty: nobody knows it now."""
    try:
        return (
            str(socket.getaddrinfo(address, None, type=socket.SOCK_DGRAM)[0][4][0])
            if address
            else ""
        )
    except OSError:
        return ""


def is_local(address: str) -> bool:
    """This host has the IPv4 address: one behind NAT does not have its own."""
    if not address or ":" in address:
        return False
    with socket.socket(socket.AF_INET, socket.SOCK_DGRAM) as one:
        try:
            one.bind((address, 0))
        except OSError:
            return False
    return True


def mtu(links: str, address: str) -> int:
    """Of tasks' interfaces, from `ip -json address show`: what the way to other nodes leaves."""
    known: dict[str, int] = {}
    for link in json.loads(links or "[]"):
        for one in link.get("addr_info", ()):
            known[one.get("local", "")] = link.get("mtu", MTU_DEFAULT)
    return min(known.get(address, MTU_DEFAULT), MTU_MAX) - TUNNEL_BYTES
