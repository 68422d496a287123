"""Serve the log to learners and other members that fetch it.

Responses contain only committed entries. These are the same on every member, so any member may
respond and no entry is ever retracted. Members that request the same entries get the same encoded
bytes.

This module runs on the caller's event loop. The Raft thread publishes a View after each iteration.
A View's entries are the journal's own list, read without a lock. That is safe because the committed
part never changes, compaction replaces the whole list, and the interpreter copies a slice
atomically.
"""

import asyncio
from collections.abc import Sequence
from pathlib import Path
from typing import Annotated

import msgspec

from cube.model.errors import BadPacket, Unavailable
from cube.ports.log import FEED_BYTES_MAX, FOLLOWERS_MAX, LogPosition
from cube.raft.commands import (
    ADDRESS_CHARS_MAX,
    KIND_DATA,
    KIND_MEMBERS,
    KIND_NO_OP,
    decode_members,
    kind_of,
    split,
)
from cube.raft.library import Entry
from cube.raft.storage.snapshots import SnapshotPieces

# Limits per response. They are large enough for a learner to catch up in a few rounds, and small
# enough that FOLLOWERS_MAX slow readers fit in memory.
ANSWER_ENTRIES_MAX = 5_000
ANSWER_ENTRY_BYTES_MAX = 1 << 20
# Maximum wait before responding, so that the requester can tell that this member is alive.
WAIT_MS_MAX = 5_000
# The number of encoded responses cached for reuse when several members request the same entries.
RESPONSE_CACHE_SIZE = 4

_Index = Annotated[int, msgspec.Meta(ge=0)]
_Address = Annotated[str, msgspec.Meta(max_length=ADDRESS_CHARS_MAX)]
_KINDS = (KIND_DATA, KIND_NO_OP, KIND_MEMBERS)


class Office(msgspec.Struct, frozen=True):
    """The current leader and term, as known to the responding member.

    `leader` is empty if unknown. `is_current` means that the member is in contact with the leader
    and is nearly caught up. `cluster` includes the lineage. Entries from another cluster or lineage
    are rejected.
    """

    term: _Index
    leader: _Address
    is_current: bool
    cluster: _Address

    def __str__(self) -> str:
        return f"{self.term} {self.leader} {int(self.is_current)}"


class Entries(msgspec.Struct, frozen=True, tag=True):
    """A response with the committed entries that follow (previous_index, previous_term)."""

    office: Office
    commit_index: _Index
    previous_index: _Index
    previous_term: _Index
    entries: list[tuple[bytes, _Index, _Index]]


class Piece(msgspec.Struct, frozen=True, tag=True):
    """A response that contains one chunk of the snapshot taken at `index`."""

    office: Office
    index: _Index
    offset: _Index
    is_last: bool
    data: bytes


Answer = Entries | Piece
_encoder = msgspec.msgpack.Encoder()
_decoder: msgspec.msgpack.Decoder[Answer] = msgspec.msgpack.Decoder(Answer)


def decode_answer(data: bytes) -> Answer:
    """Decode and validate a response to a log fetch (Entries or Piece), or raise BadPacket."""
    if len(data) > FEED_BYTES_MAX:
        raise BadPacket(f"the response is too large ({len(data)} bytes)")
    try:
        answer = _decoder.decode(data)
    except (msgspec.MsgspecError, ValueError, TypeError, RecursionError) as error:
        raise BadPacket(f"cannot decode the response: {error}") from None
    if isinstance(answer, Entries):
        index = answer.previous_index
        term = answer.previous_term
        for command, entry_index, entry_term in answer.entries:
            index += 1
            if entry_index != index or entry_term < term or kind_of(command) not in _KINDS:
                raise BadPacket(f"the response has no valid entry at index {index}")
            term = entry_term
            if kind_of(command) == KIND_MEMBERS:
                decode_members(command)
            elif kind_of(command) == KIND_DATA:
                split(command)
        if index > answer.commit_index:
            raise BadPacket("the response contains uncommitted entries")
    return answer


class View(msgspec.Struct, frozen=True):
    """A member's log as of the end of one iteration of the Raft thread."""

    office: Office
    commit_index: int
    entries: Sequence[Entry]
    fault: str


