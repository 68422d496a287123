"""Virtual-time tests for the loop that archives a database's WAL."""

import asyncio
import contextlib
import dataclasses
from collections.abc import AsyncIterator, Awaitable, Callable, Sequence
from unittest.mock import Mock

import pytest
from msgspec.structs import replace

from cube.api.attention import findings
from cube.api.slots import SlotsOfJobs
from cube.data.explain.backups import backup_warnings
from cube.model.cluster_warnings import Topic
from cube.model.errors import VolumeFailed
from cube.model.finding_records import FindingCode
from cube.model.outcome import Done
from cube.model.storage.operations import (
    AdvanceVolumeOperation,
    BackupRecord,
    FailureCode,
    OperationStep,
    VolumeSettings,
)
from cube.postgres.archive_loop import ArchiveLoop
from cube.postgres.core.archive import Archive, Base, Piece, Position, replay_to
from tests.fakes.cluster import FakeCluster
from tests.support.virtual_time import VirtualClock
from tests.support.volume_operations import complete, data_on, node_context, start
from tests.support.volumes.move_loops import virtual
from tests.support.volumes.streams import Streaming

SEGMENT = 16 << 20


class JumpingClock(VirtualClock):
    jump_ms = 0

    def now_ms(self) -> int:
        return super().now_ms() + self.jump_ms


class Store:
    """A server that keeps only its last segments, and a repository."""

    def __init__(self, timeline: str) -> None:
        self.clock, self.chain = JumpingClock(), f"{timeline}.7"
        self.segment, self.commits = 1, 0
        self.kept_segments = 1
        self.clock_error_ms = 0  # the server's, compared with cluster time
        self.is_prepared = False
        self.refusal: FailureCode | None = None
        self.is_busy, self.is_down, self.is_locked = True, False, False
        self.flush: Callable[[str], Awaitable[bool]]
        self.bases: list[Base] = []
        self.pieces: list[Piece] = []

    async def position(self, unless: str) -> Position:
        self.commits += self.is_busy or unless != str(self.commits)
        return Position(
            system_id=7,
            timeline=1,
            flushed=self.segment * SEGMENT + self.commits,
            at_ms=self.clock.now_ms() + self.clock_error_ms,
            segment_bytes=SEGMENT,
            files=tuple(f"00000001{self.segment - n:016X}" for n in range(self.kept_segments)),
            activity=str(self.commits),
        )

    async def prepare(self) -> bool:
        if self.refusal:
            raise VolumeFailed(self.refusal)
        self.is_prepared = True
        return True

    async def read(self) -> Archive:
        return Archive(tuple(self.bases), tuple(self.pieces))

    async def upload(self, piece: Piece, files: Sequence[str]) -> None:
        while self.is_locked:  # noqa: ASYNC110 (restic polls too)
            await asyncio.sleep(10)
        if self.is_down:
            raise VolumeFailed(FailureCode.UNREACHABLE)
        self.pieces.append(piece._replace(snapshot=str(piece.at_ms)))

    async def forget(self, snapshots: Sequence[str]) -> None:
        self.pieces = [one for one in self.pieces if one.snapshot not in snapshots]

    async def back_up(self, name: str) -> bool:
        now_ms = self.clock.now_ms()
        self.bases.append(Base(self.chain, 1, self.segment * SEGMENT, now_ms, now_ms))
        return True


@contextlib.asynccontextmanager
async def archiving(cluster: Streaming | None = None) -> AsyncIterator[Store]:
    cluster = cluster or Streaming()
    settings = replace(cluster.state.settings, volumes=VolumeSettings(repository="/backups"))
    cluster.state = replace(cluster.state, settings=settings)
    store = Store(data_on(cluster, "a").timeline)
    loop = ArchiveLoop(
        node=dataclasses.replace(
            node_context(cluster.node("a"), cluster, FakeCluster(cluster, "a").propose),
            clock=store.clock,
        ),
        store=lambda _: contextlib.nullcontext(store),
        start_backup=store.back_up,
    )
    store.flush = loop.flush
    running = asyncio.create_task(loop.run())
    yield store
    running.cancel()


def details(cluster: Streaming) -> list[str]:
    """Return what `cube status` says about failing backups."""
    warnings = {Topic.VOLUME_BACKUPS: backup_warnings(cluster.state, cluster.now_ms)}
    found = findings(cluster.state, cluster.now_ms, warnings, SlotsOfJobs(), Mock())
    return [one.detail for one in found if one.code is FindingCode.BACKUP_FAILED]


@virtual
async def test_base_backup_follows_an_outage_only_if_wal_was_dropped() -> None:
    async with archiving() as store:
        await asyncio.sleep(3700)
        for dropped, bases in (0, 1), (5, 2):
            store.is_down = True
            await asyncio.sleep(600)
            store.segment, store.is_down = store.segment + dropped, False
            await asyncio.sleep(120)
            assert len(store.bases) == bases


