"""Tests for a host whose Docker Engine stops while its agent keeps running."""

import signal
import time
from pathlib import Path

import pytest

from tests.application.team import Team
from tests.e2e.harness import Json, wait_for
from tests.faults.data.failovers import seconds
from tests.faults.networked import networked

pytestmark = [pytest.mark.e2e, pytest.mark.root, pytest.mark.docker]

SERVE = "echo started >>/log; exec httpd -f -p 80 -h /"
SHOP = f"""
name: shop
x-server: &server
  image: busybox
  init: true
  restart: unless-stopped
services:
  web:
    <<: *server
    command: [sh, -c, "{SERVE}"]
    ports: ["8101:80"]
  db:
    <<: *server
    command: [sh, -c, "echo started >>/data/log; exec httpd -f -p 80 -h /data"]
    ports: ["8102:80"]
    volumes: [data:/data]
  pinned:
    <<: *server
    command: [sh, -c, "{SERVE}"]
    ports: ["8103:80"]
    deploy: {{placement: {{constraints: [node.hostname == HOME]}}}}
volumes:
  data:
    x-cube: {{max_loss: 2m}}
"""


@pytest.mark.variation
def test_node_without_its_engine_gives_up_the_tasks_that_can_run_elsewhere(tmp_path: Path) -> None:
    with networked(3) as cluster:
        team, (home, *others) = Team(cluster, tmp_path), cluster.agents

        def volume() -> Json:
            [item] = home.get("/v1/volumes")["items"]
            return dict(item)

        def starts(port: int) -> int:
            """Return how often the server's files say that it has started, or 0 without an answer."""
            try:
                with cluster.network.dial(cluster.network.address(2), port, 2) as client:
                    client.sendall(b"GET /log HTTP/1.0\r\n\r\n")
                    return client.makefile("rb").read().count(b"started")
            except OSError:
                return 0

        cluster.network.restart_engine(home.number)
        for other in others:
            team.cube("node", "cordon", other.name)
        (tmp_path / "compose.yaml").write_text(SHOP.replace("HOME", home.name))
        team.cube("run", "--detach", "compose.yaml")
        wait_for("all serve", lambda: all(map(starts, (8101, 8102, 8103))))
        started_at = time.time()
        for other in others:
            team.cube("node", "uncordon", other.name)
        wait_for(
            "the standby has the task's file",
            lambda: (
                (at := (volume()["standby"] or {}).get("good_until")) and seconds(at) > started_at
            ),
        )
        [pinned] = cluster.tasks("pinned")

        cluster.network.kill_engine(home.number, signal.SIGTERM)
        wait_for("web serves from a new container", lambda: starts(8101) == 1, 120)
        wait_for("db adds to its old data", lambda: starts(8102) == 2, 120)
        assert "2 of 3 hosts up" in team.cube("status")
        assert "engine down" in team.cube("node", "ls")

        cluster.network.start_engine(home.number)
        wait_for("pinned adds to its old files", lambda: starts(8103) == 2)
        assert [one["id"] for one in cluster.tasks("pinned")] == [pinned["id"]]
        assert not cluster.containers(home, "shop.web") + cluster.containers(home, "shop.db")
        wait_for("the node is ready", lambda: "3 of 3 hosts up" in team.cube("status"))
        cluster.check_logs()
