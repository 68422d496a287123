"""A team's own application on several hosts, from its source to its tasks, without a registry."""

from __future__ import annotations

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
DOCKERFILE = "FROM server\nCOPY page /page\n"  # an image that only the developer's engine has


@pytest.fixture(scope="module")
def cluster() -> Iterator[Networked]:
    """The developer is at the first host."""
    with networked(3, CUBE_CLUSTER_NODE_GRACE="3s") as found:
        add_server(found.network.engine(1))
        found.cube("cluster", "settings", "policy=spread")
        yield found
        found.check_logs()


def hosts(cluster: Networked, group: str) -> int:
    """On which a task of it runs."""
    return len({one["node_id"] for one in cluster.tasks(group)})


def pages(cluster: Networked, name: str) -> list[str]:
    """What the tasks of the group have, a word each; of one that ends meanwhile, none."""
    found = []
    for agent in cluster.running():
        for one in cluster.containers(agent, name):
            with contextlib.suppress(docker.errors.APIError):
                found.append(one.run("cat /page").strip())
    return found


def test_source_code_becomes_tasks_on_every_host(cluster: Networked, tmp_path: Path) -> None:
    """Changed source, the same file and the same tag: it is another version, and there is a way back."""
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


def test_the_node_that_took_an_image_dies_right_after(cluster: Networked, tmp_path: Path) -> None:
    taker = cluster.agents[1]
    with contextlib.closing(docker.APIClient(base_url=cluster.network.engine(1))) as client:
        client.tag("server", "tools/server", "1")
    cluster.cube("--addr", taker.where, "image", "push", "tools/server:1")
    taker.kill()
    cluster.run(taker.number, "ip", "link", "set", "eth0", "down")
    job = tmp_path / "tools.toml"
    job.write_text(
        'name = "tools"\ntype = "service"\n[groups.server]\nimage = "tools/server:1"\n'
        'command = ["server", "80", "tools"]\ncount = 2\n'
    )
    cluster.cube("run", str(job))
    assert hosts(cluster, "server") == 2
    cluster.run(taker.number, "ip", "link", "set", "eth0", "up")
    cluster.start(taker)
    cluster.wait_ready(taker)
