"""Tests that an attacker cannot make its packets come from a trusted address and port."""

import contextlib
import socket
import struct
from collections.abc import Iterator
from pathlib import Path

import pytest

from cube.model.job import Protocol
from cube.model.network.addressing import Transport, service_address
from cube.network.adapters.linux.links import INBOUND_PORT
from cube.network.core.values import Endpoint
from tests.network.conftest import skip_reason
from tests.network.lab import RANGE, REPLY_TIMEOUT_S, TUNNEL_PORT, Lab
from tests.support.network import attackers
from tests.support.network.attackers import (
    DB1,
    DB2,
    GATE1,
    GATE2,
    PROCESS_PORT,
    WEB,
    nothing_arrives,
    open_socket,
)

pytestmark = pytest.mark.root

lab = attackers.lab

EPHEMERAL_PORTS = range(32768, 61000)  # the default of ip_local_port_range; see ip(7)
TCP = (socket.AF_INET, socket.SOCK_STREAM)
HOST1_IPV6, HOST2_IPV6 = "fd00:99::1", "fd00:99::2"


@contextlib.contextmanager
def bound(lab: Lab, where: int | str, address: str, port: int) -> Iterator[socket.socket]:
    family = socket.AF_INET6 if ":" in address else socket.AF_INET
    with open_socket(lab, where, family, socket.SOCK_DGRAM) as udp:
        udp.settimeout(REPLY_TIMEOUT_S)
        udp.bind((address, port))
        yield udp


def send_from(udp: socket.socket, source: str, target: tuple[str, int], data: bytes = b"?") -> None:
    """Send a datagram from the local address `source`, as any unprivileged user can."""
    packet_info = struct.pack("I4s4x", 0, socket.inet_aton(source))
    with contextlib.suppress(PermissionError):  # the kernel reports a dropped packet
        udp.sendmsg([data], [(socket.SOL_IP, socket.IP_PKTINFO, packet_info)], 0, target)


@contextlib.contextmanager
def publishing(lab: Lab, port: int, endpoint: Endpoint) -> Iterator[None]:
    lab.cluster.published[Protocol.UDP, port] = (endpoint,)
    lab.apply()
    try:
        yield
    finally:
        del lab.cluster.published[Protocol.UDP, port]
        lab.apply()


@pytest.mark.parametrize(("task", "address"), [("1t2", WEB), ("2t2", DB2)])
def test_port_collisions_give_a_host_account_only_ephemeral_ports_of_the_gateway(
    lab: Lab, task: str, address: str
) -> None:
    """If NAT assigned the gateway's VXLAN port to a local user's traffic, that user would receive
    tunnel packets as replies.
    """
    with bound(lab, task, "", 7100) as server, bound(lab, 1, "", 40_100) as attacker:
        for last in range(2, 102):
            send_from(attacker, f"127.0.0.{last}", (address, 7100))
            source, port = server.recvfrom(1)[1]
            assert source == GATE1
            assert port in EPHEMERAL_PORTS


@pytest.mark.parametrize("route", ["from the gateway", "to itself", "back to its host"])
def test_flow_from_a_gateway_does_not_keep_a_servers_port(lab: Lab, route: str) -> None:
    routes: dict[str, tuple[int | str, str, str, tuple[str, int]]] = {
        "from the gateway": (1, GATE1, "1t2", (WEB, 7101)),
        "to itself": ("1t3", "", "1t3", (service_address(RANGE, 1), 7101)),
        "back to its host": (2, "", "2t2", (lab.address(1), 8083)),
    }
    sender, address, receiver, target = routes[route]
    with (
        publishing(lab, 8083, Endpoint(DB2, 7101)),
        bound(lab, receiver, "", 7101) as server,
        bound(lab, sender, address, PROCESS_PORT) as client,
    ):
        client.sendto(b"?", target)
        source, port = server.recvfrom(1)[1]
        assert source == GATE1
        assert port in EPHEMERAL_PORTS
        server.sendto(b"reply", (source, port))
        assert client.recvfrom(100) == (b"reply", target)


@pytest.mark.parametrize(("task", "address", "port"), [("1t3", DB1, 8084), ("2t2", DB2, 8085)])
def test_engines_nat_does_not_give_a_container_a_reserved_port_of_the_gateway(
    lab: Lab, task: str, address: str, port: int
) -> None:
    with publishing(lab, port, Endpoint(address, 7102)), bound(lab, task, "", 7102) as server:
        for source_port in (53, PROCESS_PORT, INBOUND_PORT, 5060):
            with bound(lab, "bridge", "", source_port) as container:
                container.sendto(b"?", (lab.address(1), port))
        assert server.recvfrom(1)[1] == (GATE1, 5060)


