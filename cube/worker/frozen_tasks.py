"""Wait for a task that a backup or a standby's round has frozen."""

import asyncio
from collections.abc import Awaitable, Callable

from cube.model.errors import DriverFailed
from cube.model.launch import PAUSED

THAW_POLL_S = 0.2
THAW_TRIES_MAX = 150  # together as long as the default pause_max


async def when_thawed[T](start: Callable[[], Awaitable[T]]) -> T:
    """Start a command in a task, and try again while the driver refuses because it is frozen."""
    for _ in range(THAW_TRIES_MAX):
        try:
            return await start()
        except DriverFailed as failure:
            if failure.code != PAUSED:
                raise
        await asyncio.sleep(THAW_POLL_S)
    return await start()
