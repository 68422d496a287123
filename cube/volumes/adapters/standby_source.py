"""Serve the rounds of a standby to its target node. See cube.volumes.core.transfer."""

from __future__ import annotations

import contextlib

from cube.asyncutil.timeouts import within
from cube.asyncutil.turns import Turns
from cube.cluster.state_feed import States, until
from cube.data.project_files import is_file_volume
from cube.data.volume_options import backup_options
from cube.data.volume_sets import VolumeSet, standby_owner, tasks_of_set
from cube.drivers.docker.labels import LABEL_APP, LABEL_CLUSTER
from cube.drivers.docker.storage.copies import LABEL_SINGLE_FILE
from cube.model.cluster import ClusterState
from cube.model.errors import VolumeFailed
from cube.model.job import MountSpec
from cube.model.storage.operations import FailureCode, engine_name
from cube.model.storage.standbys import Standby
from cube.volumes.adapters.staging import EngineStaging, Stage
from cube.volumes.adapters.tool_shell import output_of
from cube.volumes.adapters.toolbox import Toolbox
from cube.volumes.adapters.transfer_link import Link
from cube.volumes.core import transfer as t
from cube.volumes.core.moves import app_of_volume
from cube.volumes.core.staging_scripts import NOTES, STAGING
from cube.volumes.core.standby_rounds import (
    copied_set,
    frozen_percent_max,
    is_last_round_due,
    unused_mounts,
)
from cube.volumes.core.transfer_scripts import note_staged_script, result_of, send_script


class StandbySession:
    """The source node's side of one standby's connection.

    The staging copy and the lists of changed files last as long as the connection. Any failure ends
    it, so a list never describes a round that broke off, and the next connection compares every file.
    """

    def __init__(
        self, standby: Standby, link: Link, *, states: States, toolbox: Toolbox, turns: Turns
    ) -> None:
        self._standby = standby
        self._link = link
        self._states = states
        self._toolbox = toolbox
        self._turns = turns
        self._staged = t.Reply()  # the last reply to Freeze

    async def run(self, staging: EngineStaging, stack: contextlib.AsyncExitStack) -> None:
        """Answer requests until cancelled. `stack` removes the staging copy."""
        standby = self._standby
        for mount in unused_mounts(self._states.state, self._volume_set()):
            await self._create_volume(mount)
        pairs = zip(standby.names, standby.source_copy_ids, strict=True)
        volumes = {name: engine_name(name, copy_id) for name, copy_id in pairs}
        stage = await stack.enter_async_context(staging.open(volumes))
        reply = t.Reply()
        while True:
            self._link.send(reply)
            reply = await self._answer(stage, await self._link.receive(t.Request))

    async def _answer(self, stage: Stage, request: t.Request) -> t.Reply:
        self._volume_set()
        match request:
            case t.Measure() if await stage.has_digest(self._staged.digest):
                return self._staged
            case t.Measure():
                return t.Reply(size_bytes=await stage.measure())
            case t.BeginPass(is_final=False):
                rest_s = stage.rest_s(self._frozen_percent_max)
                await within(rest_s, until(self._states, self._is_last_round_due))
                async with self._turn():
                    await stage.copy_live()
                return t.Reply()
            case t.Freeze(copy_id) if copy_id in self._standby.copy_ids:
                async with self._turn():
                    return await self._freeze(stage, self._standby.copy_ids.index(copy_id))
            case t.Send(only_changed):
                return await self._send(stage, only_changed=only_changed)
            case _:
                raise VolumeFailed(FailureCode.TRANSFER, "invalid request for a standby")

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

    async def _freeze(self, stage: Stage, copy_number: int) -> t.Reply:
        state = self._states.state
        volume_set = self._volume_set()
        tasks = [task.id for task in tasks_of_set(state, volume_set)]
        pause_max_ms = backup_options(state, volume_set).pause_max_ms
        freeze_ms = 0
        if not (digest := await stage.copy_quiet()):
            _, freeze_ms = await stage.copy_frozen(tasks, pause_max_ms, rests=True)
        # Each of the target's two copies has missed other rounds, so each has its own notes.
        sums = output_of(await stage.run(note_staged_script(f"{NOTES}/{copy_number}")))
        size_bytes = await stage.measure(STAGING)
        self._staged = t.Reply(
            has_changes=bool(sums), size_bytes=size_bytes, freeze_ms=freeze_ms, digest=digest
        )
        return self._staged

    async def _send(self, stage: Stage, *, only_changed: bool) -> t.Reply:
        limit = self._states.state.settings.volumes.bandwidth_bytes_per_s
        argv = send_script(
            self._standby.names, only_changed=only_changed, limit_bytes_per_s=limit, root=STAGING
        )
        async with self._toolbox.execute(stage.shell.tool, *argv) as streams:
            return t.Reply(errors=result_of(await self._link.relay(streams)).errors)

    def _volume_set(self) -> VolumeSet:
        if (volume_set := copied_set(self._states.state, self._standby)) is None:
            raise VolumeFailed(FailureCode.JOB_CHANGED)
        return volume_set
