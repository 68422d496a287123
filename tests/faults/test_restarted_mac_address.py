"""A test that a container keeps its MAC address when a current engine connects it again."""

from __future__ import annotations

from pathlib import Path

import docker
import pytest

from cube.drivers.docker import restarts
from cube.drivers.docker.confinement import Confinement
from cube.host.file_disk import FileDisk
from cube.network.adapters.linux.identity import TaskIdentities
from tests.contract.private_engine import add_image, current_docker, private_engine

pytestmark = [pytest.mark.root, pytest.mark.docker, pytest.mark.needs("ip", "nsenter")]

MAC_ADDRESS = "06:11:22:33:44:55"


def test_restarted_container_gets_its_mac_address_back(tmp_path: Path) -> None:
    with (
        current_docker(),
        private_engine(own_network=True) as engine,
        docker.APIClient(engine.host, version="auto") as client,
    ):
        add_image(engine.host)
        client.create_network("tasks")
        host_config = client.create_host_config(network_mode="tasks")
        image = client.images()[0]["Id"]
        id_ = client.create_container(image, ["sleep", "600"], host_config=host_config)["Id"]
        endpoints = {"tasks": {"MacAddress": MAC_ADDRESS}}
        restarts._reconnect(client, client.inspect_container(id_), endpoints)
        client.start(id_)
        try:
            confinement = Confinement(pytest.fail, TaskIdentities(FileDisk(tmp_path)))
            confinement.restore_mac_address(client.inspect_container(id_), MAC_ADDRESS)
            shown = client.exec_create(id_, ["cat", "/sys/class/net/eth0/address"])
            assert client.exec_start(shown["Id"]).decode().strip() == MAC_ADDRESS
        finally:
            client.kill(id_)
