"""Tests that names resolve as in Docker, with a real agent and engine."""

from __future__ import annotations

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
COMMON = """
networks: { default: { name: front, external: true } }
x-web: &web
  image: busybox
  command: httpd -f -h /etc
  stop_grace_period: 0s
  x-cube: { update: { min_healthy: 1s } }
"""
PEERS = """
name: peers
services:
  one:
    <<: *web
    container_name: blog
    healthcheck: { test: "wget -qO- one/passwd search.main/passwd", interval: 1s, retries: 30 }
  search.main:
    <<: *web
    hostname: "queue{{.Task.Slot}}"
    healthcheck: { test: "wget -qO- one/passwd", interval: 1s, retries: 30 }
"""
GATE = """
name: gate
services:
  app: { <<: *web, dns_search: [corp.example, ""], dns_opt: ["timeout:3"], external_links: ["blog:news"] }
"""


def test_compose_names_resolve_as_in_docker(tmp_path: Path) -> None:
    with networked(1) as cluster:
        for name, text in (("peers", PEERS), ("gate", GATE)):
            (tmp_path / f"{name}.yaml").write_text(COMMON + text)
            cluster.cube("run", str(tmp_path / f"{name}.yaml"))
        [one], [app] = (cluster.containers(cluster.agents[0], n) for n in ("peers.one", "gate.app"))
        hostname = one.run("hostname").strip()
        for name in ("blog", "news", "one", "queue1", "peers-one-1", hostname):
            assert "root" in app.run(f"wget -q -O - http://{name}/passwd"), name
        assert one.run("hostname -i").strip() in one.run("nslookup -type=a one.")
        settings = app.run("cat /etc/resolv.conf")
        assert "search corp.example\noptions ndots:0 timeout:3 attempts:3" in settings
