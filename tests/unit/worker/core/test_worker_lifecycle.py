"""Tests for the full lifecycle of tasks on one node.

They use the real state machine, worker and loop, with the fake driver and virtual time.
"""

import msgspec
import pytest

from cube.model import commands as c
from cube.model.errors import DriverFailed
from cube.model.job import (
    JobType,
    RestartCondition,
    RestartPolicy,
)
from cube.model.launch import RunState
from cube.model.lifecycle import Health, NodeStatus, TaskState
from cube.model.resources import Resources
from cube.ports.host_ports import PortUser
from cube.ports.log import ENTRY_BYTES_MAX
from cube.scheduler.failures import failures_of
from cube.worker.core.local_task import Phase
from cube.worker.core.settings import WorkerSettings
from tests.fakes.driver import FakeDriver, FakeHost
from tests.fakes.worker_world import CLUSTER, NODE, PORTS, World, in_world, tcp_check
from tests.support.virtual_time import VirtualClock

S = TaskState
# Task attempts and restarts


def test_exit_is_noticed_when_task_exits_before_the_start_call_returns() -> None:
    # This is a regression test. The `false` command exited while the driver was still recording its
    # start. The exit notification arrived before the start result and was dropped. The task then
    # stayed "running" until the next resync, a minute later.
    async def scenario(world: World) -> None:
        env = {"FAKE_RUN_FOR_MS": "10", "FAKE_START_ANSWER_MS": "50", "FAKE_EXIT_CODE": "1"}
        [id_] = world.run(type=JobType.BATCH, restart=RestartPolicy(attempts=0), env=env)
        start_ms = VirtualClock().now_ms()
        task = await world.until_state(id_, S.FAILED)
        assert task.exit_code == 1
        assert VirtualClock().now_ms() - start_ms < 1_000, "only the resync saw it"

    in_world(scenario)


def test_one_shot_task_reports_the_delay_before_its_first_start() -> None:
    async def scenario(world: World) -> None:
        env = {"FAKE_PREPARE_BLOCK_MS": "17000", "FAKE_START_ANSWER_MS": "3000"}
        [id_] = world.run(
            one_shot=True, env=env | {"FAKE_RUN_FOR_MS": "4000", "FAKE_EXIT_CODE": "1"}
        )
        await world.until(lambda: world.task(id_).state is S.FAILED, 120_000)
        task = world.task(id_)
        assert task.attempt > 1
        assert 17_000 <= task.start_delay_ms < 17_500

    in_world(scenario)


def test_exiting_service_restarts_in_place_until_its_attempts_run_out() -> None:
    async def scenario(world: World) -> None:
        [id_] = world.run(env={"FAKE_RUN_FOR_MS": "50", "FAKE_EXIT_CODE": "3"})
        task = await world.until_state(id_, S.FAILED)
        assert (task.attempt, task.restarts, task.exit_code) == (4, 3, 3)
        assert task.message == "exited with code 3; gave up after 3 restarts in 10m"
        assert [failure.message for failure in failures_of(task)] == ["exited with code 3"]
        assert world.starts(id_) == 4
        at_ms = {e.attempt: e.at_ms for e in task.history if e.state is S.RUNNING}
        gaps = [at_ms[n + 1] - at_ms[n] for n in (1, 2, 3)]
        for gap, delay in zip(gaps, (1000, 2000, 4000), strict=True):
            assert delay <= gap <= delay * 1.1 + 150
        await world.until(lambda: world.task(id_).released, 1000)
        assert not world.host.attempts
        assert world.skipped == []

    # A short delay keeps the recorded task history exact.
    in_world(scenario, WorkerSettings(loop_delay_ms=20))


