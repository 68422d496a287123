"""Tests for the wire format of commands and snapshots. Malformed data raises BadPacket."""

import contextlib
from typing import Any

import hypothesis.strategies as st
import msgspec
import pytest
from hypothesis import given

from cube.model import commands as c
from cube.model.encoding import codec
from cube.model.errors import BadPacket
from cube.model.ids import CommandId, JobId
from cube.statemachine import snapshot
from tests.support.builders import Machine, job

COMMAND = c.Command(CommandId("k"), c.SubmitJob(job("web"), JobId("j"), 3), "me", "digest")


def test_unknown_command_fields_are_ignored() -> None:
    """Unknown fields can safely be ignored.

    A field that affects behaviour is written only once the cluster's feature level allows it (see
    model.levels).
    """
    tree: Any = msgspec.msgpack.decode(codec.encode_command(COMMAND)[1:])
    tree[1]["only_if_monday"] = False
    data = b"\x01" + msgspec.msgpack.encode([*tree, "more"])
    assert codec.decode_command(data) == COMMAND


@pytest.mark.parametrize("version", [0, 2, 255])
def test_unsupported_wire_version_is_named_in_the_error(version: int) -> None:
    data = bytes((version,)) + codec.encode_command(COMMAND)[1:]
    with pytest.raises(BadPacket, match=f"version {version}, expected 1"):
        codec.decode_command(data)


def test_decoding_empty_bytes_raises_a_bad_packet_error() -> None:
    with pytest.raises(BadPacket, match="missing"):
        codec.decode_command(b"")


def test_mapping_encoding_does_not_depend_on_key_order() -> None:
    assert codec.encode({"a": 1, "b": 2}) == codec.encode({"b": 2, "a": 1})


@given(st.binary(max_size=64), st.booleans())
def test_decoding_arbitrary_bytes_returns_a_command_or_raises_a_bad_packet_error(
    data: bytes, has_version: bool
) -> None:
    with contextlib.suppress(BadPacket):
        codec.decode_command(b"\x01" + data if has_version else data)


@given(st.integers(0, 10_000), st.integers(0, 255))
def test_corrupted_command_either_decodes_or_raises_a_bad_packet_error(
    position: int, byte: int
) -> None:
    data = bytearray(codec.encode_command(COMMAND))
    data[position % len(data)] = byte
    with contextlib.suppress(BadPacket):
        codec.decode_command(bytes(data))


def test_truncated_snapshot_raises_a_bad_packet_error() -> None:
    machine = Machine("n1")
    machine.submit(job("web"))
    machine.place("web", "g", (0, "n1", ()))
    data = snapshot.dump(machine.state)
    assert snapshot.load(data) == machine.state
    for length in range(len(data)):
        with pytest.raises(BadPacket):
            snapshot.load(data[:length])
