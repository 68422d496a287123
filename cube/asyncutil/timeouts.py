"""A helper for waiting with a timeout."""

import asyncio
from collections.abc import Awaitable


async def within(seconds: float, awaited: Awaitable[object]) -> bool:
    """Return True if `awaited` finishes within `seconds`. Otherwise cancel it and return False."""
    try:
        async with asyncio.timeout(seconds):
            await awaited
    except TimeoutError:
        return False
    return True
