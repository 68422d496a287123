"""A test of a container that hangs in Docker, with a real agent and a private engine."""

import contextlib
from collections.abc import Iterator
from pathlib import Path

import pytest

from cube.drivers.docker.leases.reach import kill_processes
from tests.contract.docker_rig import connect
from tests.contract.private_engine import private_engine
from tests.e2e.harness import TestCluster, wait_for
from tests.support.projects.docker_walkthroughs import docker_ready

pytestmark = [pytest.mark.e2e, pytest.mark.docker, pytest.mark.root, pytest.mark.promise("P2")]

COMPOSE = """
name: trap
services:
  app:
    image: busybox
    command: sleep 1d
    stop_grace_period: 1s
    healthcheck: { test: [CMD, "true"], interval: 1s, timeout: 2s, retries: 2 }
    x-cube: { update: { min_healthy: 1s } }
"""
HANG_WAIT_S = 120.0


@pytest.fixture
def cluster_with_own_engine(tmp_path: Path) -> Iterator[TestCluster]:
    with private_engine() as engine, contextlib.closing(connect(engine.host)) as client:
        cluster = TestCluster(tmp_path, {"CUBE_DRIVERS_DOCKER_HOST": engine.host})
        yield cluster
        for container in client.containers():
            kill_processes(container["Id"])
        cluster.stop()


def test_hung_container_is_explained_and_can_be_removed(
    cluster_with_own_engine: TestCluster, tmp_path: Path
) -> None:
    cluster = cluster_with_own_engine
    cluster.form(1)
    wait_for("the engine answers", lambda: docker_ready(cluster))
    (tmp_path / "compose.yaml").write_text(COMPOSE)
    cluster.cube("run", str(tmp_path / "compose.yaml"))
    cluster.cube(
        "exec", "trap.app.0", "--", "sh", "-c", "cd /etc; mkfifo p; mv p passwd", code=None
    )
    wait_for(
        "cube why names the hang",
        lambda: "hangs in Docker" in cluster.cube("why", "trap", code=None).stdout,
        HANG_WAIT_S,
    )
    cluster.cube("rm", "--yes", "trap")
    with contextlib.closing(connect(cluster.environment["CUBE_DRIVERS_DOCKER_HOST"])) as client:
        wait_for(
            "the container has ended",
            lambda: not client.containers(filters={"label": "cube.job=trap"}),
            HANG_WAIT_S,
        )
