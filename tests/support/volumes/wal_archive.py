"""Helpers for unit/postgres/test_wal_archive.py, which other tests use too."""

from cube.postgres.core.archive import (
    Base,
    Piece,
)

SEGMENT, DAY_S, CHAIN = 16 << 20, 86_400, "abc.7"


def piece(name: str, start: int, end: float, at_s: int, line: int = 1, chain: str = CHAIN) -> Piece:
    """Return a piece on the timeline `line`, whose offsets are given in segments."""
    return Piece(chain, line, start * SEGMENT, int(end * SEGMENT), at_s * 1000, name)


def base(name: str, start: float, at_s: int, chain: str = CHAIN) -> Base:
    """Return a base backup that took five seconds."""
    return Base(chain, 1, int(start * SEGMENT), (at_s - 5) * 1000, at_s * 1000, name)
