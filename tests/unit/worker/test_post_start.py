"""Tests that the cluster state shows whether a task's post_start hooks have finished."""

import asyncio

import pytest

from cube.model.job import DockerOptions, Hook
from cube.model.launch import ExecResult
from cube.model.lifecycle import TaskState
from tests.fakes.driver import FakeDriver
from tests.fakes.worker_world import World
from tests.support.worker.loop import in_world

HOOKS = DockerOptions(post_start=(Hook(("prepare",)),))


@pytest.fixture
def finish(monkeypatch: pytest.MonkeyPatch) -> asyncio.Event:
    """Make every hook wait for the returned event, and then succeed."""
    event = asyncio.Event()

    async def run_hook(*_: object) -> ExecResult:
        await event.wait()
        return ExecResult(0, b"")

    monkeypatch.setattr(FakeDriver, "run_hook", run_hook, raising=False)
    return event


def test_task_without_checks_serves_only_after_its_hooks(finish: asyncio.Event) -> None:
    async def scenario(world: World) -> None:
        [task_id] = world.run(docker=HOOKS)
        assert not (await world.until_state(task_id, TaskState.RUNNING)).serving
        finish.set()
        await world.until(lambda: world.task(task_id).serving)
        await world.restart_agent()
        await world.pass_ms(5_000)
        assert (world.task(task_id).serving, world.starts(task_id)) == (True, 1)

    in_world(scenario)


def test_task_without_checks_restarts_if_the_agent_dies_during_its_hooks(
    finish: asyncio.Event,
) -> None:
    async def scenario(world: World) -> None:
        [task_id] = world.run(docker=HOOKS)
        await world.until_state(task_id, TaskState.RUNNING)
        await world.restart_agent()
        finish.set()
        await world.until(lambda: world.task(task_id).serving)
        assert world.starts(task_id) == 2

    in_world(scenario)
