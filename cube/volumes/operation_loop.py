"""Run the volume operations whose target is this node, each in its own asyncio task."""

import asyncio
import contextlib
import logging
from collections.abc import Awaitable, Callable, Iterator, Mapping
from typing import Any

from cube.cluster.state_feed import until
from cube.model.cluster import ClusterState
from cube.model.errors import VolumeFailed
from cube.model.storage.operations import (
    AdvanceVolumeOperation,
    BackupRecord,
    FailureCode,
    OperationStep,
    VolumeFailure,
)
from cube.model.storage.requests import OperationKind, StartVolumeOperation, is_standby_backup
from cube.ports.volumes import CopyProgress
from cube.volumes.context import NodeContext

PROPOSAL_RETRY_S = 0.5  # pause before a step is proposed again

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


async def advance(node: NodeContext, body: AdvanceVolumeOperation) -> bool:
    """Propose a step until it is committed or the operation has ended. Steps are idempotent.

    Return True if the operation is at that step afterwards.
    """
    while (operation := node.state.storage.operation(body.id)) and operation.is_active:
        if await node.try_to_propose(body) is not None:
            operation = node.state.storage.operation(body.id)
            break
        await asyncio.sleep(PROPOSAL_RETRY_S)
    return operation is not None and operation.step is body.step


async def fail_operation(node: NodeContext, id_: str, failure: VolumeFailure) -> None:
    _log.warning("volume_operation_failed id=%s code=%s", id_, failure.code.value)
    await advance(node, AdvanceVolumeOperation(id_, OperationStep.FAILED, failure))


class RunningOperation[R: StartVolumeOperation]:
    """A move, backup or restore in progress, as seen by the function that carries it out."""

    def __init__(self, request: R, node: NodeContext) -> None:
        self.request = request
        self.progress = CopyProgress()
        self._node = node

    @property
    def state(self) -> ClusterState:
        """Return this node's newest view of the cluster state."""
        return self._node.state

    def report(self, progress: CopyProgress) -> None:
        self.progress = progress

    async def hold(self, *, is_switchover: bool = False) -> None:
        """Advance a move to HOLDING. Raise VolumeFailed if the move has failed instead."""
        body = AdvanceVolumeOperation(
            self.request.id, OperationStep.HOLDING, is_switchover=is_switchover
        )
        if not await advance(self._node, body):
            raise VolumeFailed(FailureCode.CANCELLED)

    async def announce_ready(self, backup: BackupRecord) -> None:
        """Let the other parts of a project's backup begin."""
        body = AdvanceVolumeOperation(self.request.id, OperationStep.READY, backup=backup)
        if not await advance(self._node, body):
            raise VolumeFailed(FailureCode.CANCELLED)

    async def wait_until(self, is_true: Callable[[ClusterState], bool]) -> None:
        await until(self._node.states, is_true)

    async def wait_until_fenced(self) -> None:
        """Wait until the leader has advanced a failover to HOLDING. The loop cancels a failed one."""
        while True:
            operation = self.state.storage.operation(self.request.id)
            if operation is not None and operation.step is OperationStep.HOLDING:
                return
            await self._node.states.changed(self.state.index)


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
    """

    def __init__(self, node: NodeContext, *, runners: Runners) -> None:
        self._node = node
        self._runners = runners
        self._running: dict[str, RunningOperation[StartVolumeOperation]] = {}

    def progress(self) -> dict[str, CopyProgress]:
        """Return the progress of each operation that this node is still working on, by id."""
        return {id_: running.progress for id_, running in self._running.items()}

    def is_running(self, id_: str) -> bool:
        """Return True while this node's work on the operation may still use its Docker volumes."""
        return id_ in self._running

    async def run(self) -> None:
        await self._node.caught_up.wait()
        state = self._node.state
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
                    if request.target == self._node.id and id_ not in tasks:
                        tasks[id_] = group.create_task(self._run(request), name=f"volume-{id_}")
                state = await self._node.states.changed(state.index)

    def _was_interrupted(self, request: StartVolumeOperation) -> bool:
        return request.kind is not OperationKind.FAILOVER and self._needs_this_node(request)

    def _needs_this_node(self, request: StartVolumeOperation) -> bool:
        is_source = request.kind is OperationKind.MOVE and request.source == self._node.id
        return is_source or request.target == self._node.id

    async def _fail_interrupted(self, request: StartVolumeOperation) -> None:
        name = self._node.state.name_of_node(self._node.id)
        await self._give_up(request, VolumeFailure(FailureCode.INTERRUPTED, name))

    async def _give_up(self, request: StartVolumeOperation, failure: VolumeFailure) -> None:
        if is_standby_backup(request):
            _log.warning("standby_backup_handed_back id=%s code=%s", request.id, failure.code.value)
            await advance(self._node, AdvanceVolumeOperation(request.id, OperationStep.COPYING))
        else:
            await fail_operation(self._node, request.id, failure)

    async def _run(self, request: StartVolumeOperation) -> None:
        _log.info("volume_operation_started id=%s kind=%s", request.id, request.kind.value)
        running = self._running[request.id] = RunningOperation(request, self._node)
        try:
            runner = self._runners.get(type(request))
            if runner is None:
                raise VolumeFailed(FailureCode.NO_TOOLS, "docker")
            with failing_alone(request.id):
                backup = await runner(running)
                done = AdvanceVolumeOperation(request.id, OperationStep.DONE, backup=backup)
                await advance(self._node, done)
        except VolumeFailed as error:
            await self._give_up(request, error.failure)
        finally:
            del self._running[request.id]


def _active(state: ClusterState) -> dict[str, StartVolumeOperation]:
    return {operation.id: operation.request for operation in state.storage.active()}
