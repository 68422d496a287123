"""Tests for task exits with an external cause, and for the messages derived from exit codes."""

import pytest

from cube.model.ids import TaskId
from cube.model.job import JobType, RestartCondition, RestartPolicy
from cube.model.launch import Observation, RunState
from cube.model.lifecycle import INTERRUPTED, TaskState
from cube.scheduler.completions import completed_by_itself
from cube.scheduler.restart import retry_at_ms
from cube.worker.core.adopt import local_of
from cube.worker.core.endings import cause_of
from cube.worker.core.inputs import AssignedTask
from cube.worker.core.settings import WorkerSettings
from tests.fakes.worker_world import NODE, World, in_world
from tests.support.virtual_time import VirtualClock

S = TaskState
EXACT = WorkerSettings(loop_delay_ms=20)  # A short delay keeps the recorded task histories exact.
STOPPED = "the Docker Engine was stopped"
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
def test_interrupted_task_restarts_promptly_regardless_of_restart_policy(
    type_: JobType, restart: RestartPolicy, exit_code: int | None
) -> None:
    async def scenario(world: World) -> None:
        [id_] = world.run(type=type_, restart=restart)
        await world.until_state(id_, S.RUNNING)
        # Interrupt the task more often than any restart policy in this test allows.
        for attempt in range(2, 7):
            start_ms = VirtualClock().monotonic_ms()
            world.host.end(NODE, id_, exit_code, 0, interrupted=STOPPED)
            await world.until_state(id_, S.RUNNING, attempt)
            assert VirtualClock().monotonic_ms() - start_ms < 2_000, "the pause does not grow"
        task = world.task(id_)
        assert (task.reason, task.message) == (
            INTERRUPTED,
            f"interrupted: {STOPPED} (attempt 6)",
        )
        assert world.starts(id_) == 6

    in_world(scenario, EXACT)


def test_task_stopped_externally_while_agent_was_down_does_not_count_as_a_failure() -> None:
    async def scenario(world: World) -> None:
        [id_] = world.run(type=JobType.BATCH, restart=RestartPolicy(attempts=1))
        await world.until_state(id_, S.RUNNING)
        for attempt in (2, 3, 4):
            await world.kill_agent()
            world.host.end(NODE, id_, 0, 0, interrupted=STOPPED)
            world.start_agent()
            await world.until_state(id_, S.RUNNING, attempt)
        world.host.end(NODE, id_, 3, 0)  # This is the first exit that counts as a failure.
        await world.until_state(id_, S.RUNNING, 5)
        world.host.end(NODE, id_, 0, 0)
        assert (await world.until_state(id_, S.COMPLETED)).exit_code == 0
        await world.restart_agent()
        await world.pass_ms(120_000)
        assert world.starts(id_) == 5, "what is done is not begun again"

    in_world(scenario, EXACT)


def test_externally_stopped_task_is_not_restarted_if_the_cluster_also_asked_it_to_stop() -> None:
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


def test_container_keeps_its_own_stop_signal_when_the_task_spec_is_no_longer_available() -> None:
    async def scenario(world: World) -> None:
        [id_] = world.run()
        forgotten = local_of(AssignedTask(world.task(id_), None, JobType.SERVICE))
        assert forgotten.group.stop_signal == "", "its container knows"

    in_world(scenario)


@pytest.mark.parametrize(
    ("exit_code", "message"),
    [
        (1, "exited with code 1"),
        (126, "exited with code 126 (command not executable?)"),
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
def test_only_exit_codes_in_the_signal_range_are_reported_as_signals(
    exit_code: int, message: str
) -> None:
    observation = Observation(
        task_id=TaskId("t"), attempt=1, state=RunState.EXITED, exit_code=exit_code
    )
    assert cause_of(observation).message == message


def test_batch_task_that_obeys_its_stop_signal_with_code_0_has_not_done_its_work() -> None:
    async def scenario(world: World) -> None:
        [id_] = world.run(type=JobType.BATCH, env={"FAKE_IGNORE_SIGTERM": "1"})
        await world.until_state(id_, S.RUNNING)
        world.stop(id_, "drain")
        await world.pass_ms(10)
        world.host.end(NODE, id_, 0, 0)
        task = await world.until_state(id_, S.COMPLETED)
        assert S.STOPPING not in [entry.state for entry in task.history], "the reports were merged"
        assert not completed_by_itself(task)

    in_world(scenario, WorkerSettings(report_delay_ms=500))


@pytest.mark.parametrize("event", ["nothing", "agent restart", "crash", "interruption"])
def test_task_fails_for_good_at_its_time_limit_whatever_happened_before(event: str) -> None:
    async def scenario(world: World) -> None:
        [id_] = world.run(type=JobType.BATCH, time_limit_ms=600_000)
        await world.until_state(id_, S.RUNNING)
        await world.pass_ms(400_000)
        if event == "agent restart":
            await world.restart_agent()
        elif event != "nothing":
            world.host.end(NODE, id_, 1, 0, interrupted=STOPPED * (event == "interruption"))
        await world.pass_ms(195_000)
        assert world.task(id_).state is S.RUNNING
        await world.pass_ms(10_000)
        task = world.task(id_)
        assert (task.state, task.message) == (S.FAILED, "exceeded its time limit of 10m")
        group = world.states.state.group_of(task)
        assert group is not None and retry_at_ms(group, task) is None

    in_world(scenario, EXACT)


@pytest.mark.parametrize(("took_ms", "state"), [(50_000, S.COMPLETED), (70_000, S.FAILED)])
def test_task_that_exits_while_its_agent_is_down_is_judged_by_the_time_that_it_took(
    took_ms: int, state: TaskState
) -> None:
    async def scenario(world: World) -> None:
        [id_] = world.run(type=JobType.BATCH, time_limit_ms=60_000)
        await world.until_state(id_, S.RUNNING)
        await world.kill_agent()
        await world.pass_ms(took_ms)
        world.host.end(NODE, id_, 0, VirtualClock().now_ms())
        await world.pass_ms(100_000)
        world.start_agent()
        task = await world.until_state(id_, state)
        assert task.exit_code == (0 if state is S.COMPLETED else None)

    in_world(scenario, EXACT)
