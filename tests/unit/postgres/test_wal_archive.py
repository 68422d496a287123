"""Tests of the decisions about a database's archived WAL."""

from unittest.mock import AsyncMock, Mock

import pytest

from cube.model.errors import VolumeFailed
from cube.model.storage.operations import FailureCode
from cube.ports.volumes import WalSpan
from cube.postgres import wal_archives
from cube.postgres.core.archive import (
    Archive,
    Base,
    Piece,
    Position,
    archive_of,
    expired_pieces,
    last_covered_ms,
    needs_base,
    next_piece,
    owner_tag,
    replay_to,
    spans,
    window_end_ms,
)
from cube.postgres.core.recovery import target_time
from cube.volumes.core.restic_listing import ListedSnapshot
from cube.volumes.core.restic_output import BackupList
from tests.support.volumes.wal_archive import CHAIN, DAY_S, SEGMENT, base, piece


def files(short: str) -> list[str]:
    """Expand `1/3 2.history` to PostgreSQL's names for segment 3 of timeline 1, and a history."""
    return [
        f"0000000{name[0]}00000000{int(name[2:]):08X}" if "/" in name else f"0000000{name}"
        for name in short.split()
    ]


@pytest.mark.parametrize(
    ("last", "timeline", "flushed", "on_disk", "uploaded"),
    [
        pytest.param(None, 1, 3.5, "1/2 1/3 1/4", "1/3", id="first"),
        pytest.param(None, 1, 3, "1/2 1/3", "1/2", id="at a boundary"),
        pytest.param(piece("", 2, 3.1, 1), 1, 4.5, "1/1 1/2 1/3 1/4", "1/2 1/3 1/4", id="repeats"),
        pytest.param(piece("", 2, 3.1, 1), 1, 4.5, "1/3 1/4", "1/3 1/4", id="start is gone"),
        pytest.param(piece("", 2, 6.1, 1), 1, 7.5, "1/2 1/3 1/4 1/5 1/6 1/7", "1/6 1/7", id="full"),
        pytest.param(piece("", 2, 3.1, 1), 1, 5.5, "1/4 1/5", "1/5", id="gap"),
        pytest.param(piece("", 2, 3.1, 1, chain="x.7"), 1, 4.5, "1/3 1/4", "1/4", id="restored"),
        pytest.param(
            piece("", 2, 3.1, 1),
            2,
            4.5,
            "1/3 1/4 2/4 2.history",
            "1/3 2/4 2.history",
            id="promoted",
        ),
        pytest.param(
            piece("", 2, 5.1, 1),
            2,
            4.5,
            "2/3 2/4 2.history",
            "2/3 2/4 2.history",
            id="lost commits",
        ),
    ],
)
def test_next_piece_continues_the_archive(
    last: Piece | None, timeline: int, flushed: float, on_disk: str, uploaded: str
) -> None:
    position = Position(
        system_id=7,
        timeline=timeline,
        flushed=int(flushed * SEGMENT),
        at_ms=9000,
        segment_bytes=SEGMENT,
        files=(*files(on_disk), "--password-command=x"),
    )
    found, names = next_piece(Archive(pieces=[last] if last else []), "abc", position)
    assert names == files(uploaded)
    assert found == piece("", int(uploaded.split()[0][2:]), flushed, 9, timeline)


@pytest.mark.parametrize("pieces", [[], [piece("a", 1, 1.5, 50)]], ids=["first", "after a gap"])
def test_promoted_standby_uploads_the_wal_since_a_base_backup(pieces: list[Piece]) -> None:
    """The old home died before its next upload, and the standby was seeded after its last one."""
    position = Position(
        system_id=7,
        timeline=2,
        flushed=int(5.5 * SEGMENT),
        at_ms=120_000,
        segment_bytes=SEGMENT,
        files=tuple(files("1/2 1/3 1/4 1/5 2/5 2.history")),
    )
    bases = [base("gone", 1.7, 60), base("other", 2.5, 70, "x.7"), base("A", 3.5, 100)]
    found, names = next_piece(Archive(bases, pieces), "abc", position)
    assert names == files("1/3 1/4 2/5 2.history")
    assert replay_to(Archive(bases, [*pieces, found]), 110_000) == (bases[-1], [found])


HISTORY = Archive(
    bases=[
        base("A", 1.5, 100),
        base("B", 20.2, 600)._replace(timeline=2),
        base("C", 4.5, 900, "new.7"),
    ],
    pieces=[
        piece("a", 1, 2.5, 150),
        piece("b", 1, 5.5, 200),
        piece("c", 5, 6.5, 300),
        piece("d", 6, 7.5, 400, line=2),
        piece("stale", 5, 6.9, 450),  # from the primary that was replaced
        piece("e", 20, 20.1, 500, line=2),  # after a gap
        piece("f", 20, 21.5, 700, line=2),
        piece("g", 4, 5.5, 950, line=2, chain="new.7"),  # after a restore
    ],
)


