"""Tests for a Swarm-style stack with two collectors and a monitoring agent on every node."""

from collections import Counter
from pathlib import Path

import pytest

from tests.contract.docker_rig import engine_for_tests
from tests.e2e.harness import TestCluster, wait_for
from tests.e2e.rollouts import docker_nodes

pytestmark = [pytest.mark.e2e, pytest.mark.docker]

CASE = Path(__file__).parents[2] / "unit/compose/files/global-beside-replicated.yaml"


def groups(cluster: TestCluster, count: int) -> Counter[object]:
    """Wait for `count` serving tasks and return the number in each group.

    Also assert that no node runs more than one monitoring agent.
    """
    tasks = cluster.serving("stack", count)
    agents = [task["node_id"] for task in tasks if task["group"] == "agent"]
    assert len(set(agents)) == len(agents)
    return Counter(task["group"] for task in tasks)


@pytest.mark.variation
def test_global_group_runs_once_per_node_alongside_replicated_group(tmp_path: Path) -> None:
    with docker_nodes(tmp_path, engine_for_tests(), 3) as cluster:
        stack = tmp_path / "stack" / "compose.yaml"
        stack.parent.mkdir()
        stack.write_text(CASE.read_text())
        assert "stack v1 is running" in cluster.cube("run", str(stack)).stderr
        assert groups(cluster, 5) == {"agent": 3, "collector": 2}
        refused = cluster.cube("scale", "stack/agent=2", code=5).stderr
        assert "runs one task on each node" in refused

        lost = cluster.follower()
        lost.kill()
        assert groups(cluster, 4) == {"agent": 2, "collector": 2}
        cluster.start(lost)
        assert groups(cluster, 5) == {"agent": 3, "collector": 2}

        cluster.cube("rm", "stack", "--yes")
        wait_for("both are gone together", lambda: not cluster.tasks("stack"))
