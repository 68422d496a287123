"""Tests for ranges, IPv6, host addresses and internal networks, with real agents and engines."""

import socket
from pathlib import Path

import pytest

from tests.faults.engines import why_no_engines
from tests.faults.networked import networked

pytestmark = [
    pytest.mark.e2e,
    pytest.mark.root,
    pytest.mark.docker,
    pytest.mark.skipif(bool(why_no_engines()), reason=why_no_engines() or "all is there"),
]
FILE = """
name: ports
x-web: &web
  image: busybox
  command: httpd -f -p 10100 -h /etc
  stop_grace_period: 0s
  x-cube: { update: { min_healthy: 1s } }
services:
  pbx:
    <<: *web
    networks: [default, back]
    ports: ["10000-20000:10000-20000/udp", "10000-10100:10000-10100", "192.0.2.7:8087:10100"]
  db: { <<: *web, networks: [back] }
networks:
  back: { internal: true }
"""


def test_compose_ports_and_internal_networks_behave_as_in_docker(tmp_path: Path) -> None:
    (tmp_path / "compose.yaml").write_text(FILE)
    with networked(1) as cluster:
        host = cluster.network.address(1)
        cluster.run(1, "ip", "address", "add", "192.0.2.7/32", "dev", "lo")
        cluster.cube("run", str(tmp_path / "compose.yaml"))
        [pbx], [db] = (cluster.containers(cluster.agents[0], f"ports.{n}") for n in ("pbx", "db"))
        fetch = "wget -q -O - http://{}/passwd".format
        cluster.wait_for("the range is served", lambda: "root" in pbx.run(fetch(f"{host}:10100")))
        for address in ("[::1]:10100", "192.0.2.7:8087"):
            assert "root" in cluster.run(
                1, "curl", "-sS", "--noproxy", "*", f"http://{address}/passwd"
            )
        with pytest.raises((ConnectionRefusedError, socket.timeout)):
            cluster.network.dial(host, 8087, 2)
        assert len(cluster.run(1, "nft", "list", "ruleset")) < 30_000
        assert pbx.run("env").count("CUBE_ADDR_") == 3
        assert "root" in db.run(fetch("pbx:10100"))
        assert "refused" in db.run(fetch(f"{host}:10100"))
