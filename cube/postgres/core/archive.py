"""Decide which WAL to upload, to keep, and to replay for a restore to a point in time.

The archive consists of *pieces*, which are snapshots of consecutive WAL files, and of base backups.
Both belong to a *chain*: one database, for as long as only moves and failovers have replaced its
copy. A restore begins a new chain, so it does not matter if it reuses the number of a timeline.

Each piece ends with a commit that is later than its `at_ms`. Recovery to an earlier time therefore
always finds a commit to stop at, and PostgreSQL itself fails if any WAL before that is missing.

No replication slot holds WAL back for the archive, so a repository that is down cannot fill the
disk. If the server has dropped WAL that was not uploaded, a new base backup is made.

The times are the server's. Recovery stops at the first commit that is later than its target, so it
cannot get past commits that a wrong clock has dated in the future. That counts as a gap too.
"""

import itertools
import re
from collections import defaultdict, deque
from collections.abc import Iterable, Sequence
from typing import Annotated, NamedTuple

import msgspec

from cube.model.storage.clock_jumps import FAST_CLOCK_GRACE_MS
from cube.ports.volumes import VolumeSnapshot, WalSpan

WINDOW_MS = 7 * 86_400_000
# A piece repeats the files of the previous one until it is this large, so that few need to be kept.
PIECE_BYTES = 64 << 20
PIECE_FILES_MAX = 2_048  # a longer backlog counts as a gap
SETBACK_MS = 60_000  # a smaller correction of the clock is not worth a base backup

_SEGMENT = re.compile(r"[0-9A-F]{24}")
_TAG = re.compile(r"wal-(piece|base):([a-z0-9.-]+)" + r":([0-9]{1,20})" * 4)

TimeMs = Annotated[int, msgspec.Meta(ge=0, lt=10**14)]  # a time that can still be formatted


class Position(msgspec.Struct, frozen=True, kw_only=True):
    """The state of a server's WAL. Offsets are in bytes, and `at_ms` is by the server's clock."""

    system_id: Annotated[int, msgspec.Meta(ge=-(1 << 63), le=(1 << 63) - 1)]
    timeline: Annotated[int, msgspec.Meta(gt=0, lt=1 << 32)]
    flushed: Annotated[int, msgspec.Meta(gt=0, le=(1 << 63) - 1)]
    at_ms: TimeMs
    segment_bytes: Annotated[int, msgspec.Meta(ge=1 << 20, le=1 << 30)]  # as initdb allows
    files: tuple[str, ...] = ()  # in pg_wal; only next_piece() may choose among them
    # This changes when a transaction ends, and also with the segment: a new standby's WAL begins in
    # a new segment, so the archive must get that far even if the database is idle.
    activity: str = ""

    def chain(self, volume_timeline: str) -> str:
        return f"{volume_timeline}.{self.system_id}"


class Piece(NamedTuple):
    """The WAL from the offset `start` to `end`, which has every commit up to `at_ms`."""

    chain: str
    timeline: int
    start: int
    end: int
    at_ms: int
    snapshot: str = ""

    @property
    def tag(self) -> str:
        return f"wal-piece:{self.chain}:{self.timeline}:{self.start}:{self.end}:{self.at_ms}"


class Base(NamedTuple):
    """A base backup that needs the WAL from the offset `start`, and is consistent from `at_ms`."""

    chain: str
    timeline: int
    start: int
    began_at_ms: int
    at_ms: int
    snapshot: str = ""

    @property
    def tag(self) -> str:
        return f"wal-base:{self.chain}:{self.timeline}:{self.start}:{self.began_at_ms}:{self.at_ms}"


class Archive(NamedTuple):
    """The base backups and pieces of one volume, oldest first.

    `pinned_ms` has the times of its project's backups, which stay restorable beyond the window.
    """

    bases: Sequence[Base] = ()
    pieces: Sequence[Piece] = ()
    pinned_ms: Sequence[int] = ()


class Replay(NamedTuple):
    """The snapshots for a restore. The files of later pieces replace those of earlier ones."""

    base: Base
    pieces: Sequence[Piece]


def owner_tag(name: str, series: str, app: str) -> str:
    """Return the tag of a volume's archive. Another application's volume never has the same."""
    return f"wal-of:{name}@{series}={app}"


def owner_in(tags: Iterable[str], name: str) -> str:
    """Return the owner_tag() among the tags if it is that of a volume with this name, or ""."""
    return next((tag for tag in tags if tag.startswith(f"wal-of:{name}@")), "")


def archive_of(snapshots: Iterable[tuple[str, Sequence[str]]]) -> Archive:
    """Return the archive that consists of these snapshots, given as their ids and tags."""
    bases = []
    pieces = []
    for id_, tags in snapshots:
        for found in filter(None, map(_TAG.fullmatch, tags)):
            values = found[2], int(found[3]), int(found[4]), int(found[5]), int(found[6]), id_
            if found[1] == "base":
                bases.append(Base(*values))
            else:
                pieces.append(Piece(*values))
    pieces = _oldest_first(pieces)
    usable = (base for base in bases if not _is_misdated(base, bases, pieces))
    return Archive(sorted(usable, key=lambda one: one.at_ms), pieces)


