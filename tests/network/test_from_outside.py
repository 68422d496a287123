"""Tests for port reachability from the LAN, from the host itself and from tasks."""

import socket
import subprocess

import pytest

from cube.model.job import Protocol
from cube.model.network.addressing import gateway, node_network, service_address, task_address
from cube.network.adapters.linux.links import INBOUND_PORT
from cube.network.adapters.linux.names import mac
from cube.network.core.values import Endpoint, HostPort, PortEndpoints
from tests.faults.networks import inside
from tests.network.lab import PORT, RANGE, SILENCE_S, Lab, echoes_large_payload

pytestmark = pytest.mark.root

WEB, DB1, DB2, BLOG = (task_address(RANGE, *one) for one in ((1, 2), (1, 3), (2, 2), (1, 4)))
GATES = {number: gateway(RANGE, number) for number in (1, 2, 3)}
CLIENT = "10.99.0.250"
TCP, UDP = Protocol.TCP, Protocol.UDP


@pytest.fixture(autouse=True, scope="module")
def published(lab: Lab) -> None:
    """Publish the test ports. Port 8080 forwards to the `db` tasks on hosts 1 and 2."""
    endpoints = (Endpoint(DB1, PORT), Endpoint(DB2, PORT))
    lab.cluster.published = {(TCP, 8080): endpoints, (UDP, 8080): endpoints, (TCP, 8081): ()}
    lab.cluster.host_ports = {1: (HostPort(TCP, 9000, Endpoint(WEB, PORT)),)}
    lab.cluster.loopback_ports = {1: (HostPort(TCP, 9001, Endpoint(WEB, PORT), "127.0.0.1"),)}
    lab.cluster.processes = {2: ((TCP, 6000), (UDP, 6000))}
    process = (Endpoint(GATES[2], 6000),)
    lab.cluster.by_port = {4: (PortEndpoints(TCP, 80, process), PortEndpoints(UDP, 80, process))}
    lab.cluster.services = {4: ()}
    lab.cluster.published |= {(TCP, 8082): process, (UDP, 8082): process}
    lab.cluster.published |= {(TCP, 53): endpoints, (UDP, 53): endpoints}
    lab.apply()


def test_published_port_forwards_to_another_host_and_preserves_the_client_address(
    lab: Lab,
) -> None:
    replies = lab.ask("clients", lab.address(3), 8080, times=24)
    assert set(replies) == {f"1t3 saw {CLIENT}", f"2t2 saw {CLIENT}"}
    assert lab.ask_udp("clients", lab.address(3), 8080) in replies
    with lab.connection("clients", lab.address(3), 8080) as sock:
        sock.recv(100)
        assert echoes_large_payload(sock)


def test_published_port_prefers_tasks_on_the_same_host(lab: Lab) -> None:
    assert set(lab.ask("clients", lab.address(2), 8080, times=12)) == {f"2t2 saw {CLIENT}"}


def test_published_port_is_reachable_from_the_host_itself_and_through_localhost(lab: Lab) -> None:
    """A published port must be reachable whether or not the host runs one of the target tasks."""
    for host, address in (
        (1, "127.0.0.1"),
        (1, lab.address(1)),
        (3, "127.0.0.1"),
        (3, lab.address(3)),
    ):
        (reply,) = lab.ask(host, address, 8080)
        assert reply.split()[0] in ("1t3", "2t2"), (host, address, reply)


def test_published_port_is_reachable_from_tasks_in_other_networks(lab: Lab) -> None:
    """The client task may connect to the port on its own host or on another host. Both must work,
    no matter where the target task runs.
    """
    for host, tasks in ((1, {"1t3"}), (2, {"2t2"}), (3, {"1t3", "2t2"})):
        replies = lab.ask("1t4", lab.address(host), 8080, times=6)
        assert {reply.split()[0] for reply in replies} <= tasks, (host, replies)


