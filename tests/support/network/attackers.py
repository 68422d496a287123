"""Helpers for network/test_attackers.py, which other tests use too."""

import contextlib
import socket
from collections.abc import Iterator

import pytest

from cube.model.job import Protocol
from cube.model.network.addressing import Transport, gateway, task_address
from cube.network.core.values import Endpoint
from tests.faults.networks import inside
from tests.network.conftest import skip_reason
from tests.network.lab import PORT, RANGE, Lab

WEB, DB1, DB2, BLOG = (task_address(RANGE, *one) for one in ((1, 2), (1, 3), (2, 2), (1, 4)))
GATE1, GATE2 = gateway(RANGE, 1), gateway(RANGE, 2)
CLIENT = "10.99.0.250"
PROCESS_PORT = 6000


@pytest.fixture(scope="module", params=list(Transport))
def lab(request: pytest.FixtureRequest, tmp_path_factory: pytest.TempPathFactory) -> Iterator[Lab]:
    """Yield a lab of two hosts that have only Cube's firewall rules.

    Task 1t4 shares no network with the other tasks.
    """
    if reason := skip_reason():
        pytest.skip(reason)
    made = Lab(tmp_path_factory.mktemp("nodes"), {1: 1, 2: 2}, request.param)
    try:
        made.apply()
        for node, last, network in ((1, 2, "shop"), (1, 3, "shop"), (2, 2, "shop"), (1, 4, "blog")):
            made.task(node, last, network)
        made.cluster.services = {1: (Endpoint(DB1),), 2: (Endpoint(DB2),)}
        made.cluster.published = {(kind, 8080): (Endpoint(DB2, PORT),) for kind in Protocol}
        made.cluster.processes = {n: tuple((k, PROCESS_PORT) for k in Protocol) for n in (1, 2)}
        made.apply()
        for host in (1, 2):
            made.run(host, "iptables", "-P", "INPUT", "ACCEPT")
            made.run(host, "iptables", "-P", "FORWARD", "ACCEPT")
            for name in ("all", "eth0"):
                made.run(host, "sysctl", "-qw", f"net.ipv4.conf.{name}.rp_filter=0")
        made.run("clients", "ip", "route", "add", RANGE, "via", made.address(1))
        _add_bridge_container(made)
        # Wait for the tunnel with TCP, because a datagram that is sent too early is not repeated.
        assert made.ask("1t2", DB2) == {f"2t2 saw {WEB}": 1}
        yield made
    finally:
        made.close()


def _add_bridge_container(lab: Lab) -> None:
    """Simulate a container on Docker's default bridge network on host 1, including NAT.

    The container's namespace is named `bridge`.
    """
    lab.run(1, "ip", "netns", "add", lab.space("bridge"))
    for where, line in (
        (1, f"ip link add docker0 type veth peer name eth0 netns {lab.space('bridge')}"),
        (1, "ip address add 172.17.0.1/16 dev docker0"),
        (1, "ip link set docker0 up"),
        (1, "iptables -t nat -A POSTROUTING -s 172.17.0.0/16 -j MASQUERADE"),
        ("bridge", "ip address add 172.17.0.2/16 dev eth0"),
        ("bridge", "ip link set eth0 up"),
        ("bridge", "ip route add default via 172.17.0.1"),
    ):
        lab.run(where, *line.split())


def open_socket(lab: Lab, where: int | str, *kind: int) -> socket.socket:
    with inside(lab.space(where)):
        return socket.socket(*kind or (socket.AF_INET, socket.SOCK_DGRAM))


@contextlib.contextmanager
def nothing_arrives(lab: Lab) -> Iterator[None]:
    """Assert that no datagram sent inside the `with` block reaches a listener."""
    before = len(lab.talk.received)
    yield
    # These probes take the same network paths as the attack packets, so they arrive after those
    # packets.
    for address in (DB1, DB2):
        assert lab.ask_udp(1, address).endswith(GATE1)
    assert lab.ask_udp("clients", lab.address(1), 8080).endswith(CLIENT)
    assert lab.talk.received[before:] == [GATE1, GATE1, CLIENT]
