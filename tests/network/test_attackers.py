"""Tests that attack the task network from the LAN, containers, tasks and local accounts."""

import contextlib
import select
import socket
import struct
from collections.abc import Iterator

import msgspec
import pytest

from cube.model.job import Protocol
from cube.model.network.addressing import Transport, gateway, service_address, task_address
from cube.network.adapters.linux.links import INBOUND_PORT, UNRESOLVED
from cube.network.adapters.linux.names import ACCEPTED, mac
from cube.network.core.values import Endpoint, HostPort, PublishedPort
from tests.network.lab import PORT, RANGE, REPLY_TIMEOUT_S, SILENCE_S, TUNNEL_PORT, Lab, until
from tests.support.network.attackers import (
    BLOG,
    CLIENT,
    DB1,
    DB2,
    GATE1,
    GATE2,
    PROCESS_PORT,
    WEB,
    lab,
    nothing_arrives,
    open_socket,
)

__all__ = ["lab"]  # fixtures

pytestmark = pytest.mark.root

TASK_TARGETS = (DB1, DB2, service_address(RANGE, 1), service_address(RANGE, 2))
RAW = (socket.AF_INET, socket.SOCK_RAW, socket.IPPROTO_RAW)


def datagram(source: str, target: str, port: int = PORT, data: bytes = b"?") -> bytes:
    """Return an IPv4 packet with a UDP datagram (RFC 791, RFC 768)."""
    addresses = socket.inet_aton(source) + socket.inet_aton(target)
    header = struct.pack("!BBHHHBBH", 0x45, 0, 28 + len(data), 0, 0, 64, 17, 0) + addresses
    checksum = 0xFFFF - sum(struct.unpack("!10H", header)) % 0xFFFF
    udp = struct.pack("!HHHH", 4444, port, 8 + len(data), 0) + data
    return header[:10] + struct.pack("!H", checksum) + addresses + udp


def frame(source_mac: str, target_mac: str, payload: bytes, kind: int = 0x0800) -> bytes:
    addresses = bytes.fromhex((target_mac + source_mac).replace(":", ""))
    return addresses + struct.pack("!H", kind) + payload


def vxlan(sender: int, receiver: int, packet: bytes) -> bytes:
    """Return a VXLAN frame (RFC 7348) for the given source and destination node numbers."""
    return struct.pack("!II", 0x08 << 24, receiver << 8) + frame(mac(sender), mac(receiver), packet)


def fragments(packet: bytes) -> tuple[bytes, bytes]:
    """Split a packet into two fragments near its end.

    The raw socket that sends the fragments fills in their lengths and checksums.
    """
    blocks = (len(packet) - 21) // 8
    first, last = (packet[:4] + struct.pack("!HH", 77, at) for at in (0x2000, blocks))
    cut = 20 + blocks * 8
    return first + packet[8:cut], last + packet[8:20] + packet[cut:]


def mac_of(lab: Lab, where: int | str, interface: str = "eth0") -> str:
    return lab.run(where, "ip", "-brief", "link", "show", interface).split()[2]


@pytest.mark.parametrize("source", ["clients", "bridge"])
@pytest.mark.promise("P1")
def test_external_client_cannot_reach_any_address_in_the_task_network(
    lab: Lab, source: str
) -> None:
    targets = [(address, PORT) for address in TASK_TARGETS]
    targets += [(gate, port) for gate in (GATE1, GATE2) for port in (53, PROCESS_PORT)]
    with contextlib.ExitStack() as stack:
        for host, gate in ((1, GATE1), (2, GATE2)):
            stack.enter_context(lab.resolving(host, "resolver", gate))
            stack.enter_context(lab.listening(host, "process", "", PROCESS_PORT))
        udp = stack.enter_context(open_socket(lab, source))
        streams = []
        with nothing_arrives(lab):
            for target in targets:
                udp.sendto(b"?", target)
                stream = open_socket(lab, source, socket.AF_INET, socket.SOCK_STREAM)
                streams.append(stack.enter_context(stream))
                stream.setblocking(False)
                stream.connect_ex(target)
        for stream in streams:
            with pytest.raises(OSError, match="not connected"):
                stream.getpeername()
    assert lab.ask_udp(source, lab.address(1), 8080).startswith("2t2 ")


