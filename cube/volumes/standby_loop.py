"""Refresh the standbys whose target is this node. See cube.model.storage.standbys.

Opening a transfer discards the uncommitted rounds. A proposal whose outcome is unknown could still
commit one of them, so the loop works only while the standby's latest round is one that it saw
accepted. Otherwise it first records an empty round, which makes all earlier proposals invalid.
"""

import asyncio
import contextlib
import logging
from collections.abc import AsyncIterator, Callable
from dataclasses import dataclass, field

import msgspec

from cube.asyncutil.timeouts import within
from cube.asyncutil.turns import Turns
from cube.data.volumes.sets import standby_owner, tasks_of_set
from cube.model.cluster import ClusterState
from cube.model.errors import DriverFailed, VolumeFailed
from cube.model.images.references import REFERENCE_CHARS_MAX
from cube.model.outcome import Done
from cube.model.storage.operations import DETAIL_CHARS_MAX, FailureCode, VolumeFailure, engine_name
from cube.model.storage.standbys import (
    RecordStandbyProgress,
    RecordStandbyRound,
    Standby,
    StandbyCopy,
    log_id,
)
from cube.ports.standbys import StandbyTransfer
from cube.ports.volumes import VolumeDisk
from cube.volumes.context import NodeContext
from cube.volumes.core import standby_rounds as rounds
from cube.volumes.core.full_disks import FullDisk, escape
from cube.volumes.core.moves import app_of_volume
from cube.volumes.moves import PULL_TIMEOUT_S, PullImage
from cube.volumes.operation_loop import failing_alone
from cube.volumes.standby_images import IMAGE_DIFFERS

POLL_S = 2.0  # how often a waiting standby asks for changes, or retries an empty round
READER_POLL_S = 0.1
IMAGE_POLL_S = 5.0
PROGRESS_S = 11.0  # a little longer than the copier takes to report it
REPORTED_BYTES_MIN = 16 << 20  # a smaller file does not explain a long round
COPY_POLL_S = 30.0  # how often to check that the good copy still exists
PULL_RETRY_MS = 60_000
PULL_AGAIN_MS = 3_600_000  # an image that no container uses may have been pruned
_ENGINE_ERRORS = ("engine_busy", "engine_down")

_log = logging.getLogger(__name__)


@dataclass
class _Pace:
    """The loop's state for one standby, which is kept when its task is restarted."""

    ended_ms: int | None = None  # monotonic
    took_ms: int = 0
    compared_bytes: int = 0  # by the last good round
    missing_image: str | None = None  # None until this agent has tried to get the images
    image_differs: bool = False
    # One future for each call of refresh(). It is cancelled if no round can be expected.
    requests: list[asyncio.Future[None]] = field(default_factory=list)
    wake: asyncio.Event = field(default_factory=asyncio.Event)
    applied: StandbyCopy | None = None  # what the Docker volumes show; None if that is unknown
    applying: asyncio.Lock = field(default_factory=asyncio.Lock)
    readers: list[asyncio.Timeout] = field(default_factory=list)  # one for each reading() block
    disk: FullDisk = field(default_factory=FullDisk)
    is_source_full: bool = False
    lacks_watches: bool = False

    async def stop_readers(self) -> None:
        for reader in self.readers:
            if not reader.expired():
                reader.reschedule(0)
        while self.readers:  # noqa: ASYNC110 - they only have to remove a container
            await asyncio.sleep(READER_POLL_S)


