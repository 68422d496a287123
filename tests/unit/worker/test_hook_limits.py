"""Tests that pre_stop hooks can neither starve other jobs nor delay a stop."""

import asyncio

import pytest

from cube.model.job import DockerOptions, Hook
from cube.model.lifecycle import TaskState
from cube.model.resources import Resources
from cube.model.security.apps import AppAction, ChangeApp
from tests.fakes.driver import FakeDriver
from tests.fakes.worker_world import World
from tests.support.worker.loop import in_world

HOOKS = DockerOptions(pre_stop=(Hook(("hang",)),))


@pytest.fixture
def hanging(monkeypatch: pytest.MonkeyPatch) -> list[str]:
    """Make every hook hang, as on an overloaded engine, and list the tasks that began one."""
    started: list[str] = []

    async def run_hook(_driver: FakeDriver, task_id: str, *_: object) -> None:
        started.append(task_id)
        await asyncio.Event().wait()

    monkeypatch.setattr(FakeDriver, "run_hook", run_hook, raising=False)
    return started


def test_hanging_hooks_of_one_application_do_not_use_up_the_exec_capacity(
    hanging: list[str],
) -> None:
    async def scenario(world: World) -> None:
        world.states.do(ChangeApp("shop", AppAction.ASSIGN, ("job=shop",)))
        tasks = world.run(
            "shop", count=20, resources=Resources(1, 1, 0), docker=HOOKS, stop_timeout_ms=20_000
        )
        await world.until(lambda: all(world.task(id_).state is TaskState.RUNNING for id_ in tasks))
        for task_id in tasks:
            world.stop(task_id)
        await world.pass_ms(5_000)
        assert len(hanging) == 16
        await world.pass_ms(6_000)
        assert {world.task(id_).state for id_ in tasks} == {TaskState.COMPLETED}

    in_world(scenario)


def test_task_is_stopped_in_time_even_if_the_engine_never_runs_its_hook(hanging: list[str]) -> None:
    async def scenario(world: World) -> None:
        [task_id] = world.run(docker=HOOKS, stop_timeout_ms=10_000)
        await world.until_state(task_id, TaskState.RUNNING)
        world.stop(task_id)
        await world.pass_ms(6_000)
        assert (hanging, world.task(task_id).state) == ([task_id], TaskState.COMPLETED)

    in_world(scenario)
