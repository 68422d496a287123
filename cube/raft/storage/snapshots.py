"""Write, send and receive the Raft snapshot file.

A snapshot stores the index and term of its last entry and the voters at that point. The journal
continues from there. A new snapshot is renamed over the old snapshot, and only then is the journal
trimmed. A crash may therefore leave more of the journal than needed, but never less.

PySyncObj's serializer is not used. It relies on pickle, mistakes a partly received file for a
complete file, and lets a slow local snapshot overwrite a newer snapshot received from a peer.
"""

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
from cube.raft.storage.files import crc32c

logger = logging.getLogger(__name__)

MAGIC = b"CUBESNP2"
_HEAD = struct.Struct("<II")  # checksum of the rest of the file, header length
WRITE_BYTES = READ_BYTES = 256 << 10
# Sync the snapshot in increments, because one large sync at the end would delay the journal's
# syncs.
SYNC_BYTES = 1 << 20
# Pause between encoded chunks, so that the Raft thread and the event loop can acquire the GIL.
ENCODING_PAUSE_S = 0.0005
# Delay before retrying a snapshot that failed, for example because of a full disk or a bug in the
# encoder.
RETRY_S = 10.0
CHUNK_BYTES = 256 << 10
# Maximum snapshot bytes in one reply to a learner.
PIECE_BYTES = 1 << 20
# Limit on open files: the newest snapshot plus older ones that slow learners are still reading.
PIECES_OPEN_MAX = 4
PIECES_IDLE_S = 60.0
# Maximum snapshot size, which keeps a faulty peer from filling the disk.
SNAPSHOT_BYTES_MAX = 4 << 30


class SnapshotHeader(msgspec.Struct, frozen=True):
    index: int
    term: int
    voters: tuple[str, ...]


class _Sending(msgspec.Struct):
    file: BinaryIO
    offset: int


class SnapshotStore:
    """The manager of the `snapshot` file in the data directory.

    The Raft thread owns this object; only the encoding runs on another thread.
    """

    def __init__(self, directory: Path) -> None:
        self._path = directory / "snapshot"
        self._encoding_path = directory / "snapshot.encoding"
        self._receiving_path = directory / "snapshot.receiving"
        self.header: SnapshotHeader | None = None
        self._encoder: threading.Thread | None = None
        self._encoded: SnapshotHeader | BaseException | None = None
        self._retry_at = 0.0
        self._sending: dict[str, _Sending] = {}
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
        """Return the last index that the snapshot covers, or 0 if there is no snapshot."""
        return self.header.index if self.header is not None else 0

    def load(self) -> bytes | None:
        """Read the snapshot, store its header in `header`, and return the serialised state.

        Return None if there is no snapshot. Raise BadPacket if the file is damaged, because the
        journal is useless without the snapshot.
        """
        if not self._path.exists():
            return None
        self.header, data = read_snapshot(self._path)
        return data

    def open_data(self) -> BinaryIO:
        """Open the current snapshot, positioned at the start of the serialised state.

        The file stays readable even if the snapshot is replaced. May raise OSError.
        """
        return _open_data(self._path)

    # -- creating a snapshot -----------------------------------------------------------------------

    def start_encoding(
        self,
        header: SnapshotHeader,
        encode: Callable[[], Iterator[bytes]],
        on_end: Callable[[], None],
    ) -> None:
        """Run `encode` on a new thread and write its output next to the current snapshot.

        That thread then calls `on_end`, after which the caller should call finish(). Only one
        encoding may run at a time.
        """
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
        """Install the newly encoded snapshot and return its header.

        Return None if the encoding is still running, has failed or is already outdated. May raise
        OSError.
        """
        encoder = self._encoder
        encoded = self._encoded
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
        self._replace_with(self._encoding_path, encoded)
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

    # -- sending a snapshot ------------------------------------------------------------------------

    def next_chunk(self, receiver: str) -> tuple[bytes, int, bool] | None:
        """Return the next (bytes, offset, is_last) for `receiver`, or None if there is no snapshot.

        May raise OSError.
        """
        sending = self._sending.get(receiver)
        if sending is None:
            if self.header is None:
                return None
            file = self._path.open("rb")
            sending = self._sending[receiver] = _Sending(file, 0)
        data = sending.file.read(CHUNK_BYTES)
        offset = sending.offset
        sending.offset += len(data)
        is_last = len(data) < CHUNK_BYTES
        if is_last:
            self.cancel_sending(receiver)
        return data, offset, is_last

    def cancel_sending(self, receiver: str) -> None:
        sending = self._sending.pop(receiver, None)
        if sending is not None:
            sending.file.close()

    # -- receiving a snapshot ----------------------------------------------------------------------

    def receive(self, sender: str, chunk: list[object]) -> int | None:
        """Store a chunk. Return the snapshot's index if it is now complete, otherwise None.

        A complete snapshot replaces the current one if it is newer. After an out-of-order chunk or
        a damaged file, the sender starts over. May raise OSError.
        """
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
            self._replace_with(self._receiving_path, header)
        return header.index

    def received_bytes(self, sender: str) -> int:
        """Return the number of snapshot bytes received so far from `sender`."""
        file = self._receiving
        return file.tell() if file is not None and self._receiving_from == sender else 0

    def close(self) -> None:
        """Wait for the encoding thread and close all open files."""
        if self._encoder is not None:
            self._encoder.join()  # the encoder's output file is ignored on the next start
        self.stop_receiving()
        for receiver in list(self._sending):
            self.cancel_sending(receiver)

    def stop_receiving(self) -> None:
        """Discard a partly received snapshot. The sender will start over."""
        if self._receiving is not None:
            self._receiving.close()
            self._receiving = None

    def _replace_with(self, path: Path, header: SnapshotHeader) -> None:
        """Replace the current snapshot with the file at `path`.

        If this raises OSError, the journal must not be trimmed.
        """
        # Close the file on another thread, because the final close of a large deleted file blocks
        # until its disk space is freed.
        previous = os.open(self._path, os.O_RDONLY | os.O_CLOEXEC) if self.header else None
        try:
            os.rename(path, self._path)
        finally:
            if previous is not None:
                threading.Thread(target=os.close, args=(previous,), daemon=True).start()
        self.header = header
        sync_path(self._path.parent)


