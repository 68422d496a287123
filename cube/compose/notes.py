"""Notes about compose settings that Cube treats differently, and their summary for users."""

from __future__ import annotations

import enum
import re
from collections.abc import Sequence

import msgspec

# maximum lines in the warning summary; users will not read more than this before a rollout starts
LINES_MAX = 10

_IN_SERVICE = re.compile(r'(?:.*: )?services\.("(?:[^"\\]|\\.)*"|[^.\[]+)\.(.+)', re.DOTALL)
_INDEX = re.compile(r"\[\d+\]")


class Weight(enum.IntEnum):
    QUIET = 0  # the application works, and no action is needed
    WARNING = 1
    DANGER = 2  # data may appear lost, or the service may be unreachable


class Note(msgspec.Struct, frozen=True):
    path: str
    sentence: str
    weight: Weight = Weight.WARNING


def summarize_notes(notes: Sequence[Note]) -> tuple[str, ...]:
    """Return one line per kind of warning, most severe first, and at most LINES_MAX lines."""
    kinds: dict[tuple[int, str, str], list[Note]] = {}
    for note in notes:
        if note.weight is not Weight.QUIET:
            kinds.setdefault((-note.weight, _key(note.path), note.sentence), []).append(note)
    ordered = sorted(kinds.items(), key=lambda kind: kind[0][0])
    lines = [f"{_where(key, found)}: {sentence}" for (_, key, sentence), found in ordered]
    if len(lines) <= LINES_MAX:
        return tuple(lines)
    more = len(lines) - LINES_MAX + 1
    return (*lines[: LINES_MAX - 1], f"and {more} more; cube job convert FILE lists them")


def _key(path: str) -> str:
    """Return the path within the service, so that notes from several services can be grouped."""
    found = _IN_SERVICE.fullmatch(path)
    return _INDEX.sub("", found[2]) if found else path


def _where(key: str, notes: Sequence[Note]) -> str:
    services = {found[1] for note in notes if (found := _IN_SERVICE.fullmatch(note.path))}
    return notes[0].path if len(services) < 2 else f"{key} ({len(services)} services)"
