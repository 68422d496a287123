"""The file format of a saved cluster state: a header followed by a state snapshot.

The file holds "CUBESAV1", the header's CRC-32 and length (4 bytes each, little-endian), the msgpack
header, and then `size` bytes of state whose BLAKE2b digest is in the header.

The file contains no usable credentials, because secrets are sealed with the cluster key, which is
not included. The header has a MAC whose key is derived from the cluster key. The MAC covers the
digest, and therefore the state.
"""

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
HEADER_BYTES_MAX = 4_096  # the header holds only the cluster's name and a few numbers
DIGEST_BYTES = 16  # same as cube.statemachine.snapshot.digest, so the digests are comparable
MAC_BYTES = 32
STATE_BYTES_MAX = 4 << 30  # every node must be able to hold several copies of the state in memory
SAVED_AT_MS_MAX = 253_402_300_799_000  # the last second that `datetime` can represent


class SavedHeader(msgspec.Struct, frozen=True, kw_only=True):
    """The header of a saved state file.

    `digest` is the state's hash in hex, and `size` its length in bytes. `term` is the term of the
    log entry at `index`.
    """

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
    program: str  # the Cube version that saved the file
    mac: str = ""  # the header's MAC in hex


def signed(header: SavedHeader, cluster_key: bytes) -> SavedHeader:
    """Return a copy of the header with its MAC set."""
    key = hashlib.blake2b(key=cluster_key, digest_size=MAC_BYTES, person=b"cube-backup").digest()
    # List the fields explicitly, so that adding a field later does not invalidate existing files.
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
        raise BadPacket("it is not signed, so it was modified")
    expected = (signed(header, key).mac.encode() for key in cluster_keys)
    if not any(hmac.compare_digest(header.mac.encode(), mac) for mac in expected):
        raise BadPacket(
            "it is not signed with these keys: it was modified, or the keys belong to another cluster "
            "or were replaced by cube cluster rotate-ca"
        )


class StreamDigest:
    """The incrementally computed digest and size of a byte stream."""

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
    """Encode the start of the file: the magic bytes, checksum, length and header."""
    body = msgspec.msgpack.encode(header)
    assert len(body) <= HEADER_BYTES_MAX
    return _PREFIX.pack(MAGIC, zlib.crc32(body), len(body)) + body


def head_bytes(prefix: bytes) -> int:
    """Return the file offset at which the state starts. May raise BadPacket.

    The offset is computed from the first PREFIX_BYTES bytes of the file.
    """
    if len(prefix) < PREFIX_BYTES or prefix[: len(MAGIC)] != MAGIC:
        raise BadPacket("not a saved state of this release")
    _, _, length = _PREFIX.unpack_from(prefix)
    if length > HEADER_BYTES_MAX:
        raise BadPacket("its header is damaged")
    return PREFIX_BYTES + int(length)


def decode_head(head: bytes) -> SavedHeader:
    """Decode and validate the file's header. Raise BadPacket if it is invalid."""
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


def check(header: SavedHeader, found: StreamDigest) -> None:
    """Raise BadPacket unless the size and digest of the state match the header."""
    if found.size != header.size:
        raise BadPacket(f"it has {found.size} bytes of state instead of {header.size}")
    if found.hex != header.digest:
        raise BadPacket("it is damaged: its state does not match its checksum")


def read_whole(data: bytes) -> tuple[SavedHeader, bytes]:
    """Return the header and state of an in-memory file. Raise BadPacket if it is invalid."""
    header = decode_head(data)
    state = data[head_bytes(data) :]
    found = StreamDigest()
    found.add(state)
    check(header, found)
    return header, state