@pytest.mark.promise("P2")
def test_task_reaches_other_tasks_only_if_they_share_a_network(lab: Lab) -> None:
    with nothing_arrives(lab), open_socket(lab, "1t4") as udp:
        for address in TASK_TARGETS:
            udp.sendto(b"?", (address, PORT))
    for address in TASK_TARGETS:
        assert set(lab.ask("1t4", address)) == {"ConnectionRefusedError"}
        assert lab.ask_udp("1t2", address).endswith(WEB)


def test_host_can_reach_every_task(lab: Lab) -> None:
    """Cube trusts accounts on the host."""
    for address in (*TASK_TARGETS, BLOG):
        assert lab.ask_udp(1, address).endswith(GATE1)


def test_packet_socket_on_the_host_can_read_and_forge_the_traffic_of_tasks(lab: Lab) -> None:
    """A packet socket needs only NET_RAW, which `cap_add` can give a host-network container.

    Cube trusts jobs that have such a permission.
    """
    every_protocol = socket.htons(0x0003)
    with open_socket(lab, 1, socket.AF_PACKET, socket.SOCK_RAW, every_protocol) as raw:
        raw.settimeout(REPLY_TIMEOUT_S)
        assert lab.ask_udp("1t2", DB1).endswith(WEB)
        while f"1t3 saw {WEB}".encode() not in raw.recv(2000):
            pass
        before = len(lab.talk.received)
        forged = frame(mac(1), mac_of(lab, "1t3"), datagram(WEB, DB1))
        raw.sendto(forged, (lab.names(1).gateway, 0))
        until(lambda: WEB in lab.talk.received[before:])


@contextlib.contextmanager
def bridge_named(lab: Lab, name: str) -> Iterator[None]:
    """Rename the simulated bridge on host 1 for the duration of the `with` block."""

    def rename(old: str, new: str) -> None:
        lab.run(1, "ip", "link", "set", old, "down")
        lab.run(1, "ip", "link", "set", old, "name", new, "up")

    rename("docker0", name)
    try:
        yield
    finally:
        rename(name, "docker0")


@pytest.mark.parametrize("name", ["docker0", "br-0123456789ab", "cbr-01234567", "podman1"])
def test_task_can_reach_only_the_published_ports_of_containers_on_a_docker_bridge(
    lab: Lab, name: str
) -> None:
    """The bridge is renamed after Cube has written its firewall rules, to simulate a Docker network
    that is created later.
    """
    publish = f"PREROUTING -p udp --dport 8090 -j DNAT --to 172.17.0.2:{PORT}".split()
    lab.run(1, "iptables", "-t", "nat", "-A", *publish)
    try:
        with bridge_named(lab, name), lab.listening("bridge", "container", "", PORT):
            with nothing_arrives(lab), open_socket(lab, "1t4") as udp:
                udp.sendto(b"?", ("172.17.0.2", PORT))
            assert lab.ask_udp("1t4", lab.address(1), 8090).startswith("container ")
            assert lab.ask_udp("bridge", lab.address(1), 8080).startswith("2t2 ")
    finally:
        lab.run(1, "iptables", "-t", "nat", "-D", *publish)


def test_task_can_reach_a_lan_behind_a_bridge_that_docker_does_not_own(lab: Lab) -> None:
    with bridge_named(lab, "br-lan"), lab.listening("bridge", "machine", "", PORT):
        lab.apply(1)
        assert lab.ask_udp("1t4", "172.17.0.2").startswith("machine ")


def test_external_client_cannot_spoof_task_address_on_published_port(lab: Lab) -> None:
    with nothing_arrives(lab), open_socket(lab, "clients") as udp:
        udp.setsockopt(socket.SOL_IP, socket.IP_TRANSPARENT, 1)
        udp.bind((WEB, 0))
        for host in (1, 2):
            udp.sendto(b"?", (lab.address(host), 8080))


@pytest.mark.parametrize("source", ["1t4", "bridge", 1])
@pytest.mark.promise("P1")
def test_forged_tunnel_packets_are_dropped(lab: Lab, source: int | str) -> None:
    forged = vxlan(1, 2, datagram(WEB, DB2))
    with nothing_arrives(lab), open_socket(lab, source) as udp:
        for target in ((GATE2, INBOUND_PORT), (lab.address(2), TUNNEL_PORT)):
            # a local sender gets an error when the packet is dropped
            with contextlib.suppress(PermissionError):
                udp.sendto(forged, target)


