"""Run a volume move on its target node, and watch it on its source node. See DESIGN.md."""

import asyncio
import contextlib
import logging
from collections.abc import AsyncIterator, Awaitable, Callable
from typing import Any

from msgspec.structs import replace

from cube.asyncutil.timeouts import within
from cube.data.protection.failovers import can_switch_over, is_out_of_reach
from cube.data.protection.standby_tasks import database_task
from cube.data.volumes.sets import VolumeSet, have_stopped, set_of, tasks_of_set
from cube.model.cluster import ClusterState
from cube.model.diagnostics.refusals import PORT_TAKEN
from cube.model.errors import DriverFailed, VolumeFailed
from cube.model.lifecycle import TaskState
from cube.model.storage.operations import FailureCode, OperationStep, VolumeFailure, engine_name
from cube.model.storage.requests import OperationKind, StartMove, StartVolumeOperation
from cube.model.storage.standbys import Standby, StandbyCopy
from cube.model.task import Task
from cube.ports.clock import Clock
from cube.ports.standbys import Promoter
from cube.ports.volumes import VolumeDisk, VolumeTransfer
from cube.scheduler.move_targets import move_obstacles, running_batch_task
from cube.scheduler.peer_moves import awaited_turn
from cube.volumes.context import NodeContext
from cube.volumes.core import moves
from cube.volumes.operation_loop import RunningOperation, fail_operation

PULL_TIMEOUT_S = 1_800.0  # for the images of all tasks together
HOLD_CHECK_INTERVAL_S = 1.0
STOP_MARGIN_S = 10.0
RUN_TIMEOUT_S = 300.0  # how long a move waits for a scheduled run that uses its volumes
JOIN_TIMEOUT_S = 120.0  # how long a move waits for a streaming standby on its target

# A function that makes a task's image available on this node, and may return its digest. It
# raises DriverFailed.
PullImage = Callable[[ClusterState, Task], Awaitable[str | None]]

_LAST_ROUND_FAILED = VolumeFailure(FailureCode.TRANSFER, "the last round failed")

_log = logging.getLogger(__name__)