@pytest.mark.parametrize(
    ("job_type", "policy", "code", "end", "starts"),
    [
        (JobType.BATCH, RestartCondition.ON_FAILURE, 0, S.COMPLETED, 1),
        (JobType.BATCH, RestartCondition.ALWAYS, 0, S.COMPLETED, 1),
        (JobType.BATCH, RestartCondition.ON_FAILURE, 1, S.FAILED, 3),
        (JobType.SERVICE, RestartCondition.ALWAYS, 1, S.FAILED, 3),
        (JobType.SERVICE, RestartCondition.ON_FAILURE, 0, S.COMPLETED, 1),
        (JobType.SERVICE, RestartCondition.NEVER, 0, S.COMPLETED, 1),
        (JobType.SERVICE, RestartCondition.NEVER, 1, S.FAILED, 1),
        (JobType.SYSTEM, RestartCondition.ALWAYS, 1, S.FAILED, 3),
    ],
)
def test_job_type_and_restart_policy_and_exit_code_decide_whether_a_task_restarts(
    job_type: JobType, policy: RestartCondition, code: int, end: TaskState, starts: int
) -> None:
    async def scenario(world: World) -> None:
        [id_] = world.run(
            type=job_type,
            restart=RestartPolicy(policy, attempts=2),
            env={"FAKE_RUN_FOR_MS": "50", "FAKE_EXIT_CODE": str(code)},
        )
        task = await world.until_state(id_, end)
        assert (world.starts(id_), task.exit_code) == (starts, code)
        await world.until(lambda: world.task(id_).released, 2 * WorkerSettings().loop_delay_ms)

    in_world(scenario)


def test_restarts_outside_the_policy_window_do_not_count() -> None:
    async def scenario(world: World) -> None:
        restart = RestartPolicy(attempts=1, window_ms=10_000)
        [id_] = world.run(restart=restart, env={"FAKE_RUN_FOR_MS": "12000", "FAKE_EXIT_CODE": "1"})
        await world.until_state(id_, S.RUNNING, attempt=5)

    in_world(scenario)


def test_restart_count_survives_an_agent_restart() -> None:
    async def scenario(world: World) -> None:
        env = {"FAKE_RUN_FOR_MS": "3000", "FAKE_EXIT_CODE": "1"}
        [id_] = world.run(restart=RestartPolicy(attempts=2), env=env)
        await world.until_state(id_, S.RUNNING, attempt=2)
        await world.restart_agent()
        task = await world.until_state(id_, S.FAILED)
        assert task.attempt == 3

    in_world(scenario)


def test_oom_killed_task_is_reported_with_that_reason() -> None:
    async def scenario(world: World) -> None:
        [id_] = world.run(
            restart=RestartPolicy(RestartCondition.NEVER),
            env={"FAKE_RUN_FOR_MS": "50", "FAKE_OOM": "1"},
        )
        task = await world.until_state(id_, S.FAILED)
        assert (task.oom_killed, task.exit_code, task.reason) == (True, 137, "oom_killed")

    in_world(scenario)


def test_crash_loop_produces_a_bounded_number_of_reports() -> None:
    async def scenario(world: World) -> None:
        [id_] = world.run(
            restart=RestartPolicy(attempts=1_000_000, delay_ms=1, max_delay_ms=1),
            env={"FAKE_RUN_FOR_MS": "1", "FAKE_EXIT_CODE": "1"},
        )
        await world.pass_ms(120_000)
        assert world.starts(id_) > 1000
        assert len(world.reports) <= 2 * 30 + 30
        assert world.task(id_).attempt > 800

    in_world(scenario)


# Starting tasks


def test_task_is_rejected_without_starting_when_its_port_is_in_use() -> None:
    async def scenario(world: World) -> None:
        world.ports.taken[20_001] = PortUser("nginx", 812)
        [id_] = world.run(host_ports=(20_001,), ports=PORTS)
        task = await world.until_state(id_, S.REJECTED)
        assert task.reason == "port_taken"
        assert task.message == "tcp port 20001 on host-a is in use by nginx (pid 812)"
        await world.until(lambda: world.task(id_).released, 1000)
        assert world.starts(id_) == 0

    in_world(scenario)


def test_ports_are_not_rechecked_when_an_earlier_start_may_have_succeeded() -> None:
    """If the port were checked again, the retry would find it in use by the task itself."""

    async def scenario(world: World) -> None:
        [id_] = world.run(
            host_ports=(20_001,),
            ports=PORTS,
            env={"FAKE_START_BLOCK_MS": "100", "FAKE_START_ERROR": "engine_down:transient"},
        )
        await world.until(lambda: "retrying" in world.task(id_).message)
        world.ports.taken[20_001] = PortUser("nginx", 812)
        task = await world.until_state(id_, S.REJECTED)
        assert task.reason == "engine_down"

    in_world(scenario)


