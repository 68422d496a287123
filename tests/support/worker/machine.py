"""Helpers for unit/worker/core/test_worker_machine.py, which other tests use too."""

from typing import Any

from cube.model.commands import TaskReport
from cube.model.ids import ClusterId, JobId, NodeId, TaskId
from cube.model.job import GroupSpec, JobType
from cube.model.launch import Observation, RunState
from cube.model.lifecycle import TaskState
from cube.model.task import Task
from cube.worker.core import inputs as i
from cube.worker.core import instructions as do
from cube.worker.core.machine import Worker
from cube.worker.core.settings import WorkerSettings
from tests.support import builders

S = TaskState
ID = TaskId("task-1")


def make_task(state: TaskState = S.SCHEDULED, **changes: Any) -> Task:
    values: dict[str, Any] = {
        "id": ID,
        "job_id": JobId("job"),
        "job": "web",
        "group": "g",
        "slot": 0,
        "version": 1,
        "node_id": NodeId("a"),
        "driver": "fake",
        "resources": builders.group().resources,
        "state": state,
        "started_at_ms": 1 if state is S.RUNNING else 0,
    }
    return Task(**(values | changes))


def seen(state: RunState, attempt: int = 1, **changes: Any) -> Observation:
    return Observation(task_id=ID, attempt=attempt, state=state, handle=f"h{attempt}", **changes)


class Bench:
    """A worker under test, with helpers that feed it inputs and return its instructions."""

    def __init__(self, *tasks: Task, found: tuple[Observation, ...] = (), **group: Any) -> None:
        self.worker = Worker(
            settings=WorkerSettings(),
            cluster_id=ClusterId("c"),
            node_id=NodeId("a"),
            advertise="10.0.0.1",
            drivers=["fake"],
        )
        self.group: GroupSpec = builders.group(**group)
        self.now_ms = 1000
        self.index = 0
        [recover] = self.want(*tasks)
        assert recover == do.Recover(recover.token, "fake")
        self.first = self.step(i.Recovered(recover.token, found))

    def step(self, *inputs: i.Input, after_ms: int = 0) -> list[Any]:
        """Run the worker's state machine once and return all of its instructions except WakeAt."""
        self.now_ms += after_ms
        given = self.worker.step(inputs, self.now_ms)
        return [item for item in given if not isinstance(item, do.WakeAt)]

    def want(self, *tasks: Task, complete: bool = True) -> list[Any]:
        self.index += 1
        wanted = tuple(i.AssignedTask(task, self.group, JobType.SERVICE) for task in tasks)
        return self.step(
            i.Assignments(
                tasks=wanted,
                index=self.index,
                leader_now_ms=0,
                complete=complete,
                node_name="node-a",
            )
        )

    def done(self, instruction: Any, observation: Observation | None = None) -> list[Any]:
        return self.step(i.InstructionDone(instruction.token, observation))

    def failed(self, instruction: Any, code: str = "x", *, transient: bool) -> list[Any]:
        return self.step(i.InstructionFailed(instruction.token, code, "why", transient))

    def reported(self) -> tuple[TaskReport, ...]:
        [report] = self.step(after_ms=20)
        assert isinstance(report, do.Report)
        self.report = report
        return report.reports
