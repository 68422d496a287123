"""Ends that somebody else caused, and what exit codes mean."""

from __future__ import annotations

import pytest

from cube.model.ids import TaskId
from cube.model.job import JobType, RestartCondition, RestartPolicy
from cube.model.launch import Observation, RunState
from cube.model.lifecycle import INTERRUPTED, TaskState
from cube.model.reasons import with_exit_code
from cube.worker.core.adopt import local_of
from cube.worker.core.endings import cause_of
from cube.worker.core.inputs import AssignedTask
from cube.worker.core.settings import WorkerSettings
from tests.fakes.worker_world import NODE, World, in_world
from tests.support.virtual_time import VirtualClock

S = TaskState
EXACT = WorkerSettings(loop_delay_ms=20)  # histories are to be exact
STOPPED = "its engine was stopped"
NEVER = RestartPolicy(policy=RestartCondition.NEVER)


@pytest.mark.parametrize("exit_code", [0, 143, None])
@pytest.mark.parametrize(
    ("type_", "restart"),
    [
        (JobType.BATCH, RestartPolicy(policy=RestartCondition.ON_FAILURE, attempts=1)),
        (JobType.BATCH, NEVER),
        (JobType.SERVICE, RestartPolicy(policy=RestartCondition.ON_FAILURE, attempts=0)),
        (JobType.SERVICE, NEVER),
        (JobType.SYSTEM, RestartPolicy(attempts=1)),
    ],
)
def test_what_was_interrupted_runs_again_however_often_and_soon(
    type_: JobType, restart: RestartPolicy, exit_code: int | None
) -> None:
    async def scenario(world: World) -> None:
        [id_] = world.run(type=type_, restart=restart)
        await world.until_state(id_, S.RUNNING)
        for attempt in range(2, 7):  # more often than any policy here allows
            begun_ms = VirtualClock().monotonic_ms()
            world.host.end(NODE, id_, exit_code, 0, interrupted=STOPPED)
            await world.until_state(id_, S.RUNNING, attempt)
            assert VirtualClock().monotonic_ms() - begun_ms < 2_000, "the pause does not grow"
        task = world.task(id_)
        assert (task.reason, task.message) == (
            INTERRUPTED,
            f"interrupted: {STOPPED} (attempt 6)",
        )
        assert world.starts(id_) == 6

    in_world(scenario, EXACT)


def test_an_interruption_that_is_found_at_boot_is_none_of_the_tasks_failures() -> None:
    async def scenario(world: World) -> None:
        [id_] = world.run(type=JobType.BATCH, restart=RestartPolicy(attempts=1))
        await world.until_state(id_, S.RUNNING)
        for attempt in (2, 3, 4):
            await world.kill_agent()
            world.host.end(NODE, id_, 0, 0, interrupted=STOPPED)
            world.start_agent()
            await world.until_state(id_, S.RUNNING, attempt)
        world.host.end(NODE, id_, 3, 0)  # its first failure
        await world.until_state(id_, S.RUNNING, 5)
        world.host.end(NODE, id_, 0, 0)
        assert (await world.until_state(id_, S.COMPLETED)).exit_code == 0
        await world.restart_agent()
        await world.pass_ms(120_000)
        assert world.starts(id_) == 5, "what is done is not begun again"

    in_world(scenario, EXACT)


def test_what_was_interrupted_while_it_was_to_stop_has_stopped() -> None:
    async def scenario(world: World) -> None:
        [id_] = world.run()
        await world.until_state(id_, S.RUNNING)
        await world.kill_agent()
        world.host.end(NODE, id_, 0, 0, interrupted=STOPPED)
        world.stop(id_)
        world.start_agent()
        await world.until_state(id_, S.COMPLETED)
        await world.pass_ms(5_000)
        assert world.starts(id_) == 1

    in_world(scenario)


def test_an_engine_that_is_away_uses_up_no_attempts_and_one_that_stays_away_loses_its_tasks() -> (
    None
):
    async def scenario(world: World) -> None:
        [id_, other] = world.run(count=2, restart=RestartPolicy(attempts=1))
        for one in (id_, other):
            await world.until_state(one, S.RUNNING)
            world.host.end(NODE, one, 1, 0)
            await world.until_state(one, S.PENDING, 2)
        world.host.engine_down = True
        await world.pass_ms(240_000)
        assert "retrying" in world.task(id_).message
        world.host.engine_down = False
        for one in (id_, other):
            await world.until_state(one, S.RUNNING, 2)
        world.host.end(NODE, id_, 0, 0, interrupted=STOPPED)
        await world.until_state(id_, S.PENDING, 3)
        world.host.engine_down = True
        await world.pass_ms(240_000)
        await world.until_state(id_, S.REJECTED, 3)  # so that another node gets it
        assert world.task(id_).reason == "engine_down"
        assert world.task(other).state is S.RUNNING, "nobody knows that it does not"
        world.host.engine_down = False
        await world.pass_ms(60_000)
        assert world.task(id_).released

    in_world(scenario, EXACT)


def test_a_task_that_others_may_have_by_now_is_not_begun_again() -> None:
    async def scenario(world: World) -> None:
        [id_] = world.run(restart=RestartPolicy(policy=RestartCondition.NEVER))
        await world.until_state(id_, S.RUNNING)
        world.host.end(NODE, id_, 0, 0, interrupted=STOPPED)
        await world.until_state(id_, S.PENDING, 2)
        world.host.engine_down = True
        await world.pass_ms(240_000)
        await world.until_state(id_, S.REJECTED, 2)
        world.host.engine_down = False
        await world.pass_ms(120_000)
        assert world.starts(id_) == 1

    in_world(scenario)


def test_a_task_whose_template_is_forgotten_is_stopped_as_it_was_begun() -> None:
    async def scenario(world: World) -> None:
        [id_] = world.run()
        forgotten = local_of(AssignedTask(world.task(id_), None, JobType.SERVICE))
        assert forgotten.group.stop_signal == "", "its container knows"

    in_world(scenario)


@pytest.mark.parametrize(
    ("exit_code", "message"),
    [
        (1, "exited with code 1"),
        (126, "exited with code 126 (a command that cannot be executed?)"),
        (127, "exited with code 127 (command not found?)"),
        (128, "exited with code 128"),
        (129, "killed by signal 1"),
        (139, "killed by signal 11"),
        (192, "killed by signal 64"),
        (193, "exited with code 193"),
        (255, "exited with code 255"),
        (3_221_225_786, "exited with code 3221225786"),
        (-1, "exited with code -1"),
    ],
)
def test_only_codes_that_can_stand_for_a_signal_do(exit_code: int, message: str) -> None:
    seen = Observation(task_id=TaskId("t"), attempt=1, state=RunState.EXITED, exit_code=exit_code)
    assert cause_of(seen).message == message


def test_a_code_that_is_part_of_another_number_is_not_told_yet() -> None:
    assert with_exit_code("failed: port 8001", 1, "") == "failed: port 8001 (exit code 1)"
    assert with_exit_code("exited with code 255", 255, "") == "exited with code 255"