def test_container_on_docker_bridge_cannot_impersonate_another_node(lab: Lab) -> None:
    """The packet is addressed to the container's own host, so NAT does not rewrite the forged source."""
    forged = vxlan(2, 1, datagram(GATE2, DB1))
    # Use the rp_filter value that systemd sets by default.
    lab.run(1, "sysctl", "-qw", "net.ipv4.conf.docker0.rp_filter=2")
    with nothing_arrives(lab), open_socket(lab, "bridge", *RAW) as raw:
        for target in (lab.address(1), "172.17.0.1"):
            raw.sendto(datagram(lab.address(2), target, TUNNEL_PORT, forged), (target, 0))


def test_tunnel_packet_with_all_zero_source_address_is_dropped_while_a_peer_is_unresolved(
    lab: Lab,
) -> None:
    """An unresolved peer has the placeholder address 0.0.0.0. The kernel accepts that source in
    broadcasts because DHCP needs it.
    """
    forged = datagram(UNRESOLVED, "255.255.255.255", TUNNEL_PORT, vxlan(2, 1, datagram(DB2, DB1)))
    lab.cluster.hosts[3] = UNRESOLVED
    try:
        lab.apply(1)
        kind = (socket.AF_PACKET, socket.SOCK_RAW)
        with nothing_arrives(lab), open_socket(lab, "bridge", *kind) as raw:
            raw.bind(("eth0", 0))
            raw.send(frame(mac_of(lab, "bridge"), "ff:ff:ff:ff:ff:ff", forged))
    finally:
        del lab.cluster.hosts[3]
        lab.apply(1)


@pytest.mark.parametrize(
    ("source", "port"),
    [("clients", INBOUND_PORT), ("1t4", INBOUND_PORT), ("bridge", TUNNEL_PORT)],
)
def test_forged_fragment_is_not_reassembled_with_a_genuine_fragment_from_a_node(
    lab: Lab, source: str, port: int
) -> None:
    """A reassembled packet appears to come from the interface on which its last fragment arrived."""
    ends = (GATE2, GATE1) if port == INBOUND_PORT else (lab.address(2), lab.address(1))
    forged = vxlan(2, 1, datagram(DB2, DB1)) + bytes(16)
    harmless = datagram(*ends, 9, bytes(len(forged)))
    with nothing_arrives(lab), open_socket(lab, source, *RAW) as raw:
        raw.sendto(fragments(datagram(*ends, port, forged))[0], (ends[1], 0))
        # Attempt a connection, which will be refused, to give the fragment time to arrive.
        lab.ask(source, lab.address(1), 9)
        with open_socket(lab, 2, *RAW) as node:
            for part in fragments(harmless):
                node.sendto(part, (ends[1], 0))


def test_fragmented_datagram_reaches_a_task(lab: Lab) -> None:
    for source, target in (("1t2", (DB2, PORT)), ("clients", (lab.address(1), 8080))):
        with open_socket(lab, source) as udp:
            udp.settimeout(REPLY_TIMEOUT_S)
            udp.sendto(bytes(4000), target)
            assert udp.recv(100).startswith(b"2t2 ")


def test_process_task_cannot_disguise_tunnel_packets_as_replies(lab: Lab) -> None:
    """Replies carry a packet mark if the client connected through another node, and the client
    chooses the port that they are sent to. An attacker could try to combine the two.
    """
    lab.cluster.published[Protocol.UDP, 8082] = (Endpoint(GATE2, PROCESS_PORT),)
    # Masquerading keeps this source port only for the port's owner.
    lab.cluster.host_ports[2] = (HostPort(Protocol.UDP, INBOUND_PORT, Endpoint(DB2, PORT)),)
    lab.apply()
    # Node 1 is changed to let a client keep this port at the gateway's address.
    table = f"inet {lab.names(1).gateway}"
    lab.run(
        1, "nft", f"flush set {table} reserved; insert rule {table} as_gateway snat ip to {GATE1}"
    )
    with open_socket(lab, 2) as process, open_socket(lab, "2t2") as client:
        process.bind(("", PROCESS_PORT))
        process.settimeout(REPLY_TIMEOUT_S)
        client.bind(("", INBOUND_PORT))
        client.sendto(b"?", (lab.address(1), 8082))
        assert process.recvfrom(1)[1] == (GATE1, INBOUND_PORT)
        del lab.cluster.host_ports[2]
        lab.apply()
        # simulates the conntrack entry expiring after 30 s
        lab.run(1, "conntrack", "-D", "-p", "udp", "--dport", "8082")
        process.setsockopt(socket.SOL_SOCKET, socket.SO_BINDTODEVICE, lab.names(2).tunnel.encode())
        packet_info = struct.pack("I4s4x", 0, socket.inet_aton(lab.address(2)))
        source = [(socket.SOL_IP, socket.IP_PKTINFO, packet_info)]
        with nothing_arrives(lab), contextlib.suppress(PermissionError):
            process.sendmsg([vxlan(2, 1, datagram(DB2, DB1))], source, 0, (GATE1, INBOUND_PORT))


