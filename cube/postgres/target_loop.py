"""Run the streaming standbys whose target is this node: fill them, keep them going, promote them."""

import asyncio
import contextlib
import logging
from collections.abc import Awaitable, Callable
from dataclasses import dataclass, field

from cube.asyncutil.loop_supervisor import LoopSupervisor
from cube.asyncutil.timeouts import within
from cube.cluster.state_feed import until
from cube.data.protection.failovers import is_gone
from cube.data.protection.standby_tasks import database_task, standby_task
from cube.model.backoff import doubling_ms
from cube.model.cluster import ClusterState
from cube.model.errors import DriverFailed, VolumeFailed
from cube.model.ids import TaskId
from cube.model.storage.operations import FailureCode, VolumeFailure, engine_name
from cube.model.storage.standbys import Standby
from cube.model.storage.streams import Database, RecordStream, StartStandbyTask, StreamStep
from cube.model.task import Task
from cube.ports.volumes import VolumeDisk
from cube.postgres.core.interface import Following, Replica
from cube.postgres.core.reuse import Refill, refill_of
from cube.volumes.context import NodeContext
from cube.volumes.moves import check_space
from cube.volumes.workers import Workers

POLL_S = 1.0
IN_SYNC_POLL_S = 10.0  # also how often the configuration files are copied
RETRY_MS_MIN = 1_000
RETRY_MS_MAX = 60_000
FAILURES_MAX = 3  # in a row, before the first is recorded; the primary may just be restarting
IN_SYNC_FAILURES_MAX = 5  # these outlast the repair of its role, as after a restored dump
STUCK_MS = 300_000  # a copy that cannot follow a reachable primary for this long is seeded again
START_TIMEOUT_S = 120.0
SETTINGS_TIMEOUT_S = 20.0
PERCENT_STEP = 5

_log = logging.getLogger(__name__)