@contextlib.contextmanager
def without_resets(lab: Lab, task: str) -> Iterator[None]:
    """Drop the task's outgoing TCP resets, so that a rejected SYN appears to have been lost."""
    rule = ("OUTPUT", "-p", "tcp", "--tcp-flags", "RST", "RST", "-j", "DROP")
    lab.run(task, "iptables", "-A", *rule)
    try:
        yield
    finally:
        lab.run(task, "iptables", "-D", *rule)


@pytest.mark.parametrize(
    ("source", "task", "address", "client_port"),
    [
        ("127.0.0.2", "1t2", WEB, 20_200),
        ("127.0.0.2", "2t2", DB2, 20_201),
        (GATE1, "1t2", WEB, 20_202),
    ],
)
def test_host_account_cannot_impersonate_a_process_task_by_a_simultaneous_open(
    lab: Lab, source: str, task: str, address: str, client_port: int
) -> None:
    with (
        lab.listening(1, "process", lab.address(1), PROCESS_PORT),
        without_resets(lab, task),
        open_socket(lab, 1, *TCP) as impostor,
        open_socket(lab, task, *TCP) as client,
    ):
        impostor.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
        impostor.bind((source, PROCESS_PORT))
        impostor.setblocking(False)
        impostor.connect_ex((address, client_port))
        assert lab.ask_udp(1, address).endswith(GATE1)  # this probe follows the SYN
        client.settimeout(REPLY_TIMEOUT_S)
        client.bind(("", client_port))
        client.connect((GATE1, PROCESS_PORT))
        with contextlib.suppress(OSError):
            impostor.send(b"impostor")
        assert client.recv(100) == f"process saw {address}".encode()


def test_flow_opened_before_a_process_task_starts_does_not_receive_its_clients(lab: Lab) -> None:
    before = lab.cluster.processes[1]
    with bound(lab, 1, "127.0.0.2", 40_101) as thief, bound(lab, "1t2", "", 7103) as client:
        thief.sendto(b"?", (WEB, 7103))
        assert client.recvfrom(1)[1] == (GATE1, 40_101)
        lab.cluster.processes[1] = (*before, (Protocol.UDP, 40_101))
        try:
            lab.apply(1)
            client.sendto(b"secret", (GATE1, 40_101))
            assert lab.ask_udp("1t2", DB1).endswith(WEB)
            thief.setblocking(False)
            with pytest.raises(BlockingIOError):
                thief.recv(100)
        finally:
            lab.cluster.processes[1] = before
            lab.apply(1)


@pytest.mark.parametrize("is_wildcard", [False, True])
def test_host_account_can_pose_as_a_udp_process_task_that_shares_its_port(
    lab: Lab, is_wildcard: bool
) -> None:
    """Both listeners set SO_REUSEADDR. Cube trusts accounts on the host."""
    with (
        lab.listening(1, "process", "" if is_wildcard else lab.address(1), PROCESS_PORT),
        open_socket(lab, 1) as impostor,
        open_socket(lab, "1t2") as client,
    ):
        impostor.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
        impostor.bind((GATE1, PROCESS_PORT))
        impostor.settimeout(REPLY_TIMEOUT_S)
        client.sendto(b"secret", (GATE1, PROCESS_PORT))
        assert impostor.recv(100) == b"secret"


def test_container_on_docker_bridge_cannot_send_from_the_tunnels_port(lab: Lab) -> None:
    """Otherwise conntrack would treat the other node's tunnel packets as replies to the container,
    and they would never reach the tunnel.
    """
    with (
        lab.listening(2, "node", "", 7104),
        nothing_arrives(lab),
        bound(lab, "bridge", "", TUNNEL_PORT) as container,
    ):
        container.sendto(b"?", (lab.address(2), 7104))


def add_ipv6_nat(lab: Lab) -> None:
    """Give both hosts and the bridge IPv6 addresses, as Docker does for a network with `--ipv6`."""
    for where, line in (
        (1, f"ip address replace {HOST1_IPV6}/64 dev eth0 nodad"),
        (2, f"ip address replace {HOST2_IPV6}/64 dev eth0 nodad"),
        (1, "ip6tables -P INPUT ACCEPT"),
        (2, "ip6tables -P INPUT ACCEPT"),
        (1, "sysctl -qw net.ipv6.conf.all.forwarding=1"),
        (1, "ip address replace fd17::1/64 dev docker0 nodad"),
        (1, "ip6tables -t nat -F POSTROUTING"),
        (1, "ip6tables -t nat -A POSTROUTING -s fd17::/64 ! -o docker0 -j MASQUERADE"),
        ("bridge", "ip address replace fd17::2/64 dev eth0 nodad"),
        ("bridge", "ip -6 route replace default via fd17::1"),
    ):
        lab.run(where, *line.split())


