"""Helpers for unit/data/test_rewinds.py, which other tests use too."""

from cube.model.outcome import Done
from cube.model.storage.requests import StartUndo
from tests.support.compose_cluster import LINE, ComposeCluster, Tree, service
from tests.support.scheduler.project_verdicts import MARIADB, MIGRATED
from tests.support.volume_operations import advance, complete, finish_failover, start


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

    def release(self, tag: int, database: Tree, **migration: Tree) -> None:
        self.now_ms += 2_000
        services = {
            "db": database,
            "migrate": service(f"app:{tag}", depends_on=["db"], restart="no", **migration),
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
