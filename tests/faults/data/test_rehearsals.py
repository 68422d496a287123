"""A test that a copy of production calls a server outside the cluster only with consent."""

import contextlib
from pathlib import Path

import pytest

from tests.application.team import Team
from tests.faults.networked import Networked, empty_hosts, networked
from tests.faults.networks import CLIENTS
from tests.support.servers.receivers import webhook
from tests.support.volumes.postgres_restore import PASSWORD, newest_snapshot

pytestmark = [pytest.mark.e2e, pytest.mark.root, pytest.mark.docker, pytest.mark.timeout(900)]

CALLS_MIN = 3  # this many failed calls show that a task is trying
COMPOSE = """
name: shop
x-worker: &worker
  image: busybox
  command:
    - sh
    - -c
    - while sleep 0.2; do timeout 2 wget -qO- http://{server}/$$WHO || echo >>/tmp/failed; done
  stop_grace_period: 0s
  x-cube: {{update: {{min_healthy: 1s}}}}
services:
  worker:
    <<: *worker
    environment: {{WHO: "${{COMPOSE_PROJECT_NAME}}"}}
    volumes: ["data:/data"]
  bridged:
    <<: *worker
    environment: {{WHO: "${{COMPOSE_PROJECT_NAME}}-bridged"}}
    network_mode: bridge
volumes:
  data:
"""


@pytest.mark.variation
def test_copy_and_drill_reach_the_outside_only_after_consent(tmp_path: Path) -> None:
    (repository := tmp_path / "backups").mkdir()
    with networked(1) as cluster, contextlib.ExitStack() as stack:
        with cluster.network.outside():
            inbox = stack.enter_context(webhook(CLIENTS))
        (tmp_path / "compose.yaml").write_text(COMPOSE.format(server=f"{CLIENTS}:{inbox.port}"))
        cube = Team(cluster, tmp_path).cube
        cube("secret", "set", "backup/password", stdin=PASSWORD)
        cube("run", "compose.yaml")
        cluster.wait_for("the original calls", lambda: "/shop" in inbox.pings)
        cube("cluster", "settings", f"volume_repository={repository}")
        cube("volume", "backup", "shop")
        cluster.wait_for(
            "it has saved itself", lambda: newest_snapshot(repository, "cluster-state:")[0]
        )

        cube("volume", "restore", "shop", "--as", "copy")
        assert "customers" in cube("run", "compose.yaml", "--project", "copy", code=2)
        assert "copy" not in cube("job", "ls")
        port = inbox.port

    with empty_hosts(1) as cluster, contextlib.ExitStack() as stack:
        with cluster.network.outside():
            inbox = stack.enter_context(webhook(CLIENTS, port=port))
        cube = Team(cluster, tmp_path).cube
        agent = cluster.add()
        restore = "cluster", "restore", "--drill", "--repository", str(repository)
        place = "--bind", agent.host, "--data-dir", str(agent.directory)
        cube(*restore, *place, RESTIC_PASSWORD=PASSWORD)
        cluster.wait_ready(cluster.start(agent))
        cube("volume", "restore", "shop_data", "--yes")
        cluster.wait_for("both tasks have tried", lambda: have_tried(cluster))
        assert inbox.pings == []
        assert "network_outbound=on" in str(agent.get("/v1/attention"))

        cube("cluster", "settings", "network_outbound=on")
        cluster.wait_for("the running worker calls", lambda: "/shop" in inbox.pings)
        cluster.wait_for("the other task calls", lambda: "/shop-bridged" in inbox.pings)


def have_tried(cluster: Networked) -> bool:
    tasks = cluster.containers(cluster.agents[0], "shop")
    failures = [task.run("cat /tmp/failed 2>/dev/null").count("\n") for task in tasks]
    return len(failures) == 2 and min(failures) >= CALLS_MIN
