"""Run the volume operations whose target is this node, each in its own asyncio task."""

from __future__ import annotations

import asyncio
import contextlib
import logging
from collections.abc import Awaitable, Callable, Iterator, Mapping
from typing import Any, Generic, TypeVar

from cube.cluster.proposer import Propose
from cube.cluster.state_feed import States, until
from cube.model.cluster import ClusterState
from cube.model.errors import OutcomeUnknown, Unavailable, VolumeFailed
from cube.model.ids import NodeId
from cube.model.storage.operations import (
    AdvanceVolumeOperation,
    BackupRecord,
    FailureCode,
    OperationStep,
    VolumeFailure,
)
from cube.model.storage.requests import OperationKind, StartVolumeOperation, is_standby_backup
from cube.ports.volumes import CopyProgress

PROPOSAL_RETRY_S = 0.5  # pause before a step is proposed again

R = TypeVar("R", bound=StartVolumeOperation)
_log = logging.getLogger(__name__)


@contextlib.contextmanager
def failing_alone(id_: str) -> Iterator[None]:
    """Turn a crash in the work on one set into VolumeFailed, so that the other sets' work goes on."""
    try:
        yield
    except VolumeFailed:
        raise
    except Exception as error:
        _log.critical("volume_work_crashed id=%s", id_, exc_info=True)
        raise VolumeFailed(
            FailureCode.TRANSFER, "an internal error; see the agent's log"
        ) from error


class StepProposer:
    """A helper that proposes volume operation steps. Steps are idempotent, so it retries."""

    def __init__(self, node_id: NodeId, states: States, propose: Propose) -> None:
        self._node_id = node_id
        self._states = states
        self._propose = propose

    async def advance(self, body: AdvanceVolumeOperation) -> bool:
        """Propose the step until it is committed or the operation has ended.

        Return True if the operation is at that step afterwards.
        """
        while (operation := self._states.state.storage.operation(body.id)) and operation.is_active:
            try:
                await self._propose(body, actor=f"node:{self._node_id}")
            except (Unavailable, OutcomeUnknown) as error:
                _log.info("volume_step_delayed id=%s step=%s cause=%s", body.id, body.step, error)
                await asyncio.sleep(PROPOSAL_RETRY_S)
            else:
                operation = self._states.state.storage.operation(body.id)
                break
        return operation is not None and operation.step is body.step

    async def fail(self, id_: str, failure: VolumeFailure) -> None:
        _log.warning("volume_operation_failed id=%s code=%s", id_, failure.code.value)
        await self.advance(AdvanceVolumeOperation(id_, OperationStep.FAILED, failure))


class RunningOperation(Generic[R]):
    """A move, backup or restore in progress, as seen by the function that carries it out."""

    def __init__(self, request: R, states: States, steps: StepProposer) -> None:
        self.request = request
        self.progress = CopyProgress()
        self._states = states
        self._steps = steps

    @property
    def state(self) -> ClusterState:
        """Return this node's newest view of the cluster state."""
        return self._states.state

    def report(self, progress: CopyProgress) -> None:
        self.progress = progress

    async def hold(self, *, is_switchover: bool = False) -> None:
        """Advance a move to HOLDING. Raise VolumeFailed if the move has failed instead."""
        body = AdvanceVolumeOperation(
            self.request.id, OperationStep.HOLDING, is_switchover=is_switchover
        )
        if not await self._steps.advance(body):
            raise VolumeFailed(FailureCode.CANCELLED)

    async def announce_ready(self, backup: BackupRecord) -> None:
        """Let the other parts of a project's backup begin."""
        body = AdvanceVolumeOperation(self.request.id, OperationStep.READY, backup=backup)
        if not await self._steps.advance(body):
            raise VolumeFailed(FailureCode.CANCELLED)

    async def wait_until(self, is_true: Callable[[ClusterState], bool]) -> None:
        await until(self._states, is_true)

    async def wait_until_fenced(self) -> None:
        """Wait until the leader has advanced a failover to HOLDING. The loop cancels a failed one."""
        while True:
            operation = self.state.storage.operation(self.request.id)
            if operation is not None and operation.step is OperationStep.HOLDING:
                return
            await self._states.changed(self.state.index)