@pytest.mark.parametrize(("error_ms", "bases"), [(3_600_000, 2), (-3_600_000, 1), (30_000, 1)])
@virtual
async def test_base_backup_follows_a_wrong_clock_only_if_commits_are_dated_in_the_future(
    error_ms: int, bases: int
) -> None:
    cluster = Streaming()
    async with archiving(cluster) as store:
        await asyncio.sleep(3700)
        store.clock_error_ms = error_ms
        await asyncio.sleep(180)
        store.clock_error_ms = 0
        store.segment, store.kept_segments = 2, 2
        await asyncio.sleep(180)
        assert (len(store.bases), details(cluster)) == (bases, [])


@pytest.mark.parametrize("has_gap", [False, True])
@virtual
async def test_piece_reaches_back_to_a_backup_that_was_running_during_the_previous_upload(
    has_gap: bool,
) -> None:
    cluster = Streaming()
    async with archiving(cluster) as store:
        store.is_busy = False
        store.segment = 6
        store.kept_segments = 2
        if has_gap:
            store.pieces.append(Piece(store.chain, 1, SEGMENT, SEGMENT, 0))
        assert isinstance(start(cluster, "backup", "a", "a"), Done)
        await asyncio.sleep(15)
        now_ms = store.clock.now_ms()
        store.bases.append(Base(store.chain, 1, 5 * SEGMENT, now_ms, now_ms))
        record = BackupRecord(snapshot="abc", at_ms=5)
        cluster.do(AdvanceVolumeOperation("first1", OperationStep.DONE, backup=record))
        await asyncio.sleep(10)
        assert replay_to(await store.read(), now_ms)
        assert len(store.bases) == 1


@virtual
async def test_database_counts_as_idle_despite_cubes_own_commits_until_a_user_commits() -> None:
    cluster = Streaming()
    async with archiving(cluster) as store:
        await asyncio.sleep(3600)
        assert not data_on(cluster, "a").idle_since_ms
        store.is_busy = False
        await asyncio.sleep(1200)
        idle = data_on(cluster, "a")
        own_commits = store.commits
        await store.flush(idle.name)
        await asyncio.sleep(3600)
        assert store.commits > own_commits + 1
        assert data_on(cluster, "a").idle_since_ms == idle.idle_since_ms > 0
        store.commits += 1
        await asyncio.sleep(61)
        assert not data_on(cluster, "a").idle_since_ms


@virtual
async def test_failing_uploads_need_attention_until_one_succeeds() -> None:
    cluster = Streaming()
    async with archiving(cluster) as store:
        await asyncio.sleep(30)
        store.is_down = True
        await asyncio.sleep(60)
        assert details(cluster) == []
        await asyncio.sleep(60)
        [detail] = details(cluster)
        assert "WAL is not being uploaded" in detail and "cannot be reached" in detail
        store.is_down = False
        await asyncio.sleep(60)
        assert details(cluster) == []


@virtual
async def test_gap_needs_attention_until_the_next_base_backup() -> None:
    cluster = Streaming()
    async with archiving(cluster) as store:
        await asyncio.sleep(600)
        store.segment += 5  # too soon after the first base backup for another
        await asyncio.sleep(180)
        [detail] = details(cluster)
        assert "WAL has a gap" in detail
        await store.back_up("")
        await asyncio.sleep(70)
        assert details(cluster) == []


@virtual
async def test_upload_that_waits_for_a_dead_hosts_lock_needs_attention() -> None:
    cluster = Streaming()
    async with archiving(cluster) as store:
        await asyncio.sleep(100)
        store.is_locked = True
        await asyncio.sleep(400)
        [detail] = details(cluster)
        assert "WAL is not being uploaded" in detail and "locked" in detail
        store.is_locked = False
        await asyncio.sleep(20)
        assert details(cluster) == []


@pytest.mark.parametrize("fault", ["is_down", "is_locked"])
@virtual
async def test_flush_says_whether_the_newest_wal_was_uploaded(fault: str) -> None:
    cluster = Streaming()
    async with archiving(cluster) as store:
        await asyncio.sleep(100)
        name = data_on(cluster, "a").name
        assert await store.flush(name)
        setattr(store, fault, True)
        assert not await store.flush(name)
        assert len(details(cluster)) == 1


@virtual
async def test_pieces_that_later_ones_repeat_are_forgotten_every_hour() -> None:
    async with archiving() as store:
        await asyncio.sleep(3590)
        assert len(store.pieces) > 50
        await asyncio.sleep(60)
        assert len(store.pieces) == 2


@virtual
async def test_wal_is_kept_after_the_clocks_have_jumped_ahead() -> None:
    async with archiving() as store:
        store.kept_segments = 6
        for _ in range(3):
            await asyncio.sleep(600)
            store.segment += 5  # completes a piece
        await asyncio.sleep(600)
        before_ms = store.clock.now_ms() - 1_800_000
        store.clock.jump_ms = 30 * 86_400_000
        await asyncio.sleep(26 * 3600)
        assert replay_to(await store.read(), before_ms)


@virtual
async def test_idle_database_is_uploaded_every_quarter_of_an_hour() -> None:
    async with archiving() as store:
        store.is_busy = False
        await asyncio.sleep(3000)
        assert len(store.pieces) == 4


def test_restore_begins_a_new_timeline() -> None:
    cluster = Streaming()
    before = data_on(cluster, "a").timeline
    complete(cluster, "restore", "a", "a")
    assert "" != before != data_on(cluster, "a").timeline != ""
