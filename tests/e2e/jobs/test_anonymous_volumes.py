"""Tests for an image's VOLUME with a real agent. tests/faults/data/test_histories.py has the rest."""

import io

import docker
import pytest

from tests.e2e.harness import TestCluster, task_identity, wait_for
from tests.e2e.upgrades import following
from tests.support.projects.names_on_one_engine import form_cluster

pytestmark = [pytest.mark.e2e, pytest.mark.docker]

SERVICE = """
  {name}:
    image: with-volume
    init: true
    command: [sh, -c, "{script}; exec sleep 600"]
    environment: {{REVISION: "{revision}"}}
    x-cube: {{update: {{min_healthy: 1s, order: start-first}}{more}}}
"""
WRITE = "echo $$REVISION >>/data/log"


@pytest.fixture(autouse=True)
def image(engine: docker.APIClient) -> None:
    dockerfile = io.BytesIO(b"FROM busybox\nVOLUME /data\n")
    list(engine.build(fileobj=dockerfile, tag="with-volume", rm=True))


def deploy(cluster: TestCluster, job: str, revision: int, **services: tuple[str, str]) -> str:
    """Run services that are given as their script and more keys of x-cube. Return the notes."""
    text = f"name: {job}\nservices:" + "".join(
        SERVICE.format(name=name, script=script, more=more, revision=revision)
        for name, (script, more) in services.items()
    )
    return cluster.cube("run", "--format", "compose", "-", stdin=text.encode()).stderr


def log_of(cluster: TestCluster, task: str) -> list[str]:
    return cluster.cube("exec", task, "--", "cat", "/data/log").stdout.split()


@pytest.mark.variation
def test_only_a_written_volume_that_is_not_disposable_ends_overlapping_rollouts(
    docker_cluster: TestCluster,
) -> None:
    cluster = docker_cluster
    form_cluster(cluster, 1)
    services = {"db": (WRITE, ""), "cache": (WRITE, ", disposable: true"), "web": ("true", "")}
    deploy(cluster, "kinds", 1, **services)
    wait_for("the volume is listed", lambda: cluster.nodes[0].get("/v1/volumes")["items"])
    notes = deploy(cluster, "kinds", 2, **services)
    assert "keeps the data of db (/data) in volumes" in notes and "disposable" in notes

    assert (log_of(cluster, "kinds.db.0"), log_of(cluster, "kinds.cache.0")) == (["1", "2"], ["2"])
    tasks = cluster.cube_json("ps", "kinds", "--all")["items"]
    old, new = ({one["group"]: one for one in tasks if one["version"] == n} for n in (1, 2))
    overlapped = {name for name in services if new[name]["started_at"] < old[name]["finished_at"]}
    assert overlapped == {"cache", "web"}
    assert [one["name"] for one in cluster.cube_json("volume", "ls")["items"]] == ["kinds_db-data"]
    cluster.cube("rm", "kinds", "--purge", "--yes")


def test_upgrade_keeps_the_volume_of_a_running_task(docker_cluster: TestCluster) -> None:
    cluster = docker_cluster
    form_cluster(cluster, 1)
    deploy(cluster, "upgraded", 1, db=(WRITE, ""))
    [before], [node] = cluster.serving("upgraded", 1), cluster.nodes

    node.terminate()
    cluster.program = following(cluster.directory / "new", "StartRebalance", settled_ms=1_000)
    cluster.wait_ready(cluster.start(node))
    wait_for("the volume is listed", lambda: node.get("/v1/volumes")["items"])
    assert [task_identity(one) for one in cluster.serving("upgraded", 1)] == [task_identity(before)]
    deploy(cluster, "upgraded", 2, db=(WRITE, ""))
    assert log_of(cluster, "upgraded.db.0") == ["1", "2"]
    cluster.cube("rm", "upgraded", "--purge", "--yes")
