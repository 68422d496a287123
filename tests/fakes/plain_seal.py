"""A keyless stand-in for gossip packet encryption."""

import hashlib
import zlib

from cube.model.errors import BadPacket
from cube.model.ids import ClusterId

PLAIN_VERSION = 1
_CLUSTER_BYTES = 8  # 64 bits make an accidental collision between clusters negligible
_CRC_BYTES = 4
_HEADER_BYTES = 1 + _CLUSTER_BYTES + _CRC_BYTES


class PlainSeal:
    """A packet wrapper that rejects corrupted packets and packets from other clusters.

    It offers no protection against attackers. A packet consists of a version byte, 8 bytes of the
    cluster id's hash, a CRC-32 of all the other fields, and the data.
    """

    def __init__(self, cluster_id: ClusterId) -> None:
        digest = hashlib.blake2b(cluster_id.encode(), digest_size=_CLUSTER_BYTES).digest()
        self._prefix = bytes([PLAIN_VERSION]) + digest

    def seal(self, data: bytes) -> bytes:
        return self._prefix + self._crc(data) + data

    def open(self, data: bytes) -> bytes:
        if data[: len(self._prefix)] != self._prefix:
            raise BadPacket("not sealed for this cluster")
        body = data[_HEADER_BYTES:]
        if data[len(self._prefix) : _HEADER_BYTES] != self._crc(body):
            raise BadPacket("checksum does not match")
        return body

    def on_greeting(self, sender: str) -> None: ...

    def _crc(self, body: bytes) -> bytes:
        return zlib.crc32(body, zlib.crc32(self._prefix)).to_bytes(_CRC_BYTES, "big")
