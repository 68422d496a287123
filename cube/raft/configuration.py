"""The voters at every index of the log. Pure.

A membership entry lists all voters, so one entry is enough to know them exactly. It counts from the
moment it is in the log (Raft §4.1). If it is truncated, it is dropped from this list.
"""

from __future__ import annotations

import msgspec


class Configuration(msgspec.Struct, frozen=True):
    """`base`: the voters before the first change. Invariant: `changes` is ordered by index."""

    base: frozenset[str]
    changes: tuple[tuple[int, frozenset[str]], ...] = ()

    @property
    def current(self) -> frozenset[str]:
        return self.changes[-1][1] if self.changes else self.base

    @property
    def last_index(self) -> int:
        """Index of the newest change; 0 if there is none."""
        return self.changes[-1][0] if self.changes else 0

    def at(self, index: int) -> frozenset[str]:
        """The voters after the entry at `index`."""
        members = self.base
        for changed_at, changed_to in self.changes:
            if changed_at > index:
                break
            members = changed_to
        return members

    def appended(self, index: int, members: frozenset[str]) -> Configuration:
        assert index > self.last_index
        return Configuration(self.base, (*self.changes, (index, members)))

    def cut_from(self, index: int) -> Configuration:
        """Without the changes at `index` and above."""
        return Configuration(self.base, tuple(c for c in self.changes if c[0] < index))

    def rebased(self, index: int) -> Configuration:
        """Without the history before `index`."""
        return Configuration(self.at(index), tuple(c for c in self.changes if c[0] > index))
