"""Tests that a container keeps its MAC address when a current engine connects it again."""

import contextlib
from collections.abc import Iterator
from pathlib import Path

import docker
import docker.types
import pytest

from cube.drivers.docker import restarts
from cube.drivers.docker.confinement import Confinement
from cube.drivers.docker.labels import LABEL_TASK, Raw
from cube.host.file_disk import FileDisk
from cube.model.ids import TaskId
from cube.network.adapters.linux.identity import TaskIdentities
from tests.contract.private_engine import private_engine

pytestmark = [pytest.mark.root, pytest.mark.docker, pytest.mark.needs("ip", "nsenter", "nft")]

TASK_ID = TaskId("task")


@pytest.fixture(scope="module")
def client() -> Iterator[docker.APIClient]:
    with (
        private_engine(own_network=True) as engine,
        docker.APIClient(engine.host, version="auto") as client,
    ):
        yield client


@contextlib.contextmanager
def restarted(client: docker.APIClient, network: str, endpoint: Raw) -> Iterator[str]:
    """Yield the id of a container that was connected again while it was stopped."""
    id_ = client.create_container(
        client.images()[0]["Id"],
        ["sleep", "600"],
        host_config=client.create_host_config(network_mode=network),
        labels={LABEL_TASK: TASK_ID},
    )["Id"]
    restarts._reconnect(client, client.inspect_container(id_), {network: endpoint})
    client.start(id_)
    try:
        yield id_
    finally:
        client.kill(id_)


def mac_address_in(client: docker.APIClient, id_: str) -> str:
    shown = client.exec_create(id_, ["cat", "/sys/class/net/eth0/address"])
    return str(client.exec_start(shown["Id"]).decode().strip())


def test_container_on_a_bridge_gets_its_mac_address_back(
    client: docker.APIClient, tmp_path: Path
) -> None:
    wanted = "06:11:22:33:44:55"
    client.create_network("project")
    with restarted(client, "project", {"MacAddress": wanted}) as id_:
        confinement = Confinement(pytest.fail, TaskIdentities(FileDisk(tmp_path)))
        confinement.restore_mac_address(client.inspect_container(id_), wanted)
        assert mac_address_in(client, id_) == wanted


def test_next_agent_restores_the_mac_address_in_the_cluster_network(
    client: docker.APIClient, tmp_path: Path
) -> None:
    pool = docker.types.IPAMPool(subnet="10.210.1.0/24")
    client.create_network("parent", options={"com.docker.network.bridge.name": "parent0"})
    ipam = docker.types.IPAMConfig(pool_configs=[pool])
    client.create_network("tasks", "macvlan", {"parent": "parent0"}, ipam)
    identities = TaskIdentities(FileDisk(tmp_path))
    wanted = identities.mac_address(TASK_ID)
    endpoint = {"MacAddress": wanted, "IPAMConfig": {"IPv4Address": "10.210.1.5"}}
    with restarted(client, "tasks", endpoint) as id_:
        Confinement(pytest.fail, identities).confine(client.inspect_container(id_))
        assert mac_address_in(client, id_) == wanted