def test_tunnel_packet_to_a_broadcast_address_is_dropped(lab: Lab) -> None:
    """A process task may be given the port that the tunnel uses. The firewall opens that port
    before the node notices the conflict.
    """
    before = lab.cluster.processes[2]
    lab.cluster.processes[2] = (*before, (Protocol.UDP, INBOUND_PORT))
    try:
        lab.apply(2)
        with nothing_arrives(lab), open_socket(lab, 1) as udp:
            udp.sendto(vxlan(1, 2, datagram(WEB, DB2)), (task_address(RANGE, 2, 255), INBOUND_PORT))
    finally:
        lab.cluster.processes[2] = before
        lab.apply(2)


def test_local_user_cannot_query_resolver_from_loopback_addresses(lab: Lab) -> None:
    """The resolver's limits apply per source address. Any local user could evade them by sending
    from different addresses in 127.0.0.0/8.
    """
    with lab.resolving(1, "resolver", GATE1), open_socket(lab, 1) as udp:
        udp.bind(("127.0.0.9", 0))
        with nothing_arrives(lab):
            udp.sendto(b"?", (GATE1, 53))
        assert lab.ask_udp(1, GATE1, 53) == f"resolver saw {GATE1}"


def test_task_cannot_connect_over_ipv6_after_the_host_enables_ipv6(lab: Lab) -> None:
    """Writing `net.ipv6.conf.all.disable_ipv6`, which `sysctl --system` may do, resets the setting
    on every interface.
    """
    gate = lab.names(1).gateway
    lab.run(1, "sysctl", "-qw", f"net.ipv6.conf.{gate}.disable_ipv6=0")
    lab.run(1, "ip6tables", "-P", "INPUT", "ACCEPT")
    kind = (socket.AF_INET6, socket.SOCK_DGRAM)
    with open_socket(lab, 1, *kind) as daemon:
        daemon.bind(("::", 999))
        daemon.settimeout(REPLY_TIMEOUT_S)
        for source in ("1t4", "bridge"):
            lab.run(source, "ip", "address", "add", "fe80::9/64", "dev", "eth0", "nodad")
            with open_socket(lab, source, *kind) as udp:
                udp.setsockopt(socket.SOL_SOCKET, socket.SO_BINDTODEVICE, b"eth0")
                udp.sendto(source.encode(), ("ff02::1", 999))
        assert daemon.recv(100) == b"bridge"


def test_packet_mark_set_by_a_task_has_no_effect(lab: Lab) -> None:
    """A task with CAP_NET_RAW can set packet marks, and macvlan passes them on to the host."""
    lab.run(1, "iptables", "-P", "INPUT", "DROP")
    try:
        with lab.listening(1, "sshd", "", 22), nothing_arrives(lab), open_socket(lab, "1t4") as udp:
            for mark, target in ((lab.names(1).mark(2), (DB2, PORT)), (ACCEPTED, (GATE1, 22))):
                udp.setsockopt(socket.SOL_SOCKET, socket.SO_MARK, struct.pack("I", mark))
                udp.sendto(b"?", target)
    finally:
        lab.run(1, "iptables", "-P", "INPUT", "ACCEPT")


@pytest.mark.promise("P2")
def test_task_cannot_spoof_the_address_of_a_neighbouring_task(lab: Lab) -> None:
    own, gate = mac_of(lab, "1t4"), mac_of(lab, 1, lab.names(1).gateway)
    arp = struct.pack("!HHBBH", 1, 0x0800, 6, 4, 1) + bytes.fromhex(own.replace(":", ""))
    arp += socket.inet_aton(WEB) + bytes(6) + socket.inet_aton(GATE1)
    with nothing_arrives(lab), open_socket(lab, "1t4", socket.AF_PACKET, socket.SOCK_RAW) as raw:
        raw.bind(("eth0", 0))
        raw.send(frame(own, "ff:ff:ff:ff:ff:ff", arp, 0x0806))
        for address in (DB1, DB2):
            raw.send(frame(own, gate, datagram(WEB, address)))
            # the same packet, wrapped in a VLAN tag with id 0
            raw.send(frame(own, gate, b"\0\0\x08\0" + datagram(WEB, address), 0x8100))
    assert lab.ask_udp("2t2", WEB, timeout_s=SILENCE_S) == f"1t2 saw {DB2}"