@pytest.mark.parametrize(
    ("at_s", "snapshots"),
    [
        (97, ""),  # the base backup is not consistent yet
        (100, "A a"),
        (150, "A b"),
        (250, "A b c"),
        (350, "A b c d"),
        (420, ""),
        (550, ""),
        (650, "B f"),
        (800, ""),
        (920, "C g"),
        (950, ""),
    ],
)
def test_restore_replays_only_complete_wal_of_one_history(at_s: int, snapshots: str) -> None:
    replay = replay_to(HISTORY, at_s * 1000)
    found = [replay.base.snapshot, *(one.snapshot for one in replay.pieces)] if replay else []
    assert found == snapshots.split()


def test_spans_are_exactly_the_times_that_can_be_replayed() -> None:
    found = spans(HISTORY)
    for at_ms in (second * 1000 - less for second in range(1000) for less in (0, 1)):
        replay = replay_to(HISTORY, at_ms)
        bases = [name for name, span in found.items() if span.start_ms <= at_ms <= span.last_ms]
        assert bases == ([replay.base.snapshot] if replay else [])


def test_backup_with_commits_that_a_failover_gave_up_is_not_continued() -> None:
    pieces = [piece("a", 5, 6.5, 150), piece("b", 3, 3.5, 200, 2), piece("c", 3, 7, 300, 2)]
    archive = Archive([base("A", 5.5, 100)], pieces)
    assert spans(archive)["A"].end_ms == 150_000
    assert needs_base(archive, CHAIN, 310_000)


def listed(*parts: Base | Piece) -> Archive:
    """Return the archive as it is read from a repository that has these snapshots."""
    return archive_of((part.snapshot, [part.tag]) for part in parts)


# The server's clock was an hour ahead for the second piece.
CORRECTED = (
    base("A", 1.5, 100),
    piece("a", 1, 2.1, 150),
    piece("ahead", 1, 2.3, 3800),
    piece("b", 1, 2.5, 250),
)


def test_wal_is_cut_where_the_clock_was_set_back() -> None:
    archive = listed(*CORRECTED)
    assert spans(archive)["A"].is_cut
    assert needs_base(archive, CHAIN, 260_000)


@pytest.mark.parametrize("others", [[], [base("early", 2.2, 3790)]], ids=["piece", "base too"])
def test_new_base_backup_reaches_the_last_commit_after_a_setback(others: list[Base]) -> None:
    archive = listed(*CORRECTED, *others, base("B", 2.6, 270), piece("c", 1, 2.7, 300))
    name, span = max(spans(archive).items(), key=lambda item: item[1].end_ms)
    assert (name, span) == ("B", WalSpan(270_000, 300_000))
    assert replay_to(archive, span.last_ms) == (base("B", 2.6, 270), [piece("c", 1, 2.7, 300)])
    assert not needs_base(archive, CHAIN, 310_000)
    assert "c" not in expired_pieces(archive, 310_000)


@pytest.mark.parametrize("wrong_s", [-3600, -30], ids=["an hour", "seconds"])
def test_wal_continues_once_a_clock_that_was_behind_is_right_again(wrong_s: int) -> None:
    pieces = piece("a", 1, 2.1, 5000), piece("behind", 1, 2.3, 5000 + wrong_s)
    archive = listed(base("A", 1.5, 100), *pieces, piece("b", 1, 2.5, 5100))
    assert spans(archive) == {"A": WalSpan(100_000, 5_100_000)}


@pytest.mark.parametrize("late_s", [400, 3800], ids=["replaced primary", "clock ahead"])
def test_late_piece_of_an_earlier_chain_is_no_gap(late_s: int) -> None:
    old = base("A", 1.5, 100), piece("late", 1, 2.3, late_s)
    archive = listed(*old, base("B", 2.1, 270, "new.7"), piece("c", 2, 2.7, 300, chain="new.7"))
    assert spans(archive)["B"] == WalSpan(270_000, 300_000)


def test_chain_without_a_base_backup_cuts_the_previous_one() -> None:
    pieces = piece("a", 1, 2.3, 150), piece("b", 2, 2.7, 300, chain="new.7")
    assert spans(listed(base("A", 1.5, 100), *pieces))["A"].is_cut


@pytest.mark.parametrize(("at_s", "covered_ms"), [(97, None), (550, 399_000), (9999, 949_000)])
def test_refusal_names_the_nearest_earlier_second(at_s: int, covered_ms: int | None) -> None:
    assert last_covered_ms(HISTORY, at_s * 1000) == covered_ms


