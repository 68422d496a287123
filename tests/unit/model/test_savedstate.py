"""Tests for the header of a saved state file and for detecting corruption."""

import pytest
from hypothesis import given
from hypothesis import strategies as st

from cube.model.encoding.saved_state import (
    PREFIX_BYTES,
    SavedHeader,
    StreamDigest,
    check,
    decode_head,
    encode_head,
    head_bytes,
)
from cube.model.errors import BadPacket

STATE = b"the state"


def digest_of(data: bytes) -> StreamDigest:
    digest = StreamDigest()
    digest.add(data)
    return digest


HEADER = SavedHeader(
    cluster_id="c",
    cluster_name="prod",
    index=7,
    term=2,
    digest=digest_of(STATE).hex,
    size=9,
    saved_at_ms=1,
    jobs=1,
    nodes=2,
    tasks=3,
    program="0.1.0",
)


def read(data: bytes) -> SavedHeader:
    length = head_bytes(data[:PREFIX_BYTES])
    header = decode_head(data[:length])
    check(header, digest_of(data[length:]))
    return header


def test_saved_state_header_round_trips() -> None:
    assert read(encode_head(HEADER) + STATE) == HEADER


@given(st.integers(0, len(encode_head(HEADER)) + len(STATE) - 1), st.integers(0, 7))
def test_any_flipped_bit_in_a_saved_state_is_detected(at: int, bit: int) -> None:
    data = bytearray(encode_head(HEADER) + STATE)
    data[at] ^= 1 << bit
    with pytest.raises(BadPacket):
        read(bytes(data))


@given(st.integers(0, len(encode_head(HEADER)) + len(STATE) - 1))
def test_any_truncation_of_a_saved_state_is_detected(length: int) -> None:
    with pytest.raises(BadPacket):
        read((encode_head(HEADER) + STATE)[:length])


@given(st.binary(max_size=200))
def test_arbitrary_bytes_are_rejected_as_a_saved_state(data: bytes) -> None:
    with pytest.raises(BadPacket):
        read(data)


def test_saved_state_with_unknown_version_or_oversized_header_is_rejected() -> None:
    import msgspec

    later = msgspec.structs.replace(HEADER, version=2)
    with pytest.raises(BadPacket, match="format version 2"):
        read(encode_head(later) + STATE)
    with pytest.raises(BadPacket, match="header"):
        head_bytes(encode_head(HEADER)[:12] + b"\xff\xff\xff\x7f")
