"""Make a point-in-time copy of a volume set in temporary Docker volumes on the same node."""

from __future__ import annotations

import asyncio
import contextlib
import logging
from collections.abc import AsyncIterator, Mapping, Sequence

from cube.host import entropy
from cube.model.errors import VolumeFailed
from cube.model.ids import NodeId, TaskId
from cube.model.storage.operations import STAGING_PREFIX, FailureCode
from cube.ports.clock import Clock
from cube.ports.volume_backups import StagedCopy
from cube.ports.volumes import VolumeDisk
from cube.volumes.adapters.freezer import Freezer
from cube.volumes.adapters.toolbox import Tool, Toolbox, ToolMount, ToolResult
from cube.volumes.core.changed_files import list_changes_script
from cube.volumes.core.moves import space_needed_bytes

log = logging.getLogger(__name__)

ROUNDS_MAX = 3
ROUND_PAUSE_S = 2.0  # lets a task that is starting or stopping settle
COPY_TIMEOUT_S = 12 * 3600.0
# With reflinks, every file is cloned while the tasks are frozen. With more files than this, copying
# only the changed ones is faster.
CLONED_FILES_MAX = 20_000
CHANGED_EXIT_CODE = 100

# The scripts see the volumes in /volumes and their copies in /staging, and keep lists of files in
# /notes/all. This one prints "clone" if reflinks can be used, or else the volumes' size.
_SURVEY = f"""
cd /volumes && echo probe >/notes/all/probe || exit
if [ "$(stat -c %d -- /notes/all * | sort -u | wc -l)" = 1 ] &&
    set -- /staging/* && cp --reflink=always /notes/all/probe "$1" 2>/dev/null && rm "$1/probe" &&
    [ "$(find . -printf x | wc -c)" -le {CLONED_FILES_MAX} ]
then echo clone
else du -s --block-size=1 . 2>/dev/null | cut -f1
fi
"""
_RSYNC = "rsync -aHAXS --numeric-ids --delete --whole-file --modify-window=-1 -- * /staging/"
# Delete the staged files that have changed, so that rsync copies them again whatever their times.
_UPDATE = f"""
cd /staging && xargs -0 -r rm -rf -- </notes/all/changed && cd /volumes || exit
{_RSYNC}
"""
# Copy the volumes while the tasks run. rsync exits with 23 or 24 if files change while it reads them.
_PRECOPY = f"""
{list_changes_script("/notes/all", is_final=False)}
{_UPDATE}
code=$?
[ $code = 23 ] || [ $code = 24 ] || exit $code
"""
_COPY_CHANGES = list_changes_script("/notes/all", is_final=True) + _UPDATE
_BEFORE_CLONE = "find /staging -mindepth 2 -delete && sync -f /volumes/*"
_CLONE = "cp -a --reflink=always -- * /staging/"
# Run the command in $1, and fail if anything changed meanwhile. This detects a writer that was not
# frozen, such as a container that came and went, or a process on the host.
_UNCHANGED = rf"""
cd /volumes || exit
stamps() {{ find . -printf '%i %C@ %p\0' 2>&1 | md5sum; }}
before=$(stamps)
sh -c "$1"
code=$?
[ "$(stamps)" = "$before" ] || exit {CHANGED_EXIT_CODE}
exit $code
"""
# restic may restore a sparse file in full, so print both sizes of each copy.
_SIZES = """
cd /staging || exit
for name; do
    du -s --block-size=1 -- "$name" && du -s --block-size=1 --apparent-size -- "$name" || exit
done
"""