@dataclass(kw_only=True)
class TargetLoop:
    """The loop of this node's streaming standbys, and the implementation of ports.standbys.Promoter.

    - `replica` returns the copy in a standby's task.
    - `create` takes a Docker volume's name, that of the volume and a `UID:GID`, and creates it.
    - `detach` takes a Docker volume's name, and makes the database in it start as a lone primary.
    - `pull_image` makes a task's image available, and may raise DriverFailed.
    """

    node: NodeContext
    new_task_id: Callable[[], TaskId]
    disk: Callable[[], VolumeDisk]
    replica: Callable[[Standby, Database, Task], Replica]
    create: Callable[[str, str, str], Awaitable[None]]
    detach: Callable[[str], Awaitable[None]]
    pull_image: Callable[[ClusterState, Task], Awaitable[object]]
    supervisor: LoopSupervisor = field(default_factory=LoopSupervisor)
    _workers: Workers = field(init=False)

    def __post_init__(self) -> None:
        self._workers = Workers(self.node.states, self._wanted, self._keep_following)

    async def run(self) -> None:
        await self._workers.run(self.supervisor, "standby")

    def _wanted(self, state: ClusterState) -> dict[str, object]:
        return {
            one.id: one.stream.copy_id
            for one in state.storage.standbys
            if one.target == self.node.id and one.stream and one.stream.database
            if not state.storage.promotion_of(*one.key)
        }

    async def _keep_following(self, id_: str) -> None:
        failures = 0
        streamed_ms = self.node.clock.monotonic_ms()
        while standby := self.node.state.storage.standby(id_):
            try:
                is_stuck = self.node.clock.monotonic_ms() - streamed_ms >= STUCK_MS
                if await self._follow(standby, is_stuck=is_stuck):
                    streamed_ms = self.node.clock.monotonic_ms()
            except VolumeFailed as error:
                failures += 1
                if failures <= FAILURES_MAX:
                    _log.info("standby_not_following id=%s cause=%r", id_, str(error))
                if failures >= (IN_SYNC_FAILURES_MAX if standby.in_sync else FAILURES_MAX):
                    await self._record_failure(id_, error.failure)
                wait_s = doubling_ms(failures, RETRY_MS_MIN, RETRY_MS_MAX) / 1000
            else:
                failures = 0
                if standby.failure is not None:
                    await self._record_failure(id_, None)
                is_quiet = standby.in_sync or self._primary_task(standby) is None
                wait_s = IN_SYNC_POLL_S if is_quiet else POLL_S
            await within(wait_s, self._changed(standby))

    async def _changed(self, before: Standby) -> None:
        def facts(state: ClusterState, standby: Standby | None) -> object:
            task = standby and standby_task(state, standby)
            primary = self._primary_task(before)
            copy = standby and (standby.has_own_copy, standby.in_sync)
            return copy, task and task.id, primary and (primary.id, primary.attempt)

        known = facts(self.node.state, before)
        await until(
            self.node.states, lambda now: facts(now, now.storage.standby(before.id)) != known
        )

    def _primary_task(self, standby: Standby) -> Task | None:
        """Return the database's task if it is running, and its primary has no objection."""
        state = self.node.state
        if is_gone(state, standby.source) or standby.stream is None or standby.stream.refusal:
            return None
        return None if standby.fault else database_task(state, *standby.key)

    async def _follow(self, standby: Standby, *, is_stuck: bool) -> bool:
        """Take the standby's next step. Return False if its copy does not follow, but should."""
        has_primary = self._primary_task(standby) is not None
        if standby.has_own_copy and _volume_of(standby) not in await self._existing(standby):
            _log.warning("standby_copy_missing names=%s", ",".join(standby.names))
            await self._give_up_copy(standby)
            return True
        is_draining = self.node.state.nodes[self.node.id].drain_deadline_ms is not None
        if is_draining or not (has_primary or standby_task(self.node.state, standby)):
            return True
        replica = await self._started(standby)
        condition = Following.EMPTY
        if standby.has_own_copy:
            condition = await replica.follow(asks_primary=has_primary)
        if condition is Following.STOPPED and not (is_stuck and has_primary):
            raise VolumeFailed(FailureCode.NOT_STARTING, await replica.last_error())
        if not has_primary:
            if condition is Following.EMPTY and standby.has_own_copy:
                await self._give_up_copy(standby)
            return True
        if condition is Following.IDLE and not is_stuck:
            return False
        if condition is not Following.STREAMING:
            # A copy that was being changed when an agent stopped is of no use.
            is_untouched = standby.stream is not None and not standby.stream.fills
            is_whole = condition is Following.PROMOTED if standby.has_own_copy else is_untouched
            await self._refill(standby, replica, may_reuse=is_whole)
        return True

    async def _existing(self, standby: Standby) -> list[str]:
        is_mounted = standby_task(self.node.state, standby) is not None
        return [_volume_of(standby)] if is_mounted else await self.disk().names()

    async def _started(self, standby: Standby) -> Replica:
        """Return the standby's copy, after starting its task if necessary."""
        if standby.stream is None or standby.stream.database is None:
            raise VolumeFailed(FailureCode.REPLICATION, "the standby has no database yet")
        state = self.node.state
        task_id = standby.stream.task_id
        if (task := state.tasks.get(task_id)) is None or not task.live:
            task_id = await self._place_task(standby, standby.stream.database, task_id)

        def is_settled(now: ClusterState) -> bool:
            task = now.tasks.get(task_id)
            current = now.storage.standby(standby.id)
            return not (task and task.live and current) or bool(standby_task(now, current))

        await within(START_TIMEOUT_S, until(self.node.states, is_settled))
        state = self.node.state
        current = state.storage.standby(standby.id) or standby
        if (running := standby_task(state, current)) is None:
            task = state.tasks.get(task_id)
            why = task and (task.message or task.reason)
            raise VolumeFailed(FailureCode.STARTING, why or "its container is not running yet")
        database = (current.stream and current.stream.database) or standby.stream.database
        return self.replica(current, database, running)

    async def _place_task(self, standby: Standby, database: Database, previous: TaskId) -> TaskId:
        volume = _volume_of(standby)
        # A host that has just returned may still be running the old primary in this volume.
        if await self.disk().is_in_use(volume):
            raise VolumeFailed(FailureCode.IN_USE, volume)
        if primary := self._primary_task(standby):
            try:
                await self.pull_image(self.node.state, primary)
            except DriverFailed as error:
                raise VolumeFailed(FailureCode.IMAGE, error.message) from error
        if not standby.has_own_copy:
            await self.create(volume, standby.volume, database.owner)
        body = StartStandbyTask(id=standby.id, task_id=self.new_task_id(), previous=previous)
        await self.node.is_accepted(body)
        return body.task_id

    async def _give_up_copy(self, standby: Standby) -> int | None:
        """Record that the copy is of no use. If that is accepted, return the number of the fill."""
        number = (standby.stream.fills if standby.stream else 0) + 1
        return number if await self._record(standby.id, StreamStep.REFILLING, number) else None

    async def _refill(self, standby: Standby, replica: Replica, *, may_reuse: bool) -> None:
        source = await replica.reserve()
        if (number := await self._give_up_copy(standby)) is None:
            return
        old = await replica.old_copy() if may_reuse else None
        refill = refill_of(old, source)
        if old and refill is Refill.REWIND and not await replica.rewind(old, source):
            refill = Refill.SEED
        if refill is Refill.SEED:
            await self._seed(standby, replica, source.size_bytes)
        await replica.finish_fill()
        _log.info("standby_filled id=%s by=%s", standby.id, refill.name.lower())
        filled = RecordStream(
            id=standby.id, step=StreamStep.FILLED, number=number, size_bytes=source.size_bytes
        )
        # The work would be lost if a change of leader kept this from being recorded.
        while not await self.node.is_accepted(filled):
            current = self.node.state.storage.standby(standby.id)
            if not (current and current.stream and current.stream.fills == number):
                return
            if current.has_own_copy:
                return
            await asyncio.sleep(POLL_S)

    async def _seed(self, standby: Standby, replica: Replica, size_bytes: int) -> None:
        await replica.erase()
        await check_space(self.disk(), size_bytes)
        reported = 0

        async def on_percent(percent: int) -> None:
            nonlocal reported
            if reported + PERCENT_STEP <= percent < 100:
                reported = percent
                await self._record(standby.id, StreamStep.SEEDING, percent)

        await replica.seed(self.node.state.settings.volumes.bandwidth_bytes_per_s, on_percent)

    async def _record(self, id_: str, step: StreamStep, number: int) -> bool:
        body = RecordStream(id=id_, step=step, number=number)
        return await self.node.is_accepted(body)

    async def _record_failure(self, id_: str, failure: VolumeFailure | None) -> None:
        body = RecordStream(id=id_, step=StreamStep.WORKING, failure=failure)
        await self.node.is_accepted(body)

    async def prepare_switchover(self, standby: Standby) -> None:
        replica = await self._started(standby)
        if self._primary_task(standby) is not None:
            # The primary may have just failed. Its settings were copied a few seconds ago.
            with contextlib.suppress(VolumeFailed):
                await within(SETTINGS_TIMEOUT_S, replica.follow(asks_primary=True))

    async def would_lose_tables(self, standby: Standby) -> bool:
        # A server with a fault cannot stop cleanly, which empties them anyway.
        return not standby.fault and await (await self._started(standby)).has_unlogged_tables()

    async def would_lose_files(self, standby: Standby) -> bool:
        if self._primary_task(standby) is None:
            return False  # its disk may be at fault, and the old copy keeps the files
        try:  # the primary's last look may be a few seconds old
            return await (await self._started(standby)).lacks_files()
        except VolumeFailed:
            return bool(standby.beside)

    async def promote(self, standby: Standby) -> None:
        await self._workers.wait_until_ended(standby.id)
        assert standby.copy is not None
        if standby.stream is not None and standby.has_own_copy:
            await (await self._started(standby)).promote()
        else:  # the copy of an earlier standby, whose task is gone
            await self.detach(engine_name(standby.volume, standby.copy.copy_id))


def _volume_of(standby: Standby) -> str:
    return engine_name(standby.volume, standby.copy_id)
