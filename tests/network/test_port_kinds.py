"""Tests for ranges of ports, IPv6 clients, long-lived flows and internal tasks."""

import asyncio
import contextlib
import socket
import threading
from collections.abc import Callable, Iterator
from ipaddress import IPv4Address, IPv4Network
from typing import Any

import msgspec
import pytest

from cube.model.job import Protocol
from cube.model.network.addressing import gateway, service_address, task_address
from cube.network.core.values import Endpoint, HostPort, PortEndpoints, PortRange
from cube.worker.adapters.held_ports import HeldPorts
from tests.faults.networks import inside
from tests.network.lab import PORT, RANGE, SILENCE_S, Lab, echoes_large_payload, until

pytestmark = pytest.mark.root

WEB, DB1, DB2, BLOG = (task_address(RANGE, *one) for one in ((1, 2), (1, 3), (2, 2), (1, 4)))
CLIENT = "10.99.0.250"
TCP, UDP = Protocol.TCP, Protocol.UDP


@pytest.fixture(autouse=True)
def own_cluster(lab: Lab) -> Iterator[None]:
    """Undo the test's changes, because the lab is shared."""
    before = lab.cluster
    names = "published", "host_ports", "services", "by_port", "processes"
    fresh: dict[str, Any] = {name: {} for name in names}
    fresh["tasks"] = dict(before.tasks)
    lab.cluster = type(before)(**vars(before) | fresh)
    yield
    lab.cluster = before
    lab.apply()


def test_large_ranges_reach_a_task_on_another_host_with_few_rules(lab: Lab) -> None:
    lab.cluster.port_ranges = (
        PortRange(UDP, 10_000, 10_001, Endpoint(DB2, 10_000)),
        PortRange(TCP, 10_000, 1_000, Endpoint(DB2, 10_000)),
        PortRange(TCP, 21_000, 101, Endpoint(DB2, PORT - 100)),
        PortRange(TCP, 22_000, 101, None),
    )
    lab.apply()
    for host in (2, 3):
        for port in (10_000, 20_000):
            with lab.listening("2t2", "turn", port=port):
                assert lab.ask_udp("clients", lab.address(host), port) == f"turn saw {CLIENT}"
        with lab.listening("2t2", "ftp", port=10_999):
            assert set(lab.ask("clients", lab.address(host), 10_999)) == {f"ftp saw {CLIENT}"}
        assert set(lab.ask("clients", lab.address(host), 21_100)) == {f"2t2 saw {CLIENT}"}
        assert set(lab.ask("clients", lab.address(host), 22_050)) == {"ConnectionRefusedError"}
    assert "15000" not in lab.run(2, "nft", "list", "ruleset")


def test_range_among_the_ephemeral_ports_is_a_source_only_for_its_owner(lab: Lab) -> None:
    lab.cluster.port_ranges = (PortRange(UDP, 49_152, 16_384, Endpoint(WEB, 49_152)),)
    lab.apply()
    with bound(lab, "clients", socket.AF_INET, socket.SOCK_DGRAM) as server:
        server.bind((CLIENT, 7000))

        def seen_from(task: str, port: int) -> int:
            with bound(lab, task, socket.AF_INET, socket.SOCK_DGRAM) as sock:
                sock.bind(("", port))
                sock.sendto(b"?", (CLIENT, 7000))
            return int(server.recvfrom(10)[1][1])

        assert seen_from("1t2", 50_000) == 50_000
        assert all(seen_from("1t4", port) < 49_152 for port in range(50_001, 50_040))


def bound(lab: Lab, where: int | str, family: int, kind: int) -> socket.socket:
    with inside(lab.space(where)):
        sock = socket.socket(family, kind)
    sock.settimeout(30)
    return sock


def test_udp_client_that_never_pauses_follows_the_port(lab: Lab) -> None:
    lab.apply()
    lab.run(3, "iptables", "-I", "INPUT", "-p", "udp", "--dport", "5514", "-j", "ACCEPT")
    with bound(lab, "clients", socket.AF_INET, socket.SOCK_DGRAM) as sock:
        sock.settimeout(0.2)

        def answerer() -> str:
            sock.sendto(b"?", (lab.address(3), 5514))
            try:
                return sock.recv(100).decode().split()[0]
            except TimeoutError:
                return ""

        assert answerer() == ""
        lab.cluster.published = {(UDP, 5514): (Endpoint(DB1, PORT),)}
        # The task keeps this private port throughout, as every task with a published port does.
        lab.cluster.host_ports = {1: (HostPort(UDP, 9100, Endpoint(DB1, PORT), is_private=True),)}
        lab.apply()
        until(lambda: answerer() == "1t3")
        lab.cluster.published = {(UDP, 5515): (Endpoint(DB1, PORT),)}
        lab.cluster.port_ranges = (PortRange(UDP, 5513, 2, Endpoint(DB2, PORT - 1)),)
        lab.apply()
        until(lambda: answerer() == "2t2")
        lab.cluster.published[UDP, 5516] = (Endpoint(DB2, PORT),)
        lab.cluster.port_ranges = ()
        lab.apply()
        until(lambda: answerer() == "")


