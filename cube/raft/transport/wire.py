"""Encode and validate the messages that Raft members exchange.

Messages use length-prefixed msgpack, never pickle. PySyncObj produces and consumes plain dicts.
Only the messages described here are accepted, and every field must have the right type and range;
anything else raises BadPacket. Unknown fields are dropped, so that a newer release can add fields.
An unknown message type closes the connection.
"""

import struct
from typing import Any

import msgspec

from cube.model.errors import BadPacket
from cube.ports.log import ENTRY_BYTES_MAX
from cube.raft.commands import (
    KIND_DATA,
    KIND_MEMBERS,
    KINDS,
    check_data,
    decode_members,
    kind_of,
)
from cube.raft.library import Message, Reason

LENGTH = struct.Struct(">I")
# Maximum frame size, which is several times the size of a 1 MiB batch.
FRAME_BYTES_MAX = 8 << 20
# Maximum size of a hello message: enough for three addresses, a cluster id and a node id.
# Unauthenticated clients may not send more than this.
HELLO_BYTES_MAX = 4 << 10
HELLO = "hello"
# Upper bound for terms and indexes. It fits in the journal's 64 bits even after an increment.
NUMBER_MAX = 1 << 62
# Size limit for a command, including its timestamp.
COMMAND_BYTES_MAX = ENTRY_BYTES_MAX + 64

_REQUIRED: dict[str, dict[str, type]] = {
    HELLO: {"sender": str, "receiver": str, "cluster": str},
    "append_entries": {"term": int, "commit_index": int},
    "next_node_idx": {"term": int, "next_node_idx": int, "reset": bool, "success": bool},
    "request_vote": {"term": int, "last_log_index": int, "last_log_term": int},
    "response_vote": {"term": int},
    "pre_vote": {"term": int, "last_log_index": int, "last_log_term": int},
    "pre_vote_ok": {"term": int},
    "term_hint": {"term": int},
    "timeout_now": {"term": int},
    "apply_command": {"command": bytes},
    "apply_command_response": {"request_id": int},
}
_OPTIONAL: dict[str, dict[str, type]] = {
    HELLO: {"node": str, "at": str},
    "append_entries": {"prevLogIdx": int, "prevLogTerm": int, "entries": list, "serialized": list},
    "request_vote": {"transfer": bool},
    "apply_command": {"request_id": int},
    "apply_command_response": {"log_idx": int, "log_term": int, "error": int},
}
_decoder = msgspec.msgpack.Decoder()
_encoder = msgspec.msgpack.Encoder()


def encode(message: Message) -> bytes:
    """Encode a message as a length-prefixed frame."""
    body = _encoder.encode(message)
    assert len(body) <= FRAME_BYTES_MAX
    return LENGTH.pack(len(body)) + body


def decode(body: bytes | bytearray | memoryview) -> Message:
    """Decode a frame's body. Raise BadPacket for anything that encode() would not produce."""
    try:
        message: Any = _decoder.decode(body)
    except (msgspec.MsgspecError, ValueError, TypeError, RecursionError) as error:
        # Invalid UTF-8 raises ValueError, and unhashable keys raise TypeError.
        raise BadPacket(f"the frame is not valid msgpack: {error}") from None
    if not isinstance(message, dict):
        raise BadPacket("the frame is not a message")
    kind = message.get("type")
    required = _REQUIRED.get(kind) if isinstance(kind, str) else None
    if required is None or not isinstance(kind, str):
        raise BadPacket(f"unknown message {kind!r:.40}")
    for name, expected_type in required.items():
        if name not in message:
            raise BadPacket(f"{kind}: {name} is missing")
        _check_value(kind, name, message[name], expected_type)
    _check_rest(kind, message, len(required) + 1)
    return message


def _check_value(kind: str, name: str, value: object, expected_type: type) -> None:
    if type(value) is not expected_type:
        raise BadPacket(f"{kind}: {name} is not a {expected_type.__name__}")
    if expected_type is int and not 0 <= value <= NUMBER_MAX:  # type: ignore[operator]
        raise BadPacket(f"{kind}: {name} is out of bounds")


def _check_rest(kind: str, message: Message, known: int) -> None:
    optional = _OPTIONAL.get(kind, {})
    for name, expected_type in optional.items():
        if name in message:
            known += 1
            _check_value(kind, name, message[name], expected_type)
    if len(message) != known:  # drop extra fields sent by a newer release
        for name in message.keys() - {"type", *_REQUIRED[kind], *optional}:
            del message[name]
    if kind == "append_entries":
        _check_append_entries(message)
    elif kind == "apply_command":
        if not 0 < len(message["command"]) <= COMMAND_BYTES_MAX:
            raise BadPacket("apply_command: empty or too long")
    elif kind == "apply_command_response":
        _check_response(message)


def _check_response(message: Message) -> None:
    if "error" in message:
        if not Reason.SUCCESS < message["error"] <= Reason.UNKNOWN_OUTCOME:
            raise BadPacket("apply_command_response: unknown error code")
    elif not ("log_idx" in message and "log_term" in message):
        raise BadPacket("apply_command_response: missing log position or error")


def _check_append_entries(message: Message) -> None:
    if "serialized" in message:
        chunk = message["serialized"]
        kinds = [type(part) for part in chunk]
        if chunk and (kinds != [bytes, int, bool] or not 0 <= chunk[1] <= NUMBER_MAX):
            raise BadPacket(
                "append_entries: a snapshot chunk must be (bytes, offset, is_last) or empty"
            )
        return
    if not ("prevLogIdx" in message and "prevLogTerm" in message and "entries" in message):
        raise BadPacket("append_entries: neither entries nor a snapshot")
    index = message["prevLogIdx"]
    term = message["prevLogTerm"]
    newest = message["term"]
    for entry in message["entries"]:
        index += 1
        if type(entry) is not list or len(entry) != 3:
            raise BadPacket("append_entries: an entry must be a list of three items")
        command, entry_index, entry_term = entry
        if (
            type(command) is not bytes
            or type(entry_index) is not int
            or type(entry_term) is not int
        ):
            raise BadPacket("append_entries: an entry must be (bytes, index, term)")
        if entry_index != index or not term <= entry_term <= newest:
            raise BadPacket("append_entries: entries are not consecutive")
        term = entry_term
        _check_command(command)
    if index > NUMBER_MAX:
        raise BadPacket("append_entries: out of bounds")


def _check_command(command: bytes) -> None:
    """Validate a command, so that the journal never stores an entry that it cannot read back."""
    kind = kind_of(command)
    if kind == KIND_DATA:
        check_data(command)
    elif kind == KIND_MEMBERS:
        decode_members(command)
    elif kind not in KINDS:
        raise BadPacket(f"append_entries: unknown entry kind {kind}")
    if len(command) > COMMAND_BYTES_MAX:
        raise BadPacket(f"append_entries: invalid entry size: {len(command)} bytes")
