"""Compare a client's acknowledged writes with what a product has afterwards.

The client makes one write at a time. So data from one instant has all writes up to some point, perhaps
a part of the next one, and nothing of the rest. The rules use only that, and nothing that Cube reports.
"""

from collections.abc import Sequence
from dataclasses import dataclass

LOSS_S_MAX = 60  # the products' max_loss
FILE_LOSS_S_MAX = 10  # beside PostgreSQL, files need no freeze, and are copied every few seconds


@dataclass(frozen=True)
class Kind:
    """A kind of write. If it `is_row_first`, any crash during it can leave a row without its file."""

    name: str
    has_row: bool = True
    has_file: bool = True
    is_row_first: bool = False


@dataclass(frozen=True, repr=False)
class Write:
    """An acknowledged write, with Unix times, and the parts of it that were found to be gone."""

    kind: Kind
    key: str
    sent_at: float
    acked_at: float
    lacks_row: bool = False
    lacks_file: bool = False

    @property
    def is_whole(self) -> bool:
        return not (self.lacks_row or self.lacks_file)

    @property
    def keeps_row(self) -> bool:
        return self.kind.has_row and not self.lacks_row

    @property
    def keeps_file(self) -> bool:
        return self.kind.has_file and not self.lacks_file

    @property
    def is_broken(self) -> bool:
        return self.keeps_row and self.lacks_file

    def __repr__(self) -> str:
        return f"{self.kind.name} {self.key}"


def since_first_loss(writes: Sequence[Write]) -> Sequence[Write]:
    return next((writes[at:] for at, write in enumerate(writes) if not write.is_whole), ())


def _check_rows_have_files(affected: Sequence[Write]) -> None:
    is_excused = bool(affected) and affected[0].kind.is_row_first
    broken = [write for write in affected[is_excused:] if write.is_broken]
    assert not broken, f"rows without their files: {broken}"


def check_failover(writes: Sequence[Write], cut_at: float, *, has_postgres: bool) -> None:
    """Assert that PostgreSQL has lost nothing, and that all other data is from one instant."""
    affected = since_first_loss(writes)
    late = [write for write in affected if write.sent_at > cut_at and not write.is_whole]
    assert not late, f"lost, although written after the cut: {late}"
    kept = [
        write
        for write in affected[1:]
        if write.acked_at < cut_at and (write.keeps_file or (write.keeps_row and not has_postgres))
    ]
    assert not kept, f"not from one instant: lost {affected[0]}, but kept {kept}"
    if has_postgres:
        lost = [write for write in affected if write.lacks_row]
        assert not lost, f"PostgreSQL lost rows: {lost}"
        old = [write for write in affected if write.acked_at < cut_at - FILE_LOSS_S_MAX]
        assert not old, f"lost, although finished long before the cut: {old}"
    else:
        old = [write for write in affected if write.acked_at < cut_at - LOSS_S_MAX]
        assert not old, f"lost, although older than max_loss: {old}"
        _check_rows_have_files(affected)


def check_restore(writes: Sequence[Write], began_at: float, ended_at: float) -> None:
    """Assert that the rows are from one instant between the two times, and have their files."""
    affected = since_first_loss(writes)
    early = [write for write in affected if write.acked_at < began_at and not write.is_whole]
    assert not early, f"lost, although written before the backup: {early}"
    later = (write for write in writes if write.sent_at > ended_at)
    late = [write for write in later if write.keeps_row or write.keeps_file]
    assert not late, f"kept, although written after the backup: {late}"
    kept = [write for write in affected[1:] if write.keeps_row]
    assert not kept, f"not from one instant: lost {affected[0]}, but kept {kept}"
    _check_rows_have_files(affected)