def test_half_closed_connection_is_remembered_for_longer_than_a_slow_answer_takes(lab: Lab) -> None:
    lab.cluster.services = {9: (Endpoint(DB1),)}
    lab.apply()
    with bound(lab, "1t3", socket.AF_INET, socket.SOCK_STREAM) as server:
        server.bind(("", 6100))
        server.listen()
        with lab.connection("1t2", service_address(RANGE, 9), 6100) as sock, server.accept()[0]:
            sock.shutdown(socket.SHUT_WR)
            listing = ("conntrack", "-L", "-p", "tcp", "--dport", "6100", "--state", "CLOSE_WAIT")
            until(lambda: bool(lab.run(1, *listing)))
            assert int(lab.run(1, *listing).split()[2]) > 3_000


def test_internal_task_reaches_its_peers_and_nothing_else(lab: Lab) -> None:
    node, client = lab.cluster.tasks[WEB]
    lab.cluster.tasks[WEB] = (node, msgspec.structs.replace(client, is_internal=True))
    lab.cluster.services = {9: (Endpoint(DB2),)}
    lab.cluster.published = {(TCP, 8090): (Endpoint(BLOG, PORT),)}
    lab.apply()
    refused = {"ConnectionRefusedError"}
    with lab.listening("clients", "outside"), lab.listening(1, "host"):
        assert set(lab.ask("1t3", CLIENT)) == {f"outside saw {lab.address(1)}"}
        for address in (CLIENT, lab.address(1), gateway(RANGE, 1)):
            assert set(lab.ask("1t2", address)) == refused
            # The kernel limits the rate of ICMP errors, so a refusal may be silent.
            assert lab.ask_udp("1t2", address, timeout_s=SILENCE_S).endswith("Error")
    assert set(lab.ask("1t2", lab.address(1), 8090)) == refused
    assert set(lab.ask("1t2", service_address(RANGE, 9))) == {f"2t2 saw {WEB}"}
    assert set(lab.ask("2t2", WEB)) == {f"1t2 saw {DB2}"}
    with lab.resolving(1, "names", gateway(RANGE, 1)):
        assert lab.ask_udp("1t2", gateway(RANGE, 1), 53) == f"names saw {WEB}"


def test_internal_task_cannot_reach_a_process_task_at_the_hosts_address(lab: Lab) -> None:
    node, client = lab.cluster.tasks[WEB]
    lab.cluster.tasks[WEB] = (node, msgspec.structs.replace(client, is_internal=True))
    process = (Endpoint(gateway(RANGE, 1), 6000),)
    lab.cluster.processes = {1: ((TCP, 6000),)}
    lab.cluster.by_port = {9: (PortEndpoints(TCP, 80, process),)}
    lab.cluster.services = {9: ()}
    lab.cluster.published = {(TCP, 8090): process}
    lab.apply()
    with lab.listening(1, "process", "", 6000):
        assert set(lab.ask("1t2", service_address(RANGE, 9), 80)) == {f"process saw {WEB}"}
        for port in (6000, 8090):
            assert set(lab.ask("1t2", lab.address(1), port)) == {"ConnectionRefusedError"}


@pytest.mark.parametrize("host", [1, 2])
def test_sealed_task_reaches_its_peers_but_no_process_task(lab: Lab, host: int) -> None:
    node, client = lab.cluster.tasks[WEB]
    sealed = msgspec.structs.replace(client, is_internal=True, is_sealed=True)
    lab.cluster.tasks[WEB] = (node, sealed)
    lab.cluster.processes = {host: ((TCP, 6000),)}
    lab.cluster.by_port = {9: (PortEndpoints(TCP, 80, (Endpoint(gateway(RANGE, host), 6000),)),)}
    lab.cluster.services = {9: ()}
    lab.apply()
    with lab.listening(host, "process", "", 6000):
        for address, port in (gateway(RANGE, host), 6000), (service_address(RANGE, 9), 80):
            assert all(seen.startswith("process saw") for seen in lab.ask("1t3", address, port))
            # A reset from a reserved port is dropped, so a refusal may be silent.
            [outcome] = lab.ask("1t2", address, port, timeout_s=SILENCE_S)
            assert outcome.endswith("Error")
    assert set(lab.ask("1t2", DB2)) == {f"2t2 saw {WEB}"}
    for resolver in 1, 2:  # another node answers while the task's own agent restarts
        with lab.resolving(resolver, "names", gateway(RANGE, resolver)):
            assert lab.ask_udp("1t2", gateway(RANGE, 1), 53) == f"names saw {WEB}"


