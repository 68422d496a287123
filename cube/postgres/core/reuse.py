"""Decide how an old copy of a database can become a standby of the current one."""

import enum
from typing import NamedTuple

_SEGMENT_CHARS = 16  # a WAL file's name ends with its number, after that of its timeline


class Refill(enum.Enum):
    FOLLOW = enum.auto()  # the copy is an earlier state of the primary
    REWIND = enum.auto()
    SEED = enum.auto()


class OldCopy(NamedTuple):
    """The control file of a copy, from pg_controldata. `checkpoint` is a WAL offset."""

    system_id: str
    is_shut_down: bool
    timeline: int
    checkpoint: int
    wal_file: str  # the file that holds the checkpoint
    logs_hints: bool = True  # it ran with wal_log_hints or with checksums


class Source(NamedTuple):
    """A primary's past. `forks` has the WAL offset at which it left each earlier timeline."""

    system_id: str
    timeline: int
    forks: dict[int, int]
    oldest_segment: str
    size_bytes: int


def wal_offset(text: str) -> int:
    """Convert a position such as `0/16B3748` to bytes."""
    high, _, low = text.partition("/")
    return (int(high, 16) << 32) + int(low, 16)


def refill_of(copy: OldCopy | None, source: Source) -> Refill:
    """Return the cheapest way to bring the copy up to date."""
    if copy is None or copy.system_id != source.system_id:
        return Refill.SEED
    is_same_timeline = copy.timeline == source.timeline
    is_before_fork = copy.checkpoint < source.forks.get(copy.timeline, 0)
    if copy.is_shut_down and (is_same_timeline or is_before_fork):
        has_wal = source.oldest_segment <= copy.wal_file[-_SEGMENT_CHARS:]
        return Refill.FOLLOW if has_wal else Refill.SEED
    if not copy.logs_hints and copy.timeline not in source.forks:
        return Refill.SEED  # see scripts.FORGET_HINTS
    # pg_rewind assumes that two servers on the same timeline have not diverged.
    return Refill.SEED if is_same_timeline else Refill.REWIND
