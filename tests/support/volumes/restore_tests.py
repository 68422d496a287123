"""A cluster in which tests play the node's part in a restore test of the project `shop`."""

from typing import Any

from cube.model import commands as c
from cube.model.cluster import Job
from cube.model.outcome import Done
from cube.model.storage.operations import (
    AdvanceVolumeOperation,
    BackupRecord,
    FailureCode,
    OperationStep,
    VolumeFailure,
    VolumeSettings,
)
from cube.model.storage.verifications import (
    EndVerification,
    RestoreTest,
    StartTestCopy,
    VerifyResult,
)
from cube.ports.volumes import VolumeSnapshot
from cube.volumes.core import copy_plans, verification
from tests.fakes.mesh_cluster import ON, mesh_facts
from tests.support.compose_cluster import LINE, ComposeCluster, Tree, service
from tests.support.volume_operations import advance, start

WEB = service("web", "uploads:/uploads")


class Verifying(ComposeCluster):
    """A cluster with a task network and a repository, whose project has a backup of its uploads."""

    def __init__(self, services: Tree | None = None, nodes: str = "a", **top: Any) -> None:
        super().__init__(nodes)
        self.do(c.ChangeSettings(network=ON, volumes=VolumeSettings(repository="/backups")))
        for name in nodes:
            self.do(c.RegisterNode(mesh_facts(name)))
        self.deploy(services or {"web": WEB}, **(LINE | top))
        [home] = self.hosts()
        record = BackupRecord(snapshot="f" * 64, at_ms=self.now_ms)
        start(self, "backup", home, home, ("shop_uploads",))
        self.do(AdvanceVolumeOperation("first1", OperationStep.DONE, backup=record))
        series = {"shop_uploads": str(self.node(home))}
        self.backups = [VolumeSnapshot(id=record.snapshot, at_ms=record.at_ms, series=series)]

    @property
    def test(self) -> RestoreTest:
        tests = self.state.storage.verification_of("shop")
        test = tests.running or tests.last
        assert test is not None
        return test

    @property
    def copy(self) -> Job:
        return self.state.jobs[self.test.copy_id]

    def begin(self) -> None:
        request = verification.request_for(self.state, self.shop, f"{self.state.index:08x}")
        assert request is not None
        assert self.do(request) == Done()

    def start_copy(self) -> None:
        """Begin a test, restore the backup, and run the copy."""
        self.begin()
        restore = copy_plans.plan_restore(self.state, self.shop, self.test, self.backups)
        self.do(restore.command)
        for part in self.state.storage.active():
            advance(self, "done", part.id)
        assert self.do(StartTestCopy("shop", self.test.id, restore.version.version)) == Done()
        self.settle()

    def end(self, code: FailureCode | None = None) -> None:
        result = VerifyResult(failure=VolumeFailure(code, "page 7") if code else None)
        assert self.do(EndVerification("shop", self.test.id, result)) == Done()


def with_damaged_database() -> Verifying:
    cluster = Verifying()
    cluster.begin()
    cluster.end(FailureCode.DAMAGED)
    return cluster
