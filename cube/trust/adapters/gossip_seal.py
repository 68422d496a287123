"""An AES-256-GCM implementation of gossip.seal.Seal, with replay protection.

Only a holder of one of the cluster's gossip keys can send valid packets.

A packet consists of a version byte, a 4-byte key id, the length of the sender's id, that id and a
12-byte random nonce. The encrypted epoch (8 bytes), sequence number (8 bytes) and data follow, and
then the 16-byte tag. Each sender encrypts with its own key, derived from the cluster's, so that
random nonces are very unlikely to repeat. The cluster's id and everything before the nonce are
authenticated.
"""

import hashlib
import logging
import os
from collections.abc import Sequence

import msgspec
from cryptography.exceptions import InvalidTag
from cryptography.hazmat.primitives.ciphers.aead import AESGCM

from cube.gossip.replay_filter import NUMBER_MAX, Bound, PacketCounter, ReplayFilter
from cube.gossip.seal import SEAL_BYTES_MAX
from cube.model.encoding import codec
from cube.model.errors import BadPacket, Unavailable
from cube.model.ids import ClusterId, NodeId
from cube.model.security.trust import KEY_BYTES, key_id
from cube.ports.disk import Disk

SEALED_VERSION = 2  # packet format version
# name of the file in the data directory that holds the replay protection state
REPLAY_STATE_FILE = "gossip-heard"
NONCE_BYTES = 12
TAG_BYTES = 16
# must be large enough for a 36-character UUID
SENDER_BYTES_MAX = SEAL_BYTES_MAX - 6 - NONCE_BYTES - 16 - TAG_BYTES
# number of cached derived keys; enough for all senders while two gossip keys are in use
CIPHERS_MAX = 8_192

log = logging.getLogger(__name__)


class ReplayState(msgspec.Struct, frozen=True):
    """The replay protection state that is saved across restarts.

    `epoch` is the epoch that this node was sending in its packets when the state was saved.
    """

    epoch: int
    bounds: dict[str, Bound]


_REPLAY_STATE_DECODER = msgspec.msgpack.Decoder(ReplayState)