class LogFeed:
    """The server side of log fetching, owned by the caller's event loop.

    The Raft thread uses only `view` and `is_awaited`.
    """

    def __init__(self, directory: Path) -> None:
        """Set up a feed that serves the snapshot stored in `directory`."""
        self.view: View | None = None
        self._pieces = SnapshotPieces(directory / "snapshot")
        # read one snapshot chunk at a time, to limit disk and memory use
        self._reading = asyncio.Lock()
        self._waiting = 0
        self._view_changed = asyncio.Event()
        self._answers: dict[tuple[object, ...], bytes] = {}
        self._is_closed = False

    @property
    def is_awaited(self) -> bool:
        return self._waiting > 0

    def on_view_changed(self) -> None:
        """Wake the waiting requests after `view` has changed."""
        view_changed, self._view_changed = self._view_changed, asyncio.Event()
        view_changed.set()

    def close(self) -> None:
        self._is_closed = True
        self.on_view_changed()
        self._pieces.close()

    async def feed(self, position: LogPosition, wait_ms: int) -> bytes:
        """Return the entries after `position`. See cube.ports.log.Log."""
        if self._waiting >= FOLLOWERS_MAX:
            raise Unavailable(f"this member already has {FOLLOWERS_MAX} followers")
        now_s = asyncio.get_running_loop().time
        deadline_s = now_s() + min(wait_ms, WAIT_MS_MAX) / 1000
        self._waiting += 1
        try:
            while True:
                view_changed = self._view_changed
                answer = await self._answer(position, is_late=now_s() >= deadline_s)
                if answer is not None:
                    return answer
                try:
                    async with asyncio.timeout_at(deadline_s):
                        await view_changed.wait()
                except TimeoutError:
                    continue
        finally:
            self._waiting -= 1

    async def _answer(self, position: LogPosition, *, is_late: bool) -> bytes | None:
        """Build a response, or return None if there is nothing new and the request can still wait."""
        view = self.view
        if view is None or self._is_closed:
            raise Unavailable("the log is not running")
        if view.fault:
            raise Unavailable(view.fault)
        entries = view.entries
        first_index = entries[0][1]
        if position.index > view.commit_index:
            if is_late:
                raise Unavailable(
                    f"this member is at index {view.commit_index} and has not reached {position.index} yet"
                )
            return None
        if position.index < first_index or (
            position.snapshot and self._pieces.has(position.snapshot)
        ):
            return await self._piece(view, position)
        start = position.index - first_index
        if entries[start][2] != position.term:
            raise Unavailable(
                f"entry {position.index} has a different term here; one of the two nodes has outdated data"
            )
        if (
            position.index == view.commit_index
            and position.office == str(view.office)
            and not is_late
        ):
            return None
        end = view.commit_index - first_index + 1
        return self._encode(
            view, position, _limit_size(entries[start + 1 : end][:ANSWER_ENTRIES_MAX])
        )

    def _encode(self, view: View, position: LogPosition, entries: list[Entry]) -> bytes:
        key = (position.index, position.term, len(entries), view.commit_index, view.office)
        answer = self._answers.get(key)
        if answer is None:
            answer = _encoder.encode(
                Entries(view.office, view.commit_index, position.index, position.term, entries)
            )
            while len(self._answers) >= RESPONSE_CACHE_SIZE:
                del self._answers[next(iter(self._answers))]
            self._answers[key] = answer
        return answer

    async def _piece(self, view: View, position: LogPosition) -> bytes:
        async with self._reading:
            try:
                index, offset, data, is_last = await asyncio.to_thread(
                    self._pieces.read, position.snapshot, position.offset
                )
            except (OSError, BadPacket) as error:
                raise Unavailable(f"the snapshot cannot be read: {error}") from None
        return _encoder.encode(Piece(view.office, index, offset, is_last, data))


def _limit_size(entries: Sequence[Entry]) -> list[Entry]:
    """Return as many entries as fit in one response, but always at least one entry."""
    size = 0
    for number, entry in enumerate(entries):
        size += len(entry[0])
        if size > ANSWER_ENTRY_BYTES_MAX and number:
            return list(entries[:number])
    return list(entries)
