"""Tests for reporting OOM kills in running tasks: promptly, in batches and for a limited time."""

import itertools

from cube.model.lifecycle import Health, TaskState
from cube.worker.core.kills import QUIET_PERIOD_MS, REPORT_DELAY_MAX_MS, REPORT_DELAY_MS, OomKills
from cube.worker.core.settings import WorkerSettings
from tests.fakes.worker_world import NODE, PORTS, World, in_world, tcp_check


def test_first_oom_kill_is_reported_immediately_and_later_kills_are_reported_with_backoff() -> None:
    kills, reported, reported_ms = OomKills(), 0, []
    for now_ms in range(0, 3_600_000, 1_000):
        kills.record(now_ms // 1_000 + 1, now_ms)
        count = kills.current(reported, now_ms)
        if count != reported:
            assert count == kills.seen
            reported = count
            reported_ms.append(now_ms)
    gaps = [after - before for before, after in itertools.pairwise(reported_ms)]
    assert reported_ms[0] == 0
    assert gaps[0] == REPORT_DELAY_MS
    assert gaps == sorted(gaps)
    assert gaps[-1] == REPORT_DELAY_MAX_MS
    assert len(reported_ms) < 20, "an hour of a kill each second"


def test_oom_kill_count_resets_after_an_hour_without_kills() -> None:
    kills = OomKills()
    kills.record(33, 1_000)
    assert kills.current(0, 1_000) == 33
    due_ms = kills.due_ms(33)
    assert due_ms == 1_000 + QUIET_PERIOD_MS
    kills.record(33, due_ms - 1)
    assert kills.current(33, due_ms - 1) == 33
    assert kills.current(33, due_ms) == 0
    assert kills.due_ms(0) is None
    kills.record(34, due_ms + 5)
    assert kills.current(0, due_ms + 5) == 1, "the old ones are not told again"


def test_increased_oom_kill_count_is_reported_only_after_the_report_delay() -> None:
    kills = OomKills()
    assert kills.due_ms(0) is None
    kills.record(1, 10)
    assert kills.current(0, 10) == 1
    kills.record(2, 20)
    assert kills.current(1, 20) == 1
    due_ms = kills.due_ms(1)
    assert due_ms == 10 + REPORT_DELAY_MS
    assert kills.current(1, due_ms - 1) == 1
    assert kills.current(1, due_ms) == 2


def test_oom_kill_count_starts_at_zero_despite_an_earlier_report() -> None:
    assert OomKills().current(7, 0) == 0


def test_constant_oom_kills_produce_only_occasional_reports() -> None:
    async def scenario(world: World) -> None:
        [id_] = world.run(host_ports=(20000,), ports=PORTS, checks=(tcp_check(),))
        await world.until(lambda: world.task(id_).health is Health.HEALTHY)
        before = len(world.reports)
        for _ in range(600):
            world.host.kill_children(NODE, id_, 2)
            await world.pass_ms(1_000)
        assert len(world.reports) - before < 12, "ten minutes of two kills a second"
        assert world.task(id_).oom_kills > 600
        await world.until(lambda: world.task(id_).oom_kills == 1_200)
        assert (world.task(id_).state, world.task(id_).restarts) == (TaskState.RUNNING, 0)

        before = len(world.reports)
        await world.restart_agent()
        await world.pass_ms(120_000)
        assert world.task(id_).oom_kills == 1_200
        assert len(world.reports) == before, "the next agent has nothing new to say"
        await world.pass_ms(QUIET_PERIOD_MS)
        await world.until(lambda: world.task(id_).oom_kills == 0, 60_000)

    in_world(scenario)


def test_restarted_agent_does_not_report_old_oom_kills_again_after_the_count_was_reset() -> None:
    async def scenario(world: World) -> None:
        [id_] = world.run()
        await world.until_state(id_, TaskState.RUNNING)
        world.host.kill_children(NODE, id_, 3)
        await world.until(lambda: world.task(id_).oom_kills == 3)
        await world.pass_ms(QUIET_PERIOD_MS)
        await world.until(lambda: world.task(id_).oom_kills == 0, 60_000)
        await world.restart_agent()
        await world.pass_ms(120_000)
        assert world.task(id_).oom_kills == 0
        world.host.kill_children(NODE, id_, 1)
        await world.until(lambda: world.task(id_).oom_kills == 1)

    in_world(scenario)


def test_oom_kill_count_is_reset_when_the_task_restarts() -> None:
    async def scenario(world: World) -> None:
        [id_] = world.run()
        await world.until_state(id_, TaskState.RUNNING)
        world.host.kill_children(NODE, id_, 1)
        await world.until(lambda: world.task(id_).oom_kills == 1)
        world.host.end(NODE, id_, 1, 0)
        task = await world.until_state(id_, TaskState.RUNNING, attempt=2)
        assert task.oom_kills == 0

    in_world(scenario)


def test_missed_oom_kills_are_found_at_the_next_resync() -> None:
    async def scenario(world: World) -> None:
        [id_] = world.run()
        await world.until_state(id_, TaskState.RUNNING)
        listener = world.host.listeners.pop(NODE)
        world.host.kill_children(NODE, id_, 3)
        world.host.listeners[NODE] = listener
        await world.until(lambda: world.task(id_).oom_kills == 3, 2 * WorkerSettings().resync_ms)

    in_world(scenario)
