"""Tests for the `cube status` warning about hosts whose containers cannot reach other hosts."""

from cube.model.network.addressing import Mesh, MeshKind
from cube.network.core.egress import without_egress
from tests.fakes.mesh_cluster import MeshCluster, mesh_facts

# The Linux network adapter reports this status for a host without wireguard-tools. Tasks on such a
# host still get addresses.
NO_WIREGUARD = Mesh(
    MeshKind.KERNEL, mtu=1420, reason="no connectivity to other hosts: install wireguard-tools"
)


def test_hosts_without_wireguard_are_reported_only_in_multi_host_clusters() -> None:
    alone = MeshCluster(mesh_facts("n1", advertise="10.0.0.1", mesh=NO_WIREGUARD))
    assert without_egress(alone.state) == []
    pair = [mesh_facts(f"n{n}", advertise=f"10.0.0.{n}", mesh=NO_WIREGUARD) for n in (1, 2)]
    assert without_egress(MeshCluster(*pair).state) == [
        "containers on n1, n2 have no connectivity to other hosts: install wireguard-tools, then "
        "restart the agent there"
    ]
    healthy = [mesh_facts(f"n{n}", advertise=f"10.0.0.{n}") for n in (1, 2)]
    assert without_egress(MeshCluster(*healthy).state) == []
