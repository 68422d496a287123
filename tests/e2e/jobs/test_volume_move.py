"""Tests that a volume moves between two real agents of an insecure cluster on one engine."""

import json
import subprocess
import sys

import docker
import pytest

from tests.e2e.harness import ROOT, TestCluster
from tests.support.projects.names_on_one_engine import form_cluster

pytestmark = [pytest.mark.needs("rsync"), pytest.mark.e2e, pytest.mark.docker]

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
# The task does not stop until the test lets it, which keeps the move from ending.
SLOW_TO_STOP = """
name: JOB
services:
  db:
    image: busybox
    command: [sh, -c, "trap 'until [ -e /tmp/go ]; do sleep 0.1; done; exit' TERM;
      touch /tmp/up; sleep 600 & wait"]
    healthcheck: {test: [CMD, ls, /tmp/up], interval: 200ms}
    stop_grace_period: 2m
    volumes: ["data:/data"]
    deploy: {placement: {constraints: ["node.hostname != LEADER"]}}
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


@pytest.mark.variation
@pytest.mark.parametrize("asks_leader", [False, True])
def test_move_command_keeps_waiting_when_the_leader_dies(
    docker_cluster: TestCluster, engine: docker.APIClient, asks_leader: bool
) -> None:
    cluster = docker_cluster
    form_cluster(cluster, 3)
    cluster.voters(3)
    leader = cluster.leader()
    job = f"slow{asks_leader:d}"  # the engine keeps the volumes of an earlier test's cluster
    compose = SLOW_TO_STOP.replace("JOB", job).replace("LEADER", leader.name)
    (cluster.directory / "compose.yaml").write_text(compose)
    cluster.run("compose.yaml")
    [before] = cluster.serving(job, 1)
    [target] = [one for one in cluster.nodes if one.name not in (leader.name, before["node_name"])]
    addresses = f"{leader.address},{target.address}" if asks_leader else target.address
    arguments = ["--addr", addresses, "volume", "move", f"{job}_data", target.name, "-o", "json"]
    with subprocess.Popen(
        [sys.executable, "-m", "cube", *arguments], cwd=ROOT, stdout=subprocess.PIPE
    ) as command:
        try:
            assert command.stdout is not None
            lines = map(json.loads, command.stdout)
            assert any(line.get("operation", {}).get("step") == "holding" for line in lines)
            leader.kill()
            cluster.leader()
            engine.exec_start(engine.exec_create(before["handle"], ["touch", "/tmp/go"])["Id"])
            *_, last = lines
            assert (command.wait(), last["result"]) == (0, "done"), last
        finally:
            command.kill()
    assert cluster.serving(job, 1)[0]["node_name"] == target.name
