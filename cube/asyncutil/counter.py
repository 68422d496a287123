"""A counter that can be waited for."""

import asyncio


class WaitableCounter:
    """The number of operations in progress."""

    def __init__(self) -> None:
        self._count = 0
        self._is_positive = asyncio.Event()

    def __bool__(self) -> bool:
        return self._count > 0

    def increment(self) -> None:
        self._count += 1
        self._is_positive.set()

    def decrement(self) -> None:
        self._count -= 1
        if not self._count:
            self._is_positive.clear()

    async def until_positive(self) -> None:
        await self._is_positive.wait()