class AesSeal:
    """A cipher for gossip packets that rejects replays. Only the gossip loop may use it.

    The received sequence numbers are saved to `disk`, so that replays are also rejected after a
    restart.
    """

    def __init__(
        self,
        *,
        cluster_id: ClusterId,
        node_id: NodeId,
        keys: Sequence[bytes],
        disk: Disk,
        now_ms: int,
    ) -> None:
        """Start a new epoch for this node and save it to disk.

        The first key in `keys` is used for encryption, and all keys are accepted for decryption.
        Raise Unavailable if the write fails.
        """
        self._cluster = cluster_id.encode()
        self._me = node_id.encode()
        assert 0 < len(self._me) <= SENDER_BYTES_MAX, node_id
        self._disk = disk
        last = _read(disk)
        # Use both the clock and the saved counter, because the clock may go backwards and the
        # counter resets if its file is lost.
        self._numbering = PacketCounter(min(max(last.epoch + 1, now_ms), NUMBER_MAX))
        self._replay = ReplayFilter(last.bounds)
        self._keys: dict[bytes, bytes] = {}
        self._ciphers: dict[tuple[bytes, bytes], AESGCM] = {}
        self.set_keys(keys)
        self._write(last.bounds)

    def set_keys(self, keys: Sequence[bytes]) -> None:
        """Replace the gossip keys. Packets sealed with any other key are rejected from now on."""
        assert keys
        assert all(len(key) == KEY_BYTES for key in keys)
        self._keys = {bytes.fromhex(key_id(key)): key for key in keys}
        self._ciphers = {}
        in_use = bytes.fromhex(key_id(keys[0]))
        self._head = self._header(in_use, self._me)
        self._own = self._cipher(in_use, self._me)

    def seal(self, data: bytes) -> bytes:
        nonce = os.urandom(NONCE_BYTES)
        numbers = self._numbering.epoch.to_bytes(8, "big") + self._numbering.next().to_bytes(
            8, "big"
        )
        return (
            self._head
            + nonce
            + self._own.encrypt(nonce, numbers + data, self._head + self._cluster)
        )

    def open(self, data: bytes) -> bytes:
        sender, key, nonce_at = self._parse(data)
        cipher = self._cipher(key, sender)
        nonce = data[nonce_at : nonce_at + NONCE_BYTES]
        try:
            plain = cipher.decrypt(
                nonce, data[nonce_at + NONCE_BYTES :], data[:nonce_at] + self._cluster
            )
        except (InvalidTag, ValueError) as error:
            raise BadPacket("not encrypted by a member of this cluster") from error
        if len(plain) < 16:
            raise BadPacket("the packet has no sequence number")
        # Cache the cipher only after authentication, so that forged packets cannot fill the cache.
        self._cache_cipher(key, sender, cipher)
        epoch, number = int.from_bytes(plain[:8], "big"), int.from_bytes(plain[8:16], "big")
        self._check_replay(_text(sender), epoch, number)
        return plain[16:]

    def on_greeting(self, sender: str) -> None:
        # Skip only once for each restart, because replayed packets can provoke more greetings.
        if self._replay.note_restart(sender):
            self._numbering.skip_ahead()

    def _parse(self, data: bytes) -> tuple[bytes, bytes, int]:
        """Return the packet's sender, key id and nonce offset."""
        if len(data) < 6 + NONCE_BYTES + TAG_BYTES or data[0] != SEALED_VERSION:
            raise BadPacket("not an encrypted packet")
        length = data[5]
        nonce_at = 6 + length
        if not 0 < length <= SENDER_BYTES_MAX or len(data) < nonce_at + NONCE_BYTES + TAG_BYTES:
            raise BadPacket("not an encrypted packet")
        key, sender = data[1:5], data[6:nonce_at]
        if key not in self._keys:
            raise BadPacket("encrypted with an unknown key")
        if sender == self._me:
            raise BadPacket("the packet was sent by this node")
        return sender, key, nonce_at

    def _check_replay(self, sender: str, epoch: int, number: int) -> None:
        if self._replay.take(sender, epoch, number):
            # The sender has just restarted and may reject any sequence number that this node could
            # have sent earlier, so skip ahead to a higher number.
            self._numbering.skip_ahead()
        if self._replay.must_save(sender):
            try:
                self._write(self._replay.bounds(sender))
            # Continue despite the disk error, because gossip matters most when something is broken.
            except Unavailable as error:
                log.warning("gossip_heard_not_kept cause=%s", error)

    def _write(self, bounds: dict[str, Bound]) -> None:
        self._disk.replace(
            REPLAY_STATE_FILE, codec.encode(ReplayState(self._numbering.epoch, bounds))
        )

    def _header(self, key: bytes, sender: bytes) -> bytes:
        return bytes((SEALED_VERSION,)) + key + bytes((len(sender),)) + sender

    def _cipher(self, key: bytes, sender: bytes) -> AESGCM:
        cached = self._ciphers.get((key, sender))
        if cached is not None:
            return cached
        derived = hashlib.blake2b(
            self._cluster + b"\0" + sender,
            key=self._keys[key],
            digest_size=KEY_BYTES,
            person=b"cube-gossip-seal",
        )
        return AESGCM(derived.digest())

    def _cache_cipher(self, key: bytes, sender: bytes, cipher: AESGCM) -> None:
        if len(self._ciphers) >= CIPHERS_MAX:
            self._ciphers.clear()
        self._ciphers[key, sender] = cipher


def _text(sender: bytes) -> str:
    try:
        return sender.decode("ascii")
    except UnicodeDecodeError as error:
        raise BadPacket("invalid sender id") from error


def _read(disk: Disk) -> ReplayState:
    data = disk.read(REPLAY_STATE_FILE)
    if data is None:
        return ReplayState(0, {})
    try:
        return codec.decode(data, _REPLAY_STATE_DECODER)
    # Ignore a damaged file. At worst, old packets can be replayed once, which is not serious enough
    # to prevent startup.
    except BadPacket as error:
        log.warning("gossip_heard_damaged file=%s cause=%s", REPLAY_STATE_FILE, error)
        return ReplayState(0, {})
