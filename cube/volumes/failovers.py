"""Run a failover on the node that has the standby's copy. See docs/internals/failover.md."""

from collections.abc import Awaitable, Callable

from cube.data.protection.failovers import copy_ids, usable_copy
from cube.model.errors import VolumeFailed
from cube.model.storage.operations import FailureCode, engine_name
from cube.model.storage.requests import StartFailover
from cube.model.storage.standbys import Standby, StandbyCopy
from cube.ports.standbys import Promoter
from cube.ports.volumes import VolumeDisk
from cube.volumes.core.moves import app_of_volume
from cube.volumes.moves import PullImage, check_target, find_set, let_server_stop, pull_images
from cube.volumes.operation_loop import RunningOperation


class FailoverRunner:
    """The runner that makes sure that the tasks can start here, before any writes are given up.

    It can begin again after a restart. `disk` may raise VolumeFailed. `settle` is StandbyLoop.settle.
    """

    def __init__(
        self,
        *,
        disk: Callable[[], VolumeDisk],
        pull_image: PullImage,
        settle: Callable[[Standby], Awaitable[None]],
        promoter: Callable[[], Promoter] | None = None,
    ) -> None:
        self._promoter = promoter
        self._settle = settle
        self._disk = disk
        self._pull_image = pull_image

    async def __call__(self, operation: RunningOperation[StartFailover]) -> None:
        await self._check(operation)
        volume_set = find_set(operation.state, operation.request)
        for standby in operation.state.storage.standbys_of(volume_set.node_id, volume_set.names):
            await self._settle(standby)
        await pull_images(self._pull_image, operation.state, volume_set)
        await operation.wait_until_fenced()
        await let_server_stop(operation, grace_s=0)
        copy = await self._check(operation)  # the wait may have taken minutes
        request = operation.request
        for name in request.names:
            if name not in copy.names:
                app = app_of_volume(operation.state, name)
                await self._disk().remove(
                    engine_name(name, copy.copy_id)
                )  # a first round broke off
                await self._disk().create(engine_name(name, copy.copy_id), app)
        for standby in operation.state.storage.standbys_of(request.source, request.names):
            # A copy from before the last assignment may be that of a streaming standby.
            if self._promoter and standby.copy and (standby.stream or not standby.has_own_copy):
                await self._promoter().promote(standby)

    async def _check(self, operation: RunningOperation[StartFailover]) -> StandbyCopy:
        present = await self._disk().names()
        state = operation.state
        request = operation.request
        volume_set = find_set(state, request)
        if (copy := usable_copy(state, volume_set)) is None:
            raise VolumeFailed(FailureCode.JOB_CHANGED)  # NO_DATA would forget an intact copy
        for name, copy_id in copy_ids(state, volume_set, copy).items():
            if name in copy.names and engine_name(name, copy_id) not in present:
                raise VolumeFailed(FailureCode.NO_DATA, name)
        check_target(state, volume_set, request)
        return copy