class MoveRunner:
    """The runner that copies a volume set to this node.

    `disk` and `transfer` return the adapters, and may raise VolumeFailed. `clock` gives cluster time.
    `refresh` is StandbyLoop.refresh.
    """

    def __init__(
        self,
        *,
        disk: Callable[[], VolumeDisk],
        transfer: Callable[[StartVolumeOperation], VolumeTransfer],
        pull_image: PullImage,
        clock: Clock,
        refresh: Callable[[str], Awaitable[bool]],
        promoter: Callable[[], Promoter] | None = None,
    ) -> None:
        self._promoter = promoter
        self._refresh = refresh
        self._clock = clock
        self._disk = disk
        self._transfer = transfer
        self._pull_image = pull_image

    async def __call__(self, operation: RunningOperation[StartMove]) -> None:
        request = operation.request
        await within(
            RUN_TIMEOUT_S, operation.wait_until(lambda state: not _has_run(state, request))
        )
        volume_set = _checked_set(operation.state, request)
        if await self._switch_over(operation):
            return
        disk = self._disk()
        transfer = self._transfer(request)
        await check_space(disk, await transfer.measure())
        await pull_images(self._pull_image, operation.state, volume_set)
        for name in request.names:
            app = moves.app_of_volume(operation.state, name)
            await disk.create(engine_name(name, request.id), app)
        for standby in operation.state.storage.standbys_of(request.source, request.names):
            await _seed(disk, standby.copy, request)
        changed_bytes: list[int] = []
        while moves.needs_another_pass(changed_bytes):
            changed_bytes.append(await transfer.copy_live(operation.report))
        while self._must_wait(operation):
            await asyncio.sleep(HOLD_CHECK_INTERVAL_S)
            if not self._must_wait(operation):  # catch up with what was written meanwhile
                await transfer.copy_live(operation.report)
        _checked_set(operation.state, request)  # copying may have taken hours
        await operation.hold()
        await transfer.copy_final(operation.report)

    async def _switch_over(self, operation: RunningOperation[StartMove]) -> bool:
        """Promote this node's standbys instead of copying. Return False if they are not suitable."""
        request = operation.request
        await within(
            JOIN_TIMEOUT_S, operation.wait_until(lambda state: not _is_joining(state, request))
        )
        volume_set = find_set(operation.state, request)
        if not can_switch_over(operation.state, volume_set, request.target):
            return False
        standbys = operation.state.storage.standbys_of(request.source, request.names)
        for standby in standbys:
            if not await self._is_ready(standby):
                return False
        await pull_images(self._pull_image, operation.state, volume_set)
        while self._must_wait(operation):  # noqa: ASYNC110 - it depends on the time too
            await asyncio.sleep(HOLD_CHECK_INTERVAL_S)
        for standby in standbys:
            if standby.stream and self._promoter:
                await self._promoter().prepare_switchover(_current(operation.state, standby))
        _checked_set(operation.state, request)
        await operation.hold(is_switchover=True)
        # Files go first, because a promotion is hard to undo.
        for standby in (*reversed(standbys.copiers), *reversed(standbys.streams)):
            await self._complete(operation, standby)
        return True

    async def _is_ready(self, standby: Standby) -> bool:
        """Return True if promoting the standby would lose nothing, and would be quick."""
        if not standby.stream:
            # A full disk may have no room to stage this round, but the last one needs none.
            return await self._refresh(standby.id) or standby.is_source_full
        if self._promoter is None or await self._promoter().would_lose_tables(standby):
            return False
        return not await self._promoter().would_lose_files(standby)

    async def _complete(self, operation: RunningOperation[StartMove], standby: Standby) -> None:
        """Give the standby the last writes of the tasks, which are being stopped."""
        if standby.stream and self._promoter:
            await let_server_stop(
                operation, moves.stop_max_ms(operation.state, operation.request) / 1000
            )
            await self._promoter().promote(_current(operation.state, standby))
            if await self._promoter().would_lose_tables(standby):
                raise VolumeFailed(FailureCode.JOB_CHANGED)  # the next attempt copies the volume
        elif not await self._refresh(standby.id):
            failure = _current(operation.state, standby).failure or _LAST_ROUND_FAILED
            raise VolumeFailed(failure.code, failure.detail)

    def _must_wait(self, operation: RunningOperation[StartMove]) -> bool:
        """Return True if a peer has failed or begun to move since a drain started this move."""
        state = operation.state
        request = operation.request
        turn = awaited_turn(state, find_set(state, request), self._clock.now_ms())
        return request.for_drain and turn is not None


def _current(state: ClusterState, standby: Standby) -> Standby:
    return state.storage.standby(standby.id) or standby


def _is_joining(state: ClusterState, request: StartMove) -> bool:
    """Return True if a streaming standby on the move's target should soon be in sync."""
    return any(
        database_task(state, request.source, standby.volume)
        for standby in state.storage.standbys_of(request.source, request.names)
        if standby.stream and standby.target == request.target
        if not (standby.in_sync or standby.stream.refusal)
    )


async def let_server_stop(operation: RunningOperation[Any], grace_s: float) -> None:
    """Wait for a database's tasks to stop, unless they are out of reach or take too long.

    A server that stops cleanly sends the standby even the commits that did not wait for it.
    """
    request = operation.request

    def is_over(state: ClusterState) -> bool:
        has_stopped = have_stopped(state, find_set(state, request))
        return has_stopped or is_out_of_reach(state, request.source, request.names)

    await within(grace_s + STOP_MARGIN_S, operation.wait_until(is_over))


async def pull_images(pull_image: PullImage, state: ClusterState, volume_set: VolumeSet) -> None:
    """Pull the images of the set's tasks that are to be replaced here. May raise VolumeFailed."""
    found = [task for task in tasks_of_set(state, volume_set) if not task.one_off]
    tasks = [task for task in found if task.live or task.state is TaskState.LOST]
    # A service that has not started, perhaps for lack of its image, must not hold back its project.
    needed = [
        task for task in tasks if task.started_at_ms or not state.jobs[task.job_id].spec.max_loss_ms
    ]
    async with pulling():
        for task in needed or tasks:
            try:
                await pull_image(state, task)
            except DriverFailed as error:
                # The image may have died with its node, and a deploy may have chosen another since.
                job = state.jobs[task.job_id]
                is_replaced = task.version != job.version and task.group in job.spec.groups
                if error.transient or task.state is not TaskState.LOST or not is_replaced:
                    raise
                await pull_image(state, replace(task, version=job.version))


