"""Tests for the bounded history of each task's recent resource usage."""

import asyncio

import msgspec
import pytest

from cube.model.errors import DriverFailed
from cube.model.launch import TaskStats
from cube.model.lifecycle import TaskState
from cube.model.task import Task
from cube.worker import usage_history
from cube.worker.usage_history import SAMPLE_INTERVAL_MS, SAMPLES_PER_TASK, UsageHistory
from tests.support.builders import World, job_spec
from tests.support.virtual_time import VirtualClock, run_virtual


async def never_called(_task: Task) -> TaskStats:
    raise AssertionError


def at(seconds: int) -> TaskStats:
    return TaskStats(at_ms=1_000_000 + seconds * 1_000, cpu_ms=seconds)


def ages(history: UsageHistory, task: Task) -> list[int | None]:
    return [past.stats.cpu_ms for past in history.of(task)]


def test_usage_samples_are_recorded_only_once_the_interval_has_passed() -> None:
    [task] = World().running(job_spec())
    history = UsageHistory(never_called)
    for seconds in (0, 5, 10, 15, 20, 29, 40):
        history.note(task, at(seconds))
    assert ages(history, task) == [0, 15, 29]
    history.note(msgspec.structs.replace(task, attempt=2), at(45))
    assert [past.attempt for past in history.of(task)] == [1, 1, 1, 2]
    history.note(task, at(-3600))  # the clock is set back
    assert ages(history, task)[-1] == -3600


def test_usage_history_limits_the_number_of_samples_and_tasks(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(usage_history, "TASKS_MAX", 1)
    [one, two] = World().running(job_spec(web={"count": 2}))
    history = UsageHistory(never_called)
    for number in range(SAMPLES_PER_TASK + 5):
        history.note(one, at(number * 15))
        history.note(two, at(number * 15))
    assert len(history.of(one)) == SAMPLES_PER_TASK and history.of(one)[0].stats == at(75)
    assert history.of(two) == ()


def test_running_tasks_are_sampled_and_finished_tasks_are_forgotten() -> None:
    async def scenario() -> None:
        world = World()
        good, bad, old = world.running(job_spec(web={"count": 3}))
        sampled: list[str] = []

        async def sample(task: Task) -> TaskStats:
            sampled.append(task.name)
            if task is bad:
                raise DriverFailed("engine_down", "away", transient=True)
            stats = TaskStats(at_ms=VirtualClock().now_ms())
            history.note(task, stats)
            return stats

        history = UsageHistory(sample)

        # The order matters, because the last task gets one sample fewer.
        def tasks() -> list[Task]:
            return [world.state.tasks[task.id] for task in (good, old, bad)]

        loop = asyncio.create_task(history.run(tasks))
        await asyncio.sleep(3.5 * SAMPLE_INTERVAL_MS / 1000)
        assert len(history.of(good)) == 4 and history.of(old) and not history.of(bad)
        assert len(sampled) <= 12  # failures do not speed up sampling
        world.report(old, TaskState.FAILED, released=True)
        await asyncio.sleep(2 * SAMPLE_INTERVAL_MS / 1000)
        assert history.of(good) and not history.of(old)
        loop.cancel()

    run_virtual(scenario())
