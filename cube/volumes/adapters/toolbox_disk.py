"""Create, measure and remove the volumes in this node's engine."""

import math
import re
from collections.abc import Sequence
from functools import partial

import docker.errors

from cube.drivers.docker.containers import still_runs
from cube.drivers.docker.engine.engine import Client
from cube.drivers.docker.labels import LABEL_APP, LABEL_CLUSTER, IsAdopted
from cube.drivers.docker.storage.keeper import is_keeper
from cube.drivers.docker.storage.volumes import delete_volume, is_created_for
from cube.model.errors import VolumeFailed
from cube.model.storage.operations import FailureCode, engine_name
from cube.model.storage.standbys import log_id
from cube.volumes.adapters.mirror import open_receiver, standby_mounts
from cube.volumes.adapters.toolbox import SCRATCH, VOLUMES, Tool, Toolbox, ToolMount, is_tool
from cube.volumes.core.tools import Purpose

MEASURE_TIMEOUT_S = 600.0
COPY_TIMEOUT_S = 12 * 3600.0
REMOVE_TIMEOUT_MS = 600_000  # the engine responds after it has deleted every file
COPY = 'cp -aT --reflink=auto "$0" "$1" && sync -f "$1"'


class EngineVolumeDisk:
    """The implementation of cube.ports.volumes.VolumeDisk for a Docker Engine."""

    def __init__(self, toolbox: Toolbox, is_adopted: IsAdopted = lambda _: False) -> None:
        self._is_adopted = is_adopted
        self._toolbox = toolbox

    async def names(self) -> list[str]:
        label = f"{LABEL_CLUSTER}={self._toolbox.cluster_id}"
        found = await self._toolbox.call(lambda client: client.volumes(filters={"label": label}))
        # The list must be complete, because a standby's copy that is not in it counts as deleted.
        return sorted(str(volume["Name"]) for volume in found.get("Volumes") or ())

    async def size_bytes(self, name: str) -> int | None:
        tool = Tool(
            purpose=Purpose.MEASURE_VOLUME,
            argv=("du", "-sx", "--block-size=1", f"{VOLUMES}/data"),
            mounts=(ToolMount(name, "data"),),
        )
        try:
            # du prints a total even if it fails because a task deleted a file in the meantime.
            [size_bytes] = await self._numbers(tool, 1)
        except VolumeFailed as error:
            if error.failure.code is FailureCode.NO_DATA:
                return None
            raise
        return size_bytes

    async def has_changed(self, names: Sequence[str], within_ms: int) -> bool:
        mounts = tuple(ToolMount(name, name) for name in names)
        # A program can set a file's modification time, but not its change time.
        newer = "-newerct", f"{math.ceil(within_ms / 1000)} seconds ago"
        argv = "find", *(mount.path for mount in mounts), *newer, "-print", "-quit"
        tool = Tool(purpose=Purpose.FIND_CHANGES, argv=argv, mounts=mounts)
        result = await self._toolbox.run(tool, timeout_s=MEASURE_TIMEOUT_S)
        return bool(result.exit_code or result.stdout)

    async def free_bytes(self) -> int:
        tool = Tool(
            purpose=Purpose.MEASURE_DISK,
            argv=("stat", "-f", "-c", "%a %S", SCRATCH),
            has_scratch=True,
        )
        blocks, block_bytes = await self._numbers(tool, 2)
        return blocks * block_bytes

    async def create(self, name: str, app: str = "") -> None:
        labels = {LABEL_CLUSTER: str(self._toolbox.cluster_id)} | ({LABEL_APP: app} if app else {})
        # An existing volume is left unchanged. The response lacks its labels if the engine has
        # restarted since they were last read.
        await self._toolbox.call(lambda client: client.create_volume(name, labels=labels))
        volume = await self._toolbox.call(lambda client: client.inspect_volume(name))
        if (volume.get("Labels") or {}).get(LABEL_CLUSTER) != self._toolbox.cluster_id:
            raise VolumeFailed(FailureCode.NAME_TAKEN, name)

    async def copy(self, source: str, target: str) -> None:
        tool = Tool(
            purpose=Purpose.COPY,
            argv=("sh", "-c", COPY, f"{VOLUMES}/source", f"{VOLUMES}/target"),
            mounts=(ToolMount(source, "source"), ToolMount(target, "target", is_writable=True)),
        )
        result = await self._toolbox.run(tool, timeout_s=COPY_TIMEOUT_S)
        if result.exit_code and b"No space left on device" in result.stderr:
            raise VolumeFailed(FailureCode.NO_SPACE)
        if result.exit_code:
            raise VolumeFailed(FailureCode.TRANSFER, result.message)

    async def remove(self, name: str, app: str = "") -> None:
        await self._toolbox.remove_leftovers()
        await self._toolbox.call(partial(self._remove, name, app), REMOVE_TIMEOUT_MS)

    async def replay(self, names: Sequence[str], copy_id: str, committed: int) -> None:
        present = set(await self.names())
        ids = copy_id, log_id(copy_id)
        if logged := [name for name in names if {engine_name(name, id_) for id_ in ids} <= present]:
            async with open_receiver(self._toolbox, standby_mounts(logged, copy_id)) as mirror:
                await mirror.call("recover", logged, committed)

    async def is_in_use(self, name: str) -> bool:
        def has_user(client: Client) -> bool:
            users = client.containers(filters={"volume": name})
            others = (user for user in users if not (is_tool(user) or is_keeper(user)))
            return any(still_runs(client, user["Id"]) for user in others)

        return await self._toolbox.call(has_user)

    def _remove(self, name: str, app: str, client: Client) -> None:
        try:
            labels = client.inspect_volume(name).get("Labels") or {}
            if not is_created_for(app, name, labels):
                return
            if labels.get(LABEL_CLUSTER) != self._toolbox.cluster_id and not self._is_adopted(name):
                raise VolumeFailed(FailureCode.NAME_TAKEN, name)
            delete_volume(client, name, self._is_adopted)
        except docker.errors.NotFound:
            return

    async def _numbers(self, tool: Tool, count: int) -> list[int]:
        result = await self._toolbox.run(tool, timeout_s=MEASURE_TIMEOUT_S)
        if len(numbers := re.findall(rb"\d+", result.stdout)) != count:
            raise VolumeFailed(FailureCode.ENGINE, result.message)
        return list(map(int, numbers))