class _OpenSnapshot(msgspec.Struct):
    fd: int
    size: int
    used_at: float


class SnapshotPieces:
    """A reader that serves the snapshot to learners in chunks.

    Its methods are called from other threads, one call at a time. A snapshot file stays open while
    a learner keeps reading it, so a slow learner gets the whole file even if the snapshot is
    replaced.
    """

    def __init__(self, path: Path) -> None:
        self._path = path
        self._open: dict[int, _OpenSnapshot] = {}

    def has(self, index: int) -> bool:
        return index in self._open

    def read(self, index: int, offset: int) -> tuple[int, int, bytes, bool]:
        """Return (index, offset, data, is_last) for a piece of the snapshot at `index`.

        If that piece is unavailable, return the first piece of the newest snapshot. May raise
        OSError or BadPacket.
        """
        self._expire()
        if index not in self._open or offset > self._open[index].size:
            index = self._open_newest()
            offset = 0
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
                self._open[index] = _OpenSnapshot(os.dup(fd), size, monotonic())
        finally:
            os.close(fd)
        return index

    def _expire(self) -> None:
        oldest_first = sorted(self._open, key=lambda index: self._open[index].used_at)
        excess = len(oldest_first) - PIECES_OPEN_MAX + 1
        for place, index in enumerate(oldest_first):
            if place < excess or monotonic() - self._open[index].used_at > PIECES_IDLE_S:
                os.close(self._open.pop(index).fd)


def _read_header(fd: int, path: Path) -> SnapshotHeader:
    """Read a snapshot's header. Verifying the checksum is left to the receiver."""
    raw = os.pread(fd, len(MAGIC) + _HEAD.size, 0)
    if len(raw) < len(MAGIC) + _HEAD.size or not raw.startswith(MAGIC):
        raise BadPacket(f"{path} is not a snapshot")
    _, head_bytes = _HEAD.unpack_from(raw, len(MAGIC))
    try:
        return msgspec.msgpack.decode(os.pread(fd, head_bytes, len(raw)), type=SnapshotHeader)
    except (msgspec.MsgspecError, ValueError) as error:
        raise BadPacket(f"{path} has no readable header: {error}") from None


def write_snapshot(path: Path, header: SnapshotHeader, slices: Iterator[bytes]) -> None:
    """Write and sync a snapshot file, but not its directory entry. May raise OSError."""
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
    """Return a snapshot's header and data.

    Raise BadPacket if the file is damaged, and OSError if it cannot be read.
    """
    header = check_snapshot(path)
    with _open_data(path) as file:
        return header, file.read()


def _open_data(path: Path) -> BinaryIO:
    file = path.open("rb")
    _, head_bytes = _HEAD.unpack(file.read(len(MAGIC) + _HEAD.size)[len(MAGIC) :])
    file.seek(head_bytes, os.SEEK_CUR)
    return file


def check_snapshot(path: Path) -> SnapshotHeader:
    """Verify a snapshot file and return its header. May raise BadPacket or OSError."""
    with path.open("rb") as file:
        start = file.read(len(MAGIC) + _HEAD.size)
        if len(start) < len(MAGIC) + _HEAD.size or not start.startswith(MAGIC):
            raise BadPacket(f"{path} is not a snapshot")
        expected, head_bytes = _HEAD.unpack_from(start, len(MAGIC))
        first = file.read(max(READ_BYTES, head_bytes))
        checksum = crc32c(0, first)
        while data := file.read(READ_BYTES):
            checksum = crc32c(checksum, data)
    if checksum != expected:
        raise BadPacket(f"{path} is damaged")
    try:
        return msgspec.msgpack.decode(first[:head_bytes], type=SnapshotHeader)
    except (msgspec.MsgspecError, ValueError) as error:
        raise BadPacket(f"{path} has no readable header: {error}") from None
