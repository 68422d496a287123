"""Tests that a task in a crash loop does not overload the leader or the log.

The tests run the real scheduler, worker and state machine in virtual time.
"""

import asyncio
from collections.abc import Awaitable, Callable
from typing import Any

import pytest

from cube.api.render_tasks import task_view
from cube.model.cluster import ClusterSettings
from cube.model.job import ReschedulePolicy, RestartPolicy
from cube.model.lifecycle import TaskState
from cube.scheduler.why.explain import explain
from tests.fakes.scheduler_cluster import Cluster, web
from tests.support.scheduler.crash_loops import MINUTE_MS, LedWorld
from tests.support.virtual_time import VirtualClock, run_virtual

# The maximum number of log entries (plans and reports) for one node in the busiest minute. A
# group's tasks share entries, so twenty crashing tasks need no more entries than a single task. We
# measured 25 entries in the first minute (21 if the task exits immediately) and 55 in ten minutes.
ENTRIES_MAX = 30
AGGRESSIVE_ENTRIES_MAX = 50  # We measured 43 log entries with the most aggressive job file.
S = TaskState


def worst_minute(entries_ms: list[int]) -> int:
    """Return the largest number of log entries written in any one-minute window."""
    most = first = 0
    for last, at_ms in enumerate(entries_ms):
        while entries_ms[first] <= at_ms - MINUTE_MS:
            first += 1
        most = max(most, last - first + 1)
    return most


AGGRESSIVE_POLICIES: dict[str, dict[str, Any]] = {
    "given up at once, and no pause": {
        "restart": RestartPolicy(attempts=0),
        "reschedule": ReschedulePolicy(delay_ms=0, max_delay_ms=0),
    },
    "restarts without a pause or an end": {
        "restart": RestartPolicy(attempts=1_000_000, delay_ms=0, max_delay_ms=0)
    },
    "one restart, and no pause": {
        "restart": RestartPolicy(attempts=1, delay_ms=0, max_delay_ms=0),
        "reschedule": ReschedulePolicy(delay_ms=0, max_delay_ms=0),
    },
}


@pytest.mark.parametrize("count", [1, 20])
@pytest.mark.parametrize("run_ms", [0, 300])
def test_crash_loop_writes_a_bounded_number_of_log_entries(run_ms: int, count: int) -> None:
    async def scenario(world: LedWorld) -> None:
        env = {"FAKE_RUN_FOR_MS": str(run_ms), "FAKE_EXIT_CODE": "3"}
        await world.crash(10, count=count, env=env)
        assert len(world.host.starts) >= 20 * count, "it is a loop"
        assert worst_minute(world.entries_ms) <= ENTRIES_MAX
        assert len(world.entries_ms) <= 3 * ENTRIES_MAX, "it calms down"
        assert len(world.states.state.tasks) <= count * (ClusterSettings().finished_per_slot + 2)

    in_led_world(scenario)


@pytest.mark.parametrize(("count", "minutes"), [(1, 3), (10, 1)])
@pytest.mark.parametrize("policy", list(AGGRESSIVE_POLICIES))
def test_aggressive_restart_policy_cannot_exceed_the_log_entry_limit(
    policy: str, count: int, minutes: int
) -> None:
    async def scenario(world: LedWorld) -> None:
        env = {"FAKE_RUN_FOR_MS": "300", "FAKE_EXIT_CODE": "3"}
        await world.crash(minutes, count=count, env=env, **AGGRESSIVE_POLICIES[policy])
        assert worst_minute(world.entries_ms) <= AGGRESSIVE_ENTRIES_MAX

    in_led_world(scenario)


def test_task_rejected_by_every_node_is_rescheduled_at_a_bounded_rate() -> None:
    """Every node rejects the task immediately. This happens, for example, when another program is
    using the task's host port.
    """
    cluster = Cluster(*(f"n{number:02}" for number in range(30)))
    cluster.submit(web(1))
    before, end_ms = cluster.state.index, cluster.now_ms + 10 * MINUTE_MS
    while cluster.now_ms < end_ms:
        wake_ms = cluster.plan().wake_at_ms
        live = cluster.live("web")
        if live:
            cluster.report(live[0].id, "rejected", reason="port_taken", released=True)
            cluster.now_ms += 10
        else:
            assert wake_ms is not None
            cluster.now_ms = max(cluster.now_ms + 1, wake_ms)
        assert cluster.state.index - before <= 10 * AGGRESSIVE_ENTRIES_MAX
    assert cluster.state.index - before > 20


@pytest.mark.parametrize(
    ("env", "exit_code", "oom_killed", "expected"),
    [
        ({"FAKE_EXIT_CODE": "3"}, 3, False, "exited with code 3"),
        ({"FAKE_EXIT_CODE": "139"}, 139, False, "killed by signal 11"),
        ({"FAKE_OOM": "1"}, 137, True, "out of memory"),
    ],
)
def test_crash_cause_appears_in_the_task_status_and_the_task_history_and_the_job_diagnosis(
    env: dict[str, str], exit_code: int, oom_killed: bool, expected: str
) -> None:
    async def scenario(world: LedWorld) -> None:
        await world.crash(1, env=env | {"FAKE_RUN_FOR_MS": "10"})
        state = world.states.state
        newest = max(state.tasks.values(), key=lambda task: task.created_at_ms)
        for task in state.tasks.values():
            assert (task.exit_code, task.oom_killed) == (exit_code, oom_killed)
            assert expected in task.message
            ended = [entry for entry in task.history if entry.state in (S.PENDING, S.FAILED)]
            assert ended
            assert all(expected in entry.message for entry in ended)
        shown = task_view(newest, None, None)
        assert (shown.exit_code, shown.oom_killed, expected in shown.message) == (
            exit_code, oom_killed, True
        )  # fmt: skip
        [explanation] = explain(state, VirtualClock().now_ms(), "crash")
        assert expected in explanation.summary
        assert any(reason.have == f"exit code {exit_code}" for reason in explanation.reasons)

    in_led_world(scenario)


def in_led_world(scenario: Callable[[LedWorld], Awaitable[None]]) -> None:
    async def main() -> None:
        world = LedWorld()
        async with world:
            leader = asyncio.get_running_loop().create_task(world.lead())
            await scenario(world)
            leader.cancel()

    run_virtual(main())
