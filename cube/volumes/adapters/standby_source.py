"""Serve the rounds of a standby to its target node. See cube.volumes.core.transfer."""

import contextlib
import logging
import re
from collections.abc import Awaitable, Callable

from cube.asyncutil.timeouts import within
from cube.asyncutil.turns import Turns
from cube.cluster.state_feed import States, until
from cube.data.protection.leases import CLOCK_DRIFT_PER_MILLE
from cube.data.recovery.volume_options import backup_options
from cube.data.specs.project_files import is_file_volume
from cube.data.volumes.sets import VolumeSet, standby_owner, tasks_of_set
from cube.drivers.docker.labels import LABEL_APP, LABEL_CLUSTER
from cube.drivers.docker.storage.copies import LABEL_SINGLE_FILE
from cube.model.cluster import ClusterState
from cube.model.errors import VolumeFailed
from cube.model.job import MountSpec
from cube.model.levels import LEVEL_0_7
from cube.model.storage.operations import FailureCode, VolumeFailure, engine_name
from cube.model.storage.standbys import BusyFile, Standby
from cube.ports.standbys import SourceStatus
from cube.volumes.adapters.mirror import MirrorProcess
from cube.volumes.adapters.staging import EngineStaging, Stage
from cube.volumes.adapters.toolbox import VOLUMES, Toolbox
from cube.volumes.adapters.transfer_link import Link
from cube.volumes.core import transfer as t
from cube.volumes.core.moves import app_of_volume
from cube.volumes.core.standby_rounds import (
    copied_set,
    frozen_percent_max,
    is_last_round_due,
    unused_mounts,
)

_UNWRITABLE = re.compile("no space left on device|read-only file system")  # as Docker says it

_log = logging.getLogger(__name__)


class StandbySession:
    """The source node's side of one standby's connection.

    The watches last as long as the connection, so the next one begins with a scan. `last_pass` takes
    the program and the id of a move.
    """

    def __init__(
        self,
        standby: Standby,
        link: Link,
        *,
        states: States,
        toolbox: Toolbox,
        turns: Turns,
        last_pass: Callable[[MirrorProcess, str], Awaitable[int]],
    ) -> None:
        self._standby = standby
        self._link = link
        self._states = states
        self._toolbox = toolbox
        self._turns = turns
        self._last_pass = last_pass

    async def run(self, staging: EngineStaging, stack: contextlib.AsyncExitStack) -> None:
        """Answer requests until cancelled. `stack` removes the helper container."""
        standby = self._standby
        for mount in unused_mounts(self._states.state, self._volume_set()):
            await self._create_volume(mount)
        pairs = zip(standby.names, standby.source_copy_ids, strict=True)
        volumes = {name: engine_name(name, copy_id) for name, copy_id in pairs}
        try:
            stage = await stack.enter_async_context(staging.open(volumes, {}))
        except VolumeFailed as error:
            if not _UNWRITABLE.search(str(error.__cause__)):
                raise
            source = self._states.state.name_of_node(standby.source)
            raise VolumeFailed(FailureCode.SOURCE_FULL, source) from error
        await stage.mirror.attach_to(self._link)
        reply = t.Reply()
        while True:
            self._link.send(reply)
            reply = await self._answer(stage, await self._link.receive(t.Request))

    async def _answer(self, stage: Stage, request: t.Request) -> t.Reply:
        self._volume_set()
        mirror = stage.mirror
        reply = t.Reply()
        match request:
            case t.Connect():
                await mirror.call("connect")
            case t.Poll():
                reply = t.Reply(status=SourceStatus(*await mirror.call("poll")))
            case t.Measure():
                reply = t.Reply(size_bytes=sum((await mirror.call("measure", VOLUMES)).values()))
            case t.Capture() | t.LastPass():
                reply = await self._round(stage, request)
                await mirror.call("end_sequence")
                await mirror.call("flush")
            case _:
                raise VolumeFailed(FailureCode.TRANSFER, "invalid request for a standby")
        return reply

    async def _round(self, stage: Stage, request: t.Capture | t.LastPass) -> t.Reply:
        """Send a round. A failure keeps the helper if possible, because a full disk allows no other."""
        try:
            if isinstance(request, t.Capture):
                return await self._capture(stage, request)
            await self._last_pass(stage.mirror, request.move_id)
            return t.Reply(size_bytes=await stage.finish())
        except VolumeFailed as error:
            failure = error.failure
            if failure.code is FailureCode.NO_SPACE and self._states.state.level >= LEVEL_0_7:
                failure = VolumeFailure(FailureCode.SOURCE_NO_SPACE, failure.detail)
            if not stage.mirror.is_usable:
                raise VolumeFailed(failure.code, failure.detail) from error
            return t.Reply(failure=failure)

    async def _capture(self, stage: Stage, request: t.Capture) -> t.Reply:
        asked_ms = stage.now().monotonic_ms
        rest_s = stage.rest_s(self._frozen_percent_max) if request.may_freeze else 0
        await within(rest_s, until(self._states, self._is_last_round_due))
        async with self._turn():
            state = self._states.state
            volume_set = self._volume_set()
            tasks = [task.id for task in tasks_of_set(state, volume_set)]
            pause_max_ms = backup_options(state, volume_set).pause_max_ms
            await stage.mirror.call("limit_bandwidth", state.settings.volumes.bandwidth_bytes_per_s)
            if missed := await stage.mirror.call("audit", request.audits_all):
                names = ",".join(self._standby.names)
                _log.warning("standby_changes_found_late volumes=%s count=%d", names, missed)
            if request.may_freeze:
                instant = await stage.capture(tasks, pause_max_ms, rests=True)
            elif live := await stage.capture_live():
                instant = live
            else:
                raise VolumeFailed(FailureCode.UNSTEADY)
            size_bytes = await stage.finish()
        delay_ms = instant.monotonic_ms - asked_ms
        delay_ms -= delay_ms * CLOCK_DRIFT_PER_MILLE // 1000
        compared_bytes, busy = await stage.mirror.call("take_costs")
        return t.Reply(
            size_bytes=size_bytes,
            freeze_ms=instant.freeze_ms,
            delay_ms=delay_ms,
            compared_bytes=compared_bytes,
            busy_file=BusyFile(*busy) if busy else None,
        )

    def _turn(self) -> contextlib.AbstractAsyncContextManager[None]:
        return self._turns.take(standby_owner(self._states.state, self._standby))

    async def _create_volume(self, mount: MountSpec) -> None:
        """Create a volume as its first task would, so that rounds need not wait for that task."""
        labels = {LABEL_CLUSTER: str(self._toolbox.cluster_id)}
        if app := app_of_volume(self._states.state, mount.source):
            labels[LABEL_APP] = app
        if is_file_volume(mount):
            labels[LABEL_SINGLE_FILE] = "1"
        await self._toolbox.call(lambda client: client.create_volume(mount.source, labels=labels))

    def _frozen_percent_max(self, frozen_at_ms: int) -> int:
        state = self._states.state
        standby = state.storage.standby(self._standby.id) or self._standby
        return frozen_percent_max(standby, frozen_at_ms)

    def _is_last_round_due(self, state: ClusterState) -> bool:
        return is_last_round_due(state, state.storage.standby(self._standby.id) or self._standby)

    def _volume_set(self) -> VolumeSet:
        if (volume_set := copied_set(self._states.state, self._standby)) is None:
            raise VolumeFailed(FailureCode.JOB_CHANGED)
        return volume_set
