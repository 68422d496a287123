"""Tests that each job version records where its spec came from and how it was later edited."""

from cube.model import commands as c
from cube.model.cluster import JobVersion
from cube.model.deployment import DeploymentStatus, DeploymentStep
from cube.model.ids import JobId
from tests.support.builders import Machine, group, job


class Shop(Machine):
    def __init__(self) -> None:
        super().__init__("a")
        self.send("one", "files shop")

    def send(self, command: str, origin: str, edits: tuple[str, ...] = (), name: str = "g") -> None:
        spec = job("shop", {name: group(command=(command,))})
        self.do(c.SubmitJob(spec, JobId("shop"), origin=origin, edits=edits))

    @property
    def newest(self) -> JobVersion:
        found = self.state.job_named("shop")
        assert found is not None
        return found.versions[-1]

    def serve(self) -> None:
        self.place("shop", next(iter(self.newest.spec.groups)), (0, "a", ()))
        for task in self.state.tasks.values():
            if not task.ended:
                self.report(task.id, "running")


def test_scaling_or_restarting_a_job_keeps_its_submission_source_and_list_of_edited_fields() -> (
    None
):
    shop = Shop()
    shop.send("two", "files shop", ("groups.g.command",))
    for command in (c.ScaleJob("shop", {"g": 2}), c.RestartJob("shop")):
        shop.do(command)
        assert (shop.newest.origin, shop.newest.edits) == ("files shop", ("groups.g.command",))
    shop.send("three", "command")
    assert (shop.newest.origin, shop.newest.edits) == ("command", ())


def test_job_rollback_restores_the_record_of_how_the_older_version_was_submitted() -> None:
    shop = Shop()
    shop.send("two", "command")
    shop.do(c.RollBackJob("shop", 1))
    assert shop.newest.origin == "files shop"


def test_rollback_of_a_failed_deployment_undoes_the_renaming_of_a_task_group() -> None:
    shop = Shop()
    shop.serve()
    shop.send("broken", "command", name="h")
    failed = DeploymentStep("shop", 2, DeploymentStatus.FAILED, "it fails", roll_back=True)
    found = shop.state.job_named("shop")
    assert found is not None and found.deployment is not None and found.deployment.may_go_back
    shop.do(c.ApplyPlan(shop.term, "seed", deployments=(failed,)))
    assert (shop.newest.version, shop.newest.origin) == (3, "files shop")
    assert list(shop.newest.spec.groups) == ["g"]
