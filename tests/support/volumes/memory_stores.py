"""Protected projects with a Redis server."""

from cube.model.commands.storage import RecordSaving
from cube.model.task import Saving
from tests.support.compose_cluster import LINE, ComposeCluster, service


def with_queue(image: str, **keys: object) -> ComposeCluster:
    cluster = ComposeCluster()
    cluster.deploy({"queue": service(image, "tables:/data", **keys)}, **LINE)
    cluster.fill_standbys()
    return cluster


def with_unreachable_redis() -> ComposeCluster:
    cluster = with_queue("redis:7")
    cluster.do(RecordSaving(cluster.tasks_of("queue")[0].id, Saving.UNREACHABLE))
    return cluster
