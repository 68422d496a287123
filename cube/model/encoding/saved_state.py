"""A saved state as a file: a header that says what it is, then the state as a snapshot has it. Pure.

    "CUBESAV1", CRC-32 of the header, its length (4 bytes each, little-endian), the header (msgpack),
    then `size` bytes whose BLAKE2b digest the header has

Nothing in it opens anything: secrets in the state are sealed with the cluster key, which is not.

The header has a MAC, whose key is derived from the cluster key. It covers the digest, and so the state.
Files of release 0.2.0 have no MAC.
"""

from __future__ import annotations

import hashlib
import hmac
import struct
import zlib
from typing import Annotated

import msgspec

from cube.model.errors import BadPacket

MAGIC = b"CUBESAV1"
FORMAT_VERSION = 1
_PREFIX = struct.Struct("<8sII")
PREFIX_BYTES = _PREFIX.size
HEADER_BYTES_MAX = 4_096  # a cluster's name and a few numbers
DIGEST_BYTES = 16  # as cube.statemachine.snapshot.digest: equal states, equal digests
MAC_BYTES = 32
STATE_BYTES_MAX = 4 << 30  # a state must fit into the memory of every node several times
SAVED_AT_MS_MAX = 253_402_300_799_000  # the last second that `datetime` can show


class SavedHeader(msgspec.Struct, frozen=True, kw_only=True):
    """`digest` is of the state, in hex; `size` its bytes; `term` of the entry at `index`."""

    version: int = FORMAT_VERSION
    cluster_id: str
    cluster_name: str
    index: int
    term: int
    digest: str
    size: Annotated[int, msgspec.Meta(ge=0, le=STATE_BYTES_MAX)]
    saved_at_ms: Annotated[int, msgspec.Meta(ge=0, le=SAVED_AT_MS_MAX)]
    jobs: int
    nodes: int
    tasks: int
    program: str  # the version of Cube that saved it
    mac: str = ""  # in hex; empty in files of release 0.2.0


def signed(header: SavedHeader, cluster_key: bytes) -> SavedHeader:
    """Return the header with its MAC."""
    key = hashlib.blake2b(key=cluster_key, digest_size=MAC_BYTES, person=b"cube-backup").digest()
    # Listed by name, so that a field of a later release does not invalidate existing files.
    fields = (
        header.version,
        header.cluster_id,
        header.cluster_name,
        header.index,
        header.term,
        header.digest,
        header.size,
        header.saved_at_ms,
        header.jobs,
        header.nodes,
        header.tasks,
        header.program,
    )
    mac = hashlib.blake2b(msgspec.msgpack.encode(fields), key=key, digest_size=MAC_BYTES)
    return msgspec.structs.replace(header, mac=mac.hexdigest())


def check_signature(header: SavedHeader, *cluster_keys: bytes) -> None:
    """Raise BadPacket unless the header was signed with one of the keys."""
    if not header.mac:
        raise BadPacket("it is not signed: Cube 0.2.0 wrote it, or it was changed")
    expected = (signed(header, key).mac.encode() for key in cluster_keys)
    if not any(hmac.compare_digest(header.mac.encode(), mac) for mac in expected):
        raise BadPacket(
            "it is not signed with these keys: it was changed, or the keys are another cluster's, "
            "or were replaced by cube cluster rotate-ca"
        )


class DigestOf:
    """Of bytes that come in pieces."""

    def __init__(self) -> None:
        self._hash = hashlib.blake2b(digest_size=DIGEST_BYTES)
        self.size = 0

    def add(self, data: bytes) -> None:
        self._hash.update(data)
        self.size += len(data)

    @property
    def hex(self) -> str:
        return self._hash.hexdigest()


def encode_head(header: SavedHeader) -> bytes:
    """What the file begins with."""
    body = msgspec.msgpack.encode(header)
    assert len(body) <= HEADER_BYTES_MAX
    return _PREFIX.pack(MAGIC, zlib.crc32(body), len(body)) + body


def head_bytes(prefix: bytes) -> int:
    """How long the head is whose first PREFIX_BYTES these are. Raises BadPacket."""
    if len(prefix) < PREFIX_BYTES or prefix[: len(MAGIC)] != MAGIC:
        raise BadPacket("not a saved state of this release")
    _, _, length = _PREFIX.unpack_from(prefix)
    if length > HEADER_BYTES_MAX:
        raise BadPacket("its header is damaged")
    return PREFIX_BYTES + int(length)


def decode_head(head: bytes) -> SavedHeader:
    """Raises BadPacket."""
    length = head_bytes(head)
    _, checksum, _ = _PREFIX.unpack_from(head)
    body = head[PREFIX_BYTES:length]
    if len(head) < length or zlib.crc32(body) != checksum:
        raise BadPacket("its header is damaged")
    try:
        header = msgspec.msgpack.decode(body, type=SavedHeader)
    except (msgspec.MsgspecError, ValueError) as error:
        raise BadPacket(f"its header cannot be read: {error}") from None
    if header.version != FORMAT_VERSION:
        raise BadPacket(f"it has format version {header.version}, not {FORMAT_VERSION}")
    return header


def check(header: SavedHeader, found: DigestOf) -> None:
    """`found` is of all that follows the head. Raises BadPacket."""
    if found.size != header.size:
        raise BadPacket(f"it has {found.size} bytes of state, and should have {header.size}")
    if found.hex != header.digest:
        raise BadPacket("it is damaged: its state does not match its checksum")


def read_whole(data: bytes) -> tuple[SavedHeader, bytes]:
    """The header and the state of a file that is in memory. Raises BadPacket."""
    header = decode_head(data)
    state = data[head_bytes(data) :]
    found = DigestOf()
    found.add(state)
    check(header, found)
    return header, state
