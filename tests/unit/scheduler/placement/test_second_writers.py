"""Tests that two tasks never write to a database or an exclusive volume at the same time."""

import pytest
from msgspec.structs import replace

from cube.model import commands as c
from tests.fakes.mesh_cluster import ON, mesh_facts
from tests.support.compose_cluster import ComposeCluster, service

SHARES = {
    "nfs": {"type": "nfs", "device": ":/tables", "o": "addr=192.0.2.9"},
    "cifs": {"type": "cifs", "device": "//192.0.2.9/tables"},
}


def on_share(kind, image, target, **keys):
    cluster = ComposeCluster()
    volumes = {"tables": {"driver_opts": SHARES[kind]}}
    cluster.deploy({"db": service(image, f"tables:{target}", **keys)}, volumes=volumes)
    [home] = cluster.hosts("db")
    cluster.down(home)
    cluster.roll()
    return cluster, home


@pytest.mark.parametrize("kind", SHARES)
@pytest.mark.parametrize(
    ("image", "target"),
    [("postgres:17", "/var/lib/postgresql/data"), ("mariadb", "/var/lib/mysql")],
)
def test_database_on_a_share_is_replaced_only_once_its_host_is_removed(kind, image, target):
    cluster, home = on_share(kind, image, target)
    assert cluster.hosts("db") == []
    cluster.do(c.RemoveNode(cluster.node(home)))
    cluster.roll()
    assert len(cluster.hosts("db")) == 1


@pytest.mark.parametrize(
    ("image", "keys"), [("web", {}), ("mariadb", {"x-cube": {"at_most_one": True}})]
)
def test_other_task_on_a_share_leaves_a_dead_host_by_itself(image, keys):
    cluster, home = on_share("nfs", image, "/var/lib/mysql", **keys)
    assert len(set(cluster.hosts("db")) - {home}) == 1


@pytest.mark.parametrize("is_from_an_earlier_release", [False, True])
def test_restart_overlaps_on_a_volume_only_if_this_release_has_accepted_that(
    is_from_an_earlier_release,
):
    cluster = ComposeCluster()
    cluster.deploy(
        {"web": service("web", "uploads:/u", deploy={"update_config": {"order": "start-first"}})}
    )
    if is_from_an_earlier_release:
        job = replace(cluster.shop, versions=(replace(cluster.shop.versions[0], level=0),))
        cluster.state = replace(cluster.state, jobs=cluster.state.jobs.set(job.id, job))
    cluster.do(c.RestartJob("shop"))
    cluster.plan()
    tasks = [task for task in cluster.state.tasks.values() if not task.ended]
    assert len(tasks) == (1 if is_from_an_earlier_release else 2)


LOGIN = {"ingress": "shop.example.com", "middlewares": [{"allow": ["192.0.2.0/24"]}]}


@pytest.mark.parametrize("keys", [{"networks": ["back"]}, {"expose": [80], "x-cube": LOGIN}])
def test_restricted_task_gets_only_a_node_that_can_enforce_that(keys):
    cluster = ComposeCluster()
    cluster.do(c.ChangeSettings(network=ON))
    web = service("web", deploy={"replicas": 3}, **keys)
    cluster.do(cluster.command({"web": web}, networks={"back": {"internal": True}}))
    cluster.settle()
    assert cluster.hosts() == []
    cluster.do(c.RegisterNode(mesh_facts("b")))
    cluster.settle()
    assert cluster.hosts() == ["b"] * 3
