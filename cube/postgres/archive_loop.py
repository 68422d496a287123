"""Upload the WAL of this node's databases. The rules are in cube.postgres.core.archive."""

import asyncio
import contextlib
import logging
from collections import Counter
from collections.abc import Awaitable, Callable, Iterator, Sequence
from dataclasses import dataclass, field
from typing import Protocol

from cube.asyncutil.loop_supervisor import LoopSupervisor
from cube.asyncutil.timeouts import within
from cube.data.protection.set_plans import is_streamed
from cube.data.recovery.volume_options import WAL_UPLOAD_MS, archives_wal
from cube.data.volumes.sets import set_of
from cube.model.cluster import ClusterState
from cube.model.errors import VolumeFailed
from cube.model.levels import LEVEL_0_8
from cube.model.storage.operations import BackupRecord, FailureCode, VolumeFailure
from cube.model.storage.streams import RecordArchive
from cube.postgres.core.archive import (
    Archive,
    Piece,
    Position,
    expired_pieces,
    has_gap,
    is_clock_behind,
    needs_base,
    next_piece,
    window_end_ms,
)
from cube.volumes.context import NodeContext
from cube.volumes.core.moves import backup_owner
from cube.volumes.workers import Workers

UPLOAD_S = WAL_UPLOAD_MS / 1000
STARTING_S = 5.0  # how often a server that does not answer yet is asked
FIRST_BASE_S = 20.0  # lets a script start its own backup, or undo a restore, without a conflict
IDLE_MS = 15 * 60_000  # the time between the uploads of a database without commits
TIDY_MS = 3_600_000
BASE_MS_MIN = 3_600_000  # between the base backups that gaps cause
FORGET_TIMEOUT_S = 120.0  # restic needs the repository to itself, and uploads wait meanwhile
FLUSH_TIMEOUT_S = 120.0
STALL_S = 300.0  # an upload that takes this long is reported, but goes on
FAILURES_MAX = 2  # in a row, before one is recorded; a single one may be due to a restart

_log = logging.getLogger(__name__)


class WalStore(Protocol):
    """One volume's server and its part of the repository. All methods may raise VolumeFailed."""

    async def position(self, unless: str) -> Position | None:
        """Commit, and return the position after that, or None if the server is not running.

        If its `activity` still equals `unless`, return the position without a commit.
        """
        ...

    async def prepare(self) -> bool:
        """Check a server without a stream, and make it keep its WAL until that has been uploaded.

        Return False if it is not running yet.
        """
        ...

    async def read(self) -> Archive: ...

    async def upload(self, piece: Piece, files: Sequence[str]) -> None: ...

    async def forget(self, snapshots: Sequence[str]) -> None: ...


@dataclass(kw_only=True)
class ArchiveLoop:
    """A loop that archives WAL, and keeps forgetting it after the option has been turned off.

    `store` and `start_backup` take a volume's name. The latter returns True if a backup has started.
    """

    node: NodeContext
    supervisor: LoopSupervisor = field(default_factory=LoopSupervisor)
    store: Callable[[str], contextlib.AbstractAsyncContextManager[WalStore]]
    start_backup: Callable[[str], Awaitable[bool]]
    _archivers: dict[str, _Archiver] = field(default_factory=dict)
    _failures: Counter[str] = field(default_factory=Counter)

    async def run(self) -> None:
        await Workers(self.node.states, self._wanted, self._keep_archiving).run(
            self.supervisor, "WAL upload"
        )

    async def flush(self, name: str) -> bool:
        """Upload the volume's newest WAL now, if its server runs here. Return False if that fails."""
        archiver = self._archivers.get(name)
        try:
            if not archiver or await within(FLUSH_TIMEOUT_S, archiver.upload(is_forced=True)):
                return True
            failure = VolumeFailure(FailureCode.WAL_STALLED)
        except VolumeFailed as error:
            failure = error.failure
        await self._record(name, failure)
        return False

    @contextlib.contextmanager
    def reporting_stall(self, name: str) -> Iterator[None]:
        """Record a failure if the block takes STALL_S. A lock can last half an hour."""

        async def report() -> None:
            while True:
                await asyncio.sleep(STALL_S)
                await self._record(name, VolumeFailure(FailureCode.WAL_STALLED))

        reporting = asyncio.create_task(report())
        try:
            yield
        finally:
            reporting.cancel()

    async def on_failed(self, name: str, error: VolumeFailed) -> None:
        _log.warning("wal_not_archived volume=%s cause=%r", name, str(error))
        self._failures[name] += 1
        if self._failures[name] >= FAILURES_MAX:
            await self._record(name, error.failure)

    async def on_up_to_date(self, name: str, *, is_idle: bool) -> None:
        del self._failures[name]
        await self._record(name, None, is_idle=is_idle and self.node.state.level >= LEVEL_0_8)

    async def _record(
        self, name: str, failure: VolumeFailure | None, *, is_idle: bool = False
    ) -> None:
        data = self.node.state.storage.data_of(self.node.id, name)
        known = data.archive_failure
        has_news = (known and known.code) != (failure and failure.code)
        if has_news or is_idle != bool(data.idle_since_ms):
            body = RecordArchive(node_id=self.node.id, name=name, failure=failure, is_idle=is_idle)
            await self.node.is_accepted(body)

    def _wanted(self, state: ClusterState) -> dict[str, object]:
        settings = state.settings.volumes
        if not settings.makes_backups:
            return {}
        return {
            data.name: (
                (data.copy_id, data.timeline, settings.identity, archives_wal(state, found)),
                (data.series, backup_owner(state, data.name)),  # a new owner needs a base backup
            )
            for data in state.storage.data.values()
            if (data.timeline or data.databases) and data.node_id == self.node.id
            if (found := set_of(state, self.node.id, data.name)) is not None
            if data.timeline or (archives_wal(state, found) and not is_streamed(state, found))
        }

    async def _keep_archiving(self, name: str) -> None:
        while True:
            try:
                async with self.store(name) as store:
                    await self._begin_timeline(name, store)
                    self._archivers[name] = _Archiver(self, name, store)
                    await self._archivers[name].run()
            except VolumeFailed as error:
                await self.on_failed(name, error)
            finally:
                self._archivers.pop(name, None)
            await asyncio.sleep(UPLOAD_S)

    async def _begin_timeline(self, name: str, store: WalStore) -> None:
        """Check the server of a database that no stream has given a timeline, and record one."""
        while not self.node.state.storage.data_of(self.node.id, name).timeline:
            if await store.prepare():
                await self.node.is_accepted(RecordArchive(node_id=self.node.id, name=name))
            await asyncio.sleep(STARTING_S)


