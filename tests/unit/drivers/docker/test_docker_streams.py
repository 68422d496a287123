"""Tests for Docker output frames."""

import contextlib

import pytest
from hypothesis import given
from hypothesis import strategies as st

from cube.drivers.docker.engine.frames import FRAME_BYTES_MAX, HEADER, STREAMS, Frames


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
    with pytest.raises(ValueError, match="invalid frame"):
        Frames().feed(HEADER.pack(1, FRAME_BYTES_MAX + 1))
