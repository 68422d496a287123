"""Tests for tasks that need a lease.

Such a task stops when no leader has acknowledged its node for the `lost_after` period.
"""

import pytest

from cube.model import commands as c
from cube.model.ids import TaskId
from cube.model.job import OnPartition, RestartPolicy
from cube.model.launch import LaunchLease, RunState
from cube.model.lifecycle import NodeStatus, TaskState
from cube.model.resources import Resources
from tests.fakes.worker_world import NODE, World, history, in_world
from tests.support.virtual_time import VirtualClock

LOST_AFTER_MS = 5_000
STOP_TIMEOUT_MS = 3_000


def leased(world: World, **group: object) -> TaskId:
    """Create a task that needs a lease but has none yet, and return its id."""
    settings = {
        "on_partition": OnPartition.STOP,
        "lost_after_ms": LOST_AFTER_MS,
        "stop_timeout_ms": STOP_TIMEOUT_MS,
    }
    [task] = world.run(**(settings | group))  # type: ignore[arg-type]
    return task


def attempt_of(world: World, task: TaskId):  # type: ignore[no-untyped-def]
    return world.host.attempts.get((NODE, task))


def is_running(world: World, task: TaskId) -> bool:
    attempt = attempt_of(world, task)
    return attempt is not None and attempt.seen.state is RunState.RUNNING


def now_ms() -> int:
    return VirtualClock().monotonic_ms()


def test_task_that_needs_a_lease_starts_only_after_a_leader_acknowledges_the_node() -> None:
    async def scenario(world: World) -> None:
        lease_requests: list[int] = []
        assert world.loop is not None
        world.loop.on_lease_wanted = lambda: lease_requests.append(now_ms())
        task = leased(world)
        await world.until_state(task, TaskState.STARTING)
        assert lease_requests, "nobody is told that a lease is wanted"
        await world.pass_ms(60_000)
        assert world.starts(task) == 0
        world.lease()
        await world.until_state(task, TaskState.RUNNING)
        assert world.loop.wants_lease
        lease = attempt_of(world, task).launch.lease
        assert lease == LaunchLease(world.leased_from_ms or 0, LOST_AFTER_MS, STOP_TIMEOUT_MS)

    in_world(scenario)


def test_task_does_not_start_until_its_node_has_applied_the_log_up_to_the_lease_index() -> None:
    """If the leader has already replaced the task, the node sees the replacement once it has
    applied the log up to the index recorded in the lease.
    """

    async def scenario(world: World) -> None:
        task = leased(world)
        await world.until_state(task, TaskState.STARTING)
        world.lease(index=world.states.state.index + 1)
        await world.pass_ms(1_000)
        assert world.starts(task) == 0
        world.stop(task)  # The leader committed this stop request before it granted the lease.
        await world.pass_ms(1_000)
        assert world.starts(task) == 0
        assert world.task(task).released

    in_world(scenario)


def test_task_keeps_running_while_its_lease_is_renewed() -> None:
    async def scenario(world: World) -> None:
        task = leased(world)
        for _ in range(100):
            world.lease()
            await world.pass_ms(1_000)
        assert history(world, task)[-1] == "running/1"
        assert world.starts(task) == 1
        assert world.skipped == []

    in_world(scenario)


def test_task_is_stopped_on_time_and_marked_failed_when_its_lease_expires() -> None:
    async def scenario(world: World) -> None:
        task = leased(world)
        world.lease()
        sent_ms = world.leased_from_ms or 0
        await world.until_state(task, TaskState.RUNNING)
        world.leader = False
        await world.until(lambda: not is_running(world, task))
        assert sent_ms + LOST_AFTER_MS <= now_ms() < sent_ms + LOST_AFTER_MS + 20
        await world.pass_ms(3_600_000)
        assert attempt_of(world, task) is not None, "its end is not known yet: that is evidence"
        world.leader = True
        world.lease()
        ended = await world.until_state(task, TaskState.FAILED)
        assert (ended.reason, ended.exit_code) == ("partitioned", 143)
        assert "its node had no contact with a leader for 5s" in ended.message
        await world.until(lambda: world.task(task).released)
        assert world.starts(task) == 1
        assert attempt_of(world, task) is None

    in_world(scenario)


def test_task_that_ignores_sigterm_is_killed_before_its_lease_deadline() -> None:
    async def scenario(world: World) -> None:
        task = leased(world, env={"FAKE_IGNORE_SIGTERM": "1"})
        world.lease()
        sent_ms = world.leased_from_ms or 0
        await world.until_state(task, TaskState.RUNNING)
        await world.until(lambda: not is_running(world, task))
        assert now_ms() <= sent_ms + LOST_AFTER_MS + STOP_TIMEOUT_MS + 20

    in_world(scenario)


