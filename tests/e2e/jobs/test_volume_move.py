"""Tests that a volume moves between two real agents of an insecure cluster on one engine."""

from __future__ import annotations

import pytest

from tests.e2e.harness import TestCluster
from tests.e2e.jobs.test_names_on_one_engine import form_cluster

pytestmark = [pytest.mark.e2e, pytest.mark.docker]

# The task writes a line when it is stopped, which only the final pass can copy.
COMPOSE = """
name: diary
services:
  db:
    image: busybox
    command: [sh, -c, "trap 'echo stop >>/data/log; exit' TERM; echo start >>/data/log; sleep 600 & wait"]
    healthcheck: {test: [CMD, grep, start, /data/log], interval: 200ms}
    volumes: ["data:/data"]
volumes:
  data: {}
"""


def test_task_keeps_its_last_write_when_its_volume_moves(docker_cluster: TestCluster) -> None:
    cluster = docker_cluster
    form_cluster(cluster, 2)
    (cluster.directory / "compose.yaml").write_text(COMPOSE)
    cluster.run("compose.yaml")
    [before] = cluster.serving("diary", 1)
    target = "n2" if before["node_name"] == "n1" else "n1"
    cluster.cube("volume", "move", "diary_data", target)
    [after] = cluster.serving("diary", 1)
    assert after["node_name"] == target
    log = cluster.cube("exec", "diary.db.0", "--", "head", "-n", "2", "/data/log").stdout
    assert log.split() == ["start", "stop"]