@pytest.mark.parametrize(
    ("at_s", "is_uploaded", "code"),
    [
        (9999, False, FailureCode.NOT_UPLOADED),
        (9999, True, FailureCode.NOT_ARCHIVED),
        (550, False, FailureCode.NOT_ARCHIVED),
    ],
)
async def test_refusal_blames_a_failed_upload_only_for_times_after_the_archive(
    at_s: int, is_uploaded: bool, code: FailureCode, monkeypatch: pytest.MonkeyPatch
) -> None:
    archives = wal_archives.NodeArchives(Mock(), Mock())
    monkeypatch.setattr(archives.loop, "flush", AsyncMock(return_value=is_uploaded))
    monkeypatch.setattr(wal_archives, "_read", AsyncMock(return_value=HISTORY))
    monkeypatch.setattr(wal_archives, "_owner_tag", Mock())
    request = Mock(names=("data",), until_ms=at_s * 1000, source="a", target="a", project="")
    with pytest.raises(VolumeFailed) as refused:
        await archives.restore(Mock(request=request), Mock())
    assert refused.value.failure.code is code


@pytest.mark.parametrize(("as_name", "uploads"), [("copy", 0), ("", 1)])
async def test_only_a_restore_in_place_uploads_wal_that_it_does_not_need(
    as_name: str, uploads: int, monkeypatch: pytest.MonkeyPatch
) -> None:
    archives = wal_archives.NodeArchives(Mock(), Mock())
    monkeypatch.setattr(archives.loop, "flush", flush := AsyncMock(return_value=True))
    monkeypatch.setattr(wal_archives, "_read", AsyncMock(return_value=HISTORY))
    request = Mock(until_ms=399_000, source="a", target="a", as_name=as_name)
    assert await archives._find_replay(request, "") == replay_to(HISTORY, 399_000)
    assert flush.await_count == uploads


@pytest.mark.parametrize(
    ("bases", "pieces", "now_s", "is_needed"),
    [
        pytest.param(0, 1, 160, True, id="none yet"),
        pytest.param(1, 4, 410, False, id="failover"),
        pytest.param(1, 6, 510, True, id="gap"),
        pytest.param(2, 7, 710, False, id="made after the gap"),
        pytest.param(3, 8, 700 + 7 * DAY_S, True, id="too old"),
    ],
)
def test_base_backup_is_needed_after_a_gap(
    bases: int, pieces: int, now_s: int, is_needed: bool
) -> None:
    archive = Archive(HISTORY.bases[:bases], HISTORY.pieces[:pieces])
    assert needs_base(archive, CHAIN, now_s * 1000) is is_needed


@pytest.mark.parametrize(
    ("now_s", "expired"),
    [
        (1000, "a stale e"),
        (200 + 7 * DAY_S, "a b c d stale e"),
        (8 * DAY_S, "a b c d stale e f g"),
    ],
)
def test_wal_is_kept_back_to_the_oldest_base_backup_of_a_week(now_s: int, expired: str) -> None:
    assert expired_pieces(HISTORY, now_s * 1000) == expired.split()


def test_tags_describe_the_archive_but_no_ordinary_backup() -> None:
    first, own = HISTORY.pieces[0], owner_tag("db", "n1.x", "shop")
    snapshots = [("a", [own, first.tag]), ("A", [HISTORY.bases[0].tag]), ("x", ["wal-piece:1"])]
    assert archive_of(snapshots) == Archive([HISTORY.bases[0]], [first])
    assert own != owner_tag("db", "n1.x", "blog")
    backups = BackupList()
    backups.add(ListedSnapshot("a", "2026-01-31T02:00:00Z", (own, first.tag)))
    assert backups.oldest_first() == []


def test_target_time_keeps_the_milliseconds() -> None:
    assert target_time(1_000_000_000_007) == "2001-09-09 01:46:40.007+00"


@pytest.mark.parametrize(
    ("days", "today", "oldest_day"),
    [
        pytest.param(range(21), 20, 13, id="steady"),
        pytest.param([*range(21), 400, 401, 402], 402, 16, id="clocks ahead"),
        pytest.param([*range(21), 400], 20, 13, id="clocks corrected"),
    ],
)
def test_restore_window_holds_seven_days_on_which_wal_was_archived(days, today, oldest_day) -> None:
    archive = Archive((), tuple(piece(str(day), day, day + 1, day * DAY_S) for day in days))
    assert window_end_ms(archive, today * DAY_S * 1000) == (oldest_day + 7) * DAY_S * 1000
