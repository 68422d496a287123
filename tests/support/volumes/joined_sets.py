"""Helpers for unit/data/test_joined_sets.py, which other tests use too."""

from cube.data.volumes.sets import VolumeSet, set_or_alone
from tests.support.compose_cluster import LINE, ComposeCluster, Tree, service
from tests.support.scheduler.project_verdicts import POSTGRES

WEB = service("web", "uploads:/uploads")


def protected(nodes: str = "abc") -> ComposeCluster:
    cluster = ComposeCluster(nodes)
    cluster.deploy({"web": WEB, "db": POSTGRES}, **LINE)
    cluster.fill_standbys()
    for name in "shop_uploads", "shop_tables":
        cluster.see(name, cluster.hosts()[0], is_unchanged=False)
    return cluster


def set_with(cluster: ComposeCluster, name: str = "shop_uploads") -> VolumeSet:
    return set_or_alone(cluster.state, cluster.tasks_of()[0].node_id, name)


def guest(volume: str = "shop_uploads", **own: object) -> Tree:
    """Return the top level of a project whose volume `uploads` belongs to the shop."""
    borrowed = {"external": True, "name": volume, "x-cube": own}
    return {"name": "report", "volumes": {"uploads": borrowed}}
