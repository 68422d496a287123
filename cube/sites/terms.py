"""Run a coroutine for as long as this node is the leader."""

import asyncio
from collections.abc import Callable, Coroutine

TICK_S = 0.5  # interval for checking that this node is still the leader

# Return the current term if this node is the leader and has applied all earlier commits.
Term = Callable[[], int | None]


async def lead(term: Term, work: Callable[[int], Coroutine[None, None, None]], name: str) -> None:
    """Run `work` until it returns or this node loses the leadership, which cancels it.

    If this node is not the leader, sleep for TICK_S and return, so that callers can loop.
    """
    current_term = term()
    if current_term is None:
        await asyncio.sleep(TICK_S)
        return
    working = asyncio.create_task(work(current_term), name=f"{name} of a term")
    try:
        while term() == current_term and not working.done():
            await asyncio.wait({working}, timeout=TICK_S)
    finally:
        working.cancel()
        await asyncio.wait({working})
    if not working.cancelled():
        working.result()  # re-raise unexpected errors to the caller that supervises this loop