# A function that does an operation's work. When it returns, the loop proposes DONE, with the record
# that a backup returns. When it raises VolumeFailed, the loop proposes FAILED. It is cancelled if
# the operation ends in another way, and is never called twice for one operation, except for a
# failover after a restart.
Runner = Callable[[RunningOperation[Any]], Awaitable[BackupRecord | None]]
Runners = Mapping[type[StartVolumeOperation], Runner]


class OperationLoop:
    """A loop that starts and cancels moves, backups and restores as the state changes.

    Operations do not survive a restart of the loop. On startup, it fails any that are in progress,
    including moves away from this node. Only failovers continue, because they copy nothing.
    `caught_up` is StateFeed.caught_up.
    """

    def __init__(
        self,
        *,
        node_id: NodeId,
        states: States,
        caught_up: asyncio.Event,
        propose: Propose,
        runners: Runners,
    ) -> None:
        self._node_id = node_id
        self._states = states
        self._caught_up = caught_up
        self._steps = StepProposer(node_id, states, propose)
        self._runners = runners
        self._running: dict[str, RunningOperation[StartVolumeOperation]] = {}

    def progress(self) -> dict[str, CopyProgress]:
        """Return the progress of each operation that this node is still working on, by id."""
        return {id_: running.progress for id_, running in self._running.items()}

    def is_running(self, id_: str) -> bool:
        """Return True while this node's work on the operation may still use its Docker volumes."""
        return id_ in self._running

    async def run(self) -> None:
        await self._caught_up.wait()
        state = self._states.state
        async with asyncio.TaskGroup() as group:
            tasks = {
                request.id: group.create_task(self._fail_interrupted(request))
                for request in _active(state).values()
                if self._was_interrupted(request)
            }
            while True:
                active = _active(state)
                needed = {id_ for id_, one in active.items() if self._needs_this_node(one)}
                for id_ in sorted(tasks.keys() - needed):
                    tasks.pop(id_).cancel()
                for id_, request in active.items():
                    if request.target == self._node_id and id_ not in tasks:
                        tasks[id_] = group.create_task(self._run(request), name=f"volume-{id_}")
                state = await self._states.changed(state.index)

    def _was_interrupted(self, request: StartVolumeOperation) -> bool:
        return request.kind is not OperationKind.FAILOVER and self._needs_this_node(request)

    def _needs_this_node(self, request: StartVolumeOperation) -> bool:
        is_source = request.kind is OperationKind.MOVE and request.source == self._node_id
        return is_source or request.target == self._node_id

    async def _fail_interrupted(self, request: StartVolumeOperation) -> None:
        name = self._states.state.name_of_node(self._node_id)
        await self._give_up(request, VolumeFailure(FailureCode.INTERRUPTED, name))

    async def _give_up(self, request: StartVolumeOperation, failure: VolumeFailure) -> None:
        if is_standby_backup(request):
            _log.warning("standby_backup_handed_back id=%s code=%s", request.id, failure.code.value)
            await self._steps.advance(AdvanceVolumeOperation(request.id, OperationStep.COPYING))
        else:
            await self._steps.fail(request.id, failure)

    async def _run(self, request: StartVolumeOperation) -> None:
        _log.info("volume_operation_started id=%s kind=%s", request.id, request.kind.value)
        running = self._running[request.id] = RunningOperation(request, self._states, self._steps)
        try:
            runner = self._runners.get(type(request))
            if runner is None:
                raise VolumeFailed(FailureCode.NO_TOOLS, "docker")
            with failing_alone(request.id):
                backup = await runner(running)
                done = AdvanceVolumeOperation(request.id, OperationStep.DONE, backup=backup)
                await self._steps.advance(done)
        except VolumeFailed as error:
            await self._give_up(request, error.failure)
        finally:
            del self._running[request.id]


def _active(state: ClusterState) -> dict[str, StartVolumeOperation]:
    return {operation.id: operation.request for operation in state.storage.active()}
