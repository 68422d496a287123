"""Tests that the replicas of a compose service share their volumes on one host."""

from typing import Any

import pytest

from cube.data.deploys.replica_volumes import warnings
from cube.model import commands as c
from cube.model.deployment import DeploymentAction
from tests.support.compose_cluster import LINE, ComposeCluster, Tree, service

UPLOADS = "uploads:/uploads"
APART = {"replicas": 3, "placement": {"max_replicas_per_node": 1}}


def web(*volumes: str, replicas: int = 3, image: str = "web:1", **more: Any) -> Tree:
    return {"web": service(image, *volumes, **{"deploy": {"replicas": replicas}, **more})}


def warning(cluster: ComposeCluster) -> str:
    job = cluster.shop
    return "".join(warnings(cluster.state, job.spec, job.spelling, job.versions[-1].checkout))


@pytest.mark.parametrize("way", ["at once", "scale", "file"])
@pytest.mark.parametrize(
    ("mount", "hosts"),
    [
        (UPLOADS, 1),
        ("./empty:/data", 1),
        ("./photos:/photos", 1),
        ("./photos:/photos:ro", 3),
        ("./app.conf:/app.conf", 3),
        ("./code:/code", 3),
        ("/anonymous", 3),
    ],
)
def test_replicas_share_a_host_only_if_they_mount_data(way: str, mount: str, hosts: int) -> None:
    cluster = ComposeCluster()
    cluster.deploy(web(mount, replicas=3 if way == "at once" else 1))
    first = {task.id for task in cluster.tasks_of()}
    if way == "scale":
        cluster.do(c.ScaleJob("shop", {"web": 3}))
        cluster.roll()
    assert cluster.deploy(web(mount)).changed == (way == "file")
    assert (len(cluster.hosts()), len(set(cluster.hosts()))) == (3, hosts)
    assert first <= {task.id for task in cluster.tasks_of()}
    assert not warning(cluster)


def test_new_replicas_share_project_files_that_a_task_has_changed() -> None:
    cluster = ComposeCluster()
    cluster.deploy(web("./code:/code", replicas=1))
    [home] = cluster.hosts()
    cluster.see("shop.code", home, is_unchanged=False)
    cluster.deploy(web("./code:/code"))
    assert cluster.hosts() == [home] * 3


@pytest.mark.parametrize(
    ("services", "words"),
    [
        (web(UPLOADS, deploy=APART), ""),
        ({"web": web(UPLOADS)["web"] | {"x-cube": {"disposable": True}}}, ""),
        (web(UPLOADS, ports=[{"target": 80, "published": 81, "mode": "host"}]), "host's ports"),
        (web("tables:/var/lib/postgresql/data"), "would corrupt"),
    ],
)
def test_replicas_that_must_be_apart_get_a_volume_each(services: Tree, words: str) -> None:
    cluster = ComposeCluster()
    cluster.deploy(services)
    assert cluster.hosts() == ["a", "b", "c"]
    assert words in warning(cluster)
    assert bool(warning(cluster)) == bool(words)


@pytest.mark.parametrize("is_removed", [False, True])
def test_job_that_was_spread_out_keeps_its_separate_volumes(is_removed: bool) -> None:
    cluster = ComposeCluster()
    cluster.may_share = False
    cluster.deploy(web(UPLOADS, replicas=2))
    cluster.may_share = True
    if is_removed:
        cluster.do(c.DeleteJob("shop"))
        cluster.roll()
    cluster.deploy(web(UPLOADS, image="web:2"))
    assert cluster.hosts() == ["a", "b", "c"]
    assert "separate copies of uploads, because they already have" in warning(cluster)


@pytest.mark.parametrize("top", [{}, LINE])
@pytest.mark.parametrize("before", [(), (UPLOADS,)])
def test_update_of_sharing_replicas_keeps_one_serving(before: tuple[str, ...], top: Tree) -> None:
    cluster = ComposeCluster()
    cluster.deploy(web(*before, replicas=2), **top)
    cluster.do(cluster.command(web(UPLOADS, replicas=2, image="web:2"), **top))
    for _ in range(30):
        cluster.plan()
        assert any(task.serving for task in cluster.tasks_of())
        cluster.advance_tasks()
        cluster.now_ms += 2_000
    assert [task.version for task in cluster.tasks_of()] == [2, 2]
    assert len(set(cluster.hosts())) == 1


def test_replicas_that_are_added_beside_a_canary_share_its_volume() -> None:
    cluster = ComposeCluster()
    cluster.deploy(web(UPLOADS, replicas=1))
    [home] = cluster.hosts()
    canary = {"x-cube": {"update": {"canaries": 1}}}
    cluster.deploy({"web": web(UPLOADS, image="web:2")["web"] | canary})
    assert [task.version for task in cluster.tasks_of()] == [2]
    cluster.do(c.SteerDeployment("shop", 2, DeploymentAction.PROMOTE))
    cluster.roll()
    assert cluster.hosts() == [home] * 3
