"""Tests that large answers arrive when the path between two hosts drops large packets."""

import contextlib
from collections.abc import Iterator

import pytest

from cube.model.job import Protocol
from cube.model.network.addressing import Transport, service_address, task_address
from cube.network.core.values import Endpoint
from tests.network.lab import PORT, RANGE, Lab, echoes_large_payload, until

pytestmark = pytest.mark.root

FAR, SERVICE, PUBLISHED = task_address(RANGE, 2, 2), service_address(RANGE, 1), 8090
# The tunnels add 50 and 60 bytes, and WireGuard pads to a multiple of 16. So 1,340 bytes fit into
# 1,400 with VXLAN, and 1,328 with WireGuard.
PATH_MTU, FOUND = 1400, {Transport.PLAIN: 1340, Transport.WIREGUARD: 1320}
NARROW = f"""table ip narrow {{ chain in {{ type filter hook prerouting priority -500;
  iifname eth0 ip protocol udp ip length > {PATH_MTU} drop
  iifname eth0 ip frag-off & 0x3fff != 0 drop
}}; }}"""


@pytest.fixture(autouse=True)
def probing(lab: Lab) -> Iterator[None]:
    lab.cluster.services = {1: (Endpoint(FAR),)}
    lab.cluster.published = {(Protocol.TCP, PUBLISHED): (Endpoint(FAR, PORT),)}
    for number in (1, 2):
        # Send packets as they would be on a wire, not in one piece.
        lab.run(number, "ip", "link", "set", "eth0", "gso_max_segs", "1")
        lab.nodes[number].do("probe")
    yield
    for number in (1, 2):
        lab.nodes[number].do("stop_probing")


@contextlib.contextmanager
def narrowed(lab: Lab, source: int, target: int, *, has_icmp: bool) -> Iterator[None]:
    """Drop large packets and fragments. With ICMP, the sender knows the MTU and makes fragments."""
    route = (lab.address(target), "dev", "eth0")
    lab.run(target, "nft", NARROW)
    lab.run(source, "ip", "route", "add", *route, *(("mtu", str(PATH_MTU)) if has_icmp else ()))
    try:
        yield
    finally:
        lab.run(target, "nft", "delete table ip narrow")
        lab.run(source, "ip", "route", "del", *route)


def mtus(lab: Lab, number: int) -> list[list[int]] | None:
    report = lab.nodes[number].do("report")
    return None if report is None else list(report["mtus"])


@pytest.mark.parametrize("transport", list(Transport))
@pytest.mark.parametrize(("source", "target", "has_icmp"), [(2, 1, False), (1, 2, True)])
def test_large_payloads_cross_a_narrow_path_on_old_and_new_connections(
    lab: Lab, transport: Transport, source: int, target: int, has_icmp: bool
) -> None:
    lab.cluster.transport = transport
    lab.apply()
    paths = (("1t2", SERVICE, PORT), (1, FAR, PORT), ("clients", lab.address(1), PUBLISHED))
    with contextlib.ExitStack() as stack:
        connections = [stack.enter_context(lab.connection(*path)) for path in paths]
        with narrowed(lab, source, target, has_icmp=has_icmp):
            until(lambda: mtus(lab, source) == [[target, FOUND[transport]]])
            until(lambda: mtus(lab, target) == [])
            connections += [stack.enter_context(lab.connection(*path)) for path in paths]
            for one in connections:
                one.recv(100)
                assert echoes_large_payload(one)
    until(lambda: mtus(lab, source) == [])
    assert "mtu" not in lab.run(source, "ip", "route", "show", "table", "all", "proto", "203")


def test_lowered_mtu_survives_a_restart_of_the_agent(lab: Lab) -> None:
    lab.apply()
    with narrowed(lab, 2, 1, has_icmp=False):
        until(lambda: bool(mtus(lab, 2)))
        lab.nodes[2].kill()
        lab.start(2)
        lab.apply(2)
        with lab.connection("1t2", FAR) as one:
            one.recv(100)
            assert echoes_large_payload(one)
    lab.nodes[2].do("probe")
    until(lambda: mtus(lab, 2) == [])
