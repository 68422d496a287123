"""Tests for removing the output of tasks that were deleted while the agent was down."""

import asyncio
from typing import Any, cast

from cube.model.errors import DriverFailed
from cube.model.ids import TaskId
from cube.ports.driver import Driver
from cube.worker.output_gc import INITIAL_DELAY_S, REMOVED_AT_ONCE_MAX, SWEEP_INTERVAL_S, OutputGc
from tests.support.builders import World, job_spec
from tests.support.virtual_time import run_virtual


class OutputDriver:
    def __init__(self, *kept: str) -> None:
        self.ids = [TaskId(one) for one in kept]
        self.removed: list[tuple[str, bool]] = []
        self.is_down = False

    async def kept(self) -> list[TaskId]:
        if self.is_down:
            raise DriverFailed("engine_down", "x", transient=True)
        return list(self.ids)

    async def remove(self, task_id: TaskId, *, keep_logs: bool) -> None:
        self.removed.append((task_id, keep_logs))
        self.ids.remove(task_id)


class Silent:
    """A driver that cannot list its stored task output."""


def output_gc(world: World, *, caught_up: bool = True, **drivers: Any) -> OutputGc:
    known = {name: cast("Driver", driver) for name, driver in drivers.items()}
    return OutputGc(lambda: world.state, lambda: caught_up, known)


async def test_output_gc_removes_only_output_of_unknown_tasks() -> None:
    world = World()
    task, ended = world.running(job_spec("shop", web={"count": 2}))
    driver = OutputDriver(task.id, "gone-1", ended.id, "gone-2")
    assert await output_gc(world, a=driver, b=Silent()).sweep() == 2
    assert driver.removed == [("gone-1", False), ("gone-2", False)]
    assert driver.ids == [task.id, ended.id]


async def test_output_gc_continues_with_other_drivers_when_one_is_down() -> None:
    down, up = OutputDriver("x"), OutputDriver("y")
    down.is_down = True
    assert await output_gc(World(), a=down, b=up).sweep() == 1
    assert (down.removed, up.removed) == ([], [("y", False)])


async def test_output_gc_removes_a_limited_number_of_items_per_sweep() -> None:
    driver = OutputDriver(*(f"t{n:04}" for n in range(REMOVED_AT_ONCE_MAX + 5)))
    assert await output_gc(World(), a=driver).sweep() == REMOVED_AT_ONCE_MAX
    assert len(driver.ids) == 5


def test_output_gc_removes_nothing_until_the_node_has_caught_up() -> None:
    async def main(caught_up: bool) -> OutputDriver:
        driver = OutputDriver("gone")
        loop = output_gc(World(), caught_up=caught_up, a=driver)
        running = asyncio.get_running_loop().create_task(loop.run())
        await asyncio.sleep(INITIAL_DELAY_S - 1)
        assert driver.removed == []
        await asyncio.sleep(2)
        assert bool(driver.removed) is caught_up
        driver.ids = [TaskId("later")]
        await asyncio.sleep(SWEEP_INTERVAL_S)
        running.cancel()
        return driver

    assert [one for one, _ in run_virtual(main(True)).removed] == ["gone", "later"]
    assert run_virtual(main(False)).removed == []