@pytest.mark.parametrize("late_ms", [0, 1_000, STOP_TIMEOUT_MS, 60_000])
def test_stop_timeout_is_shortened_when_agent_restarts_after_the_lease_has_expired(
    late_ms: int,
) -> None:
    """The lease expires while the agent is down. The lease file records the start time of the lease."""

    async def scenario(world: World) -> None:
        task = leased(world, env={"FAKE_IGNORE_SIGTERM": "1"})
        world.lease()
        sent_ms = world.leased_from_ms or 0
        await world.until_state(task, TaskState.RUNNING)
        await world.kill_agent()
        await world.pass_ms(LOST_AFTER_MS + late_ms)
        assert is_running(world, task)
        world.start_agent()
        await world.until(lambda: not is_running(world, task))
        limit_ms = max(sent_ms + LOST_AFTER_MS + STOP_TIMEOUT_MS, sent_ms + LOST_AFTER_MS + late_ms)
        assert now_ms() <= limit_ms + 200

    in_world(scenario)


def test_task_survives_an_agent_restart_if_its_lease_has_not_expired() -> None:
    async def scenario(world: World) -> None:
        task = leased(world)
        world.lease()
        await world.until_state(task, TaskState.RUNNING)
        await world.pass_ms(LOST_AFTER_MS // 2)
        await world.restart_agent()
        for _ in range(20):
            world.lease()
            await world.pass_ms(1_000)
        assert world.starts(task) == 1
        assert history(world, task)[-1] == "running/1"

    in_world(scenario)


def test_task_that_needs_a_lease_is_not_restarted_in_place_without_a_valid_lease() -> None:
    async def scenario(world: World) -> None:
        task = leased(world, restart=RestartPolicy(delay_ms=2 * LOST_AFTER_MS))
        world.lease()
        await world.until_state(task, TaskState.RUNNING)
        world.host.end(NODE, task, 1, 0)
        await world.until_state(task, TaskState.PENDING, 2)
        await world.pass_ms(60_000)  # Wait until both the restart delay and the lease have expired.
        assert world.starts(task) == 1
        world.lease()
        await world.until_state(task, TaskState.RUNNING, 2)

    in_world(scenario)


def test_lost_task_that_needs_a_lease_is_reported_as_failed_when_its_node_reconnects() -> None:
    async def scenario(world: World) -> None:
        task = leased(world)
        world.lease()
        await world.until_state(task, TaskState.RUNNING)
        world.leader = False
        world.states.do(c.SetNodeStatus(1, NODE, NodeStatus.DOWN))
        await world.pass_ms(LOST_AFTER_MS + STOP_TIMEOUT_MS)
        assert not is_running(world, task)
        world.leader = True
        await world.until_state(task, TaskState.FAILED)
        assert world.task(task).reason == "partitioned"
        assert world.states.state.nodes[NODE].status is NodeStatus.DOWN, "nothing runs on it"

    in_world(scenario)


def test_lease_expiry_cuts_the_shutdown_delay_short() -> None:
    async def scenario(world: World) -> None:
        task = leased(world, shutdown_delay_ms=60_000)
        world.lease()
        sent_ms = world.leased_from_ms or 0
        await world.until_state(task, TaskState.RUNNING)
        world.stop(task, "scale_down")
        await world.until_state(task, TaskState.STOPPING)
        await world.until(lambda: not is_running(world, task))
        assert now_ms() <= sent_ms + LOST_AFTER_MS + 20

    in_world(scenario)


def test_task_that_needs_no_lease_keeps_running_without_a_leader() -> None:
    async def scenario(world: World) -> None:
        [task] = world.run()
        await world.until_state(task, TaskState.RUNNING)
        assert world.loop is not None
        assert not world.loop.wants_lease
        world.leader = False
        await world.pass_ms(3_600_000)
        assert is_running(world, task)

    in_world(scenario)


def test_start_that_was_queued_beyond_its_lease_is_dropped_even_after_a_renewal() -> None:
    async def scenario(world: World) -> None:
        slow = {"FAKE_START_BLOCK_MS": "20000"}
        world.run("slow", count=8, resources=Resources(1, 1, 0), env=slow)  # takes all slots
        await world.pass_ms(1_000)
        world.lease()
        task = leased(world)
        await world.until_state(task, TaskState.STARTING)
        await world.pass_ms(17_000)
        world.stop(task)
        world.lease()
        await world.until(lambda: world.task(task).released)
        assert world.starts(task) == 0

    in_world(scenario)
