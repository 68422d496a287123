"""Parse the output of `restic snapshots --json` piece by piece.

restic prints all snapshots on one line. Jobs control how many there are and how long their tags
are, so a limit on the whole line would let one job make every listing fail.
"""

import codecs
import json
import re
from collections.abc import Callable

import msgspec

SNAPSHOT_CHARS_MAX = 1 << 20  # Cube's largest snapshots, with 64 volumes, have about 32 KiB

_START = re.compile(r"\n(?:\[(?=[]{])|(null))")  # warnings may come before the list
_START_CHARS_MAX = len("\nnull")
_SEPARATOR = re.compile(r"[,\s]*")
_DECODER = json.JSONDecoder()


class ListedSnapshot(msgspec.Struct, frozen=True):
    id: str
    time: str
    tags: tuple[str, ...] | None = None


class Listing:
    """A parser that passes each snapshot to `on_snapshot`, and holds at most one in memory."""

    def __init__(self, on_snapshot: Callable[[ListedSnapshot], None]) -> None:
        self._on_snapshot = on_snapshot
        self._decode = codecs.getincrementaldecoder("utf-8")("replace").decode
        self._text = "\n"
        self._has_started = self._has_ended = False

    def feed(self, piece: bytes) -> None:
        """Parse the next piece of output. Raise ValueError if a snapshot is malformed."""
        if self._has_ended:
            return
        text = self._text + self._decode(piece)
        at = 0
        if not self._has_started:
            if (start := _START.search(text)) is None:
                self._text = text[-_START_CHARS_MAX:]
                return
            self._has_started = True
            self._has_ended = bool(start[1])
            at = start.end()
        while not self._has_ended:
            separator = _SEPARATOR.match(text, at)
            assert separator is not None, "the pattern matches the empty string"
            at = separator.end()
            self._has_ended = text.startswith("]", at)
            try:
                value, at = _DECODER.raw_decode(text, at)
            except json.JSONDecodeError:  # the list has ended, or the snapshot is incomplete
                break
            self._on_snapshot(msgspec.convert(value, ListedSnapshot))
        self._text = text[at:]
        if not self._has_ended and len(self._text) > SNAPSHOT_CHARS_MAX:
            raise ValueError("restic printed a malformed list of snapshots")

    def finish(self) -> None:
        """Raise ValueError unless the output held a whole list."""
        if not self._has_ended:
            raise ValueError("restic printed no list of snapshots")