@pytest.mark.parametrize("step", ["PREPARE", "START"])
def test_transient_start_failure_is_retried_and_then_the_task_is_rejected(step: str) -> None:
    async def scenario(world: World) -> None:
        [id_] = world.run(env={f"FAKE_{step}_ERROR": "image_busy:transient"})
        await world.until(lambda: "retrying" in world.task(id_).message)
        assert world.task(id_).state in (S.PREPARING, S.STARTING)
        assert world.task(id_).reason == "image_busy"
        task = await world.until_state(id_, S.REJECTED)
        assert VirtualClock().monotonic_ms() >= 1000 + 2000 + 4000
        assert task.attempt == 1
        await world.until(lambda: world.task(id_).released, 5000)

    in_world(scenario)


@pytest.mark.parametrize("step", ["PREPARE", "START"])
def test_permanent_start_failure_counts_as_a_failed_attempt(step: str) -> None:
    async def scenario(world: World) -> None:
        [id_] = world.run(
            restart=RestartPolicy(attempts=1), env={f"FAKE_{step}_ERROR": "image_missing"}
        )
        task = await world.until_state(id_, S.FAILED)
        assert (task.attempt, task.reason) == (2, "image_missing")

    in_world(scenario)


@pytest.mark.parametrize("code", ["not_allowed", "registry_off", "image_absent"])
def test_task_is_rejected_when_the_node_forbids_or_cannot_run_it(code: str) -> None:
    async def scenario(world: World) -> None:
        [id_] = world.run(env={"FAKE_START_ERROR": code})
        await world.until_state(id_, S.REJECTED)

    in_world(scenario)


@pytest.mark.parametrize(
    ("error", "state"),
    [
        ("device_missing", S.FAILED),
        ("supervisor_failed:transient", S.FAILED),
        ("engine_down:transient", S.REJECTED),
        ("port_taken", S.REJECTED),
    ],
)
def test_replacement_task_that_cannot_start_is_marked_failed_unless_the_error_is_temporary(
    error: str, state: S
) -> None:
    """If the task were not marked failed, a task that no node can start would be retried forever."""

    async def scenario(world: World) -> None:
        never = RestartPolicy(attempts=0)
        env = {"FAKE_START_ERROR": error}
        [id_] = world.run(placed_reason="failed", restart=never, env=env)
        assert (await world.until_state(id_, state)).reason == error.partition(":")[0]

    in_world(scenario)


@pytest.mark.parametrize("placed_reason", ["lost", "rejected"])
def test_replacement_of_a_lost_task_is_rejected_at_once_if_no_registry_has_its_image(
    placed_reason: str,
) -> None:
    async def scenario(world: World) -> None:
        [id_] = world.run(placed_reason=placed_reason, env={"FAKE_PREPARE_ERROR": "image_missing"})
        assert (await world.until_state(id_, S.REJECTED)).attempt == 1

    in_world(scenario)


def test_task_is_rejected_when_the_node_lacks_its_driver() -> None:
    async def scenario(world: World) -> None:
        [id_] = world.run(driver="docker")
        task = await world.until_state(id_, S.REJECTED)
        assert (task.reason, task.released) == ("no_driver", True)

    in_world(scenario)


def test_stopping_a_task_whose_driver_was_removed_marks_it_completed() -> None:
    """The slot must not wait for an exit that no driver can report."""

    async def scenario(world: World) -> None:
        host = FakeHost()
        world.beside = {"docker": FakeDriver(CLUSTER, NODE, host, VirtualClock())}
        await world.restart_agent()
        [id_] = world.run(driver="docker")
        await world.until_state(id_, S.RUNNING)
        world.beside = {}
        await world.restart_agent()
        await world.until(lambda: world.task(id_).reason == "no_driver")
        assert world.task(id_).state is S.RUNNING
        world.stop(id_, "not_eligible")
        task = await world.until_state(id_, S.COMPLETED)
        await world.until(lambda: world.task(id_).released)
        assert "stop it manually" in task.message
        world.beside = {"docker": FakeDriver(CLUSTER, NODE, host, VirtualClock())}
        await world.restart_agent()
        [id_] = world.run("b", driver="docker")
        await world.until_state(id_, S.RUNNING)
        await world.kill_agent()
        world.states.do(c.SetNodeStatus(1, NODE, NodeStatus.DOWN))
        world.beside = {}
        world.start_agent()
        world.stop(id_, "replaced")
        await world.until(lambda: world.task(id_).released)
        host.halt()

    in_world(scenario)


