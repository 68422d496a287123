"""What a compose file says and Cube does otherwise: all of it, and the few lines that people are shown."""

from __future__ import annotations

import enum
import re
from collections.abc import Sequence

import msgspec

LINES_MAX = 10  # nobody reads more before the rollout begins

_IN_SERVICE = re.compile(r'(?:.*: )?services\.("(?:[^"\\]|\\.)*"|[^.\[]+)\.(.+)', re.DOTALL)
_INDEX = re.compile(r"\[\d+\]")


class Weight(enum.IntEnum):
    QUIET = 0  # the application works as it is: nobody has to do anything
    WARNING = 1
    DANGER = 2  # data may seem lost, or others may not reach it


class Note(msgspec.Struct, frozen=True):
    path: str
    sentence: str
    weight: Weight = Weight.WARNING


def in_short(notes: Sequence[Note]) -> tuple[str, ...]:
    """A line for each kind of note that is not quiet, the most important first, LINES_MAX at most."""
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
    """What several services may say: the path within the service."""
    found = _IN_SERVICE.fullmatch(path)
    return _INDEX.sub("", found[2]) if found else path


def _where(key: str, notes: Sequence[Note]) -> str:
    services = {found[1] for note in notes if (found := _IN_SERVICE.fullmatch(note.path))}
    return notes[0].path if len(services) < 2 else f"{key} ({len(services)} services)"
