"""Prepare this node's databases for their standbys, and make their commits wait for them.

The rules are in cube.postgres.core.commits.
"""

import asyncio
import contextlib
import logging
from collections.abc import Awaitable, Callable, Container
from dataclasses import dataclass, field

from cube.asyncutil.loop_supervisor import LoopSupervisor
from cube.data.protection.failovers import is_gone
from cube.data.protection.standby_tasks import database_task, mount_point, standby_task
from cube.data.specs.plan import asks_for_stream, streamed_volume
from cube.model.cluster import ClusterState
from cube.model.errors import VolumeFailed
from cube.model.ids import NodeId
from cube.model.lifecycle import NodeStatus
from cube.model.storage.operations import FailureCode, VolumeFailure
from cube.model.storage.standbys import Standby
from cube.model.storage.streams import Database, RecordStream, ReleaseCommits, StreamStep
from cube.model.task import Task
from cube.postgres.core.commits import PREFIX, Gate, Replication, Step, standby_name
from cube.postgres.core.interface import Primary
from cube.postgres.core.servers import refusal
from cube.postgres.health_loop import HealthLoop
from cube.volumes.context import NodeContext
from cube.volumes.workers import Workers

POLL_S = 0.4
RETRY_S = 1.0
REFUSED_RETRY_S = 10.0
INSPECT_MS = 5_000
CLEARED_MARGIN_MS = 5_000  # the log's time is that of the release, which precedes the clearing
STARTING_MS_MAX = 600_000  # after this, a server that has not answered is reported
FAILURES_MAX = 3  # in a row; fewer may just be a server that is restarting
FIRST_FAILURES_MAX = 8  # about 45 seconds; see _Watch.is_on_trial
LAG_STEP_BYTES = 64 << 20  # the replay lag is recorded in these steps, so that it rarely changes

# Keeps the tasks that mount a volume stopped, without needing a leader.
Hold = Callable[[str], contextlib.AbstractContextManager[None]]
# Reports what these volumes hold, without waiting for the next regular look.
Examine = Callable[[Container[str]], Awaitable[None]]

_log = logging.getLogger(__name__)


@dataclass(kw_only=True)
class PrimaryLoop:
    """A loop that watches each of this node's databases that has Cube's settings or needs them.

    `primary` takes a task and the path of its volume. `password` takes a standby's id.
    """

    node: NodeContext
    hold: Hold
    examine: Examine
    primary: Callable[[Task, str], Primary]
    password: Callable[[str], str]
    health: HealthLoop
    supervisor: LoopSupervisor = field(default_factory=LoopSupervisor)

    async def run(self) -> None:
        await Workers(self.node.states, self._wanted, self._keep_watching).run(
            self.supervisor, "database"
        )

    def _wanted(self, state: ClusterState) -> dict[str, object]:
        """Return the volumes to watch. An open connection would keep a server from stopping."""
        return {
            data.name: (data.copy_id, task.id, task.attempt, standby and standby.id)
            for data in state.storage.data.values()
            if data.is_replicated and data.node_id == self.node.id
            if (task := database_task(state, self.node.id, data.name)) is not None
            for standby in [_stream_of(state, self.node.id, data.name)]
        }

    async def _keep_watching(self, name: str) -> None:
        began_ms = self.node.clock.monotonic_ms()
        failures = 0
        is_released = False
        while task := database_task(self.node.state, self.node.id, name):
            mounted_at = mount_point(self.node.state, task, name)
            watch = _Watch(self, name, task, self.primary(task, mounted_at), mounted_at)
            try:
                if await watch.primary.open():
                    await watch.run()
                elif self.node.clock.monotonic_ms() - began_ms >= STARTING_MS_MAX:
                    raise VolumeFailed(
                        FailureCode.NOT_POSTGRES, "the server is not listening on TCP"
                    )
            except VolumeFailed as error:
                if await watch.needs_standby():
                    failures = 0
                    await asyncio.sleep(RETRY_S)
                    continue
                if watch.is_inspected:  # a login alone does not show that its answers are usable
                    failures = 0
                    is_released = False
                failures += 1
                if failures <= FAILURES_MAX:
                    _log.info("database_not_watched volume=%s cause=%r", name, str(error))
                is_early = watch.is_on_trial and failures < FIRST_FAILURES_MAX
                if (failures >= FAILURES_MAX or watch.is_preparing) and not is_early:
                    await watch.report_refusal(error.failure)
                if failures >= FAILURES_MAX and error.failure.code is FailureCode.NOT_POSTGRES:
                    is_released = is_released or await watch.release_without_login()
            finally:
                await watch.primary.close()
            is_lasting = failures > FAILURES_MAX and not watch.standby_in_sync
            await asyncio.sleep(REFUSED_RETRY_S if is_lasting else RETRY_S)