def test_stopping_a_preparing_task_cancels_the_preparation() -> None:
    async def scenario(world: World) -> None:
        [id_] = world.run(env={"FAKE_PREPARE_BLOCK_MS": "600000"})
        await world.until_state(id_, S.PREPARING)
        world.stop(id_)
        task = await world.until_state(id_, S.COMPLETED)
        assert task.released
        assert VirtualClock().monotonic_ms() < 1000
        assert world.starts(id_) == 0

    in_world(scenario)


def test_task_stopped_while_starting_finishes_starting_before_it_is_stopped() -> None:
    async def scenario(world: World) -> None:
        [id_] = world.run(env={"FAKE_START_BLOCK_MS": "5000"})
        await world.until_state(id_, S.STARTING)
        world.stop(id_)
        task = await world.until_state(id_, S.COMPLETED)
        assert task.released
        assert world.starts(id_) == 1
        assert not world.host.attempts
        assert S.RUNNING not in {entry.state for entry in task.history}

    in_world(scenario)


# Stopping tasks


@pytest.mark.parametrize(
    ("reason", "waits"),
    [
        ("scale_down", True),
        ("drain", True),
        ("update", True),
        ("rebalance", True),
        ("job_stopped", False),
        ("group_removed", True),
        ("not_eligible", True),
        ("task_stopped", False),
        ("drain_deadline", False),
    ],
)
def test_shutdown_delay_applies_only_when_traffic_may_still_arrive(
    reason: str, waits: bool
) -> None:
    async def scenario(world: World) -> None:
        [id_] = world.run(shutdown_delay_ms=2000)
        await world.until_state(id_, S.RUNNING)
        at_ms = VirtualClock().monotonic_ms()
        world.stop(id_, reason)
        if waits:
            task = await world.until_state(id_, S.STOPPING)
            assert world.host.attempts[NODE, id_].seen.state is RunState.RUNNING
        task = await world.until_state(id_, S.COMPLETED)
        passed_ms = VirtualClock().monotonic_ms() - at_ms
        assert (passed_ms >= 2000) == waits
        assert passed_ms < 2200
        assert task.released
        assert task.exit_code == 143

    in_world(scenario)


def test_deleting_the_job_cuts_the_shutdown_delay_short() -> None:
    async def scenario(world: World) -> None:
        [id_] = world.run(shutdown_delay_ms=60_000)
        await world.until_state(id_, S.RUNNING)
        world.stop(id_, "scale_down")
        await world.until_state(id_, S.STOPPING)
        world.states.do(c.DeleteJob("web"))
        await world.until(lambda: id_ not in world.states.state.tasks, 1000)
        assert not world.host.attempts

    in_world(scenario)


def test_stopping_the_job_ends_the_wait_of_a_task_that_is_being_replaced() -> None:
    async def scenario(world: World) -> None:
        [id_] = world.run(shutdown_delay_ms=60_000)
        await world.until_state(id_, S.RUNNING)
        world.stop(id_, "update")
        await world.until_state(id_, S.STOPPING)
        world.states.do(c.StopJob("web"))
        await world.until(lambda: world.task(id_).ended, 1000)

    in_world(scenario)


def test_task_ignoring_sigterm_is_killed_after_the_stop_timeout() -> None:
    async def scenario(world: World) -> None:
        [id_] = world.run(stop_timeout_ms=3000, env={"FAKE_IGNORE_SIGTERM": "1"})
        await world.until_state(id_, S.RUNNING)
        world.stop(id_)
        task = await world.until_state(id_, S.COMPLETED)
        assert task.exit_code == 137
        assert 3000 <= VirtualClock().monotonic_ms() < 3500

    in_world(scenario)


def test_task_output_is_kept_until_the_task_is_reaped() -> None:
    async def scenario(world: World) -> None:
        [id_] = world.run(env={"FAKE_STDOUT": "hello\n"})
        await world.until_state(id_, S.RUNNING)
        world.stop(id_)
        await world.until_state(id_, S.COMPLETED)
        assert world.host.output[NODE, id_]
        await world.restart_agent()
        await world.pass_ms(1000)
        assert world.host.output[NODE, id_]
        world.reap(id_)
        await world.until(lambda: (NODE, id_) not in world.host.output, 1000)
        assert not world.worker.tasks

    in_world(scenario)


