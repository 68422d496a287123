"""The snapshot file: writing, sending and receiving it.

A snapshot has the index and term of its last entry and the voters of that time, so it forms a unit with
the journal after it. A new one replaces the old one by a rename, and only then is the journal trimmed.
So a kill at any moment leaves more journal than needed, never less.

The library's serializer uses pickles, takes a half-received file for a whole one, and lets a late
snapshot of its own overwrite a newer received one.
"""

from __future__ import annotations

import logging
import os
import struct
import threading
import time
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import BinaryIO

import msgspec

from cube.host.file_disk import sync_path
from cube.model.errors import BadPacket
from cube.raft.library import monotonic
from cube.raft.storage.files import Checksum, crc32, crc32c

logger = logging.getLogger(__name__)

MAGIC = b"CUBESNP2"
# Version 1 is read, too.
_CHECKSUMS: dict[bytes, Checksum] = {MAGIC: crc32c, b"CUBESNP1": crc32}
_HEAD = struct.Struct("<II")  # checksum of all that follows, bytes of the header
WRITE_BYTES = READ_BYTES = 256 << 10
# Synced in portions: one large sync at the end would delay the journal's.
SYNC_BYTES = 1 << 20
# Between two slices of the encoding, so that the Raft thread and the event loop get the interpreter.
ENCODING_PAUSE_S = 0.0005
# Before the next attempt after a failure: the disk is full, or the encoding has a bug.
RETRY_S = 10.0
CHUNK_BYTES = 256 << 10
# In one answer to a learner.
PIECE_BYTES = 1 << 20
# The newest snapshot, and older ones that slow learners have not finished.
PIECES_OPEN_MAX = 4
PIECES_IDLE_S = 60.0
# A peer's mistake must not fill the disk.
SNAPSHOT_BYTES_MAX = 4 << 30


class SnapshotHeader(msgspec.Struct, frozen=True):
    index: int
    term: int
    voters: tuple[str, ...]


class _Sending(msgspec.Struct):
    file: BinaryIO
    index: int
    offset: int


