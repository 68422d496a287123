"""Tests of the name by which a standby finds its primary."""

from unittest.mock import MagicMock, Mock

import dns.message
import pytest

from cube.network.core.names import NameTable, answer
from cube.postgres.databases import NodeDatabases
from tests.fakes.mesh_cluster import MeshCluster, address, container
from tests.support.builders import job


@pytest.mark.promise("P3")
@pytest.mark.parametrize("alias", ["0.db", "0.db.lan", "db.lan", "0.db.shop.cube.lan"])
def test_no_other_job_can_take_the_name_of_a_primary_that_is_down(alias: str) -> None:
    cluster = MeshCluster("n1")
    cluster.submit(job("shop", {"db": container(), "standby": container()}))
    cluster.submit(job("spy", {"g": container(networks=("shop",), aliases=(alias,))}))
    client = address(cluster.run("shop", "standby", "n1")[0], 1)
    cluster.run("spy", "g", "n1")
    table = NameTable(cluster.plan("n1"))
    replica = NodeDatabases._replica(
        MagicMock(), Mock(names=["db"]), Mock(), Mock(slot=0, group="db")
    )
    host = replica._arguments[1]
    # The container's resolver also tries a relative name in the host's search domain.
    for name in (host,) if host.endswith(".") else (host, f"{host}.lan"):
        reply = answer(dns.message.make_query(name, "A").to_wire(), client, table, is_public=False)
        assert not isinstance(reply, bytes) or not dns.message.from_wire(reply).answer
