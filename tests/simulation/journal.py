"""The stored state and the messages of a simulated Raft member."""

from dataclasses import dataclass, field
from typing import NamedTuple

BATCH_MAX = 64  # maximum number of log entries per message


class Entry(NamedTuple):
    """A log entry.

    `data` is None for a leader's first entry and for a membership change. `voters` is the set of
    voters that takes effect with this entry.
    """

    term: int
    at_ms: int
    data: bytes | None
    voters: tuple[str, ...]


@dataclass
class Stored:
    """A member's persistent state. `entries[0]` has the index `base` + 1."""

    term: int = 0
    voted_for: str | None = None
    entries: list[Entry] = field(default_factory=list)
    base: int = 0
    base_term: int = 0
    snapshot: bytes | None = None
    snapshot_at: int = 0
    voters: tuple[str, ...] = ()  # the voters at index `base`
    committed: int = 0
    is_full: bool = False  # while the disk is full, the member neither sends nor receives messages

    @property
    def last(self) -> int:
        return self.base + len(self.entries)

    @property
    def newest_voters(self) -> tuple[str, ...]:
        """Return the latest set of voters.

        A change of voters takes effect as soon as its log entry is written.
        """
        return self.entries[-1].voters if self.entries else self.voters

    def term_at(self, index: int) -> int:
        return self.base_term if index == self.base else self.entries[index - self.base - 1].term

    def entry(self, index: int) -> Entry:
        return self.entries[index - self.base - 1]

    def after(self, index: int, count: int = BATCH_MAX) -> list[Entry]:
        return self.entries[index - self.base : index - self.base + count]

    def cut(self, after: int) -> None:
        del self.entries[after - self.base :]

    def trim(self, upto: int) -> None:
        """Discard the entries up to and including `upto`."""
        self.voters = self.entry(upto).voters
        self.base_term = self.term_at(upto)
        del self.entries[: upto - self.base]
        self.base = upto


class Append(NamedTuple):
    """A message that the leader sends to replicate its log.

    It holds either the entries after index `before` or a snapshot at that index.
    """

    term: int
    leader: str
    before: int
    before_term: int
    entries: list[Entry]
    committed: int
    snapshot: bytes | None
    voters: tuple[str, ...]