class StandbyLoop:
    """A loop that runs the rounds of each standby in an asyncio task, and pulls its tasks' images.

    `disk` and `transfer` return the adapters, and may raise VolumeFailed.
    """

    def __init__(
        self,
        node: NodeContext,
        *,
        disk: Callable[[], VolumeDisk],
        transfer: Callable[[Standby], StandbyTransfer],
        pull_image: PullImage,
    ) -> None:
        self._node = node
        self._disk = disk
        self._transfer = transfer
        self._pull_image = pull_image
        self._turns = Turns(
            recent_max=rounds.RECENT_ROUNDS_MAX,
            total_max=rounds.ROUNDS_MAX,
            owner_max=rounds.OWNER_ROUNDS_MAX,
            turn_s=rounds.TURN_S,
        )
        self._pulling = asyncio.Semaphore(rounds.RECENT_ROUNDS_MAX)
        self._tasks: dict[str, asyncio.Task[None]] = {}
        self._stopping: set[str] = set()  # the ids of the tasks that have been cancelled
        self._names: dict[str, tuple[str, ...]] = {}
        self._paces: dict[str, _Pace] = {}
        self._log_epoch_ms = 0  # the log's time minus monotonic time, as of the last record

    def is_running(self, standby_id: str) -> bool:
        """Return True while this node's rounds may still use the standby's Docker volumes."""
        return standby_id in self._tasks and not self._tasks[standby_id].done()

    @contextlib.asynccontextmanager
    async def reading(self, standby_id: str) -> AsyncIterator[StandbyCopy | None]:
        """Yield what the standby's Docker volumes show, and keep later rounds in the redo log.

        If they must be applied after all, cancel the block and raise VolumeFailed.
        """
        pace = self._paces.get(standby_id) or _Pace()
        reader = asyncio.timeout(None)
        try:
            async with reader, contextlib.AsyncExitStack() as stack:
                async with pace.applying:
                    pace.readers.append(reader)
                    stack.callback(pace.readers.remove, reader)
                is_kept = self.is_running(standby_id) and standby_id not in self._stopping
                yield pace.applied if is_kept else None
        except TimeoutError:
            if not reader.expired():
                raise
            raise VolumeFailed(FailureCode.CANCELLED) from None

    async def settle(self, standby: Standby) -> None:
        """Prepare the copy for a failover: wait until its rounds stop, and apply the committed ones."""
        if task := self._tasks.get(standby.id):
            await asyncio.wait([task])
        pace = self._paces.get(standby.id) or _Pace()
        if (copy := standby.copy) and copy.round and copy != pace.applied:
            await self._disk().replay(copy.names, copy.copy_id, copy.round)

    async def refresh(self, standby_id: str) -> bool:
        """Run a round as soon as possible. Return True if one began after this call and succeeded.

        Return False at once if the standby's rounds are not running here.
        """
        standby = self._node.state.storage.standby(standby_id)
        if standby is None or not self.is_running(standby_id):
            return False
        pace = self._paces[standby_id]
        request = asyncio.get_running_loop().create_future()
        pace.requests.append(request)
        pace.wake.set()
        ended = [request, self._tasks[standby_id]]
        await asyncio.wait(ended, return_when=asyncio.FIRST_COMPLETED)
        return request.done() and not request.cancelled()

    async def run(self) -> None:
        await self._node.caught_up.wait()
        async with asyncio.TaskGroup() as group:
            while True:
                state = self._node.state
                self._reconcile(state, group)
                if self._stopping:
                    await within(POLL_S, self._node.states.changed(state.index))
                else:
                    await self._node.states.changed(state.index)

    def _reconcile(self, state: ClusterState, group: asyncio.TaskGroup) -> None:
        own = [one for one in state.storage.standbys if one.target == self._node.id]
        # A standby keeps its id when its volumes change, but its transfer must then be replaced.
        earlier, self._names = self._names, {one.id: one.names for one in own}
        wanted = [one.id for one in own if rounds.may_run(state, one)]
        self._tasks = {id_: task for id_, task in self._tasks.items() if not task.done()}
        self._stopping.intersection_update(self._tasks)
        self._paces = {one.id: self._paces.get(one.id) or _Pace() for one in own}
        for id_, names in self._names.items():
            if not set(names).issubset(earlier.get(id_, ())):
                self._paces[id_].ended_ms = None  # its copy lacks the new volumes
        for id_, task in self._tasks.items():
            is_outdated = id_ not in wanted or earlier.get(id_) != self._names[id_]
            if is_outdated and id_ not in self._stopping:
                self._stopping.add(id_)
                task.cancel()
        for id_ in wanted:
            if id_ not in self._tasks:  # a cancelled task must stop writing first
                work = self._keep_fresh(id_, self._paces[id_])
                self._tasks[id_] = group.create_task(work, name=f"standby-{id_}")

    async def _keep_fresh(self, id_: str, pace: _Pace) -> None:
        async with asyncio.TaskGroup() as group, contextlib.AsyncExitStack() as stack:
            group.create_task(self._keep_images(id_, pace))
            group.create_task(self._watch_copy(id_, pace))
            stack.push_async_callback(pace.stop_readers)
            transfer: StandbyTransfer | None = None

            def connect(standby: Standby) -> StandbyTransfer:
                nonlocal transfer
                if transfer is None:
                    transfer = self._transfer(standby)
                    stack.push_async_callback(transfer.close)
                return transfer

            accepted = None  # the number of the last round that this task saw accepted
            has_changes = False
            while True:
                pace.wake.clear()
                standby = self._node.state.storage.standby(id_)
                wait_s = None if standby is None else self._wait_s(standby, pace)
                if standby is None or wait_s is None:
                    _answer(pace.requests, is_done=False)
                    if transfer is not None:  # its containers would block the volumes' deletion
                        await transfer.close()
                    await asyncio.sleep(POLL_S)
                    continue
                is_early = has_changes and self._has_rested(pace)
                is_due = wait_s <= 0 or (
                    is_early and rounds.may_run_early(self._node.state, standby)
                )
                if is_due and standby.round == accepted:
                    has_changes = False
                    accepted = await self._run_round(standby, pace, connect, is_early=wait_s > 0)
                    if pace.took_ms > POLL_S * 1000:  # the next one may be due at once
                        await self._poll(standby, pace, transfer)
                elif is_due or self._has_news(standby):
                    accepted = await self._record(
                        RecordStandbyRound(id=id_, round=standby.round + 1)
                    )
                    await asyncio.sleep(POLL_S if accepted is None else 0)
                else:
                    await within(min(wait_s, POLL_S), pace.wake.wait())
                    has_changes = await self._poll(standby, pace, transfer)

    def _wait_s(self, standby: Standby, pace: _Pace) -> float | None:
        """Return the time until the next round, or None if no round is wanted."""
        state = self._node.state
        if (volume_set := rounds.copied_set(state, standby)) is None:
            return None
        if state.storage.promotion_of(*standby.key) and not pace.requests:
            return POLL_S  # tasks are about to start on the copy
        if pace.ended_ms is None or pace.requests:
            return 0
        gap_ms = rounds.round_gap_ms(state, volume_set, standby, pace.took_ms, pace.compared_bytes)
        return (pace.ended_ms + gap_ms - self._node.clock.monotonic_ms()) / 1000

    def _has_rested(self, pace: _Pace) -> bool:
        rest_ms = pace.compared_bytes // rounds.COMPARED_BYTES_PER_MS
        return self._node.clock.monotonic_ms() >= (pace.ended_ms or 0) + rest_ms

    async def _poll(self, standby: Standby, pace: _Pace, transfer: StandbyTransfer | None) -> bool:
        """Return True if files have changed. Start a switchover if the source's disk stays full."""
        node = self._node
        status = None
        with contextlib.suppress(VolumeFailed):  # the next round connects again, or reports why not
            status = await transfer.poll() if transfer and transfer.is_open else None
        if status is None:
            return False
        pace.lacks_watches = status.lacks_watches
        pace.is_source_full = pace.disk.has_lasted(status.room_bytes, node.clock.monotonic_ms())
        is_full = standby.is_source_full and pace.is_source_full
        if is_full and (move := escape(node.state, standby, node.clock.now_ms(), node.new_id())):
            await node.try_to_propose(move)
        return status.has_changes

    async def _run_round(
        self,
        standby: Standby,
        pace: _Pace,
        connect: Callable[[Standby], StandbyTransfer],
        *,
        is_early: bool,
    ) -> int | None:
        """Run a round, record it, and apply it. Return its number if it was accepted."""
        number = standby.round + 1
        began_ms = self._node.clock.monotonic_ms()
        requests, pace.requests = pace.requests, []
        move = self._node.state.storage.promotion_of(*standby.key)
        try:
            async with self._turns.take(standby_owner(self._node.state, standby)):
                with failing_alone(standby.id):
                    await self._open(standby, pace, connect(standby))
                    record = await self._fill(
                        standby, pace, connect(standby), move.id if move else "", is_early=is_early
                    )
        except VolumeFailed as error:
            if is_early and error.failure.code is FailureCode.UNSTEADY:
                return standby.round  # the next regular round will freeze the tasks
            failure = VolumeFailure(error.failure.code, error.failure.detail[:DETAIL_CHARS_MAX])
            if failure.code is FailureCode.NO_DATA and await self._lacks_scratch(standby):
                failure = VolumeFailure(FailureCode.ENGINE, "the standby's volume was deleted")
            if failure != standby.failure:
                _log.warning("standby_round_failed id=%s cause=%r", standby.id, str(error))
            record = RecordStandbyRound(id=standby.id, round=number, failure=failure)
        if record.failure is not None:
            record = msgspec.structs.replace(record, deleted=await self._deleted(standby))
        accepted = await self._record(record)
        if requests:  # whoever is still reading has been cancelled in their favour
            await pace.stop_readers()
        is_committed = accepted is not None and record.copy is not None
        is_applied = is_committed and await self._apply(record, pace, connect(standby))
        pace.ended_ms = self._node.clock.monotonic_ms()
        pace.took_ms = pace.ended_ms - began_ms
        _answer(requests, is_done=is_applied)
        return accepted

    async def _open(self, standby: Standby, pace: _Pace, transfer: StandbyTransfer) -> None:
        if transfer.is_open:
            return
        if pace.applied != standby.copy:
            pace.applied = None
            await pace.stop_readers()
        for name in standby.names:
            app = app_of_volume(self._node.state, name)
            await self._disk().create(engine_name(name, log_id(standby.copy_id)), app)
            # If the good copy was deleted by hand, it must stay missing, or it would pass for empty.
            if name not in standby.own_names:
                await self._disk().create(engine_name(name, standby.copy_id), app)
        await transfer.open(standby)

    async def _apply(
        self, record: RecordStandbyRound, pace: _Pace, transfer: StandbyTransfer
    ) -> bool:
        """Apply a round, unless the state machine has turned it into a failure, or a backup is reading."""
        standby = self._node.state.storage.standby(record.id)
        copy = standby.copy if standby and standby.has_own_copy else None
        async with pace.applying:
            if copy is None or copy.round != record.round or pace.readers:
                return False
            pace.applied = None
            try:
                await transfer.apply(copy.round)
            except VolumeFailed as error:  # the next round tries again
                _log.warning("standby_round_not_applied id=%s cause=%r", record.id, str(error))
                return False
            pace.applied = copy
        return True

    async def _fill(
        self,
        standby: Standby,
        pace: _Pace,
        transfer: StandbyTransfer,
        move_id: str,
        *,
        is_early: bool,
    ) -> RecordStandbyRound:
        began_ms, at_ms = self._read_clocks()
        reporting = asyncio.create_task(self._report_progress(standby, transfer))
        try:
            result = await transfer.fill(standby.round + 1, move_id, may_freeze=not is_early)
        finally:
            reporting.cancel()
        pace.compared_bytes = result.compared_bytes
        if not result.size_bytes and rounds.must_have_files(self._node.state, standby):
            # The primary has lost its data.
            raise VolumeFailed(FailureCode.NO_DATA, standby.volume)
        copy = StandbyCopy(
            node_id=self._node.id,
            copy_id=standby.copy_id,
            at_ms=at_ms + result.delay_ms,
            size_bytes=result.size_bytes,
            sent_bytes=result.sent_bytes,
            freeze_ms=result.freeze_ms,
        )
        age_ms = max(0, self._node.clock.monotonic_ms() - began_ms - result.delay_ms)
        return RecordStandbyRound(
            id=standby.id,
            round=standby.round + 1,
            copy=copy,
            age_ms=age_ms,
            busy_file=result.busy_file,
        )

    async def _report_progress(self, standby: Standby, transfer: StandbyTransfer) -> None:
        """Record which large file is holding up a long round."""
        recorded = None
        while True:
            await asyncio.sleep(PROGRESS_S)
            file = transfer.arriving
            large = file if file and file.size_bytes >= REPORTED_BYTES_MIN else None
            record = RecordStandbyProgress(standby.id, standby.round + 1, large)
            if large != recorded and await self._node.is_accepted(record):
                recorded = large

    def _read_clocks(self) -> tuple[int, int]:
        """Return the monotonic time, and a cluster time that has certainly passed."""
        monotonic_ms = self._node.clock.monotonic_ms()
        # This node's estimate of cluster time may be ahead. The state machine caps the time too,
        # but its cap is too high by however long the record takes to reach the leader.
        return monotonic_ms, min(self._node.clock.now_ms(), self._log_epoch_ms + monotonic_ms)

    async def _record(self, record: RecordStandbyRound) -> int | None:
        """Propose the record. Return its number if it is known to have been accepted."""
        if (standby := self._node.state.storage.standby(record.id)) is not None:
            record = msgspec.structs.replace(record, **self._findings(standby))
        if (outcome := await self._node.try_to_propose(record)) is None:
            return None
        self._log_epoch_ms = self._node.state.now_ms - self._node.clock.monotonic_ms()
        return record.round if isinstance(outcome, Done) else None

    def _findings(self, standby: Standby) -> dict[str, object]:
        """Return the values of the standby's fields that every record sets."""
        pace = self._paces.get(standby.id) or _Pace()
        images = standby if pace.missing_image is None else pace
        return {
            "missing_image": images.missing_image,
            "image_differs": images.image_differs,
            "is_source_full": pace.is_source_full,
            "lacks_watches": pace.lacks_watches,
        }

    def _has_news(self, standby: Standby) -> bool:
        return standby != msgspec.structs.replace(standby, **self._findings(standby))

    async def _watch_copy(self, id_: str, pace: _Pace) -> None:
        """Bring the next round forward if somebody has deleted the good copy."""
        while True:
            await asyncio.sleep(COPY_POLL_S)
            standby = self._node.state.storage.standby(id_)
            if standby is not None and (deleted := await self._deleted(standby)):
                _log.warning("standby_copy_missing names=%s", ",".join(deleted))
                pace.ended_ms = None

    async def _lacks_scratch(self, standby: Standby) -> bool:
        """Return True if a redo log or an unfinished copy is gone, which says nothing about the source."""
        needed = {engine_name(name, log_id(standby.copy_id)) for name in standby.names}
        unfinished = set(standby.names).difference(standby.own_names)
        needed |= {engine_name(name, standby.copy_id) for name in unfinished}
        try:
            return not needed.issubset(await self._disk().names())
        except VolumeFailed:
            return False

    async def _deleted(self, standby: Standby) -> tuple[str, ...]:
        """Return the volumes whose good copy should be on this node, but is known not to be."""
        if (copy := standby.copy) is None or not standby.has_own_copy:
            return ()
        try:
            present = await self._disk().names()
        except VolumeFailed:
            return ()
        return tuple(name for name in copy.names if engine_name(name, copy.copy_id) not in present)

    async def _keep_images(self, id_: str, pace: _Pace) -> None:
        """Pull the images of the set's tasks, so that a failover does not have to wait for them."""
        due_ms: dict[tuple[str, str, int], int] = {}
        # Each value says whether the image differs, and names it.
        missing: dict[tuple[str, str, int], tuple[bool, str]] = {}
        while True:
            state = self._node.state
            standby = state.storage.standby(id_)
            volume_set = None if standby is None else rounds.copied_set(state, standby)
            found = [] if volume_set is None else tasks_of_set(state, volume_set)
            # Until a task has started, nobody knows which image its tag stands for.
            started = (task for task in found if task.live and task.started_at_ms)
            tasks = {(task.job_id, task.group, task.version): task for task in started}
            due_ms = {key: due_ms.get(key, self._node.clock.monotonic_ms()) for key in tasks}
            for key, task in tasks.items():
                if due_ms[key] > self._node.clock.monotonic_ms():
                    continue
                try:
                    async with self._pulling, asyncio.timeout(PULL_TIMEOUT_S):
                        await self._pull_image(state, task)
                except (DriverFailed, TimeoutError) as error:
                    _log.info("standby_image_not_pulled task=%s cause=%r", task.name, str(error))
                    due_ms[key] = self._node.clock.monotonic_ms() + PULL_RETRY_MS
                    # An engine that is down is reported as such, and says nothing about the image.
                    code = error.code if isinstance(error, DriverFailed) else ""
                    if code not in _ENGINE_ERRORS and (group := state.group_of(task)) is not None:
                        missing[key] = code == IMAGE_DIFFERS, group.image[:REFERENCE_CHARS_MAX]
                else:
                    due_ms[key] = self._node.clock.monotonic_ms() + PULL_AGAIN_MS
                    missing.pop(key, None)
            missing = {key: image for key, image in missing.items() if key in tasks}
            # A difference must outlast the primary's tasks, because a failover is then at hand.
            if tasks or standby is None or not standby.image_differs:
                pace.image_differs, pace.missing_image = max(missing.values(), default=(False, ""))
            await asyncio.sleep(IMAGE_POLL_S)


def _answer(requests: list[asyncio.Future[None]], *, is_done: bool) -> None:
    while requests:
        if is_done:
            requests.pop().set_result(None)
        else:
            requests.pop().cancel()
