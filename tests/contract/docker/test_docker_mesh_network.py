"""Tests that the engine's network for tasks can always be created again."""

import contextlib
import secrets
import signal
import subprocess
from pathlib import Path

import pytest

from cube.drivers.docker import mesh
from cube.model.launch import LaunchNetwork
from tests.contract.docker_rig import DockerRig, connect
from tests.contract.driver_cases import new_task_id
from tests.contract.private_engine import private_engine
from tests.e2e.harness import wait_for

pytestmark = [pytest.mark.docker, pytest.mark.root]


def test_network_is_created_after_a_reboot_and_an_engine_restart() -> None:
    """The engine keeps a hidden record of the network from before the reboot, and loads it again."""
    parent = f"m{secrets.token_hex(4)}"
    network = LaunchNetwork(parent=parent, gateway="10.214.0.1", address="10.214.0.2")

    def link(*words: str) -> None:
        subprocess.run(["ip", "link", *words], check=True)

    with private_engine() as engine, contextlib.ExitStack() as stack:

        def make() -> str:
            rig = DockerRig(engine.host)
            with contextlib.closing(rig.client):
                mesh.make(rig.client, rig.launch(new_task_id()), network)
                return str(rig.client.inspect_network(parent)["Id"])

        def restart_engine() -> None:
            process = Path("/proc", (engine.home / "docker.pid").read_text())
            engine.signal(signal.SIGTERM)
            wait_for("the engine has ended", lambda: not process.exists())
            engine.start()

        link("add", parent, "type", "veth", "peer", "name", f"{parent}p")
        stack.callback(link, "del", parent)
        hidden = make()
        link("set", parent, "name", f"{parent}x")  # as in a reboot, the engine starts without it
        restart_engine()
        link("set", f"{parent}x", "name", parent)
        make()
        with contextlib.closing(connect(engine.host)) as client:
            client.remove_network(parent)  # otherwise, chance decides which record gets the parent
        restart_engine()
        assert make() != hidden