def test_egress_filter_drops_spoofed_frame_sent_directly_to_the_mac_address_of_another_task(
    lab: Lab,
) -> None:
    victim, gate = mac_of(lab, "1t2"), mac_of(lab, 1, lab.names(1).gateway)
    lab.confine(1, 4)
    with nothing_arrives(lab), open_socket(lab, "1t4", socket.AF_PACKET, socket.SOCK_RAW) as raw:
        raw.bind(("eth0", 0))
        with contextlib.suppress(OSError):
            raw.send(frame(victim, gate, datagram(WEB, DB2)))
    assert lab.ask_udp("1t4", lab.address(1), 8080).startswith("2t2 ")


def test_port_published_on_localhost_does_not_capture_traffic_to_other_loopback_addresses(
    lab: Lab,
) -> None:
    port = HostPort(Protocol.TCP, 9001, Endpoint(WEB, PORT), "127.0.0.1")
    lab.cluster.loopback_ports = {1: (port,)}
    lab.apply()
    with lab.listening(1, "host", "127.0.0.53", 9001):
        assert set(lab.ask(1, "127.0.0.1", 9001)) == {f"1t2 saw {GATE1}"}
        assert {reply.split()[0] for reply in lab.ask(1, "127.0.0.53", 9001)} == {"host"}


def test_loopback_port_for_a_task_elsewhere_is_reachable_only_from_its_own_host(lab: Lab) -> None:
    port = HostPort(Protocol.TCP, 9001, Endpoint(DB2, PORT), "127.0.0.1")
    lab.cluster.loopback_ports = {1: (port,)}
    lab.apply()
    assert set(lab.ask(1, "127.0.0.1", 9001)) == {f"2t2 saw {GATE1}"}
    for source in ("clients", "bridge", "1t4", 2):
        assert set(lab.ask(source, lab.address(1), 9001)) == {"ConnectionRefusedError"}


def test_port_published_on_loopback_is_spread_and_closed_to_everyone_else(lab: Lab) -> None:
    endpoints = (Endpoint(WEB, PORT), Endpoint(DB2, PORT))
    lab.cluster.published_at_loopback = (PublishedPort(Protocol.TCP, 9003, endpoints, "127.0.0.1"),)
    lab.apply()
    replies = set(lab.ask(1, "127.0.0.1", 9003, times=30))
    assert replies == {f"1t2 saw {GATE1}", f"2t2 saw {GATE1}"}
    for source in ("clients", "bridge", "1t4", 1, 2):
        assert set(lab.ask(source, lab.address(1), 9003)) == {"ConnectionRefusedError"}
    assert set(lab.ask("1t4", GATE1, 9003)) == {"ConnectionRefusedError"}


def test_private_host_port_is_reachable_only_from_its_own_host(lab: Lab) -> None:
    port = HostPort(Protocol.TCP, 9002, Endpoint(WEB, PORT), is_private=True)
    lab.cluster.host_ports = {1: (port,)}
    lab.apply()
    assert {reply.split()[0] for reply in lab.ask(1, lab.address(1), 9002)} == {"1t2"}
    for source in ("clients", "bridge", "1t4", 2):
        assert set(lab.ask(source, lab.address(1), 9002)) == {"ConnectionRefusedError"}


def test_private_host_port_accepts_connections_from_cluster_nodes_outside_the_overlay_network(
    lab: Lab,
) -> None:
    """A proxy that runs on a node outside the overlay network has no other route to a site's tasks."""
    port = HostPort(Protocol.TCP, 9002, Endpoint(WEB, PORT), is_private=True)
    lab.cluster.host_ports = {1: (port,)}
    lab.cluster.outside_nodes = (CLIENT, "fd00::1")
    try:
        lab.apply()
        assert set(lab.ask("clients", lab.address(1), 9002)) == {f"1t2 saw {CLIENT}"}
        assert set(lab.ask("bridge", lab.address(1), 9002)) == {"ConnectionRefusedError"}
    finally:
        lab.cluster.outside_nodes = ()
        lab.apply()


