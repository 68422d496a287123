"""Tests for building an application from source and running it on hosts without a registry."""

import contextlib
from collections.abc import Iterator
from pathlib import Path

import docker
import pytest

from tests.faults.networked import Networked, add_server, networked

pytestmark = [pytest.mark.e2e, pytest.mark.root, pytest.mark.docker]

COMPOSE = """
name: own
services:
  web:
    build: .
    command: ["server", "80", "own"]
    deploy:
      replicas: 3
      update_config: { order: start-first, parallelism: 3, monitor: 1s }
"""
DOCKERFILE = "FROM server\nCOPY page /page\n"  # only the developer's engine has the base image


@pytest.fixture(scope="module")
def cluster() -> Iterator[Networked]:
    """Yield a three-host cluster whose first host is the developer's machine."""
    with networked(3, CUBE_CLUSTER_NODE_GRACE="3s") as found:
        add_server(found.network.engine(1))
        found.cube("cluster", "settings", "policy=spread")
        yield found
        found.check_logs()


def hosts(cluster: Networked, group: str) -> int:
    """Return the number of hosts that run a task of the group."""
    return len({task["node_id"] for task in cluster.tasks(group)})


def pages(cluster: Networked, name: str) -> list[str]:
    """Return the content of /page in each of the group's containers, skipping exited containers."""
    found = []
    for agent in cluster.running():
        for container in cluster.containers(agent, name):
            with contextlib.suppress(docker.errors.APIError):
                found.append(container.run("cat /page").strip())
    return found


def test_image_built_from_source_runs_on_every_host(cluster: Networked, tmp_path: Path) -> None:
    """Changing the source creates a new version even though the compose file and tag are the same.
    That version can be rolled back.
    """
    (tmp_path / "compose.yaml").write_text(COMPOSE)
    (tmp_path / "Dockerfile").write_text(DOCKERFILE)
    for page in ("first", "second"):
        (tmp_path / "page").write_text(page)
        cluster.cube("run", "--build", str(tmp_path / "compose.yaml"))
        assert hosts(cluster, "web") == 3
        cluster.wait_for(f"{page} everywhere", lambda: pages(cluster, "own.web") == [page] * 3)  # noqa: B023
    cluster.cube("rollback", "own")
    cluster.wait_for("the first is back", lambda: pages(cluster, "own.web") == ["first"] * 3)
    assert "from this cluster" in cluster.cube("status", "own")


@pytest.mark.variation
def test_removed_image_and_its_build_steps_leave_every_engine(
    cluster: Networked, tmp_path: Path
) -> None:
    def images() -> list[set[str]]:
        return [set(cluster.run(host, "docker", "images", "-aq").split()) for host in (1, 2, 3)]

    before = images()
    (tmp_path / "compose.yaml").write_text(COMPOSE.replace("name: own", "name: old"))
    (tmp_path / "Dockerfile").write_text(f"{DOCKERFILE}ENV STEP=2\n")
    (tmp_path / "page").write_text("old")
    cluster.cube("run", "--build", str(tmp_path / "compose.yaml"))
    cluster.run(1, "docker", "tag", "server", "old-web")  # the next build moves the tag too
    cluster.cube("rm", "--yes", "--purge", "old")

    def is_clean() -> bool:
        for agent in cluster.agents:
            cluster.cube("node", "gc", agent.name)
        return images() == before

    cluster.wait_for("the engines have only their earlier images", is_clean)


@pytest.mark.variation
def test_image_runs_even_if_the_node_that_received_it_dies_right_after_the_push(
    cluster: Networked, tmp_path: Path
) -> None:
    receiver = cluster.agents[1]
    with contextlib.closing(docker.APIClient(base_url=cluster.network.engine(1))) as client:
        client.tag("server", "tools/server", "1")
    cluster.cube("--addr", receiver.address, "image", "push", "tools/server:1")
    receiver.kill()
    cluster.run(receiver.number, "ip", "link", "set", "eth0", "down")
    job = tmp_path / "tools.toml"
    job.write_text(
        'name = "tools"\ntype = "service"\n[groups.server]\nimage = "tools/server:1"\n'
        'command = ["server", "80", "tools"]\ncount = 2\n'
    )
    cluster.cube("run", str(job))
    assert hosts(cluster, "server") == 2
    cluster.run(receiver.number, "ip", "link", "set", "eth0", "up")
    cluster.start(receiver)
    cluster.wait_ready(receiver)
