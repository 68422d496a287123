"""Tests for keeping containers out of the ranges that sites trust or allow."""

from collections.abc import Iterable
from ipaddress import ip_address, ip_network

import pytest

from cube.model import commands as c
from cube.model.middlewares import Middleware
from cube.model.network.ingress import IngressSettings
from cube.model.site_clients import closed_to_containers, trusted_proxies
from tests.fakes.mesh_cluster import MeshCluster, mesh_facts

NODE, BEHIND_NAT, TASK, NEIGHBOUR = "10.0.0.2", "10.0.0.3", "10.212.1.5", "10.0.0.4"
pytestmark = pytest.mark.promise("P2")


def cluster() -> MeshCluster:
    behind_nat = mesh_facts("b", advertise="192.0.2.3", local=BEHIND_NAT)
    return MeshCluster(mesh_facts("a", advertise=NODE), behind_nat)


def members(ranges: Iterable[str]) -> list[str]:
    networks = [ip_network(text) for text in ranges]
    clients = (NODE, BEHIND_NAT, TASK, NEIGHBOUR)
    return [one for one in clients if any(ip_address(one) in network for network in networks)]


@pytest.mark.parametrize(
    ("listed", "trusted", "allowed"),
    [
        (("10.0.0.0/24",), [NEIGHBOUR], [NEIGHBOUR]),
        (("10.0.0.0/24", f"{NODE}/32"), [NODE, NEIGHBOUR], [NODE, NEIGHBOUR]),
        (("10.0.0.2/31",), [], []),
        (("10.0.0.0/8",), [NEIGHBOUR], [NODE, BEHIND_NAT, TASK, NEIGHBOUR]),
    ],
)
def test_range_leaves_out_the_addresses_that_containers_use(
    listed: tuple[str, ...], trusted: list[str], allowed: list[str]
) -> None:
    world = cluster()
    world.do(c.ChangeSettings(ingress=IngressSettings(trusted_proxies=listed)))
    assert members(trusted_proxies(world.state)) == trusted
    guard = closed_to_containers(world.state, Middleware(allow=listed)).guard
    assert guard is not None and members(guard.allow) == allowed
