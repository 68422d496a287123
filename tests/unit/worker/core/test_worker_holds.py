"""Tests for keeping tasks stopped during the final copy pass of a volume move."""

from typing import Any

import msgspec
import pytest

from cube.model.job import JobType, RestartCondition, RestartPolicy
from cube.model.launch import LaunchCopy, Observation, RunState
from cube.model.lifecycle import Desired, TaskState
from cube.model.task import Task
from cube.worker.core import inputs as i
from cube.worker.core import instructions as do
from tests.support.volume_operations import volumes
from tests.support.worker.machine import Bench, make_task, seen

RUNNING = make_task(TaskState.RUNNING, handle="h1")
STOPPED = seen(RunState.EXITED, exit_code=0)
COPIES = {"data": LaunchCopy("data.cube-first1", must_exist=True)}


class Holding(Bench):
    """A worker with one batch task that mounts the volume "data" and has restarts disabled."""

    job_type, is_database = JobType.BATCH, False

    def __init__(self, task: Task, *found: Observation, held: str = "") -> None:
        self.held = held
        never = RestartPolicy(policy=RestartCondition.NEVER)
        super().__init__(task, found=found, mounts=volumes("data"), restart=never)

    def want(self, *tasks: Task, complete: bool = True) -> list[Any]:
        self.index += 1
        wanted = tuple(
            i.AssignedTask(
                one, self.group, self.job_type, copies=COPIES, is_database=self.is_database
            )
            for one in tasks
        )
        holds: dict[str, tuple[str, ...]] = {"move": (self.held,)} if self.held else {}
        return self.step(
            i.Assignments(
                tasks=wanted, index=self.index, leader_now_ms=0, complete=complete, holds=holds
            )
        )

    def hold(self, task: Task, name: str = "data") -> list[Any]:
        self.held = name
        return self.want(task)

    @property
    def is_settled(self) -> bool:
        return "move" in self.worker.settled_holds


def stopped_for_hold() -> Holding:
    bench = Holding(RUNNING, seen(RunState.RUNNING))
    [stop] = bench.hold(RUNNING)
    assert (type(stop), stop.timeout_ms) == (do.Stop, bench.group.stop_timeout_ms)
    assert bench.worker.settled_holds == frozenset()
    assert (bench.done(stop, STOPPED), bench.is_settled) == ([], True)
    return bench


def test_held_task_is_stopped_without_a_result_and_starts_at_once_when_the_hold_ends() -> None:
    bench = stopped_for_hold()
    [report] = bench.reported()
    assert (report.state, report.reason, report.exit_code) == ("pending", "volume_held", None)
    [prepare] = bench.hold(RUNNING, "")
    assert not bench.is_settled
    [start] = bench.done(prepare)
    assert (start.launch.attempt, start.launch.volume_copies) == (2, COPIES)
    assert bench.worker.tasks[RUNNING.id].restarts_ms == []


def test_held_task_ends_without_starting_when_the_move_is_done() -> None:
    bench = stopped_for_hold()
    [remove] = bench.hold(msgspec.structs.replace(RUNNING, desired=Desired.STOP), "")
    assert isinstance(remove, do.Remove)
    assert bench.done(remove) == []
    [report] = bench.reported()
    assert (report.state, report.exit_code, report.released) == ("completed", None, True)


def test_hold_of_another_volume_leaves_the_task_running() -> None:
    bench = Holding(RUNNING, seen(RunState.RUNNING))
    assert bench.hold(RUNNING, "other") == []
    assert bench.is_settled


def test_new_task_waits_for_the_end_of_the_hold() -> None:
    bench = Holding(make_task(), held="data")
    assert (bench.first, bench.is_settled) == ([], True)
    assert bench.reported()[0].reason == "volume_held"


def test_task_that_was_being_prepared_does_not_start_during_the_hold() -> None:
    bench = Holding(make_task())
    assert bench.hold(make_task()) == []
    assert bench.done(bench.first[0]) == []
    assert bench.is_settled
    [start] = bench.hold(make_task(), "")
    assert isinstance(start, do.Start)


@pytest.mark.parametrize("succeeds", [True, False])
def test_start_in_flight_is_awaited_and_stopped_even_if_it_timed_out(succeeds: bool) -> None:
    bench = Holding(make_task())
    [start] = bench.done(bench.first[0])
    assert (bench.hold(make_task()), bench.is_settled) == ([], False)
    running = seen(RunState.RUNNING)
    [stop] = bench.done(start, running) if succeeds else bench.failed(start, transient=True)
    assert (type(stop), bench.is_settled) == (do.Stop, False)
    assert (bench.done(stop, STOPPED), bench.is_settled) == ([], True)


def test_hold_is_not_settled_after_a_failed_stop() -> None:
    bench = Holding(RUNNING, seen(RunState.RUNNING), held="data")
    bench.failed(bench.first[0], transient=True)
    assert not bench.is_settled


def test_hold_is_not_settled_while_an_unknown_container_runs() -> None:
    stray = msgspec.structs.replace(seen(RunState.RUNNING), task_id="stray")
    bench = Holding(make_task(), stray, held="data")
    assert bench.worker.settled_holds == frozenset()
    bench.done(bench.first[0], STOPPED)
    assert bench.is_settled


def test_new_agent_takes_an_interrupted_attempt_for_held() -> None:
    bench = Holding(RUNNING, msgspec.structs.replace(STOPPED, interrupted="signal"), held="data")
    assert (bench.first, bench.is_settled) == ([], True)
    [report] = bench.reported()
    assert (report.reason, report.exit_code) == ("volume_held", None)


class HoldingService(Holding):
    job_type = JobType.SERVICE


@pytest.mark.parametrize(("held", "restart_after"), [("data", 0), ("", 1)])
def test_service_that_a_dead_agent_had_stopped_is_not_taken_for_completed(
    held: str, restart_after: int
) -> None:
    task = msgspec.structs.replace(RUNNING, restart_after=restart_after)
    [report] = HoldingService(task, STOPPED, held=held).reported()
    assert report.state in ("pending", "preparing") and report.attempt == 2


class HoldingDatabase(HoldingService):
    is_database = True


def test_database_that_was_stopped_while_cut_off_is_started_by_the_next_agent() -> None:
    [report] = HoldingDatabase(RUNNING, STOPPED).reported()
    assert report.state in ("pending", "preparing") and report.attempt == 2


def test_new_agent_starts_a_task_at_once_whose_hold_has_ended() -> None:
    bench = Holding(make_task(TaskState.PENDING, attempt=2, reason="volume_held"), STOPPED)
    assert [type(one) for one in bench.first] == [do.Prepare]
