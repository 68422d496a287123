"""A project whose database has data, and what its node reports about the server."""

from cube.model.servers import CollationKind, PasswordStatus, RecordServer
from cube.model.task import Task
from tests.support.compose_cluster import ComposeCluster, Tree, service


def services(password: str, **more: Tree) -> Tree:
    login = {"POSTGRES_USER": "keeper", "POSTGRES_PASSWORD": password}
    return {
        "db": service("postgres:17", "tables:/var/lib/postgresql/data", environment=login),
        "web": client(password),
    } | more


def client(password: str, **keys: object) -> Tree:
    url = {"DATABASE_URL": f"postgres://keeper:{password}@db/shop"}
    return service("web", environment=url, depends_on=["db"], **keys)


def with_data(first: Tree) -> ComposeCluster:
    cluster = ComposeCluster()
    cluster.deploy(first)
    cluster.see("shop_tables", cluster.hosts("db")[0], is_unchanged=False)
    return cluster


def replace_server(cluster: ComposeCluster, new: Tree) -> Task:
    """Deploy until the new server runs, without any report from its node."""
    cluster.do(cluster.command(new))
    cluster.roll(30_000)
    return cluster.tasks_of("db")[0]


def with_password(status: PasswordStatus) -> ComposeCluster:
    cluster = with_data(services("first"))
    server = replace_server(cluster, services("second"))
    cluster.do(RecordServer(server.id, PasswordStatus.SET))
    cluster.roll()
    cluster.do(RecordServer(server.id, status))
    return cluster


def with_stale_collation() -> ComposeCluster:
    cluster = with_data(services("first"))
    cluster.do(RecordServer(cluster.tasks_of("db")[0].id, None, (CollationKind.DATABASE,)))
    return cluster
