"""Collect the output chunks that a driver has ready, without waiting for more.

A chunk usually holds a single line, and passing it on alone costs ten times as much as reading it.
"""

import asyncio
import contextlib
from collections.abc import AsyncGenerator

from cube.api.logs.lines import LINE_COST_BYTES
from cube.model.launch import LogChunk

# A batch ends with the chunk that takes the estimated memory use of its lines to this size.
BATCH_BYTES = 64 * 1024


async def in_batches(
    chunks: AsyncGenerator[LogChunk | None],
) -> AsyncGenerator[list[LogChunk | None]]:
    """Yield the chunks in batches, each of which ends when it is full or `chunks` has to wait.

    At most one chunk is read ahead while the caller handles a batch. An error is raised after the
    chunks before it have been yielded.
    """
    ready: list[LogChunk | None] = []
    size_bytes = 0
    is_ready = asyncio.Event()
    is_wanted = asyncio.Event()

    async def read() -> None:
        nonlocal size_bytes
        async with contextlib.aclosing(chunks):
            async for chunk in chunks:
                if not ready:
                    is_ready.set()
                ready.append(chunk)
                data = b"" if chunk is None else chunk.data
                size_bytes += len(data) + LINE_COST_BYTES * (data.count(b"\n") or 1)
                if size_bytes >= BATCH_BYTES or not is_wanted.is_set():
                    is_wanted.clear()
                    await is_wanted.wait()

    reading = asyncio.create_task(read(), name="log reader")
    reading.add_done_callback(lambda _: is_ready.set())
    try:
        while ready or not reading.done():
            if not ready:
                is_wanted.set()
                await is_ready.wait()
            is_wanted.clear()
            is_ready.clear()
            batch, ready, size_bytes = ready, [], 0
            if batch:
                yield batch
        reading.result()
    finally:
        reading.cancel()
        await asyncio.wait({reading})
        if not reading.cancelled():
            reading.exception()  # it was raised above, or no longer matters