class SnapshotStore:
    """`snapshot` in the data directory. Belongs to the Raft thread; only the encoding runs on another."""

    def __init__(self, directory: Path) -> None:
        self._path = directory / "snapshot"
        self._encoding_path = directory / "snapshot.encoding"
        self._receiving_path = directory / "snapshot.receiving"
        self.header: SnapshotHeader | None = None
        self._encoder: threading.Thread | None = None
        self._encoded: SnapshotHeader | BaseException | None = None
        self._retry_at = 0.0
        self._sending: dict[str, _Sending] = {}
        self._sent_index: dict[str, int] = {}
        self._receiving: BinaryIO | None = None
        self._receiving_from = ""
        self._receiving_unsynced = 0

    @property
    def is_encoding(self) -> bool:
        return self._encoder is not None

    @property
    def may_encode(self) -> bool:
        return self._encoder is None and monotonic() >= self._retry_at

    @property
    def index(self) -> int:
        """The last index that the snapshot covers; 0 without one."""
        return self.header.index if self.header is not None else 0

    def load(self) -> bytes | None:
        """Reads `header`, and returns the replica's bytes; None without a snapshot. Raises BadPacket for a
        damaged file: the journal is useless without it."""
        if not self._path.exists():
            return None
        self.header, data = read_snapshot(self._path)
        return data

    def open_data(self) -> BinaryIO:
        """The replica's bytes of the present snapshot, even if it is replaced meanwhile. Raises OSError."""
        return _open_data(self._path)

    # --- making one

    def start_encoding(
        self,
        header: SnapshotHeader,
        encode: Callable[[], Iterator[bytes]],
        on_end: Callable[[], None],
    ) -> None:
        """Runs `encode` on a thread and writes its result beside the present snapshot; then `on_end`, also
        on that thread. finish() comes next. One at a time."""
        assert self._encoder is None
        self._encoded = None
        self._encoder = threading.Thread(
            target=self._encode,
            args=(header, encode, on_end),
            name="cube-raft-snapshot",
            daemon=True,
        )
        self._encoder.start()

    def finish(self) -> SnapshotHeader | None:
        """Puts the new snapshot in place and returns its header. None while the thread works, and when it
        failed or came too late. Raises OSError."""
        encoder, encoded = self._encoder, self._encoded
        if encoder is None or encoded is None:
            return None
        encoder.join()
        self._encoder = None
        if isinstance(encoded, BaseException):
            logger.error("raft_snapshot_failed error=%r", encoded)
            self._encoding_path.unlink(missing_ok=True)
            self._retry_at = monotonic() + RETRY_S
            return None
        if encoded.index <= self.index:
            self._encoding_path.unlink(missing_ok=True)
            return None
        self._replace_by(self._encoding_path, encoded)
        return encoded

    def _encode(
        self,
        header: SnapshotHeader,
        encode: Callable[[], Iterator[bytes]],
        on_end: Callable[[], None],
    ) -> None:
        try:
            write_snapshot(self._encoding_path, header, encode())
            self._encoded = header
        except Exception as error:  # noqa: BLE001 - reported by finish() on the Raft thread
            self._encoded = error
        on_end()

    # --- sending it

    def next_chunk(self, receiver: str) -> tuple[bytes, int, bool] | None:
        """The next (bytes, offset, is_last) for this receiver; None without a snapshot. Raises OSError."""
        sending = self._sending.get(receiver)
        if sending is None:
            if self.header is None:
                return None
            file = self._path.open("rb")
            sending = self._sending[receiver] = _Sending(file, self.header.index, 0)
        data = sending.file.read(CHUNK_BYTES)
        offset = sending.offset
        sending.offset += len(data)
        is_last = len(data) < CHUNK_BYTES
        if is_last:
            self._sent_index[receiver] = sending.index
            self.cancel_sending(receiver)
        return data, offset, is_last

    def sent_index(self, receiver: str) -> int:
        return self._sent_index[receiver]

    def cancel_sending(self, receiver: str) -> None:
        sending = self._sending.pop(receiver, None)
        if sending is not None:
            sending.file.close()

    # --- receiving one

    def receive(self, sender: str, chunk: list[object]) -> int | None:
        """Returns the index of the snapshot that this chunk completes, else None, and puts it in place
        if it is ahead of the present one. After a chunk out of order or a damaged file the sender
        starts over. Raises OSError."""
        if not chunk:
            return None
        data, offset, is_last = chunk
        assert isinstance(data, bytes)
        assert isinstance(offset, int)
        if offset == 0:
            self.stop_receiving()
            self._receiving = self._receiving_path.open("wb")
            self._receiving_from = sender
            self._receiving_unsynced = 0
        file = self._receiving
        if file is None or sender != self._receiving_from or file.tell() != offset:
            return None
        file.write(data)
        self._receiving_unsynced += len(data)
        if file.tell() > SNAPSHOT_BYTES_MAX:
            self.stop_receiving()
            return None
        if self._receiving_unsynced >= SYNC_BYTES or is_last:
            self._receiving_unsynced = 0
            file.flush()
            os.fsync(file.fileno())
        if not is_last:
            return None
        self.stop_receiving()
        try:
            header = check_snapshot(self._receiving_path)
        except BadPacket as error:
            logger.warning("raft_snapshot_refused from=%s error=%s", sender, error)
            return None
        if header.index > self.index:
            self._replace_by(self._receiving_path, header)
        return header.index

    def received_bytes(self, sender: str) -> int:
        """Received so far of a snapshot from `sender`."""
        file = self._receiving
        return file.tell() if file is not None and self._receiving_from == sender else 0

    def close(self) -> None:
        """Waits for the encoding thread."""
        if self._encoder is not None:
            self._encoder.join()  # its file is ignored at the next start
        self.stop_receiving()
        for receiver in list(self._sending):
            self.cancel_sending(receiver)

    def stop_receiving(self) -> None:
        """Drops a half-received snapshot; the sender starts over."""
        if self._receiving is not None:
            self._receiving.close()
            self._receiving = None

    def _replace_by(self, path: Path, header: SnapshotHeader) -> None:
        """Raises OSError; the journal must not be trimmed then."""
        # The last one to close a large deleted file waits until its blocks are free. So a thread does that.
        previous = os.open(self._path, os.O_RDONLY | os.O_CLOEXEC) if self.header else None
        try:
            os.rename(path, self._path)
        finally:
            if previous is not None:
                threading.Thread(target=os.close, args=(previous,), daemon=True).start()
        self.header = header
        sync_path(self._path.parent)


class _Open(msgspec.Struct):
    fd: int
    size: int
    used_at: float