def test_task_that_becomes_internal_loses_only_its_outbound_connections(lab: Lab) -> None:
    lab.cluster.published = {(TCP, 8090): (Endpoint(DB1, PORT),)}
    lab.apply()
    with (
        lab.listening("clients", "outside"),
        lab.connection("1t2", CLIENT, PORT) as outbound,
        lab.connection("1t2", lab.address(1), 8090) as published,
        lab.connection("1t2", DB1, PORT) as peer,
    ):
        assert all(connection.recv(100) for connection in (outbound, published, peer))
        node, client = lab.cluster.tasks[WEB]
        lab.cluster.tasks[WEB] = (node, msgspec.structs.replace(client, is_internal=True))
        lab.apply()
        for connection in (outbound, published, peer):
            connection.sendall(b"more")
        assert peer.recv(100) == b"more"
        for connection in (outbound, published):
            with pytest.raises(ConnectionResetError):
                connection.recv(100)


@contextlib.contextmanager
def relaying(lab: Lab, host: int, ports: frozenset[tuple[Protocol, int]]) -> Iterator[None]:
    """Run the agent's IPv6 relay on the host."""
    held, is_ready, is_over = HeldPorts(), threading.Event(), threading.Event()

    async def main() -> None:
        assert not held.hold(ports)
        held.relay(ports)
        task = asyncio.create_task(held.relay_ipv6(lambda: False))
        await asyncio.to_thread(until, lambda: held.relayed == ports)
        is_ready.set()
        await asyncio.to_thread(is_over.wait)
        task.cancel()
        await asyncio.wait([task])
        held.hold(frozenset())

    def run() -> None:
        with inside(lab.space(host)):
            asyncio.run(main())

    thread = threading.Thread(target=run)
    thread.start()
    try:
        assert is_ready.wait(30)
        yield
    finally:
        is_over.set()
        thread.join()


@pytest.fixture
def over_ipv6(lab: Lab) -> Iterator[Callable[..., socket.socket]]:
    """Give host 1 and the clients IPv6 addresses, and yield a function that connects to the host."""
    addresses: tuple[tuple[int | str, str], ...] = ((1, "fd99::1/64"), ("clients", "fd99::250/64"))
    for where, address in addresses:
        lab.run(where, "ip", "address", "add", address, "dev", "eth0", "nodad")
    lab.run(1, "ip6tables", "-A", "INPUT", "-i", "lo", "-j", "ACCEPT")
    lab.run(1, "ip6tables", "-A", "INPUT", "-p", "tcp", "--dport", "8091:8093", "-j", "ACCEPT")
    lab.run(1, "ip6tables", "-A", "INPUT", "-p", "udp", "--dport", "8091:8093", "-j", "ACCEPT")
    with contextlib.ExitStack() as stack:

        def connect(
            port: int,
            kind: int = socket.SOCK_STREAM,
            where: int | str = "clients",
            wait_s: float = 30,
        ) -> socket.socket:
            sock = stack.enter_context(bound(lab, where, socket.AF_INET6, kind))
            sock.settimeout(wait_s)
            sock.connect(("fd99::1" if where == "clients" else "::1", port))
            if kind == socket.SOCK_DGRAM:
                sock.send(b"?")
            return sock

        yield connect
    for where, address in addresses:
        lab.run(where, "ip", "address", "del", address, "dev", "eth0")


def test_ipv6_clients_reach_tasks_from_an_address_that_is_not_private(
    lab: Lab, over_ipv6: Callable[..., socket.socket]
) -> None:
    process = Endpoint(gateway(RANGE, 1), 6200)
    ends = {8091: Endpoint(DB1, PORT), 8092: Endpoint(DB2, PORT), 8093: process, 8094: process}
    lab.cluster.published = {(p, port): (to,) for p in Protocol for port, to in ends.items()}
    lab.cluster.processes = {1: ((TCP, 6200), (UDP, 6200))}
    lab.apply()
    with pytest.raises(ConnectionRefusedError):  # the agent is not running
        over_ipv6(8091)
    for _ in range(2):  # the second agent finds the connections of the first
        with relaying(lab, 1, frozenset(lab.cluster.published)), lab.listening(1, "own", port=6200):
            for port, name in ((8091, "1t3"), (8092, "2t2"), (8093, "own")):
                for kind in (socket.SOCK_DGRAM, socket.SOCK_STREAM):
                    sock = over_ipv6(port, kind)
                    task, _saw, client = sock.recv(100).decode().split()
                    assert task == name
                    assert IPv4Address(client) in IPv4Network("240.0.0.0/4")
                    assert kind == socket.SOCK_DGRAM or echoes_large_payload(sock)
            assert over_ipv6(8092, where=1).recv(100).decode() == f"2t2 saw {gateway(RANGE, 1)}"
            with pytest.raises(TimeoutError):  # the host's firewall does not allow this port
                over_ipv6(8094, wait_s=SILENCE_S / 2)
