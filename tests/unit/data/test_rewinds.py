"""Tests that no service starts on data from before its migration."""

from __future__ import annotations

import pytest

from cube.model import commands as c
from cube.model.outcome import Done
from cube.model.storage.requests import StartUndo
from tests.support.compose_cluster import LINE, ComposeCluster, Tree, service
from tests.support.volume_operations import advance, complete, finish_failover, start
from tests.unit.manager.test_project_verdicts import MARIADB, MIGRATED, POSTGRES


class Shop(ComposeCluster):
    """A protected project whose second version has migrated after the standby's last round."""

    def __init__(self, database: Tree) -> None:
        super().__init__()
        self.may_migrate = True
        self.release(1, database)
        self.fill_standbys()
        self.release(2, database)
        self.may_migrate = False
        [self.primary] = self.hosts()

    def release(self, tag: int, database: Tree) -> None:
        self.now_ms += 2_000
        services = {
            "db": database,
            "migrate": service(f"app:{tag}", depends_on=["db"], restart="no"),
            "web": service(f"app:{tag}", "uploads:/uploads", **MIGRATED),
            "worker": service(f"app:{tag}", depends_on=["web"], scale=3),
            "mail": service("mail"),
        }
        self.deploy(services, **LINE)

    def advance_tasks(self) -> None:
        for task in self.tasks_of("migrate") if self.may_migrate else ():
            self.report(task.id, "completed", exit_code=0, released=True)
        super().advance_tasks()

    def live_groups(self) -> set[str]:
        for _ in range(10):
            self.now_ms += 1_000
            self.settle()
        return {name for name in self.shop.spec.groups if self.tasks_of(name)}

    def fail_over(self) -> None:
        self.down(self.primary)
        self.silent_ms = {self.node(self.primary): 60_000}
        for standby in self.state.storage.standbys:
            target = self.state.name_of_node(standby.target)
            start(self, "failover", self.primary, target, standby.names, id_=f"f{standby.id}")
            finish_failover(self)

    def restore(self, name: str = "shop_tables") -> None:
        complete(self, "restore", self.primary, self.primary, (name,))

    def undo(self) -> None:
        """Go back to data that a restore set aside before a third version migrated."""
        self.may_migrate = True
        self.restore()
        self.release(3, MARIADB)
        self.may_migrate = False
        node = self.node(self.primary)
        request = StartUndo(
            id="undone",
            names=("shop_tables",),
            source=node,
            target=node,
            set_aside="shop_tables",
        )
        assert self.do(request) == Done()
        advance(self, "done", request.id)


SERVICES = {"db", "mail", "web", "worker"}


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
