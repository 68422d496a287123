"""Serve the rounds of a standby to its target node. See cube.volumes.core.transfer."""

from __future__ import annotations

import contextlib
import logging
from collections.abc import Awaitable, Callable

from cube.asyncutil.timeouts import within
from cube.asyncutil.turns import Turns
from cube.cluster.state_feed import States, until
from cube.data.leases import CLOCK_DRIFT_PER_MILLE
from cube.data.project_files import is_file_volume
from cube.data.volume_options import backup_options
from cube.data.volume_sets import VolumeSet, standby_owner, tasks_of_set
from cube.drivers.docker.labels import LABEL_APP, LABEL_CLUSTER
from cube.drivers.docker.storage.copies import LABEL_SINGLE_FILE
from cube.model.cluster import ClusterState
from cube.model.errors import VolumeFailed
from cube.model.job import MountSpec
from cube.model.storage.operations import FailureCode, VolumeFailure, engine_name
from cube.model.storage.standbys import Standby
from cube.ports.standbys import SourceStatus
from cube.volumes.adapters.mirror import Mirror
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
        last_pass: Callable[[Mirror, str], Awaitable[int]],
    ) -> None:
        self._standby = standby
        self._link = link
        self._states = states
        self._toolbox = toolbox
        self._turns = turns
        self._last_pass = last_pass
        self._has_warned = False

    async def run(self, staging: EngineStaging, stack: contextlib.AsyncExitStack) -> None:
        """Answer requests until cancelled. `stack` removes the helper container."""
        standby = self._standby
        for mount in unused_mounts(self._states.state, self._volume_set()):
            await self._create_volume(mount)
        pairs = zip(standby.names, standby.source_copy_ids, strict=True)
        volumes = {name: engine_name(name, copy_id) for name, copy_id in pairs}
        stage = await stack.enter_async_context(staging.open(volumes, {}))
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
            case t.LastPass(move_id):
                await self._last_pass(mirror, move_id)
                reply = t.Reply(size_bytes=await stage.finish())
            case t.Capture(may_freeze):
                reply = await self._capture(stage, may_freeze=may_freeze)
                await mirror.call("end_sequence")
                await mirror.call("flush")
            case _:
                raise VolumeFailed(FailureCode.TRANSFER, "invalid request for a standby")
        return reply

    async def _capture(self, stage: Stage, *, may_freeze: bool) -> t.Reply:
        asked_ms = stage.now().monotonic_ms
        rest_s = stage.rest_s(self._frozen_percent_max) if may_freeze else 0
        await within(rest_s, until(self._states, self._is_last_round_due))
        async with self._turn():
            state = self._states.state
            volume_set = self._volume_set()
            tasks = [task.id for task in tasks_of_set(state, volume_set)]
            pause_max_ms = backup_options(state, volume_set).pause_max_ms
            await stage.mirror.call("limit_bandwidth", state.settings.volumes.bandwidth_bytes_per_s)
            await self._audit(stage.mirror)
            try:
                instant = await (
                    stage.capture(tasks, pause_max_ms, rests=True)
                    if may_freeze
                    else stage.capture_live()
                )
            except VolumeFailed as error:
                if not stage.mirror.is_usable:
                    raise
                return t.Reply(failure=error.failure)
            if instant is None:
                return t.Reply(failure=VolumeFailure(FailureCode.UNSTEADY))
            size_bytes = await stage.finish()
        delay_ms = instant.monotonic_ms - asked_ms
        delay_ms -= delay_ms * CLOCK_DRIFT_PER_MILLE // 1000
        return t.Reply(size_bytes=size_bytes, freeze_ms=instant.freeze_ms, delay_ms=delay_ms)

    async def _audit(self, mirror: Mirror) -> None:
        missed, unwatched = await mirror.call("audit")
        names = ",".join(self._standby.names)
        if missed:
            _log.warning("standby_changes_found_late volumes=%s count=%d", names, missed)
        if unwatched and not self._has_warned:
            self._has_warned = True
            fix = "each round scans them until you raise the sysctl fs.inotify.max_user_watches"
            _log.warning("directories_unwatched volumes=%s count=%d fix=%r", names, unwatched, fix)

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
