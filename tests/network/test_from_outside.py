"""Ports that are open to the world, and what is not: a client in the LAN, the host itself, its tasks."""

from __future__ import annotations

import socket
import subprocess

import pytest

from cube.model.job import Protocol
from cube.model.network.addressing import gateway, node_network, service_address, task_address
from cube.network.adapters.linux.links import INBOUND_PORT
from cube.network.adapters.linux.names import mac
from cube.network.core.values import Endpoint, HostPort, PortEndpoints
from tests.faults.networks import inside
from tests.network.lab import PORT, RANGE, SILENCE_S, Lab, repeats

pytestmark = pytest.mark.root

WEB, DB1, DB2, BLOG = (task_address(RANGE, *one) for one in ((1, 2), (1, 3), (2, 2), (1, 4)))
GATES = {number: gateway(RANGE, number) for number in (1, 2, 3)}
CLIENT = "10.99.0.250"
TCP, UDP = Protocol.TCP, Protocol.UDP


@pytest.fixture(autouse=True, scope="module")
def published(lab: Lab) -> None:
    """8080 leads to the tasks of `db` on hosts 1 and 2."""
    there = (Endpoint(DB1, PORT), Endpoint(DB2, PORT))
    lab.cluster.published = {(TCP, 8080): there, (UDP, 8080): there, (TCP, 8081): ()}
    lab.cluster.host_ports = {1: (HostPort(TCP, 9000, Endpoint(WEB, PORT)),)}
    lab.cluster.loopback_ports = {1: (HostPort(TCP, 9001, Endpoint(WEB, PORT), "127.0.0.1"),)}
    lab.cluster.processes = {2: ((TCP, 6000), (UDP, 6000))}
    process = (Endpoint(GATES[2], 6000),)
    lab.cluster.by_port = {4: (PortEndpoints(TCP, 80, process), PortEndpoints(UDP, 80, process))}
    lab.cluster.services = {4: ()}
    lab.cluster.published |= {(TCP, 8082): process, (UDP, 8082): process}
    lab.cluster.published |= {(TCP, 53): there, (UDP, 53): there}
    lab.apply()


def test_a_published_port_answers_on_a_host_without_the_task_which_sees_the_client(
    lab: Lab,
) -> None:
    said = lab.ask("clients", lab.address(3), 8080, times=24)
    assert set(said) == {f"1t3 saw {CLIENT}", f"2t2 saw {CLIENT}"}
    assert lab.ask_udp("clients", lab.address(3), 8080) in said
    with lab.connection("clients", lab.address(3), 8080) as one:
        one.recv(100)
        assert repeats(one)


def test_a_published_port_prefers_tasks_of_its_host(lab: Lab) -> None:
    assert set(lab.ask("clients", lab.address(2), 8080, times=12)) == {f"2t2 saw {CLIENT}"}


def test_a_published_port_answers_processes_of_its_host_by_localhost_too(lab: Lab) -> None:
    """Where the task is, and where it is not."""
    for host, address in (
        (1, "127.0.0.1"),
        (1, lab.address(1)),
        (3, "127.0.0.1"),
        (3, lab.address(3)),
    ):
        (said,) = lab.ask(host, address, 8080)
        assert said.split()[0] in ("1t3", "2t2"), (host, address, said)


def test_a_published_port_answers_tasks_of_other_networks_like_the_world(lab: Lab) -> None:
    """Whether they ask their own host or another, and wherever the task is."""
    for host, tasks in ((1, {"1t3"}), (2, {"2t2"}), (3, {"1t3", "2t2"})):
        said = lab.ask("1t4", lab.address(host), 8080, times=6)
        assert {one.split()[0] for one in said} <= tasks, (host, said)


def test_a_published_port_without_tasks_refuses_at_once(lab: Lab) -> None:
    said = lab.ask("clients", lab.address(3), 8081) + lab.ask(1, "127.0.0.1", 8081)
    assert set(said) == {"ConnectionRefusedError"}


def test_a_host_port_leads_to_the_task_on_that_host_alone(lab: Lab) -> None:
    assert set(lab.ask("clients", lab.address(1), 9000)) == {f"1t2 saw {CLIENT}"}
    assert set(lab.ask("clients", lab.address(2), 9000, timeout_s=SILENCE_S)) == {"TimeoutError"}


def test_a_port_at_loopback_is_for_programs_of_that_host_alone(lab: Lab) -> None:
    assert set(lab.ask(1, "127.0.0.1", 9001)) == {f"1t2 saw {GATES[1]}"}
    assert set(lab.ask(1, lab.address(1), 9001)) == {"ConnectionRefusedError"}
    assert set(lab.ask("clients", lab.address(1), 9001, timeout_s=SILENCE_S)) == {"TimeoutError"}


def test_processes_are_found_by_their_service_and_by_published_ports(lab: Lab) -> None:
    """They listen on a port of their host: at all its addresses, or at the one it is known by."""
    address = service_address(RANGE, 4)
    for listening in ("", lab.address(2)):
        with lab.listening(2, "process", listening, 6000):
            assert set(lab.ask("1t4", address, 80)) == {f"process saw {BLOG}"}
            assert set(lab.ask("2t2", address, 80)) == {f"process saw {DB2}"}
            assert set(lab.ask(3, address, 80)) == {f"process saw {GATES[3]}"}
            for host in (1, 2):
                assert set(lab.ask("clients", lab.address(host), 8082)) == {f"process saw {CLIENT}"}
            (said,) = lab.ask(2, address, 80)
            assert said.startswith("process saw "), said


