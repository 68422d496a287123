"""`cube status` where hosts lack what connects their containers."""

from __future__ import annotations

from cube.model.network.addressing import Mesh, MeshKind
from cube.network.core.egress import without_egress
from tests.fakes.mesh_cluster import MeshCluster, mesh_facts

# As network/adapters/linux tells it of a host without wireguard-tools: its tasks have addresses.
LACKS = Mesh(MeshKind.KERNEL, mtu=1420, reason="no way to other hosts: install wireguard-tools")


def test_hosts_without_wireguard_are_named_once_there_are_two() -> None:
    alone = MeshCluster(mesh_facts("n1", advertise="10.0.0.1", mesh=LACKS))
    assert without_egress(alone.state) == []
    pair = [mesh_facts(f"n{n}", advertise=f"10.0.0.{n}", mesh=LACKS) for n in (1, 2)]
    assert without_egress(MeshCluster(*pair).state) == [
        "containers on n1, n2 have no way to other hosts: install wireguard-tools, then restart the "
        "agent there"
    ]
    whole = [mesh_facts(f"n{n}", advertise=f"10.0.0.{n}") for n in (1, 2)]
    assert without_egress(MeshCluster(*whole).state) == []