def test_stop_is_retried_until_the_engine_responds() -> None:
    async def scenario(world: World) -> None:
        [id_] = world.run()
        await world.until_state(id_, S.RUNNING)
        world.host.engine_down = True
        world.stop(id_)
        await world.pass_ms(20_000)
        assert world.task(id_).state is S.STOPPING
        assert "the fake engine is down" in world.task(id_).message
        await world.pass_ms(80_000)
        assert not world.task(id_).released
        world.host.engine_down = False
        await world.until_state(id_, S.COMPLETED)

    in_world(scenario)


# Nodes with many tasks


def test_reports_with_long_messages_are_split_to_fit_in_log_entries(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    async def fail(*_: object) -> None:
        raise DriverFailed("bad_option", "\N{COLLISION SYMBOL}" * 500, transient=False)

    monkeypatch.setattr(FakeDriver, "prepare", fail)

    async def scenario(world: World) -> None:
        ids = world.run(count=1000, resources=Resources(1, 1, 0))
        await world.until(lambda: all(world.task(id_).ended for id_ in ids))
        assert max(world.batch_bytes) < ENTRY_BYTES_MAX < sum(world.batch_bytes)

    in_world(scenario)


def test_reports_of_a_thousand_tasks_are_batched_into_few_log_entries() -> None:
    async def scenario(world: World) -> None:
        ids = world.run(count=1000, resources=Resources(1, 1, 0))
        await world.until(lambda: all(world.task(id_).state is S.RUNNING for id_ in ids))
        assert len(world.commits_ms) <= 4
        commits = len(world.commits_ms)
        world.states.do(c.DeleteJob("web"))
        await world.until(lambda: not world.states.state.tasks)
        assert len(world.commits_ms) - commits <= 4

    in_world(scenario)


# Differences between the expected and actual state of tasks


def test_missed_exit_event_is_detected_by_the_next_resync() -> None:
    async def scenario(world: World) -> None:
        [id_] = world.run()
        await world.until_state(id_, S.RUNNING)
        world.host.listeners.clear()
        world.host.end(NODE, id_, 1, 0)
        await world.until_state(id_, S.RUNNING, attempt=2)
        assert VirtualClock().monotonic_ms() < 65_000

    in_world(scenario)


def test_externally_removed_container_is_replaced() -> None:
    async def scenario(world: World) -> None:
        [id_] = world.run()
        await world.until_state(id_, S.RUNNING)
        del world.host.attempts[NODE, id_]
        task = await world.until_state(id_, S.PENDING)
        assert task.reason == "vanished"

    in_world(scenario)


def test_in_place_update_changes_checks_without_restarting_the_task() -> None:
    async def scenario(world: World) -> None:
        [id_] = world.run(host_ports=(20_001,), ports=PORTS)
        await world.until_state(id_, S.RUNNING)
        job = world.states.state.job_named("web")
        assert job is not None
        group = msgspec.structs.replace(job.spec.groups["g"], checks=(tcp_check(interval_ms=1000),))
        world.states.submit(msgspec.structs.replace(job.spec, groups={"g": group}))
        world.states.do(c.ApplyPlan(1, "", updates=((id_, 2),)))
        await world.until(lambda: world.task(id_).health is Health.HEALTHY, 2000)
        assert world.starts(id_) == 1
        assert world.worker.tasks[id_].phase is Phase.RUNNING

    in_world(scenario)


def test_restart_reason_is_reported_even_when_reports_are_merged() -> None:
    """The next attempt is already running before the node reports the restart."""

    async def scenario(world: World) -> None:
        policy = RestartPolicy(attempts=1, delay_ms=100)
        [id_] = world.run(restart=policy, env={"FAKE_RUN_FOR_MS": "4000", "FAKE_EXIT_CODE": "3"})
        task = await world.until_state(id_, S.RUNNING, attempt=2)
        assert [entry.state for entry in task.history if entry.attempt == 2] == [S.RUNNING]
        assert (task.reason, task.message) == ("exited", "restarted: exited with code 3")
        assert [failure.message for failure in failures_of(task)] == ["exited with code 3"]

    in_world(scenario, WorkerSettings(report_delay_ms=2_000))