class _Archiver:
    """The archiving of one copy of a volume."""

    def __init__(self, loop: ArchiveLoop, name: str, store: WalStore) -> None:
        self._loop = loop
        self._name = name
        self._store = store
        state = loop.node.state
        self._timeline = state.storage.data_of(loop.node.id, name).timeline
        volume_set = set_of(state, loop.node.id, name)
        self._is_on = volume_set is not None and archives_wal(state, volume_set)
        self._is_prepared = volume_set is None or is_streamed(state, volume_set)
        self._archive: Archive | None = None
        self._uploaded: Position | None = None
        self._uploading = asyncio.Lock()
        self._active_at_ms = loop.node.clock.monotonic_ms()  # when a user's commit was last seen
        self._last_base_ms = -BASE_MS_MIN
        self._backup: BackupRecord | None = None  # the last one before the previous upload

    async def run(self) -> None:
        clock = self._loop.node.clock
        tidy_at_ms = clock.monotonic_ms() + TIDY_MS
        while True:
            pause_s = UPLOAD_S
            try:
                if clock.monotonic_ms() >= tidy_at_ms:
                    tidy_at_ms = clock.monotonic_ms() + TIDY_MS
                    await self._tidy()
                if self._is_on and not self._is_prepared:  # a restore may have reset its settings
                    self._is_prepared = await self._store.prepare()
                is_first = self._is_on and self._uploaded is None
                with self._loop.reporting_stall(self._name):
                    position = await self.upload()
                if is_first:
                    pause_s = FIRST_BASE_S if position else STARTING_S
                elif position is not None:
                    await self._ensure_base(position)
                if position is not None or not self._is_on:
                    is_quiet = clock.monotonic_ms() >= self._active_at_ms + IDLE_MS
                    await self._loop.on_up_to_date(self._name, is_idle=self._is_on and is_quiet)
            except VolumeFailed as error:
                await self._loop.on_failed(self._name, error)
            await asyncio.sleep(pause_s)

    async def upload(self, *, is_forced: bool = False) -> Position | None:
        """Upload any new commits. Return the server's position, or None if it is not archived."""
        async with self._uploading:
            backup = self._loop.node.state.storage.data_of(self._loop.node.id, self._name).backup
            # The next piece may have to reach back to the start of a new backup.
            if is_forced or backup != self._backup:
                self._archive = None
                is_forced = True
            uploaded = self._uploaded.activity if self._uploaded else ""
            position = await self._position(is_forced=is_forced) if self._is_on else None
            if position is not None and position.activity != uploaded:
                archive = self._archive or await self._store.read()
                piece, files = next_piece(archive, self._timeline, position)
                await self._store.upload(piece, files)
                self._archive = Archive(archive.bases, [*archive.pieces, piece])
                self._uploaded = position
                self._backup = backup
                _log.debug("wal_archived volume=%s files=%d", self._name, len(files))
            return position

    async def _position(self, *, is_forced: bool) -> Position | None:
        """Return the server's position, after a commit of Cube's own if an upload is due."""
        clock = self._loop.node.clock
        last = self._uploaded
        position = await self._store.position(last.activity if last else "")
        if position is None:
            return None
        if last is None or position.activity != last.activity:
            self._active_at_ms = clock.monotonic_ms()
        elif is_forced or clock.now_ms() >= last.at_ms + IDLE_MS:
            return await self._store.position("")
        return position

    async def _tidy(self) -> None:
        archive = await self._read()
        now_ms = self._loop.node.clock.now_ms()
        end_ms = window_end_ms(archive, now_ms) if self._is_on else now_ms
        await within(FORGET_TIMEOUT_S, self._store.forget(expired_pieces(archive, end_ms)))

    async def _read(self) -> Archive:
        async with self._uploading:
            self._archive = await self._store.read()
            return self._archive

    async def _ensure_base(self, position: Position) -> None:
        """Start a base backup if one is needed. Raise VolumeFailed while the WAL has a gap."""
        chain = position.chain(self._timeline)
        now_ms = self._loop.node.clock.now_ms()
        if not needs_base(self._archive or Archive(), chain, now_ms):
            return
        archive = await self._read()  # one may have been made meanwhile
        is_too_soon = 0 <= now_ms - self._last_base_ms < BASE_MS_MIN
        must_wait = is_too_soon or is_clock_behind(archive, position, now_ms)
        is_due = needs_base(archive, chain, now_ms) and not must_wait
        if is_due and await self._loop.start_backup(self._name):
            _log.info("base_backup_started volume=%s", self._name)
            self._last_base_ms = now_ms
        if has_gap(archive, chain, now_ms):
            raise VolumeFailed(FailureCode.WAL_GAP)
