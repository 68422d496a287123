"""What the engine sends without an end: frames of output, and the channel from a thread to the loop."""

from __future__ import annotations

import asyncio
import contextlib
import threading

import pytest
from hypothesis import given
from hypothesis import strategies as st

from cube.drivers.docker.engine.channel import WAITING_BYTES_MAX, Channel
from cube.drivers.docker.engine.frames import FRAME_BYTES_MAX, HEADER, STREAMS, Frames
from cube.model.errors import DriverFailed


@given(
    st.lists(st.tuples(st.sampled_from([1, 2]), st.binary(min_size=1, max_size=64)), max_size=9),
    st.integers(1, 200),
)
def test_frames_are_found_however_they_are_cut(
    written: list[tuple[int, bytes]], piece_bytes: int
) -> None:
    data = b"".join(HEADER.pack(kind, len(piece)) + piece for kind, piece in written)
    frames, found = Frames(), []
    for at in range(0, len(data), piece_bytes):
        found += frames.feed(data[at : at + piece_bytes])
    assert found == [(STREAMS[kind], piece) for kind, piece in written]
    assert not frames.rest


@given(st.binary(max_size=200))
def test_any_bytes_are_frames_or_a_value_error(data: bytes) -> None:
    frames = Frames()
    with contextlib.suppress(ValueError):
        for stream, piece in frames.feed(data):
            assert stream in ("stdout", "stderr")
            assert 0 < len(piece) <= FRAME_BYTES_MAX


def test_a_frame_that_is_too_long_is_not_waited_for() -> None:
    Frames().feed(HEADER.pack(1, FRAME_BYTES_MAX))
    with pytest.raises(ValueError, match="not a frame"):
        Frames().feed(HEADER.pack(1, FRAME_BYTES_MAX + 1))


async def test_a_channel_keeps_order_and_makes_a_fast_writer_wait() -> None:
    channel: Channel[int] = Channel()
    written: list[int] = []

    def write() -> None:
        for number in range(200):
            channel.put(number, WAITING_BYTES_MAX // 4)
            written.append(number)
        channel.finish()

    thread = threading.Thread(target=write)
    thread.start()
    read: list[int] = []
    async with asyncio.timeout(30):
        async for batch in channel.batches():
            read += batch
            assert len(written) - len(read) <= 5  # four that wait, one between put and append
    thread.join()
    assert read == list(range(200))


async def test_closing_a_channel_releases_a_writer_that_waits() -> None:
    channel: Channel[int] = Channel()
    answers: list[bool] = []

    def write() -> None:
        answers.append(channel.put(1, WAITING_BYTES_MAX))
        answers.append(channel.put(2, WAITING_BYTES_MAX))

    thread = threading.Thread(target=write)
    thread.start()
    channel.close()
    await asyncio.to_thread(thread.join, 30)
    assert not thread.is_alive()
    assert answers[-1] is False


async def test_a_channel_ends_with_what_its_writer_met() -> None:
    channel: Channel[int] = Channel()
    channel.put(1, 1)
    channel.finish(DriverFailed("engine_down", "gone", transient=True))
    got: list[int] = []

    async def read() -> None:
        async for batch in channel.batches():
            got.extend(batch)

    with pytest.raises(DriverFailed):
        await read()
    assert got == [1]
