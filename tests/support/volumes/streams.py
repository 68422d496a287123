"""Helpers for unit/postgres/test_streams.py, which other tests use too."""

import msgspec

from cube.model.commands.storage import ReportVolumes, SeenVolume
from cube.model.deployment import DeploymentStatus
from cube.model.ids import TaskId
from cube.model.lifecycle import NodeStatus
from cube.model.outcome import Done, Outcome
from cube.model.storage.operations import (
    AdvanceVolumeOperation,
    Contents,
    OperationStep,
)
from cube.model.storage.streams import (
    Database,
    RecordStream,
    ReleaseCommits,
    StartStandbyTask,
    Stream,
    StreamStep,
)
from tests.support.failovers import StandbyCluster, postgres
from tests.support.volume_operations import advance, data_on, node_id, start

OLD_HOME = "data on id-a"  # the Docker volume in which the database began


def prepared(system_id: str) -> Database:
    return Database(system_id=system_id, directory="/data", owner="999:999", port=5432, version=1)


class Streaming(StandbyCluster):
    """A cluster whose database runs on "a", with a standby on "b" that is in sync."""

    def __init__(self, image: str = "db") -> None:
        super().__init__(postgres(image=image), target="")
        self.see("a", Contents.FILLED)
        self.protect("a", "b")

    @property
    def stream(self) -> Stream:
        assert self.standby.stream is not None
        return self.standby.stream

    def protect(self, home: str, target: str) -> None:
        assert self.assign_standby(target, home) == Done()
        self.prepare("1")
        assert self.start_task(f"task-{target}") == Done()
        assert self.record(StreamStep.REFILLING, 1) == Done()
        assert self.record(StreamStep.FILLED, 1) == Done()
        assert self.join() == Done()
        self.roll()

    def prepare(self, system_id: str, version: int = 1) -> None:
        found = msgspec.structs.replace(prepared(system_id), version=version)
        self.do(RecordStream(id=self.standby.id, step=StreamStep.PREPARED, database=found))

    def start_task(self, id_: str, previous: str = "") -> Outcome:
        ids = {"task_id": TaskId(id_), "previous": TaskId(previous)}
        return self.do(StartStandbyTask(id=self.standby.id, **ids))

    def record(self, step: StreamStep, number: int) -> Outcome:
        return self.do(RecordStream(id=self.standby.id, step=step, number=number))

    def join(self) -> Outcome:
        return self.record(StreamStep.IN_SYNC, self.standby.round + 1)

    def refill(self) -> Outcome:
        return self.record(StreamStep.REFILLING, self.stream.fills + 1)

    def release(self, *, is_final: bool = False) -> Outcome:
        home = node_id(self, "a")
        return self.do(ReleaseCommits(node_id=home, name="data", copy_id="", is_final=is_final))

    def see(self, home: str, contents: Contents) -> None:
        seen = SeenVolume("data", data_on(self, home).engine_name, contents)
        self.do(ReportVolumes(self.node(home), seen=(seen,)))

    def hold_swap(self) -> None:
        assert start(self, "move", "a", "b") == Done()
        self.do(AdvanceVolumeOperation("first1", OperationStep.HOLDING, is_switchover=True))

    def swap(self) -> None:
        self.hold_swap()
        self.report(self.live("db")[0], "pending", attempt=2)
        advance(self, "done")
        assert self.result == "done"
        self.roll()

    def begin_failover(self) -> None:
        self.down("a")
        assert start(self, "failover", "a", "b") == Done()

    def lose_home(self) -> None:
        """Fail over to "b", and let "a" return."""
        self.down("a")
        self.fail_over()
        self.down("a", NodeStatus.READY)
        self.roll()

    def is_reused(self, home: str) -> bool:
        """Assign a standby to "a", and return True if it may overwrite the old home's copy."""
        assert self.assign_standby("a", home) == Done()
        self.prepare("1")
        assert (self.stream.copy_id == "") != (OLD_HOME in self.set_aside())
        return self.stream.copy_id == ""


def updated(cluster: Streaming) -> Streaming:
    """Replace the database's image, and let the new task run for a minute."""
    cluster.submit(postgres(image="other"))
    cluster.roll(60_000)
    assert cluster.deployment("db").status is DeploymentStatus.RUNNING
    return cluster
