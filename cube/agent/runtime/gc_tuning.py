"""Keep full garbage collections short, regardless of the size of the state.

A full collection in CPython scans every old container and pauses all threads, for about 0.25 s with
100,000 tasks. Reference counting frees nearly everything in Cube, and the cycles that need the
collector are short-lived. Objects that survive a slow full collection are therefore frozen and not
scanned again.

Frozen objects that later become cyclic garbage, such as connections that were open at the time, are
collected a few times a day while the agent is idle.
"""

import asyncio
import ctypes
import gc
import time
from collections.abc import Callable

# measured in thread CPU time, because on a busy host every collection is slow in wall-clock time
SLOW_COLLECTION_S = 0.01
# With CPython's defaults (700, 10, 10), the second generation would scan 7,000 objects at once and
# a full collection 70,000. These thresholds reduce that to 3,000 and 11,000.
_THRESHOLDS = (700, 4, 4)
_OLDEST = 2

THAW_EVERY_S = 6 * 3600.0
# Frozen objects are collected only if there are at most this many. With 100,000 tasks, that takes
# 0.12 s of CPU time. A longer pause could make voters miss the leader's heartbeats.
FROZEN_MAX = 250_000
QUIET_S = 10.0
QUIET_SHARE = 0.1  # the agent counts as idle below this fraction of one CPU


def keep_collections_short(now: Callable[[], float] = time.thread_time) -> Callable[[], None]:
    """Freeze all current objects, then freeze the survivors of each slow full collection.

    Return a function that turns this behaviour off.
    """
    started_s = 0.0

    def watch(phase: str, info: dict[str, int]) -> None:
        nonlocal started_s
        if info["generation"] != _OLDEST:
            return
        if phase == "start":
            started_s = now()
        elif now() - started_s >= SLOW_COLLECTION_S:
            gc.freeze()  # a collection has just finished, so this does not freeze any garbage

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
    """Periodically collect garbage among the frozen objects while the agent is idle."""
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
    started_s = time.process_time()
    await asyncio.sleep(QUIET_S)
    return time.process_time() - started_s <= QUIET_S * QUIET_SHARE


def give_back_memory() -> None:
    """Return free memory in the C library's heap to the operating system.

    Freed connection buffers lie between live allocations and would otherwise stay resident. The
    call takes a few milliseconds and releases the GIL.
    """
    # musl has no malloc_trim(), but it retains little freed memory anyway
    trim = getattr(ctypes.CDLL(None), "malloc_trim", None)
    if trim is not None:
        trim(0)