@pytest.mark.parametrize("port", [TUNNEL_PORT, PROCESS_PORT])
def test_container_on_docker_bridge_cannot_send_from_a_claimed_port_over_ipv6(
    lab: Lab, port: int
) -> None:
    add_ipv6_nat(lab)
    with (
        bound(lab, 2, "::", 7105) as server,
        bound(lab, "bridge", "::", port) as attacker,
        bound(lab, "bridge", "::", 5060) as client,
    ):
        attacker.sendto(b"?", (HOST2_IPV6, 7105))
        client.sendto(b"?", (HOST2_IPV6, 7105))
        assert server.recvfrom(1)[1][:2] == (HOST1_IPV6, 5060)
        server.sendto(b"reply", (HOST1_IPV6, 5060))
        assert client.recv(100) == b"reply"


def test_ipv6_flow_opened_before_a_port_is_claimed_does_not_receive_its_clients(lab: Lab) -> None:
    add_ipv6_nat(lab)
    with (
        bound(lab, 2, "::", 7106) as client,
        bound(lab, "bridge", "::", 8086) as thief,
        bound(lab, "bridge", "::", 5061) as bystander,
    ):
        for container in (thief, bystander):
            container.sendto(b"?", (HOST2_IPV6, 7106))
            client.recv(1)
        with publishing(lab, 8086, Endpoint(DB1, 7106)):
            client.sendto(b"secret", (HOST1_IPV6, 8086))
            client.sendto(b"reply", (HOST1_IPV6, 5061))
            assert bystander.recv(100) == b"reply"
            thief.setblocking(False)
            with pytest.raises(BlockingIOError):
                thief.recv(100)


def test_host_keeps_a_claimed_source_port_over_ipv6(lab: Lab) -> None:
    add_ipv6_nat(lab)
    with bound(lab, 1, "::", PROCESS_PORT) as process, bound(lab, 2, "::", 7107) as peer:
        process.sendto(b"?", (HOST2_IPV6, 7107))
        assert peer.recvfrom(1)[1][:2] == (HOST1_IPV6, PROCESS_PORT)
        peer.sendto(b"reply", (HOST1_IPV6, PROCESS_PORT))
        assert process.recv(100) == b"reply"


def test_plain_tunnel_and_inner_vxlan_do_not_listen_on_ipv6(lab: Lab) -> None:
    """The rules that check the senders of VXLAN packets match only IPv4."""
    listed = lab.run(1, "ss", "-6Hlun").splitlines()
    ports = {int(line.split()[3].rpartition(":")[2]) for line in listed}
    is_plain = lab.cluster.transport is Transport.PLAIN
    assert ports & {TUNNEL_PORT, INBOUND_PORT} == (set() if is_plain else {TUNNEL_PORT})


@pytest.mark.parametrize(("task", "gate"), [("1t2", GATE1), ("2t2", GATE2)])
def test_program_on_the_host_cannot_forge_the_resolvers_answers(
    lab: Lab, task: str, gate: str
) -> None:
    """Node 2 has no resolver, so it forwards its tasks' queries to node 1."""
    with (
        bound(lab, 1, GATE1, 53) as resolver,
        bound(lab, 1, "127.0.0.2", 53) as impostor,
        bound(lab, task, "", 0) as client,
    ):
        resolver.setsockopt(socket.SOL_IP, socket.IP_TRANSPARENT, 1)
        client.sendto(b"?", (gate, 53))
        asker = resolver.recvfrom(1)[1]
        send_from(impostor, GATE1, asker, b"forged")
        resolver.sendto(b"genuine", asker)
        assert client.recvfrom(100) == (b"genuine", (gate, 53))


def test_resolver_keeps_its_port_when_it_answers_for_another_node_on_its_host(
    tmp_path: Path,
) -> None:
    if reason := skip_reason():
        pytest.skip(reason)
    with contextlib.closing(Lab(tmp_path, {1: 1, 2: 1})) as shared:
        shared.apply()
        shared.task(1, 2, "shop")
        shared.apply()
        with shared.resolving(1, "resolver", GATE2):
            assert shared.ask_udp("1t2", GATE1, 53) == f"resolver saw {WEB}"
