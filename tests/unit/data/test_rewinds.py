"""Tests that no service starts on data from before its migration."""

import pytest
from msgspec.structs import replace

from cube.model import commands as c
from cube.model.job import VERSIONS_MAX
from cube.model.levels import LEVEL, OLDEST_LEVEL
from cube.model.lifecycle import NodeStatus
from cube.model.outcome import Done, JobAccepted
from cube.scheduler.why.explain import explain
from tests.support.compose_cluster import LINE, ComposeCluster, Tree, service
from tests.support.scheduler.project_verdicts import MARIADB, MIGRATED, POSTGRES
from tests.support.volume_operations import advance, complete, start
from tests.support.volumes.rewinds import SERVICES, Shop


@pytest.mark.parametrize("way", ["fail_over", "restore", "undo"])
def test_dependents_wait_for_a_migration_that_the_data_lacks(way: str) -> None:
    shop = Shop(MARIADB)
    getattr(shop, way)()
    assert shop.live_groups() == {"db", "mail", "migrate"}
    shop.may_migrate = True
    assert shop.live_groups() == SERVICES


def test_running_migration_starts_again_after_a_restore() -> None:
    shop = Shop(MARIADB)
    shop.do(c.RestartJob("shop", group="migrate"))
    shop.live_groups()
    [before] = shop.tasks_of("migrate")
    shop.restore()
    shop.live_groups()
    [after] = shop.tasks_of("migrate")
    assert after.id != before.id


def test_migration_that_reached_the_standby_is_not_repeated() -> None:
    shop = Shop(MARIADB)
    shop.fill_standbys()
    shop.fail_over()
    assert shop.live_groups() == SERVICES


def test_migration_is_not_repeated_if_only_uploads_go_back() -> None:
    shop = Shop(POSTGRES)
    shop.fail_over()
    assert shop.live_groups() == SERVICES
    shop = Shop(MARIADB)
    shop.restore("shop_uploads")
    assert shop.live_groups() == SERVICES


def test_forecast_expects_the_repeated_migration_to_complete() -> None:
    [project] = Shop(MARIADB).forecast().projects
    assert project.is_protected, project.verdict


@pytest.mark.parametrize(("count", "is_lost"), [(1, True), (2, False)])
def test_empty_slot_does_not_get_the_new_version_before_its_migration(
    count: int, is_lost: bool
) -> None:
    shop = Shop(MARIADB)
    shop.fill_standbys()
    services = {
        "db": MARIADB,
        "migrate": service("app:3", depends_on=["db"], restart="no"),
        "web": service("app:3", "uploads:/uploads", scale=count, **MIGRATED),
    }
    shop.do(shop.command(services, **LINE))
    if is_lost:
        shop.fail_over()
    shop.live_groups()
    assert all(task.version == 2 for task in shop.tasks_of())
    shop.may_migrate = True
    shop.roll()
    assert [task.version for task in shop.tasks_of()] == [3] * count


def roll_back(shop: Shop, version: int) -> None:
    shop.may_migrate = False
    assert isinstance(shop.do(c.RollBackJob("shop", version)), JobAccepted)


def finish(shop: Shop) -> None:
    shop.may_migrate = True
    shop.roll()


@pytest.mark.parametrize("restarts", [0, 2 * VERSIONS_MAX], ids=["recent", "pruned"])
@pytest.mark.parametrize("is_redeployed", [False, True])
def test_rollback_to_a_later_release_repeats_a_migration_that_a_restore_has_undone(
    is_redeployed: bool, restarts: int
) -> None:
    shop = Shop(MARIADB)
    finish(shop)
    for _ in range(restarts):
        shop.do(c.RestartJob("shop", group="mail"))
        shop.roll()
    later = shop.shop.version
    if restarts:  # the first release's own version is gone
        shop.release(3, MARIADB)
        later, earlier = shop.shop.version, later
    else:
        earlier = 1
    if is_redeployed:
        shop.release(2 if restarts else 1, MARIADB)
    else:
        roll_back(shop, earlier)
    finish(shop)
    shop.restore()
    finish(shop)
    serving = shop.tasks_of()
    roll_back(shop, later)
    assert "migrate" in shop.live_groups()
    assert [task.id for task in shop.tasks_of()] == [task.id for task in serving]
    finish(shop)
    assert [task.version for task in shop.tasks_of()] == [shop.shop.version]