class EngineStaging:
    """The implementation of cube.ports.volume_backups.Staging for a Docker Engine."""

    def __init__(
        self, *, toolbox: Toolbox, disk: VolumeDisk, freezer: Freezer, clock: Clock, node_id: NodeId
    ) -> None:
        self._toolbox = toolbox
        self._disk = disk
        self._freezer = freezer
        self._clock = clock
        self._prefix = f"{STAGING_PREFIX}{node_id}-"
        self._in_use: set[str] = set()
        self._turn = asyncio.Lock()  # concurrent backups would count on the same free space

    async def recover(self) -> None:
        await self._freezer.thaw_leftovers()
        for name in await self._disk.names():
            if name.startswith(self._prefix) and name not in self._in_use:
                await self._disk.remove(name)

    @contextlib.asynccontextmanager
    async def copy(
        self, volumes: Mapping[str, str], tasks: Sequence[TaskId], pause_max_ms: int
    ) -> AsyncIterator[StagedCopy]:
        notes = f"{self._prefix}{entropy.short_id()}"
        copies = {name: f"{notes}-{number}" for number, name in enumerate(volumes)}
        mounts = (
            *(ToolMount(engine_name, name) for name, engine_name in volumes.items()),
            *(ToolMount(copy, name, True, "/staging") for name, copy in copies.items()),
            ToolMount(notes, "all", True, "/notes"),
        )
        temporary = [notes, *copies.values()]
        self._in_use.update(temporary)
        try:
            async with self._turn:
                for name in temporary:
                    await self._disk.create(name)
                at_ms, freeze_ms = await self._fill(mounts, volumes, tasks, pause_max_ms)
            numbers = (await self._run(_tool(mounts, _SIZES, *volumes))).split()[::2]
            sizes = {
                name: max(map(int, numbers[2 * number : 2 * number + 2]))
                for number, name in enumerate(volumes)
            }
            yield StagedCopy(volumes=copies, sizes=sizes, at_ms=at_ms, freeze_ms=freeze_ms)
        finally:
            self._in_use.difference_update(temporary)
            try:
                for name in temporary:
                    await self._disk.remove(name)
            except VolumeFailed as error:  # `recover` retries the removal
                log.warning("staging_not_removed volume=%s reason=%r", notes, str(error))

    async def _fill(
        self,
        mounts: tuple[ToolMount, ...],
        volumes: Mapping[str, str],
        tasks: Sequence[TaskId],
        pause_max_ms: int,
    ) -> tuple[int, int]:
        """Fill the temporary volumes. Return the time and the duration of the freeze, in ms."""
        survey = (await self._run(_tool(mounts, _SURVEY))).strip()
        can_clone = survey == b"clone"
        if not can_clone:
            needed_bytes = space_needed_bytes(int(survey) if survey.isdigit() else 0)
            if needed_bytes > (free_bytes := await self._disk.free_bytes()):
                raise VolumeFailed(FailureCode.NO_SPACE, f"{needed_bytes} {free_bytes}")
        live, last = (_BEFORE_CLONE, _CLONE) if can_clone else (_PRECOPY, _COPY_CHANGES)
        for round_ in range(ROUNDS_MAX):
            await asyncio.sleep(round_ * ROUND_PAUSE_S)
            await self._run(_tool(mounts, live))
            try:
                async with self._toolbox.prepare(_tool(mounts, _UNCHANGED, last)) as prepared:
                    async with self._freezer.frozen(
                        volumes.values(), tasks, pause_max_ms
                    ) as freeze:
                        at_ms = self._clock.now_ms()
                        result = await prepared.run(timeout_s=COPY_TIMEOUT_S)
                    _check(result)
                    return at_ms, freeze.duration_ms
            except VolumeFailed as error:
                if error.failure.code is not FailureCode.UNSTEADY:
                    raise
                log.info("backup_round_discarded volumes=%s", ",".join(volumes))
        raise VolumeFailed(FailureCode.UNSTEADY)

    async def _run(self, tool: Tool) -> bytes:
        result = await self._toolbox.run(tool, timeout_s=COPY_TIMEOUT_S)
        _check(result)
        return result.stdout


def _tool(mounts: tuple[ToolMount, ...], script: str, *arguments: str) -> Tool:
    argv = ("sh", "-c", script, "staging", *arguments)
    return Tool(argv=argv, mounts=mounts, programs=("rsync", "md5sum"))


def _check(result: ToolResult) -> None:
    if result.exit_code == CHANGED_EXIT_CODE:
        raise VolumeFailed(FailureCode.UNSTEADY)
    if result.exit_code and b"No space left on device" in result.stderr:
        raise VolumeFailed(FailureCode.NO_SPACE)
    if result.exit_code:
        raise VolumeFailed(FailureCode.TRANSFER, result.message)