def test_published_port_without_tasks_refuses_connections_immediately(lab: Lab) -> None:
    replies = lab.ask("clients", lab.address(3), 8081) + lab.ask(1, "127.0.0.1", 8081)
    assert set(replies) == {"ConnectionRefusedError"}


def test_host_port_is_open_only_on_the_host_that_runs_the_task(lab: Lab) -> None:
    assert set(lab.ask("clients", lab.address(1), 9000)) == {f"1t2 saw {CLIENT}"}
    assert set(lab.ask("clients", lab.address(2), 9000, timeout_s=SILENCE_S)) == {"TimeoutError"}


def test_loopback_port_is_reachable_only_from_its_own_host(lab: Lab) -> None:
    assert set(lab.ask(1, "127.0.0.1", 9001)) == {f"1t2 saw {GATES[1]}"}
    assert set(lab.ask(1, lab.address(1), 9001)) == {"ConnectionRefusedError"}
    assert set(lab.ask("clients", lab.address(1), 9001, timeout_s=SILENCE_S)) == {"TimeoutError"}


def test_process_tasks_are_reachable_by_service_address_and_published_port(lab: Lab) -> None:
    """A process task listens on a host port, bound either to all addresses or to the host's
    advertised address.
    """
    address = service_address(RANGE, 4)
    for listening in ("", lab.address(2)):
        with lab.listening(2, "process", listening, 6000):
            assert set(lab.ask("1t4", address, 80)) == {f"process saw {BLOG}"}
            assert set(lab.ask("2t2", address, 80)) == {f"process saw {DB2}"}
            assert set(lab.ask(3, address, 80)) == {f"process saw {GATES[3]}"}
            for host in (1, 2):
                assert set(lab.ask("clients", lab.address(host), 8082)) == {f"process saw {CLIENT}"}
            (reply,) = lab.ask(2, address, 80)
            assert reply.startswith("process saw "), reply


def test_process_tasks_are_reachable_over_udp(lab: Lab) -> None:
    """The process binds to 0.0.0.0, because tasks and external clients reach it at different addresses."""
    address = service_address(RANGE, 4)
    with lab.listening(2, "process", "", 6000):
        assert lab.ask_udp("1t4", address, 80) == f"process saw {BLOG}"
        assert lab.ask_udp("2t2", address, 80) == f"process saw {DB2}"
        assert lab.ask_udp(2, address, 80).startswith("process saw ")
        for host in (1, 2):
            assert lab.ask_udp("clients", lab.address(host), 8082) == f"process saw {CLIENT}"


def test_outbound_task_traffic_uses_the_address_of_the_host(lab: Lab) -> None:
    with lab.listening("clients", "world"):
        assert set(lab.ask("1t2", CLIENT)) == {f"world saw {lab.address(1)}"}


def test_lan_client_cannot_reach_tasks_or_the_resolver(lab: Lab) -> None:
    route = ("ip", "route", "replace", node_network(RANGE, 1), "via", lab.address(1))
    lab.run("clients", *route)
    with lab.resolving(1, "resolver", GATES[1]):
        assert set(lab.ask("clients", DB1, timeout_s=SILENCE_S)) == {"TimeoutError"}
        assert lab.ask_udp("clients", GATES[1], 53, timeout_s=SILENCE_S) == "TimeoutError"


def test_tasks_still_reach_resolver_when_a_job_publishes_port_53(lab: Lab) -> None:
    with lab.resolving(1, "resolver", GATES[1]):
        assert lab.ask_udp("1t2", GATES[1], 53).startswith("resolver ")
        assert all(reply.startswith("resolver ") for reply in lab.ask("1t2", GATES[1], 53))
        assert lab.ask_udp("clients", lab.address(1), 53).startswith("1t3 ")