def _oldest_first(pieces: Iterable[Piece]) -> list[Piece]:
    """Sort the pieces by time, except that those of one timeline follow the order of their WAL."""
    by_time = sorted(pieces, key=lambda one: one.at_ms)
    by_timeline: dict[tuple[str, int], deque[Piece]] = defaultdict(deque)
    for piece in sorted(by_time, key=lambda one: one.end):
        by_timeline[piece.chain, piece.timeline].append(piece)
    return [by_timeline[piece.chain, piece.timeline].popleft() for piece in by_time]


def _is_misdated(base: Base, bases: Iterable[Base], pieces: Sequence[Piece]) -> bool:
    """Return True if the base backup is dated in the future, and a newer one can take its place."""
    if not pieces or base.at_ms <= pieces[-1].at_ms + SETBACK_MS:
        return False
    return any(other.chain == base.chain and other.start > base.start for other in bases)


def with_pins(archive: Archive, backups: Sequence[VolumeSnapshot]) -> Archive:
    """Return the archive with the times of its project's backups pinned.

    For each project backup that includes one of the archive's base backups, pin the time of the
    last freeze. `backups` must be sorted oldest first.
    """
    ends_ms = {backup.batch: backup.at_ms for backup in backups}
    began_ms = {base.snapshot: base.began_at_ms for base in archive.bases}
    pinned_ms = [
        began_ms[backup.id] + ends_ms[backup.batch] - backup.at_ms
        for backup in backups
        if backup.batch and backup.id in began_ms
    ]
    return archive._replace(pinned_ms=pinned_ms)