class _Watch:
    """One connection to a server, for one standby or none."""

    def __init__(
        self, loop: PrimaryLoop, name: str, task: Task, primary: Primary, mounted_at: str
    ) -> None:
        self._loop = loop
        self._name = name
        self._task = task
        self._mounted_at = mounted_at
        self.primary = primary
        self.is_preparing = False
        self.is_inspected = False
        state = loop.node.state
        self._copy_id = state.storage.data_of(loop.node.id, name).copy_id
        self._standby_id = standby.id if (standby := _stream_of(state, loop.node.id, name)) else ""
        self._gate = Gate()
        self._refusal = standby.stream.refusal if standby and standby.stream else None
        self._undone_at_ms = 0  # in cluster time

    @property
    def _standby(self) -> Standby | None:
        return self._loop.node.state.storage.standby(self._standby_id)

    @property
    def _version(self) -> int:
        return self._loop.node.state.tasks.get(self._task.id, self._task).version

    @property
    def _is_unsafe(self) -> bool:
        """Return True if the server was refused, and not merely out of reach with its engine."""
        return self._refusal is not None and self._refusal.code is not FailureCode.ENGINE

    @property
    def is_on_trial(self) -> bool:
        """Return True if a refusal would make the project copy this database in rounds instead."""
        job = self._loop.node.state.jobs.get(self._task.job_id)
        if job is None or not streamed_volume(job, self._task.group) or self.standby_in_sync:
            return False
        found = job.databases.get(self._task.group)
        return found is None or not found.version

    @property
    def standby_in_sync(self) -> bool:
        return self._standby is not None and self._standby.in_sync

    async def needs_standby(self) -> bool:
        """Return True if the server itself is at fault, so that its standby must stay in sync.

        A release would not bring the commits back, and would rule out a failover.
        """
        standby = self._standby
        if standby is None or is_gone(self._loop.node.state, standby.target):
            return False
        return standby.in_sync and await self._loop.health.has_fault(self._task)

    async def run(self) -> None:
        now_ms = self._loop.node.clock.monotonic_ms
        inspect_at_ms = 0
        name = standby_name(self._standby_id) if self._standby_id else ""
        checkpoints: asyncio.Task[None] | None = None
        try:
            while True:
                if checkpoints is not None and checkpoints.done():
                    checkpoints.result()
                    checkpoints = None
                    self._gate.on_checkpointed()
                seen = await self.primary.replication(name)
                if self.standby_in_sync and seen.flushed is None:
                    inspect_at_ms = 0  # a quick repair may let it return before it is given up
                self._loop.health.on_answer(self._standby_id, seen.position)
                step = self._gate.next_step(
                    seen,
                    self._standby,
                    now_ms(),
                    may_join=self._may_join(),
                    is_node_ready=self._is_target_ready(),
                )
                if step is Step.STOP:
                    await self._stay_stopped()
                    return
                if step is Step.CHECKPOINT:
                    # They can take minutes, in which a standby that dies must still be noticed.
                    await _cancel(checkpoints)
                    checkpoints = asyncio.create_task(self.primary.checkpoint())
                elif step is not Step.WAIT:
                    await self._take(step, seen, name)
                elif now_ms() >= inspect_at_ms:
                    # This comes last, so that its failures cannot keep commits waiting for ever.
                    await self._inspect()
                    self.is_inspected = True
                    inspect_at_ms = now_ms() + INSPECT_MS
                    await self._tidy(seen, name)
                await asyncio.sleep(POLL_S if step is Step.WAIT else POLL_S / 4)
        finally:
            await _cancel(checkpoints)

    async def _stay_stopped(self) -> None:
        """Keep the database stopped until the log shows that it has not been replaced."""
        _log.warning("database_cut_off volume=%s", self._name)
        await self.primary.close()
        with self._loop.hold(self._name):
            while not await self._release():  # noqa: ASYNC110
                await asyncio.sleep(RETRY_S)

    def _is_target_ready(self) -> bool:
        node = self._loop.node.state.nodes.get(self._standby.target) if self._standby else None
        return node is not None and node.status is NodeStatus.READY

    def _may_join(self) -> bool:
        standby = self._standby
        is_running = standby is not None and standby_task(self._loop.node.state, standby)
        return bool(is_running) and self._refusal is None

    async def _take(self, step: Step, seen: Replication, name: str) -> None:
        if step is Step.REQUIRE:
            await self.primary.wait_for(name)
        elif step is Step.CLEAR:
            await self.primary.wait_for("")
        elif step is Step.PROPOSE_IN_SYNC:
            await self._record(StreamStep.IN_SYNC, number=self._gate.round)
        else:
            has_waited = seen.waits_for == name and not self._is_unsafe
            if has_waited and await self.needs_standby():
                self._gate = Gate()  # or it would conclude that the node is cut off
                await asyncio.sleep(RETRY_S)
            elif await self._release(has_waited=has_waited):
                self._gate.on_released()
                cause = self._cause(seen, name)
                _log.warning("standby_released volume=%s cause=%r", self._name, cause)

    def _cause(self, seen: Replication, name: str) -> str:
        """Say why commits no longer wait for the standby."""
        if seen.waits_for != name:
            return "the standby or synchronous_standby_names has changed"
        if self._refusal is not None:
            return self._refusal.code.value
        if seen.flushed is None or not self._may_join():
            return "it is not connected"
        return f"it is silent or too slow, and {seen.position - seen.flushed} bytes behind"

    async def _inspect(self) -> None:
        """Check the server's settings, and prepare it for the standby if they are safe."""
        if (standby := self._standby) is None or (stream := standby.stream) is None:
            return
        server = await self.primary.inspect()
        self._refusal = refusal(server, self._mounted_at)
        if standby.copy and stream.database and stream.database.system_id != server.system_id:
            self._refusal = VolumeFailure(FailureCode.OTHER_DATABASE)
            # After an upgrade in place, this ends the standby before a refusal causes a rollback.
            await self._loop.examine([self._name])
        if self._refusal is not None:
            await self.report_refusal(self._refusal)
            return
        self.is_preparing = not standby.in_sync  # a repair may collide with the user's statement
        await self.primary.prepare(self._loop.password(standby.id))
        self.is_preparing = False
        database = Database(
            system_id=server.system_id,
            directory=server.directory,
            owner=server.owner,
            port=server.number("port"),
            version=self._version,
            beside=server.beside,
        )
        if stream.refusal or (stream.database, stream.checked_version) != (database, self._version):
            await self._loop.node.is_accepted(
                RecordStream(id=standby.id, step=StreamStep.PREPARED, database=database)
            )

    async def report_refusal(self, failure: VolumeFailure) -> None:
        stream = self._standby and self._standby.stream
        version = self._version
        if stream and (stream.refusal, stream.checked_version) != (failure, version):
            step = StreamStep.REFUSED
            await self._loop.node.is_accepted(
                RecordStream(id=self._standby_id, step=step, number=version, failure=failure)
            )

    async def release_without_login(self) -> bool:
        """Let commits go on, because nobody would notice a dead standby. Return True on success."""
        if not await self._release(has_waited=self.standby_in_sync):
            return False
        try:
            await self.primary.stop_waiting()
        except VolumeFailed as error:
            _log.info("commits_not_released volume=%s cause=%r", self._name, str(error))
            return False
        _log.warning("standby_released volume=%s cause=%r", self._name, "the agent cannot log in")
        return True

    async def _tidy(self, seen: Replication, name: str) -> None:
        """Remove what earlier standbys have left in the server, and record the replay lag."""
        if seen.waits_for.startswith(PREFIX) and seen.waits_for != name:
            return
        await self.primary.drop_slots(name)
        if not name:
            await self._finish()
        elif self.standby_in_sync and seen.flushed is None:
            await self.primary.restore_slot(name)
        elif (standby := self._standby) and standby.in_sync and standby.stream and seen.flushed:
            lag_bytes = max(0, seen.flushed - seen.replayed) // LAG_STEP_BYTES * LAG_STEP_BYTES
            has_recovered = standby.failed_failovers and not standby.fault
            if lag_bytes != standby.stream.lag_bytes or has_recovered:
                await self._record(StreamStep.LAGGING, number=lag_bytes)

    async def _finish(self) -> None:
        """Undo the preparation once the option is off, and then stop watching the database."""
        state = self._loop.node.state
        if asks_for_stream(state.jobs.get(self._task.job_id), self._name):
            return  # the next standby has yet to be assigned
        if not self._undone_at_ms:
            await self.primary.undo_preparation()
            self._undone_at_ms = state.now_ms + CLEARED_MARGIN_MS
        # A round may have copied the old settings, and a failover would then bring them back.
        standby = state.storage.standby_of(self._loop.node.id, self._name)
        if standby is None or (standby.copy and standby.copy.at_ms > self._undone_at_ms):
            await self._release(is_final=True)

    async def _release(self, *, has_waited: bool = False, is_final: bool = False) -> bool:
        own = self._loop.node.state.nodes.get(self._loop.node.id)
        return await self._loop.node.is_accepted(
            ReleaseCommits(
                node_id=self._loop.node.id,
                name=self._name,
                copy_id=self._copy_id,
                has_waited=has_waited,
                is_final=is_final,
                status_at_ms=own.status_at_ms if own else 0,
            )
        )

    async def _record(self, step: StreamStep, *, number: int) -> None:
        await self._loop.node.is_accepted(
            RecordStream(id=self._standby_id, step=step, number=number)
        )


def _stream_of(state: ClusterState, node_id: NodeId, name: str) -> Standby | None:
    standby = state.storage.standby_of(node_id, name)
    return standby if standby is not None and standby.stream is not None else None


async def _cancel(task: asyncio.Task[None] | None) -> None:
    if task is not None:
        task.cancel()
        await asyncio.wait([task])
        with contextlib.suppress(asyncio.CancelledError, VolumeFailed):
            task.result()
