"""Tests that available log output is batched into one write and that read-ahead is bounded."""

from collections.abc import AsyncIterator

import pytest

from cube.api.streams import AHEAD_BYTES_MAX, _Chunks
from cube.model.errors import Unavailable

LINES = 100_000


async def test_log_lines_are_batched_and_slow_client_applies_backpressure() -> None:
    read = 0

    async def source() -> AsyncIterator[bytes]:
        nonlocal read
        for _ in range(LINES):
            read += 1
            yield b"line\n"
        raise Unavailable("it broke off")

    chunks = _Chunks(source())
    written = writes = 0
    while written < LINES * 5:
        assert await chunks.wait(None)
        written += len(chunks.take())
        writes += 1
        assert read * 5 <= written + AHEAD_BYTES_MAX
    assert await chunks.wait(None)
    with pytest.raises(Unavailable):
        chunks.take()
    assert writes < LINES / 500
    await chunks.close()
