"""Tests for tasks that outlive their callers."""

import asyncio
import gc

import pytest

from cube.asyncutil.background_tasks import BackgroundTasks


async def test_abandoned_task_stays_alive_until_close_has_cancelled_it() -> None:
    tasks, events = BackgroundTasks(), []

    async def wait_forever() -> None:
        try:
            await asyncio.Future()
        except asyncio.CancelledError:
            await asyncio.sleep(0)
            events.append("cleaned up")
            raise

    tasks.start(wait_forever()).add_done_callback(lambda _: events.append("ended"))
    await asyncio.sleep(0)
    gc.collect()
    await tasks.close()
    assert (events, list(tasks)) == (["cleaned up", "ended"], [])


async def test_failure_of_abandoned_task_is_not_logged(caplog: pytest.LogCaptureFixture) -> None:
    async def fail() -> None:
        raise OSError("too late")

    tasks = BackgroundTasks()
    await asyncio.wait({tasks.start(fail())})
    gc.collect()
    assert "too late" not in caplog.text