def test_lan_client_cannot_pose_as_another_node(lab: Lab) -> None:
    """Tasks accept external traffic forwarded by another node, so an attacker could try to imitate
    such traffic. The host's own firewall is open in this test.
    """
    lab.run(1, "iptables", "-I", "INPUT", "-j", "ACCEPT")
    to = f"type vxlan id 1 dstport {INBOUND_PORT} remote {lab.address(1)}"
    lab.run("clients", "ip", "link", "add", "forged", *to.split())
    try:
        lab.run("clients", "ip", "link", "set", "forged", "address", mac(2), "up")
        lab.run("clients", "ip", "address", "add", "10.99.7.1/24", "dev", "forged")
        neighbour = f"{GATES[1]} lladdr {mac(1)} dev forged nud permanent"
        lab.run("clients", "ip", "neigh", "add", *neighbour.split())
        route = f"{DB1} via {GATES[1]} dev forged onlink src 10.99.7.1"
        lab.run("clients", "ip", "route", "add", *route.split())
        received_before = len(lab.talk.received)
        assert lab.ask_udp("clients", DB1, timeout_s=SILENCE_S) == "TimeoutError"
        assert "10.99.7.1" not in lab.talk.received[received_before:]
    finally:
        lab.run("clients", "ip", "link", "del", "forged")
        lab.run(1, "iptables", "-D", "INPUT", "-j", "ACCEPT")


@pytest.mark.parametrize("forged", [GATES[2], "10.214.0.9", "10.99.0.77"])
def test_task_cannot_spoof_the_address_of_another_host(lab: Lab, forged: str) -> None:
    """Processes on a host may reach all tasks, so a task that spoofed a host's address would gain
    the same access. rp_filter would prevent the spoofing, but not every host enables it.
    """
    lab.run(1, "sysctl", "-qw", "net.ipv4.conf.all.rp_filter=0")
    received_before = len(lab.talk.received)
    lab.run("1t4", "ip", "address", "add", f"{forged}/32", "dev", "eth0")
    with inside(lab.space("1t4")):
        sock = socket.socket(socket.AF_INET, socket.SOCK_DGRAM)
    with sock:
        sock.bind((forged, 0))
        for _ in range(3):
            sock.sendto(b"?", (DB1, PORT))
    lab.run("1t4", "ip", "address", "del", f"{forged}/32", "dev", "eth0")
    # Once this reply arrives, any forged packets that got through have arrived too.
    assert lab.ask_udp("1t2", DB1) == f"1t3 saw {WEB}"
    lab.run(1, "sysctl", "-qw", "net.ipv4.conf.all.rp_filter=1")
    assert forged not in lab.talk.received[received_before:]


def test_task_cannot_reach_unpublished_ports_of_another_host(lab: Lab) -> None:
    """The ports must be unreachable even if a daemon listens on all addresses and the host's own
    firewall is open.
    """
    lab.run(2, "iptables", "-I", "INPUT", "-j", "ACCEPT")
    with lab.listening(2, "sshd", "", 22):
        assert set(lab.ask("1t2", GATES[2], 22)) == {"ConnectionRefusedError"}
    lab.run(2, "iptables", "-D", "INPUT", "-j", "ACCEPT")


def test_task_cannot_reach_the_loopback_interface_of_its_host(lab: Lab) -> None:
    """The host's own firewall is opened, so that only Cube's rules can block the traffic."""
    space = lab.space("1t4")
    lab.run(1, "iptables", "-I", "INPUT", "-i", lab.names(1).gateway, "-j", "ACCEPT")
    for line in ("addr flush dev lo", "link set lo down",
                 f"route add 127.0.0.1/32 via {GATES[1]} dev eth0 src {BLOG}"):  # fmt: skip
        subprocess.run(["ip", "-n", space, *line.split()], check=True)
    lab.run("1t4", "sysctl", "-qw", "net.ipv4.conf.all.route_localnet=1")
    with lab.listening(1, "secret", "127.0.0.1", 6000):
        assert set(lab.ask("1t4", "127.0.0.1", 6000, timeout_s=SILENCE_S)) == {"TimeoutError"}
