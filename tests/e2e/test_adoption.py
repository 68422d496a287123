"""Tests that tasks and unrelated workloads survive agent crashes (scripts/campaigns/adoption)."""

from pathlib import Path

import docker
import pytest

from tests.contract.docker_rig import engine_for_tests
from tests.e2e.adoption import Adoption
from tests.e2e.harness import TestCluster, wait_for
from tests.e2e.rollouts import docker_ready

pytestmark = [pytest.mark.e2e, pytest.mark.docker]

ROUNDS = 5


@pytest.mark.variation
def test_tasks_and_unrelated_workloads_survive_agent_crashes(
    tmp_path: Path, engine: docker.APIClient, request: pytest.FixtureRequest
) -> None:
    """Two agents share a host and a Docker Engine. An agent may remove an unwanted workload only if
    the workload has that agent's labels.
    """
    # Keep a restarting agent from being marked as down.
    environment = {
        "CUBE_CLUSTER_NODE_GRACE": "5m",
        "CUBE_DRIVERS_DOCKER_HOST": engine_for_tests(),
    }
    cluster = TestCluster(tmp_path, environment)
    adoption = Adoption(cluster, {"process": 10, "docker": 4}, engine)
    try:
        cluster.form(2)
        wait_for("every node's engine answers", lambda: docker_ready(cluster))
        adoption.begin()
        for turn in range(ROUNDS):
            adoption.kill(cluster.nodes[turn % 2], with_strays=turn in (0, 3))
        assert all(task["restarts"] == 0 for task in cluster.tasks())
    except AssertionError:
        print(cluster.logs())
        raise
    finally:
        adoption.clean_up()
        cluster.stop()