@contextlib.asynccontextmanager
async def pulling() -> AsyncIterator[None]:
    """Limit the time of the pulls in the block, and turn their failures into VolumeFailed."""
    try:
        async with asyncio.timeout(PULL_TIMEOUT_S):
            yield
    except DriverFailed as error:
        code = FailureCode.TARGET_UNFIT if error.code == PORT_TAKEN else FailureCode.IMAGE
        raise VolumeFailed(code, error.message) from error
    except TimeoutError:
        raise VolumeFailed(FailureCode.IMAGE, "the pull timed out") from None


def find_set(state: ClusterState, request: StartVolumeOperation) -> VolumeSet:
    """Return the operation's volume set. Raise VolumeFailed if it or the target node is gone."""
    volume_set = set_of(state, *request.key)
    if volume_set is None or request.target not in state.nodes:
        raise VolumeFailed(FailureCode.JOB_CHANGED)
    return volume_set


def check_target(state: ClusterState, volume_set: VolumeSet, request: StartVolumeOperation) -> None:
    """Raise VolumeFailed if the operation's target node cannot run the set's tasks."""
    if reasons := move_obstacles(state, volume_set, state.nodes[request.target], state.now_ms):
        raise VolumeFailed(FailureCode.TARGET_UNFIT, str(reasons[0].code))


def _has_run(state: ClusterState, request: StartVolumeOperation) -> bool:
    """Return True if a scheduled run uses the volumes. No new one starts during the move."""
    tasks = tasks_of_set(state, find_set(state, request))
    return any(task.live and state.jobs[task.job_id].scheduled_group for task in tasks)


def _checked_set(state: ClusterState, request: StartVolumeOperation) -> VolumeSet:
    """Return the volume set to move. Raise VolumeFailed if its tasks cannot move right now."""
    volume_set = find_set(state, request)
    if task := running_batch_task(state, volume_set):
        raise VolumeFailed(FailureCode.BATCH_RUNNING, task.name)
    check_target(state, volume_set, request)
    return volume_set


async def _seed(disk: VolumeDisk, copy: StandbyCopy | None, request: StartVolumeOperation) -> None:
    """Fill the new volumes from the standby's copy if it is on this node, to save transfers.

    The first pass compares the contents of every file, so it also repairs an incomplete seed.
    """
    if copy is None or copy.node_id != request.target:
        return
    for name in (name for name in request.names if name in copy.names):
        try:
            await disk.copy(engine_name(name, copy.copy_id), engine_name(name, request.id))
        except VolumeFailed as error:
            _log.warning("volume_not_seeded id=%s cause=%r", request.id, str(error))


async def check_space(disk: VolumeDisk, size_bytes: int) -> None:
    """Raise VolumeFailed unless the disk has room for this much data."""
    needed_bytes = moves.space_needed_bytes(size_bytes)
    free_bytes = await disk.free_bytes()
    if needed_bytes > free_bytes:
        raise VolumeFailed(FailureCode.NO_SPACE, f"{needed_bytes} {free_bytes}")


async def watch_holds(node: NodeContext, is_serving: Callable[[str], bool]) -> None:
    """Fail a move if this node's tasks are stopped for it, but nothing is being copied.

    `is_serving` returns True while this node is handling a request for the move with the given id.
    Such requests have their own timeouts. An idle connection does not count as progress.
    """
    idle_since_ms: dict[str, int] = {}
    while True:
        state = node.state
        now_ms = node.clock.monotonic_ms()
        holding = [
            operation.request
            for operation in state.storage.operations
            if operation.step is OperationStep.HOLDING
            and operation.request.kind is OperationKind.MOVE
            and operation.request.source == node.id
        ]
        idle = [request for request in holding if not is_serving(request.id)]
        idle_since_ms = {request.id: idle_since_ms.get(request.id, now_ms) for request in idle}
        for request in idle:
            if now_ms - idle_since_ms[request.id] >= moves.hold_idle_max_ms(state, request):
                target = state.name_of_node(request.target)
                await fail_operation(node, request.id, VolumeFailure(FailureCode.STALLED, target))
        if holding:
            await asyncio.sleep(HOLD_CHECK_INTERVAL_S)
        else:
            await node.states.changed(state.index)
