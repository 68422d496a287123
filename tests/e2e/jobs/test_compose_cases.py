"""Tests for typical compose files. Each file's header describes the expected behavior."""

from pathlib import Path

import pytest

from tests.e2e.harness import TestCluster, wait_for, wait_for_response
from tests.support.projects.docker_walkthroughs import docker_ready

pytestmark = [pytest.mark.e2e, pytest.mark.docker]

CASES = Path(__file__).parents[1] / "cases"


def test_typical_compose_files_run_unmodified(docker_cluster: TestCluster) -> None:
    cluster = docker_cluster
    cluster.form(1)
    wait_for("the engine answers", lambda: docker_ready(cluster))

    def run(name: str) -> str:
        """Run the compose file and return the addresses that `cube run` prints."""
        done = cluster.cube("run", str(CASES / f"{name}.yaml"))
        return done.stdout

    def printed(text: str) -> bool:
        return text in cluster.cube("logs", "cases", code=None).stdout

    assert run("process-one") == "", "nothing is said of a service without a port"
    wait_for("it is process 1", lambda: printed("process 1"))
    assert not printed("not process 1")
    cluster.cube("rm", "--yes", "cases")

    run("no-memory-limit")
    wait_for("it has the memory that it needs", lambda: printed("enough"))
    cluster.cube("rm", "--yes", "cases")

    assert "http://127.0.0.1:18099/  reachable only from that host" in run("loopback-port")
    assert wait_for_response("http://127.0.0.1:18099/hostname")
    cluster.cube("rm", "--yes", "cases")

    assert "  vote  http://127.0.0.1:18080/\n" in run("replicas-one-port")
    assert wait_for_response("http://127.0.0.1:18080/hostname")
    assert "http://127.0.0.1:18080/" in cluster.cube("status", "cases").stdout
