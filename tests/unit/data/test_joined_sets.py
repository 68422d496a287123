"""Tests that a set keeps its protection when further volumes or jobs join it."""

import pytest

from cube.data.protection.project_leases import needing_project_lease
from cube.data.protection.set_plans import protection_of
from cube.data.recovery.volume_options import backup_options
from cube.model.commands.storage import ReportVolumes, WrittenVolume
from cube.model.outcome import Done
from cube.model.storage.operations import ForgetVolumeCopy, engine_name
from cube.scheduler.standbys import next_change
from tests.support.compose_cluster import LINE, ComposeCluster, Tree, service
from tests.support.invariants import violations
from tests.support.scheduler.project_verdicts import POSTGRES
from tests.support.volume_operations import complete, record_round
from tests.support.volumes.joined_sets import WEB, guest, protected, set_with

DAY_MS = 86_400_000


def just_joined(mount: str) -> ComposeCluster:
    """Return a project whose two sets have become one, which has had no round yet."""
    cluster = protected()
    database = POSTGRES | {
        "volumes": [*POSTGRES["volumes"], mount],
        "command": "--wal_level=minimal",
    }
    cluster.deploy({"web": WEB, "db": database}, volumes={"dumps": {}}, **LINE)
    reassign_standbys(cluster)
    return cluster


def reassign_standbys(cluster: ComposeCluster) -> None:
    node_id = set_with(cluster).node_id
    while change := next_change(cluster.state, node_id, cluster.now_ms, f"{cluster.state.index}"):
        assert cluster.do(change) == Done()


@pytest.mark.parametrize("mount", ["dumps:/dumps", "uploads:/import", "./app.conf:/app.conf"])
def test_both_copies_stay_until_the_first_joint_round(mount: str) -> None:
    cluster = just_joined(mount)
    [standby] = cluster.state.storage.standbys
    [kept] = cluster.state.storage.set_aside
    assert standby.copy and {kept.name, *standby.copy.names} == {"shop_tables", "shop_uploads"}
    assert kept.engine_name not in {copy.engine_name for copy in cluster.state.storage.discarded}
    record_round(cluster, standby.id)
    assert not cluster.state.storage.set_aside
    assert kept.engine_name in {copy.engine_name for copy in cluster.state.storage.discarded}


def test_volume_that_leaves_its_set_and_returns_before_a_round_keeps_its_standby() -> None:
    cluster = ComposeCluster()
    both = {"web": WEB, "archive": service("tar", "dumps:/dumps")}
    cluster.deploy(both, volumes={"dumps": {}}, **LINE)
    cluster.fill_standbys()
    for options in {"x-cube": {"max_loss": "5m"}}, {}:
        cluster.deploy(both, volumes={"dumps": options}, **LINE)
        reassign_standbys(cluster)
        for copy in cluster.state.storage.discarded:
            cluster.do(ForgetVolumeCopy(copy.node_id, copy.engine_name))
    [standby] = cluster.state.storage.standbys
    record_round(cluster, standby.id)
    deleted = {copy.engine_name for copy in cluster.state.storage.discarded}
    assert deleted.isdisjoint(engine_name(name, standby.copy_id) for name in standby.names)
    assert violations(cluster.state) == []


def test_kept_copy_is_not_deleted_after_a_restore_of_older_data() -> None:
    cluster = just_joined("dumps:/dumps")
    [kept] = cluster.state.storage.set_aside
    [primary] = cluster.hosts()
    complete(cluster, "restore", primary, primary, set_with(cluster).names)
    cluster.fill_standbys()
    assert kept.engine_name in {copy.engine_name for copy in cluster.state.storage.set_aside}


@pytest.mark.parametrize("own", [{"backup": "off"}, {"backup": "7d"}, {"keep": {"daily": 1}}])
def test_anonymous_database_keeps_its_backups_beside_a_volume_with_fewer(own: Tree) -> None:
    cluster = ComposeCluster()
    services = {"web": WEB, "db": service("mariadb")}
    cluster.deploy(services, volumes={"uploads": {"x-cube": own}}, **LINE)
    [task] = cluster.tasks_of("db")
    cluster.do(ReportVolumes(task.node_id, (WrittenVolume(task.id, "/var/lib/mysql", "a" * 64),)))
    options = backup_options(cluster.state, set_with(cluster, "shop_db-var-lib-mysql"))
    assert (options.backup_ms, options.keep_daily) == (DAY_MS, 7)


@pytest.mark.parametrize(
    ("mounts", "top"),
    [
        ([], guest()),
        (["tables:/own"], guest()),
        ([], guest(max_loss="off", backup="off", pause_max="1ms", move=False)),
        ([], guest() | {"x-cube": {"max_loss": "1h", "failover": "manual"}}),
    ],
)
def test_guest_accepts_the_rules_of_a_protected_set(mounts: list[str], top: Tree) -> None:
    cluster = protected()
    before = backup_options(cluster.state, set_with(cluster))
    cluster.deploy({"reader": service("reader", "uploads:/in", *mounts)}, **top)
    [task] = cluster.live("report", "reader").values()
    assert task.has_project_lease
    assert backup_options(cluster.state, set_with(cluster)) == before
    assert protection_of(cluster.state, set_with(cluster)).max_loss_ms == 60_000
    cluster.fill_standbys()
    assert {view.job: view.is_protected for view in cluster.forecast().projects}["shop"]


def test_guest_cannot_make_the_owner_accept_a_loss() -> None:
    cluster = protected()
    cluster.deploy({"web": WEB})
    cluster.deploy({"reader": WEB}, **guest(), **LINE)
    assert not protection_of(cluster.state, set_with(cluster)).is_automatic
    assert not needing_project_lease(cluster.state, cluster.tasks_of())
