"""A polling helper for conditions that have no event to wait on."""

import asyncio
from collections.abc import Callable


async def until(condition: Callable[[], object], seconds: float = 60) -> None:
    """Poll until `condition` is true, or raise TimeoutError after `seconds` of event loop time."""
    async with asyncio.timeout(seconds):
        while not condition():  # noqa: ASYNC110 - other threads may change the condition
            await asyncio.sleep(0.005)
