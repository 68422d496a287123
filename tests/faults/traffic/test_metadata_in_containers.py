"""Tests that real containers cannot reach a cloud's metadata, and that `cube why` says so."""

import contextlib
import signal
import threading
from http.server import BaseHTTPRequestHandler
from pathlib import Path
from socketserver import TCPServer

import docker
import pytest

from tests.faults.engines import why_no_engines
from tests.faults.networked import INTERFACE, Container, empty_hosts
from tests.faults.networks import inside

pytestmark = [
    pytest.mark.e2e,
    pytest.mark.root,
    pytest.mark.docker,
    pytest.mark.promise("P2"),
    pytest.mark.skipif(bool(why_no_engines()), reason=why_no_engines() or "all is there"),
]
METADATA = "169.254.169.254"
ASK = f"wget -q -O - http://{METADATA}/ 2>&1 | grep -o -e refused -e 501"  # 501 is the server's answer
PROJECT = f"""
name: shop
x-task: &task
  image: busybox
  command: [sh, -c, "{ASK} >/tmp/out; mv /tmp/out /tmp/first; exec sleep 1000"]
  stop_grace_period: 0s
  deploy: {{ placement: {{ constraints: [node.hostname==n2] }} }}
  x-cube: {{ update: {{ min_healthy: 1s }} }}
services:
  web: {{ <<: *task }}
  bridged: {{ <<: *task, x-cube: {{ docker: {{ network_mode: bridge }}, update: {{ min_healthy: 1s }} }} }}
  role: {{ <<: *task, x-cube: {{ docker: {{ metadata: true }}, update: {{ min_healthy: 1s }} }} }}
"""


def reaches_metadata(container: Container) -> bool:
    return container.run(ASK).strip() == "501"


def test_metadata_is_refused_from_the_first_packet_unless_allowed(tmp_path: Path) -> None:
    with (
        empty_hosts(2, CUBE_DRIVERS_DOCKER_ALLOW="metadata") as cluster,
        contextlib.ExitStack() as stack,
    ):
        cluster.network.kill_engine(2, signal.SIGTERM)
        cluster.network.start_engine(2, "--net", "stock")  # with the default bridge
        cluster.form(2)
        agent = cluster.agents[1]
        cluster.run(1, "ip", "address", "add", f"{METADATA}/32", "dev", "lo")
        cluster.run(2, "ip", "route", "add", METADATA, "via", cluster.network.address(1))
        with inside(cluster.network.space(1)):
            server = stack.enter_context(TCPServer((METADATA, 80), BaseHTTPRequestHandler))
        threading.Thread(target=server.serve_forever, daemon=True).start()
        stack.callback(server.shutdown)
        (tmp_path / "compose.yaml").write_text(PROJECT)
        cluster.cube("run", str(tmp_path / "compose.yaml"))
        [web], [bridged], [role] = (
            cluster.containers(agent, f"shop.{name}") for name in ("web", "bridged", "role")
        )
        first = "until test -e /tmp/first; do sleep 0.1; done; cat /tmp/first"
        answers = [one.run(first).strip() for one in (web, bridged, role)]
        assert answers == ["refused", "refused", "501"]
        assert "ether saddr" in bridged.rules()  # it cannot pose as another's container
        for one in (web, bridged, role):
            for host in (1, 2):
                one.dial(cluster.network.address(host), 7700).close()

        def is_explained() -> bool:
            # Try again each time, because the kernel forgets refusals when the rules are reloaded.
            assert not reaches_metadata(web) and not reaches_metadata(bridged)
            for port in (7701, 7702):
                for container, host in ((role, 1), (bridged, 2)):
                    with pytest.raises(ConnectionRefusedError):
                        container.dial(cluster.network.address(host), port)
            lines = cluster.cube("why", "shop").splitlines()
            named = {line.split(".")[1] for line in lines if "the cloud's metadata" in line}
            return named == {"web", "bridged"} and any("Raft or gossip" in one for one in lines)

        cluster.wait_for("another node explains the refusals", is_explained)

        client = stack.enter_context(docker.APIClient(base_url=cluster.network.engine(2)))
        foreign = client.create_container("busybox", ["sleep", "1000"])["Id"]
        stack.callback(client.remove_container, foreign, force=True)
        client.start(foreign)
        assert reaches_metadata(Container(cluster.network.engine(2), foreign))

        table = f"{INTERFACE}0"
        cluster.run(2, "nft", "delete", "table", "inet", table)
        cluster.wait_for("the rules are back", lambda: not reaches_metadata(bridged))
        agent.kill()
        assert [reaches_metadata(one) for one in (web, bridged, role)] == [False, False, True]
