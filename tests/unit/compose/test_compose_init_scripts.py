"""Tests that a project's files do not cost PostgreSQL its streaming standby."""

import pytest
from msgspec.structs import replace

from cube.data.volumes.claims import records_named
from cube.manager.host_loss import HostLoss
from cube.model.commands import SetNodeStatus
from cube.model.lifecycle import NodeStatus
from cube.model.storage.volumes import volumes_of
from tests.support.compose.hostpaths import directory, file, mounted
from tests.support.compose_cluster import LINE, VOTERS, ComposeCluster, Tree, service
from tests.unit.compose.composing import composed

DATA = "./data:/var/lib/postgresql/data"
SCRIPTS = "/docker-entrypoint-initdb.d"
FILES = mounted(init_sql=file(), init=directory(a_sql=b"1"), empty=directory())


@pytest.mark.parametrize(
    ("mount", "others", "existing", "volume"),
    [
        (f"./init.sql:{SCRIPTS}/init.sql", {}, "", ""),
        (f"./init:{SCRIPTS}/", {}, "", ""),
        (f"./empty:{SCRIPTS}", {}, "", ""),
        (f"./init:{SCRIPTS}", {}, "shop.init", "shop.init"),
        (f"./init.sql:{SCRIPTS}/a.sql", {}, "shop.init.sql.cube-file", "shop.init.sql.cube-file"),
        (f"./init:{SCRIPTS}", {"maker": service("maker", "./init:/out")}, "", "shop.init"),
        ("./init:/backups", {}, "", "shop.init"),
    ],
)
def test_init_scripts_get_a_volume_only_if_it_exists_or_is_written(
    mount: str, others: Tree, existing: str, volume: str
) -> None:
    tree = {"name": "shop", "services": {"db": service("postgres:17", DATA, mount), **others}}
    spec = composed(tree, replace(FILES, volumes=frozenset({existing}))).spec
    assert "".join(volumes_of(spec.groups["db"])[1:]) == volume


@pytest.mark.parametrize("top", [{}, LINE], ids=["ro first", "line first"])
def test_adding_ro_gives_a_running_database_its_stream_and_can_be_undone(top: Tree) -> None:
    writable = {"db": service("postgres:17", DATA, "./app.conf:/app.conf")}
    read_only = {"db": service("postgres:17", DATA, "./app.conf:/app.conf:ro")}
    cluster = ComposeCluster()
    cluster.deploy(writable, **top)
    cluster.fill_standbys()
    cluster.deploy(read_only, **top)
    cluster.deploy(read_only, **LINE)
    cluster.fill_standbys()
    [project] = cluster.forecast().projects
    assert project.verdict.startswith("shop is protected: a dead host loses no commit in ./data;")

    [home] = cluster.hosts("db")
    after = HostLoss(cluster.state, cluster.now_ms, VOTERS).without(cluster.node(home))
    cluster.state = after.state
    cluster.now_ms = after.now_ms
    cluster.do(SetNodeStatus(cluster.term, cluster.node(home), NodeStatus.READY))
    cluster.deploy(writable, **LINE)
    [task] = cluster.tasks_of("db")
    assert cluster.state.group_of(task) == cluster.command(writable, **LINE).spec.groups["db"]

    # The old file may have had a last write, and its record would keep the database off that node.
    name = "shop.app.conf.cube-file"
    assert {record.node_id for record in records_named(cluster.state, name)} == {task.node_id}
    unexamined = [copy for copy in cluster.state.storage.set_aside if copy.is_unexamined]
    assert [(copy.name, copy.node_id) for copy in unexamined] == [(name, cluster.node(home))]
