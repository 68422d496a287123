"""Waiting for what nobody tells of."""

from __future__ import annotations

import asyncio
from collections.abc import Callable


async def until(condition: Callable[[], object], seconds: float = 60) -> None:
    """It holds within that time, which is virtual where the loop's is."""
    async with asyncio.timeout(seconds):
        while not condition():  # noqa: ASYNC110 - it may come from other threads, too
            await asyncio.sleep(0.005)
