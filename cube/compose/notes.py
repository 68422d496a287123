"""Notes about compose settings that Cube treats differently, and their summary for users."""

import enum
import re
from collections.abc import Iterable, Sequence

import msgspec

from cube.model.units import listed

# maximum lines in the warning summary; users will not read more than this before a rollout starts
LINES_MAX = 10
NAMES_MAX = 4  # maximum number of services or subjects that one line lists

_IN_SERVICE = re.compile(r'(?:.*: )?services\.("(?:[^"\\]|\\.)*"|[^.\[]+)(?:\.(.+))?', re.DOTALL)
_INDEX = re.compile(r"\[\d+\]")


class Weight(enum.IntEnum):
    QUIET = 0  # the application behaves the same; only `cube job convert` prints it
    NOTE = 1  # the user may notice it, but has nothing to do
    WARNING = 2  # the user has something to do or to check, and the sentence says what
    DANGER = 3  # data may appear lost, or the service may be unreachable


WARNINGS = (Weight.WARNING, Weight.DANGER)


class Note(msgspec.Struct, frozen=True):
    """A sentence about the setting at `path`.

    Notes with the same `topic` share one line, although their sentences differ. That line is the
    topic, a format string, filled in with their `subject`s.
    """

    path: str
    sentence: str
    weight: Weight = Weight.WARNING
    topic: str = ""
    subject: str = ""


def summarize_notes(
    notes: Iterable[Note], weights: Sequence[Weight] = WARNINGS, *, is_complete: bool = False
) -> tuple[str, ...]:
    """Return one line for each kind of note that has one of these weights, most severe first.

    Unless `is_complete` is True, LINES_MAX and NAMES_MAX apply.
    """
    kinds: dict[tuple[str, Weight], list[Note]] = {}
    for note in sorted(notes, key=lambda note: -note.weight):
        if note.weight in weights:
            kinds.setdefault((note.topic or note.sentence, note.weight), []).append(note)
    lines = [_line(found, len(found) if is_complete else NAMES_MAX) for found in kinds.values()]
    if is_complete or len(lines) <= LINES_MAX:
        return tuple(lines)
    more = len(lines) - LINES_MAX + 1
    return (*lines[: LINES_MAX - 1], f"and {more} more; run cube job convert FILE to see them all")


def _line(notes: Sequence[Note], names_max: int) -> str:
    def each_once(names: Iterable[str]) -> str:
        return listed(list(dict.fromkeys(names)), names_max)

    first = notes[0]
    sentence = first.sentence
    if any(note.sentence != sentence for note in notes):
        return first.topic.format(each_once(note.subject for note in notes))
    places = [place for note in notes if (place := _IN_SERVICE.fullmatch(note.path))]
    if len(notes) == 1 or len(places) < len(notes):
        return f"{each_once(note.path for note in notes)}: {sentence}"
    keys = each_once(_INDEX.sub("", place[2] or "services") for place in places)
    return f"{keys} ({each_once(place[1] for place in places)}): {sentence}"