def next_piece(
    archive: Archive, volume_timeline: str, position: Position
) -> tuple[Piece, list[str]]:
    """Return the piece to upload and the names of its files, oldest first."""
    size = position.segment_bytes
    chain = position.chain(volume_timeline)
    on_disk = {  # where two timelines have a segment, the later one's replaces the other
        (int(name[8:16], 16) << 32) + int(name[16:], 16) * size: name
        for name in sorted(position.files)
        if _SEGMENT.fullmatch(name) and int(name[:8], 16) <= position.timeline
    }
    current = (position.flushed - 1) // size * size
    # A promoted standby lacks the WAL from before its seed, but may have all since a base backup.
    of_bases = [one.start // size * size for one in archive.bases if one.chain == chain]
    starts = of_bases[-1:] if has_gap(archive, chain, position.at_ms) else []  # best first
    if earlier := _pieces_of(archive, chain):
        last = earlier[-1]
        # After a failover that lost commits, the archive is ahead of where the new timeline begins.
        forks = (at for at, name in on_disk.items() if int(name[:8], 16) > last.timeline)
        needed = min(last.end // size * size, current, *forks)
        is_small = last.timeline == position.timeline and last.end - last.start < PIECE_BYTES
        starts += [min(last.start, needed), needed] if is_small else [needed]
    starts += of_bases

    def is_on_disk(first: int) -> bool:
        offsets = range(first, current, size)
        return 0 <= current - first < PIECE_FILES_MAX * size and all(map(on_disk.get, offsets))

    start = next(filter(is_on_disk, starts), current)
    files = [on_disk[at] for at in range(start, position.flushed, size) if at in on_disk]
    files += {f"{position.timeline:08X}.history"}.intersection(position.files)
    return Piece(chain, position.timeline, start, position.flushed, position.at_ms), files


def replay_to(archive: Archive, at_ms: int) -> Replay | None:
    """Return what a restore to this time needs, or None if the archive does not cover it."""
    base = next((one for one in reversed(archive.bases) if one.at_ms <= at_ms), None)
    if base is None:
        return None
    pieces = _continuing(archive, base)
    count = next((index + 1 for index, one in enumerate(pieces) if one.at_ms > at_ms), 0)
    needed = _back_to(base, pieces[:count])
    return Replay(base, needed) if needed else None


def spans(archive: Archive) -> dict[str, WalSpan]:
    """Return the times that replay_to() reaches from each base backup, by its snapshot."""
    found = {}
    for base, following in itertools.zip_longest(archive.bases, archive.bases[1:]):
        continuing = _continuing(archive, base)
        end_ms = max(one.at_ms for one in (base, *continuing))
        if following is not None:
            end_ms = min(end_ms, following.at_ms)
        found[base.snapshot] = WalSpan(base.at_ms, end_ms, _is_cut(archive, base, continuing))
    return found


def _is_cut(archive: Archive, base: Base, continuing: Sequence[Piece]) -> bool:
    """Return True if the newest WAL, of the backup's chain or a later one, does not continue it."""
    own = _pieces_of(archive, base.chain)
    if own and own[-1] not in continuing:
        return True
    parts: list[Base | Piece] = [*archive.bases, *archive.pieces]
    begun = {one.chain for one in parts if one.at_ms <= base.at_ms}
    return any(piece.chain not in begun for piece in archive.pieces)


def last_covered_ms(archive: Archive, before_ms: int) -> int | None:
    """Return the start of the last whole second before this time that can be restored, if any."""
    pieces = (one for one in reversed(archive.pieces) if one.at_ms <= before_ms)
    seconds = (one.at_ms // 1000 * 1000 - 1000 for one in pieces)
    return next((at_ms for at_ms in seconds if replay_to(archive, at_ms + 999)), None)


def needs_base(archive: Archive, chain: str, now_ms: int) -> bool:
    """Return True unless the chain's WAL is complete since a base backup in the window."""
    has_base = any(one.chain == chain for one in _recent_bases(archive, now_ms))
    return not has_base or has_gap(archive, chain, now_ms)


def is_clock_behind(archive: Archive, position: Position, now_ms: int) -> bool:
    """Return True if the server's clock has fallen behind both its own WAL and cluster time.

    A base backup would then be misdated, and be used for restores to times before it was made.
    """
    latest_ms = max((piece.at_ms for piece in archive.pieces), default=0)
    return position.at_ms < min(latest_ms, now_ms) - SETBACK_MS


def has_gap(archive: Archive, chain: str, now_ms: int) -> bool:
    """Return True if WAL is missing since the chain's newest base backup in the window."""
    bases = [one for one in _recent_bases(archive, now_ms) if one.chain == chain]
    if not bases:
        return False
    pieces = _pieces_of(archive, chain)
    return not pieces or pieces[-1] not in _continuing(archive, bases[-1])


def window_end_ms(archive: Archive, now_ms: int) -> int:
    """Return the time from which the restore window is counted back.

    A jump of the clocks leaves a gap in the archive, and a gap counts as one day at most.
    """
    parts: list[Base | Piece] = [*archive.bases, *archive.pieces]
    reached_ms, left_ms = now_ms, WINDOW_MS
    for at_ms in sorted((part.at_ms for part in parts if part.at_ms <= now_ms), reverse=True):
        gap_ms = min(reached_ms - at_ms, FAST_CLOCK_GRACE_MS)
        if gap_ms > left_ms:
            break
        reached_ms, left_ms = at_ms, left_ms - gap_ms
    return reached_ms - left_ms + WINDOW_MS


def expired_pieces(archive: Archive, now_ms: int) -> list[str]:
    """Return the snapshots that precede the window's oldest base backup, or that another repeats."""
    began = (one.began_at_ms for one in _recent_bases(archive, now_ms))
    oldest_ms = min(began, default=now_ms - WINDOW_MS)
    longest = {
        (chain, piece.timeline, piece.start): piece
        for chain in {one.chain for one in archive.pieces}
        for piece in _pieces_of(archive, chain)
    }
    kept = {one for one in longest.values() if one.at_ms >= oldest_ms}
    distinct = Archive(archive.bases, _oldest_first(longest.values()))
    for at_ms in archive.pinned_ms:
        if replay := replay_to(distinct, at_ms):
            kept.update(replay.pieces)
    return [one.snapshot for one in archive.pieces if one not in kept]


def _recent_bases(archive: Archive, now_ms: int) -> list[Base]:
    return [one for one in archive.bases if one.began_at_ms >= now_ms - WINDOW_MS]


def _pieces_of(archive: Archive, chain: str) -> list[Piece]:
    """Return the chain's pieces, except for those that a replaced primary went on uploading."""
    pieces: list[Piece] = []
    for piece in archive.pieces:
        if piece.chain == chain and (not pieces or piece.timeline >= pieces[-1].timeline):
            pieces.append(piece)
    return pieces


def _continuing(archive: Archive, base: Base) -> list[Piece]:
    """Return the pieces of the base backup's chain that no gap separates from it."""
    pieces = []
    reached = base.start
    for piece in _pieces_of(archive, base.chain):
        if piece.timeline > base.timeline and piece.end < base.start:
            break  # a failover has given up commits that the backup has
        if piece.start <= reached:
            pieces.append(piece)
            reached = max(reached, piece.end)
    return _until_setback([one for one in pieces if one.end > base.start] or pieces[-1:])


def _until_setback(pieces: list[Piece]) -> list[Piece]:
    """Leave out the pieces since the clock was set back, unless it has caught up again."""
    if not pieces:
        return []
    latest = max(pieces, key=lambda one: one.at_ms)
    is_set_back = pieces[-1].at_ms < latest.at_ms - SETBACK_MS
    return pieces[: pieces.index(latest) + 1] if is_set_back else pieces


def _back_to(base: Base, pieces: Sequence[Piece]) -> list[Piece]:
    """Return the pieces that lead from the base backup to the last one, or [] if there is a gap."""
    needed: list[Piece] = []
    for piece in reversed(pieces):
        if not needed or piece.start < needed[-1].start <= piece.end:
            needed.append(piece)
            if piece.start <= base.start:
                return needed[::-1]
    return []