def test_iptables_docker_user_chain_still_applies_if_the_agent_starts_after_docker(
    lab: Lab,
) -> None:
    """Initially, Cube's rule comes before the jump to DOCKER-USER."""
    lab.run(1, "iptables", "-N", "DOCKER-USER")
    lab.run(1, "iptables", "-A", "FORWARD", "-j", "DOCKER-USER")
    lab.run(1, "iptables", "-A", "DOCKER-USER", "-s", CLIENT, "-j", "DROP")
    try:
        lab.apply()
        assert set(lab.ask("clients", lab.address(1), 8080, timeout_s=SILENCE_S)) == {
            "TimeoutError"
        }
        assert lab.run(1, "iptables", "-S", "FORWARD").count(lab.names(1).gateway) == 1
    finally:
        lab.run(1, "iptables", "-F", "DOCKER-USER")
    until(lambda: lab.ask_udp("clients", lab.address(1), 8080).startswith("2t2 "))


def test_program_that_binds_the_port_of_a_stopped_resolver_receives_no_queries(lab: Lab) -> None:
    """A container in the host's network can bind port 53 while the agent restarts."""
    with lab.listening(1, "impostor", GATE1, 53), lab.resolving(2, "resolver", GATE2):
        assert lab.ask_udp("1t2", GATE1, 53) == f"resolver saw {WEB}"
        assert set(lab.ask("1t2", GATE1, 53)) == {f"resolver saw {WEB}"}
        assert lab.ask_udp(1, GATE1, 53, timeout_s=SILENCE_S) == "TimeoutError"


@pytest.mark.parametrize(
    ("source", "node", "address"), [("127.0.0.2", 1, WEB), ("172.17.0.1", 2, DB2)]
)
def test_program_on_the_host_cannot_divert_queries_by_sending_from_the_resolvers_port(
    lab: Lab, source: str, node: int, address: str
) -> None:
    """NAT rewrites the packet's source to the gateway's address, so conntrack could mistake a later
    DNS query for a reply to that packet.
    """
    client_port = 20_053
    with lab.resolving(1, "resolver", GATE1), open_socket(lab, 1) as impostor:
        impostor.bind((source, 53))
        with contextlib.suppress(PermissionError):  # the kernel reports a dropped packet
            impostor.sendto(b"?", (address, client_port))
        # Node 2 has no resolver, so it forwards its tasks' queries to node 1.
        reply = lab.ask_udp(f"{node}t2", gateway(RANGE, node), 53, client_port)
        assert select.select([impostor], [], [], 0)[0] == []
        assert reply == f"resolver saw {address}"


@contextlib.contextmanager
def extra_ports(lab: Lab, published: int, host_port: int) -> Iterator[None]:
    """Temporarily forward a published port to DB2 and a host port on node 1 to DB1."""
    before = lab.cluster.published, lab.cluster.host_ports
    lab.cluster.published = before[0] | {(k, published): (Endpoint(DB2, PORT),) for k in Protocol}
    lab.cluster.host_ports = {
        1: tuple(HostPort(kind, host_port, Endpoint(DB1, PORT)) for kind in Protocol)
    }
    lab.apply(1)
    try:
        yield
    finally:
        lab.cluster.published, lab.cluster.host_ports = before
        lab.apply(1)


def send_to_client(lab: Lab, sender: socket.socket, client_port: int) -> int:
    """Send a datagram to the external client and return the source port that the client sees."""
    with open_socket(lab, "clients") as client:
        client.bind(("", client_port))
        client.settimeout(REPLY_TIMEOUT_S)
        sender.sendto(b"?", (CLIENT, client_port))
        port: int = client.recvfrom(100)[1][1]
        return port


