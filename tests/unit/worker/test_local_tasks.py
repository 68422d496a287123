"""Tests for the concurrency limits on exec sessions and on task stats requests."""

import asyncio

import pytest

from cube.model.errors import DriverFailed
from cube.model.ids import TaskId
from cube.model.launch import TaskStats
from cube.model.sessions import ExecCaller, ExecOrder
from cube.worker import local_tasks
from cube.worker.local_tasks import DriverTasks
from tests.fakes.clock import FakeClock
from tests.fakes.driver import FakeDriver
from tests.fakes.sessions import FakeSession
from tests.support.builders import World, job_spec
from tests.support.waiting import until
from tests.support.worker.loop import make_driver

ORDER = ExecOrder(argv=("hang",))
CALLER = ExecCaller("somebody")


@pytest.mark.parametrize("cancels", [0, 1, 3])
async def test_exec_session_counts_against_the_limit_until_it_has_closed(
    cancels: int, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The session counts against the limit even if the caller disconnects or is cancelled while
    waiting for the session to close.
    """
    monkeypatch.setattr(local_tasks, "SESSIONS_MAX", 1)
    may_end, ended = asyncio.Event(), list[FakeSession]()

    class Stubborn(FakeSession):
        async def close(self) -> None:
            await may_end.wait()
            await super().close()
            ended.append(self)

    class Driver(FakeDriver):
        async def open_exec(self, task_id: TaskId, attempt: int, order: ExecOrder) -> FakeSession:
            return Stubborn(order, asyncio.Event(), 0)

    world = World()
    [task] = world.running(job_spec())
    tasks = DriverTasks({task.driver: make_driver(Driver)}, FakeClock())
    inside = asyncio.Event()

    async def caller() -> None:
        async with tasks.exec(task, ORDER, CALLER):
            inside.set()
            if cancels:
                await asyncio.sleep(3600)

    async def is_admitted() -> bool:
        try:
            async with tasks.exec(task, ORDER, CALLER):
                return True
        except DriverFailed:
            return False

    first = asyncio.create_task(caller())
    await inside.wait()
    for _ in range(cancels):
        first.cancel()
        await asyncio.wait({first}, timeout=0)
        for _ in range(3):
            await asyncio.sleep(0)
    async with asyncio.timeout(10):  # If the session were accepted, closing it would block.
        assert not await is_admitted()
    may_end.set()
    await until(lambda: len(ended) == 1)
    await asyncio.wait({first})
    assert await is_admitted()


async def test_concurrent_stats_requests_use_at_most_half_of_the_capacity_of_the_driver() -> None:
    """The requests may come from two Prometheus servers, open web pages or a malicious user with
    the viewer role.
    """
    at_once = highest = 0

    class Driver(FakeDriver):
        async def stats(self, task_id: TaskId, attempt: int) -> TaskStats:
            nonlocal at_once, highest
            at_once += 1
            highest = max(highest, at_once)
            await asyncio.sleep(0)
            at_once -= 1
            return TaskStats(at_ms=0)

    [task] = World().running(job_spec())
    tasks = DriverTasks({task.driver: make_driver(Driver)}, FakeClock())
    await asyncio.gather(*(tasks.stats(task) for _ in range(50)))
    assert highest == local_tasks.STATS_REQUESTS_MAX


async def test_exec_waits_until_a_frozen_task_is_thawed() -> None:
    refusals = [DriverFailed("paused", "the container is paused", transient=True)] * 2

    class Driver(FakeDriver):
        async def open_exec(self, task_id: TaskId, attempt: int, order: ExecOrder) -> FakeSession:
            if refusals:
                raise refusals.pop()
            return FakeSession(order, asyncio.Event(), 0)

    [task] = World().running(job_spec())
    tasks = DriverTasks({task.driver: make_driver(Driver)}, FakeClock())
    async with tasks.exec(task, ORDER, CALLER):
        assert not refusals


async def test_log_of_a_finished_task_says_so_if_its_output_was_pruned() -> None:
    world = World()
    [task] = world.running(job_spec())
    task = world.report(task, "completed", released=True)
    tasks = DriverTasks({task.driver: make_driver(FakeDriver)}, FakeClock())
    chunks = tasks.logs(task, streams=("stdout",), tail=None, since_ms=0, follow=False)
    assert [chunk.deleted_until_ms async for chunk in chunks] == [task.finished_at_ms]