class SnapshotPieces:
    """Reads pieces of the snapshot for learners, on other threads, one call at a time. A file stays
    open while a learner asks for more of it, so a slow one gets the whole file even if it is
    replaced."""

    def __init__(self, path: Path) -> None:
        self._path = path
        self._open: dict[int, _Open] = {}

    def has(self, index: int) -> bool:
        return index in self._open

    def read(self, index: int, offset: int) -> tuple[int, int, bytes, bool]:
        """Returns (index, offset, data, is_last): the piece at `offset` of the snapshot at `index`, or the
        first piece of the newest one. Raises OSError, BadPacket."""
        self._expire()
        if index not in self._open or offset > self._open[index].size:
            index, offset = self._open_newest(), 0
        file = self._open[index]
        file.used_at = monotonic()
        data = os.pread(file.fd, PIECE_BYTES, offset)
        return index, offset, data, offset + len(data) >= file.size

    def close(self) -> None:
        for index in list(self._open):
            os.close(self._open.pop(index).fd)

    def _open_newest(self) -> int:
        fd = os.open(self._path, os.O_RDONLY | os.O_CLOEXEC)
        try:
            index = _read_header(fd, self._path).index
            if index not in self._open:
                size = os.fstat(fd).st_size
                self._open[index] = _Open(os.dup(fd), size, monotonic())
        finally:
            os.close(fd)
        return index

    def _expire(self) -> None:
        oldest_first = sorted(self._open, key=lambda index: self._open[index].used_at)
        spare = len(oldest_first) - PIECES_OPEN_MAX + 1
        for place, index in enumerate(oldest_first):
            if place < spare or monotonic() - self._open[index].used_at > PIECES_IDLE_S:
                os.close(self._open.pop(index).fd)


def _read_header(fd: int, path: Path) -> SnapshotHeader:
    """Does not check the file: the receiver does."""
    raw = os.pread(fd, len(MAGIC) + _HEAD.size, 0)
    if len(raw) < len(MAGIC) + _HEAD.size or raw[: len(MAGIC)] not in _CHECKSUMS:
        raise BadPacket(f"{path} is not a snapshot of this version or the one before it")
    _, head_bytes = _HEAD.unpack_from(raw, len(MAGIC))
    try:
        return msgspec.msgpack.decode(os.pread(fd, head_bytes, len(raw)), type=SnapshotHeader)
    except (msgspec.MsgspecError, ValueError) as error:
        raise BadPacket(f"{path} has no readable header: {error}") from None


def write_snapshot(path: Path, header: SnapshotHeader, slices: Iterator[bytes]) -> None:
    """Writes and syncs the file, but not its directory entry. Raises OSError."""
    head = msgspec.msgpack.encode(header)
    checksum = crc32c(0, head)
    with path.open("wb", buffering=WRITE_BYTES) as file:
        file.write(bytes(len(MAGIC) + _HEAD.size) + head)
        unsynced = 0
        for data in slices:
            checksum = crc32c(checksum, data)
            unsynced += file.write(data)
            if unsynced >= SYNC_BYTES:
                file.flush()
                os.fdatasync(file.fileno())
                unsynced = 0
            time.sleep(ENCODING_PAUSE_S)
        file.seek(0)
        file.write(MAGIC + _HEAD.pack(checksum, len(head)))
        file.flush()
        os.fsync(file.fileno())


def read_snapshot(path: Path) -> tuple[SnapshotHeader, bytes]:
    """Raises BadPacket for a damaged file, OSError."""
    header = check_snapshot(path)
    with _open_data(path) as file:
        return header, file.read()


def _open_data(path: Path) -> BinaryIO:
    file = path.open("rb")
    _, head_bytes = _HEAD.unpack(file.read(len(MAGIC) + _HEAD.size)[len(MAGIC) :])
    file.seek(head_bytes, os.SEEK_CUR)
    return file


def check_snapshot(path: Path) -> SnapshotHeader:
    """The header of a whole and undamaged snapshot. Raises BadPacket, OSError."""
    with path.open("rb") as file:
        start = file.read(len(MAGIC) + _HEAD.size)
        if len(start) < len(MAGIC) + _HEAD.size or start[: len(MAGIC)] not in _CHECKSUMS:
            raise BadPacket(f"{path} is not a snapshot of this version or the one before it")
        checksum_of = _CHECKSUMS[start[: len(MAGIC)]]
        expected, head_bytes = _HEAD.unpack_from(start, len(MAGIC))
        first = file.read(max(READ_BYTES, head_bytes))
        checksum = checksum_of(0, first)
        while data := file.read(READ_BYTES):
            checksum = checksum_of(checksum, data)
    if checksum != expected:
        raise BadPacket(f"{path} is damaged")
    try:
        return msgspec.msgpack.decode(first[:head_bytes], type=SnapshotHeader)
    except (msgspec.MsgspecError, ValueError) as error:
        raise BadPacket(f"{path} has no readable header: {error}") from None
