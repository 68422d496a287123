"""Tests that run a compose file's hooks and plain dependencies on a real Docker Engine."""

import uuid
from pathlib import Path

import docker
import pytest

from tests.e2e.harness import TestCluster, wait_for
from tests.support.projects.docker_walkthroughs import docker_ready

pytestmark = [pytest.mark.e2e, pytest.mark.docker]

HOOKS = """
x-small: &small { image: busybox, init: true, x-cube: { update: { min_healthy: 1s } } }
services:
  ends: { <<: *small, command: "true" }
  app:
    <<: *small
    entrypoint: []
    command: sleep 1000
    user: "5"
    environment: { A: a }
    depends_on: [ends]
    volumes: ["log:/log"]
    pre_start: [{ command: "sh -c 'echo pre $$A $$(id -u) > /log/all; chmod 666 /log/all'" }]
    post_start:
      - command: sh -c 'echo post $$A $$B $$PWD $$(id -u) >> /log/all'
        user: root
        working_dir: /etc
        environment: { B: b }
      - command: sh -c 'grep NoNewPrivs /proc/1/status >> /log/all'
    pre_stop: [{ command: "sh -c 'echo stop $$(id -u) >> /log/all; exit 1'" }]
volumes: { log: }
"""
FAILING = """
services:
  app:
    image: busybox
    init: true
    command: sleep 1000
    restart: "no"
    post_start: [{ command: "false" }]
"""


def test_hooks_run_once_per_start_and_a_failed_post_start_ends_the_task(
    docker_cluster: TestCluster, engine: docker.APIClient, tmp_path: Path
) -> None:
    cluster, name = docker_cluster, f"hooks-{uuid.uuid4().hex[:8]}"
    cluster.form(1)
    wait_for("the engine answers", lambda: docker_ready(cluster))
    file = tmp_path / "compose.yaml"
    file.write_text(f"name: {name}{HOOKS}")
    cluster.cube("run", str(file))

    def log() -> list[str]:
        done = cluster.cube("exec", f"{name}.app.0", "--", "cat", "/log/all", code=None)
        return done.stdout.splitlines()

    start = ["post a b /etc 0", "NoNewPrivs:\t0"]
    assert log() == ["pre a 0", *start]
    (app,) = [task for task in cluster.tasks(name) if task["name"] == f"{name}.app.0"]
    assert engine.inspect_container(app["handle"])["HostConfig"]["PidsLimit"] > 1024
    (node,) = cluster.running()
    node.kill()
    cluster.wait_ready(cluster.start(node))
    cluster.cube("restart", f"{name}.app.0")
    wait_for("the hooks have run", lambda: log() == ["pre a 0", *start, "stop 5", *start])

    file.write_text(f"name: {name}-bad{FAILING}")
    assert "hook 1 exited with code 1" in cluster.cube("run", str(file), code=1).stderr