def test_rollbacks_repeat_no_migration_while_the_data_stays() -> None:
    shop = Shop(MARIADB)
    shop.may_migrate = True
    shop.release(3, MARIADB)
    for version in 1, 2, 3, 2:
        roll_back(shop, version)
        assert shop.live_groups() == SERVICES
        shop.roll()


def test_raising_the_level_repeats_no_migration_of_an_earlier_rollback() -> None:
    shop = Shop(MARIADB)
    shop.state = replace(shop.state, level=OLDEST_LEVEL)
    roll_back(shop, 1)
    shop.roll()
    assert not shop.shop.versions[-1].migration_ranks
    shop.state = replace(shop.state, level=LEVEL)
    shop.do(c.RestartJob("shop", group="mail"))
    assert shop.live_groups() == SERVICES


def test_migration_runs_again_on_imported_data() -> None:
    shop = Shop(MARIADB)
    complete(shop, "import", shop.primary, shop.primary, ("shop_tables",))
    assert shop.live_groups() == {"db", "mail", "migrate"}
    shop.may_migrate = True
    assert shop.live_groups() == SERVICES


def test_edited_migration_of_an_earlier_image_does_not_stand_in_for_a_later_one() -> None:
    shop = Shop(MARIADB)
    shop.may_migrate = True
    shop.release(1, MARIADB, environment={"LOG": "debug"})
    shop.restore()
    finish(shop)
    roll_back(shop, 2)
    assert "migrate" in shop.live_groups()


WIKI = {"web": service("wiki", "uploads:/uploads"), "mail": service("mail")}


def restore_elsewhere(moment: str, **top: Tree) -> tuple[ComposeCluster, str]:
    """Restore the wiki elsewhere, and kill its old host at `moment`. Return the cluster and that host."""
    wiki = ComposeCluster()
    wiki.deploy(WIKI, **top)
    wiki.fill_standbys()
    [old] = wiki.hosts()
    new = min({"a", "b", "c"} - {old})

    def reach(now: str) -> None:
        wiki.now_ms += 1_000
        if now == moment:
            wiki.down(old)
            wiki.silent_ms = {wiki.node(old): 600_000}

    reach("before")
    wiki.now_ms += 1_000
    assert start(wiki, "restore", old, new, ("shop_uploads",)) == Done()
    reach("copying")
    advance(wiki, "done")
    reach("switched")
    wiki.now_ms += 600_000
    wiki.roll()
    return wiki, old


@pytest.mark.parametrize("moment", ["copying", "switched"])
@pytest.mark.parametrize("end", ["returns", "removed"])
def test_restored_service_waits_for_a_host_that_goes_down_meanwhile(moment: str, end: str) -> None:
    wiki, old = restore_elsewhere(moment)
    assert not wiki.tasks_of()
    assert wiki.tasks_of("mail")
    [why] = (one for one in explain(wiki.state, wiki.now_ms, "shop") if one.group == "web")
    assert f"cube node rm {old}" in why.suggestions[0]
    if end == "removed":
        assert wiki.do(c.RemoveNode(wiki.node(old))) == Done()
    else:
        wiki.down(old, NodeStatus.READY)
        for task in wiki.state.tasks_of_node(wiki.node(old)):
            wiki.report(task.id, "completed", exit_code=143, released=True)
    wiki.roll()
    assert wiki.tasks_of()


@pytest.mark.parametrize(("moment", "top"), [("before", {}), ("never", {}), ("switched", LINE)])
def test_restored_service_starts_after_a_warning_a_confirmation_or_a_lease(
    moment: str, top: Tree
) -> None:
    wiki, old = restore_elsewhere(moment, **top)
    assert wiki.hosts() not in ([], [old])