def test_processes_are_found_over_udp(lab: Lab) -> None:
    """Where they listen at all addresses of their host."""
    address = service_address(RANGE, 4)
    with lab.listening(2, "process", "", 6000):
        assert lab.ask_udp("1t4", address, 80) == f"process saw {BLOG}"
        assert lab.ask_udp("2t2", address, 80) == f"process saw {DB2}"
        assert lab.ask_udp(2, address, 80).startswith("process saw ")
        for host in (1, 2):
            assert lab.ask_udp("clients", lab.address(host), 8082) == f"process saw {CLIENT}"


def test_a_task_reaches_the_world_with_its_hosts_address(lab: Lab) -> None:
    with lab.listening("clients", "world"):
        assert set(lab.ask("1t2", CLIENT)) == {f"world saw {lab.address(1)}"}


def test_the_lan_reaches_neither_tasks_nor_names(lab: Lab) -> None:
    route = ("ip", "route", "replace", node_network(RANGE, 1), "via", lab.address(1))
    lab.run("clients", *route)
    with lab.listening(1, "resolver", GATES[1], 53):
        assert set(lab.ask("clients", DB1, timeout_s=SILENCE_S)) == {"TimeoutError"}
        assert lab.ask_udp("clients", GATES[1], 53, timeout_s=SILENCE_S) == "TimeoutError"


def test_tasks_find_names_while_a_job_has_published_port_53(lab: Lab) -> None:
    with lab.listening(1, "resolver", GATES[1], 53):
        assert lab.ask_udp("1t2", GATES[1], 53).startswith("resolver ")
        assert all(said.startswith("resolver ") for said in lab.ask("1t2", GATES[1], 53))
        assert lab.ask_udp("clients", lab.address(1), 53).startswith("1t3 ")


def test_the_lan_does_not_pass_as_another_node(lab: Lab) -> None:
    """Tasks hear outside clients that another node hands on. The host's own firewall is open here."""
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
        heard = len(lab.talk.heard)
        assert lab.ask_udp("clients", DB1, timeout_s=SILENCE_S) == "TimeoutError"
        assert "10.99.7.1" not in lab.talk.heard[heard:]
    finally:
        lab.run("clients", "ip", "link", "del", "forged")
        lab.run(1, "iptables", "-D", "INPUT", "-j", "ACCEPT")


@pytest.mark.parametrize("forged", [GATES[2], "10.214.0.9", "10.99.0.77"])
def test_a_task_does_not_send_in_the_name_of_other_hosts(lab: Lab, forged: str) -> None:
    """A host's processes may send to all tasks: whoever takes their address could as well. Not every host
    has an rp_filter, which would help."""
    lab.run(1, "sysctl", "-qw", "net.ipv4.conf.all.rp_filter=0")
    heard = len(lab.talk.heard)
    lab.run("1t4", "ip", "address", "add", f"{forged}/32", "dev", "eth0")
    with inside(lab.space("1t4")):
        one = socket.socket(socket.AF_INET, socket.SOCK_DGRAM)
    with one:
        one.bind((forged, 0))
        for _ in range(3):
            one.sendto(b"?", (DB1, PORT))
    lab.run("1t4", "ip", "address", "del", f"{forged}/32", "dev", "eth0")
    assert lab.ask_udp("1t2", DB1) == f"1t3 saw {WEB}"  # by now the others would have arrived
    lab.run(1, "sysctl", "-qw", "net.ipv4.conf.all.rp_filter=1")
    assert forged not in lab.talk.heard[heard:]


def test_tasks_of_other_hosts_reach_nothing_else_of_a_host(lab: Lab) -> None:
    """Not even what listens at all of its addresses, where its own firewall would let them."""
    lab.run(2, "iptables", "-I", "INPUT", "-j", "ACCEPT")
    with lab.listening(2, "sshd", "", 22):
        assert set(lab.ask("1t2", GATES[2], 22)) == {"ConnectionRefusedError"}
    lab.run(2, "iptables", "-D", "INPUT", "-j", "ACCEPT")


def test_a_task_that_tries_does_not_reach_the_hosts_loopback(lab: Lab) -> None:
    """It must not be the host's firewall that helps."""
    space = lab.space("1t4")
    lab.run(1, "iptables", "-I", "INPUT", "-i", lab.names(1).gateway, "-j", "ACCEPT")
    for line in ("addr flush dev lo", "link set lo down",
                 f"route add 127.0.0.1/32 via {GATES[1]} dev eth0 src {BLOG}"):  # fmt: skip
        subprocess.run(["ip", "-n", space, *line.split()], check=True)
    lab.run("1t4", "sysctl", "-qw", "net.ipv4.conf.all.route_localnet=1")
    with lab.listening(1, "secret", "127.0.0.1", 6000):
        assert set(lab.ask("1t4", "127.0.0.1", 6000, timeout_s=SILENCE_S)) == {"TimeoutError"}
