"""Tests for behavior that Compose applications often rely on.

This includes having no memory limit, running as PID 1 and running one-off migrations.
"""

from pathlib import Path

import docker
import pytest

from tests.e2e.harness import Json, TestCluster, wait_for
from tests.support.projects.docker_walkthroughs import docker_ready

pytestmark = [pytest.mark.e2e, pytest.mark.docker]

FILE = """
name: small
services:
  migrate:
    image: busybox
    command: ["sh", "-c", "sleep 2; echo migrated"]
  app:
    image: busybox
    tty: true
    depends_on: { migrate: { condition: service_completed_successfully } }
    command:
      - sh
      - -c
      - dd if=/dev/zero of=/dev/null bs=200M count=1 2>/dev/null && echo enough;
        [ $$$$ = 1 ] && echo process 1; exec sleep 1000
"""


def test_compose_service_runs_as_pid_1_with_no_memory_limit_by_default(
    docker_cluster: TestCluster, engine: docker.APIClient, tmp_path: Path
) -> None:
    cluster = docker_cluster
    cluster.form(1)
    wait_for("the engine answers", lambda: docker_ready(cluster))
    file = tmp_path / "compose.yaml"
    file.write_text(FILE)
    done = cluster.cube("run", str(file))
    assert "warning" not in done.stderr

    def tasks() -> list[Json]:
        items: list[Json] = cluster.running()[0].get("/v1/tasks?job=small")["items"]
        return sorted(items, key=lambda task: str(task["name"]))

    app, migrate = tasks()
    assert (migrate["state"], migrate["exit_code"], migrate["restarts"]) == ("completed", 0, 0)
    assert app["started_at"] >= migrate["finished_at"]
    assert (app["state"], app["restarts"]) == ("running", 0)
    wait_for(
        "its output",
        lambda: cluster.cube("logs", "small.app.0").stdout.split() == ["enough", "process", "1"],
    )
    assert engine.inspect_container(app["handle"])["HostConfig"]["Memory"] == 0
    again = cluster.cube("run", str(file))
    assert "is unchanged" in again.stderr
    assert len(tasks()) == 2, "the migration is not started again"
