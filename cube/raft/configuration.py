"""Track the set of voters at every index of the log.

Each membership entry lists all voters, so earlier entries are not needed to determine them. An
entry takes effect as soon as it is in the log (Raft §4.1), and is undone if truncation removes it.
"""

import msgspec


class Configuration(msgspec.Struct, frozen=True):
    """The history of the voters: an initial set `base`, and `changes` ordered by index."""

    base: frozenset[str]
    changes: tuple[tuple[int, frozenset[str]], ...] = ()

    @property
    def current(self) -> frozenset[str]:
        return self.changes[-1][1] if self.changes else self.base

    @property
    def last_index(self) -> int:
        """Return the index of the newest change, or 0 if there is none."""
        return self.changes[-1][0] if self.changes else 0

    def at(self, index: int) -> frozenset[str]:
        """Return the voters in effect after the entry at `index`."""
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
        """Return a copy of the voter history without the changes at or after `index`."""
        return Configuration(self.base, tuple(c for c in self.changes if c[0] < index))

    def rebased(self, index: int) -> Configuration:
        """Return a copy of the voter history with the changes up to `index` merged into `base`."""
        return Configuration(self.at(index), tuple(c for c in self.changes if c[0] > index))
