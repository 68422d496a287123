"""Full collections stay short, whatever the size of the state.

CPython's collector looks at every container that is old each time it collects its oldest generation,
and holds up every thread meanwhile: a quarter of a second with 100,000 tasks. Reference counts free
nearly everything here; the collector is for cycles, which are made and lost young. So what has
survived a full collection that took long is not looked at again.

What is frozen, and only later becomes garbage in a cycle (connections that were open at that moment), is
found a few times a day, when the agent has little to do.
"""

from __future__ import annotations

import asyncio
import ctypes
import gc
import time
from collections.abc import Callable

LONG_S = 0.01  # of the thread's own time: on a busy host every collection takes long by the clock
# CPython's own are 700, 10, 10: the second generation would look at 7,000 objects in one go, and a
# full collection at 70,000. With these it is 3,000 and 11,000.
_THRESHOLDS = (700, 4, 4)
_OLDEST = 2

THAW_EVERY_S = 6 * 3600.0
# 0.12 s of processor time with 100,000 tasks. Where more is frozen, voters might miss their leader.
FROZEN_MAX = 250_000
QUIET_S = 10.0
QUIET_SHARE = 0.1  # of a processor, for the whole agent


def keep_collections_short(now: Callable[[], float] = time.thread_time) -> Callable[[], None]:
    """What is there is frozen, and so is what survives a long full collection from now on, until
    the returned function is called."""
    began = 0.0

    def watch(phase: str, info: dict[str, int]) -> None:
        nonlocal began
        if info["generation"] != _OLDEST:
            return
        if phase == "start":
            began = now()
        elif now() - began >= LONG_S:
            gc.freeze()  # no garbage is among it: it has just been collected

    def undo() -> None:
        gc.callbacks.remove(watch)
        gc.set_threshold(*before)

    before = gc.get_threshold()
    gc.set_threshold(*_THRESHOLDS)
    gc.collect()
    gc.freeze()
    gc.callbacks.append(watch)
    return undo


async def collect_frozen() -> None:
    """For ever: garbage among what is frozen is given back at quiet times."""
    while True:
        await asyncio.sleep(THAW_EVERY_S)
        while not await _is_quiet():
            pass
        if gc.get_freeze_count() <= FROZEN_MAX:
            gc.unfreeze()
            gc.collect()
            gc.freeze()
            await asyncio.to_thread(give_back_memory)


async def _is_quiet() -> bool:
    began_s = time.process_time()
    await asyncio.sleep(QUIET_S)
    return time.process_time() - began_s <= QUIET_S * QUIET_SHARE


def give_back_memory() -> None:
    """What was freed in the C library's heap is the system's again. Buffers of connections lie between
    other things there, and would stay for as long as those. Takes some ms, without the interpreter."""
    trim = getattr(ctypes.CDLL(None), "malloc_trim", None)  # musl has none, and keeps little
    if trim is not None:
        trim(0)
