"""Tests for Docker output frames and the channel from a reader thread to the event loop."""

from __future__ import annotations

import asyncio
import contextlib
import threading

import pytest
from hypothesis import given
from hypothesis import strategies as st

from cube.drivers.docker.engine.channel import BUFFER_BYTES_MAX, Channel
from cube.drivers.docker.engine.frames import FRAME_BYTES_MAX, HEADER, STREAMS, Frames
from cube.model.errors import DriverFailed


@given(
    st.lists(st.tuples(st.sampled_from([1, 2]), st.binary(min_size=1, max_size=64)), max_size=9),
    st.integers(1, 200),
)
def test_output_frames_are_decoded_however_the_stream_is_split(
    written: list[tuple[int, bytes]], piece_bytes: int
) -> None:
    data = b"".join(HEADER.pack(kind, len(piece)) + piece for kind, piece in written)
    frames, found = Frames(), []
    for at in range(0, len(data), piece_bytes):
        found += frames.feed(data[at : at + piece_bytes])
    assert found == [(STREAMS[kind], piece) for kind, piece in written]
    assert not frames.rest


@given(st.binary(max_size=200))
def test_arbitrary_bytes_yield_frames_or_raise_value_error(data: bytes) -> None:
    frames = Frames()
    with contextlib.suppress(ValueError):
        for stream, piece in frames.feed(data):
            assert stream in ("stdout", "stderr")
            assert 0 < len(piece) <= FRAME_BYTES_MAX


def test_oversized_frame_is_rejected_as_soon_as_its_header_arrives() -> None:
    Frames().feed(HEADER.pack(1, FRAME_BYTES_MAX))
    with pytest.raises(ValueError, match="not a frame"):
        Frames().feed(HEADER.pack(1, FRAME_BYTES_MAX + 1))


async def test_channel_preserves_order_and_blocks_a_fast_writer() -> None:
    channel: Channel[int] = Channel()
    written: list[int] = []

    def write() -> None:
        for number in range(200):
            channel.put(number, BUFFER_BYTES_MAX // 4)
            written.append(number)
        channel.finish()

    thread = threading.Thread(target=write)
    thread.start()
    read: list[int] = []
    async with asyncio.timeout(30):
        async for batch in channel.batches():
            read += batch
            # four queued items, plus one between put() and append()
            assert len(written) - len(read) <= 5
    thread.join()
    assert read == list(range(200))


async def test_closing_a_channel_unblocks_a_waiting_writer() -> None:
    channel: Channel[int] = Channel()
    results: list[bool] = []

    def write() -> None:
        results.append(channel.put(1, BUFFER_BYTES_MAX))
        results.append(channel.put(2, BUFFER_BYTES_MAX))

    thread = threading.Thread(target=write)
    thread.start()
    channel.close()
    await asyncio.to_thread(thread.join, 30)
    assert not thread.is_alive()
    assert results[-1] is False


async def test_channel_raises_writers_error_after_delivering_queued_items() -> None:
    channel: Channel[int] = Channel()
    channel.put(1, 1)
    channel.finish(DriverFailed("engine_down", "gone", transient=True))
    received: list[int] = []

    async def read() -> None:
        async for batch in channel.batches():
            received.extend(batch)

    with pytest.raises(DriverFailed):
        await read()
    assert received == [1]