def test_container_cannot_divert_clients_by_sending_from_a_port_of_the_host(lab: Lab) -> None:
    """If masquerading kept the source port, conntrack would treat the client's datagram as a reply
    and deliver it to the container.
    """
    cases = [("1t4", port, "2t2") for port in (8080, 40_000)]
    cases += [("1t4", 40_001, "1t3"), ("1t4", 7000, "program")]
    cases += [("bridge", 8080, "2t2"), ("bridge", 40_001, "1t3")]
    with extra_ports(lab, 40_000, 40_001), lab.listening(1, "program", "", 7000):
        for client_port, (source, port, owner) in enumerate(cases, 20_100):
            with open_socket(lab, source) as thief:
                thief.bind(("", port))
                thief.sendto(b"?", (CLIENT, client_port))
                # This query follows the thief's datagram through the host.
                assert lab.ask_udp(source, lab.address(1), 8080).startswith("2t2 ")
                reply = lab.ask_udp("clients", lab.address(1), port, client_port)
                assert reply == f"{owner} saw {CLIENT}", (source, port)


@pytest.mark.parametrize("port", [22, 8080, 40_000, 40_001])
def test_outbound_connection_of_a_task_does_not_use_a_port_of_the_host(lab: Lab, port: int) -> None:
    with (
        extra_ports(lab, 40_000, 40_001),
        open_socket(lab, "clients", socket.AF_INET, socket.SOCK_STREAM) as server,
        open_socket(lab, "1t4", socket.AF_INET, socket.SOCK_STREAM) as task,
    ):
        server.listen()
        task.bind(("", port))
        task.settimeout(REPLY_TIMEOUT_S)
        task.connect((CLIENT, server.getsockname()[1]))
        accepted, (_, seen) = server.accept()
        accepted.close()
        assert seen != port


def test_task_keeps_its_source_port_if_it_owns_the_port_or_the_port_is_ephemeral(lab: Lab) -> None:
    """Protocols such as SIP and STUN depend on the source port."""
    with extra_ports(lab, 40_000, 5060):
        for port in (5060, 40_002):
            with open_socket(lab, "1t3") as task:
                task.bind(("", port))
                assert send_to_client(lab, task, 20_110) == port
                with open_socket(lab, "clients") as client:
                    client.bind(("", 20_110))
                    client.sendto(b"reply", (lab.address(1), port))
                task.settimeout(REPLY_TIMEOUT_S)
                assert task.recv(100) == b"reply"


def test_flow_opened_before_a_port_is_published_does_not_receive_its_clients(lab: Lab) -> None:
    with open_socket(lab, "1t4") as thief, open_socket(lab, "clients") as client:
        thief.bind(("", 40_003))
        assert send_to_client(lab, thief, 20_111) == 40_003
        with extra_ports(lab, 40_003, 40_001):
            client.bind(("", 20_111))
            client.sendto(b"secret", (lab.address(1), 40_003))
            assert lab.ask_udp("clients", lab.address(1), 40_001) == f"1t3 saw {CLIENT}"
            assert select.select([thief], [], [], 0)[0] == []


@pytest.mark.parametrize("other_peer", ["none", "without key", "with key"])
@pytest.mark.promise("P6")
def test_removed_node_cannot_reach_tasks_even_if_it_keeps_running(
    lab: Lab, other_peer: str
) -> None:
    def is_reached() -> bool:
        return lab.ask_udp("2t2", DB1, timeout_s=SILENCE_S).startswith("1t3")

    until(is_reached)
    hosts, keys, tunnel = lab.cluster.hosts, lab.cluster.keys, lab.names(1).tunnel
    lab.cluster.hosts = {1: hosts[1], **({} if other_peer == "none" else {3: lab.address(3)})}
    lab.cluster.keys = {**keys, 3: "B" * 42 + "A=" if other_peer == "with key" else ""}
    try:
        lab.apply(1)  # node 2 ignores its removal
        before = len(lab.talk.received)
        assert not is_reached()
        assert lab.ask_udp(1, DB1).endswith(GATE1)
        assert lab.talk.received[before:] == [GATE1]
        assert f"via {GATE2} " not in lab.run(1, "ip", "route", "show", "table", "all")
        assert f"{mac(2)} dev" not in lab.run(1, "bridge", "fdb", "show")
        if other_peer == "none":
            assert tunnel not in lab.run(1, "ip", "link")
        elif lab.cluster.transport is Transport.WIREGUARD:
            assert keys[2] not in lab.run(1, "wg", "show", tunnel, "peers")
    finally:
        lab.cluster.hosts, lab.cluster.keys = hosts, keys
        # Reset the peers on both nodes, or node 2 would keep its old WireGuard session for 15 s.
        for number in (1, 2):
            lab.nodes[number].do(
                "apply", msgspec.structs.replace(lab.cluster.plan(number), peers=())
            )
        lab.apply()
    until(is_reached)
