"""Tests for `network_mode: service:X` (shared networks) on a real Docker Engine."""

from pathlib import Path

import docker
import pytest

from tests.e2e.harness import Json, TestCluster, task_identity, wait_for
from tests.support.projects.docker_walkthroughs import docker_ready

pytestmark = [pytest.mark.e2e, pytest.mark.docker]

FILE = Path(__file__).parents[1] / "partners.yaml"


def by_group(cluster: TestCluster) -> dict[str, Json]:
    return {task["group"]: task for task in cluster.serving("partners", 3)}


@pytest.mark.variation
def test_container_still_shares_the_network_of_another_service_after_agents_restart(
    docker_cluster: TestCluster, engine: docker.APIClient
) -> None:
    cluster = docker_cluster
    cluster.form(3)
    wait_for("every node's engine answers", lambda: docker_ready(cluster))

    def is_joined() -> bool:
        tasks = by_group(cluster)
        assert tasks["client"]["node_id"] == tasks["tunnel"]["node_id"]
        client, tunnel = (
            Path(f"/proc/{engine.inspect_container(tasks[name]['handle'])['State']['Pid']}/ns/net")
            for name in ("client", "tunnel")
        )
        try:
            return client.samefile(tunnel)
        except OSError:  # one of them has just exited
            return False

    # `web` becomes healthy once it can reach `client` using the host name `tunnel`.
    cluster.run(str(FILE))
    assert is_joined()
    first = by_group(cluster)

    for node in cluster.nodes:
        node.kill()
    for node in cluster.nodes:
        cluster.start(node)
    for node in cluster.nodes:
        wait_for(f"{node.name} is ready again", node.is_ready)
    assert {name: task_identity(task) for name, task in by_group(cluster).items()} == {
        name: task_identity(task) for name, task in first.items()
    }

    engine.kill(first["tunnel"]["handle"])
    wait_for(
        "tunnel runs again",
        lambda: by_group(cluster)["tunnel"]["attempt"] > first["tunnel"]["attempt"],
    )
    wait_for("client has joined it", is_joined)

    cluster.cube("node", "drain", first["tunnel"]["node_name"])
    wait_for(
        "tunnel is elsewhere",
        lambda: by_group(cluster)["tunnel"]["node_id"] != first["tunnel"]["node_id"],
    )
    wait_for("client has followed", is_joined)
