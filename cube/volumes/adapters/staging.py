"""Make point-in-time copies of a volume set in temporary Docker volumes on the same node."""

from __future__ import annotations

import asyncio
import contextlib
import logging
from collections.abc import AsyncIterator, Awaitable, Callable, Container, Mapping, Sequence
from dataclasses import dataclass, field

from cube.asyncutil.turns import Turns
from cube.data.freeze_budget import BUDGET_PERCENT
from cube.drivers.docker.labels import LABEL_CLUSTER
from cube.host import entropy
from cube.model.errors import VolumeFailed
from cube.model.ids import NodeId, TaskId
from cube.model.storage.operations import STAGING_PREFIX, FailureCode
from cube.ports.clock import Clock
from cube.ports.volume_backups import StagedCopy
from cube.ports.volumes import VolumeDisk
from cube.volumes.adapters.freezer import Freeze, Freezer
from cube.volumes.adapters.tool_shell import ToolShell, numbers_of, open_shell, output_of
from cube.volumes.adapters.toolbox import VOLUMES, Toolbox, ToolMount, ToolResult
from cube.volumes.core import staging_scripts as scripts
from cube.volumes.core.moves import copy_limit_s, space_needed_bytes
from cube.volumes.core.standby_rounds import thawed_ms_min
from cube.volumes.core.tools import Purpose

log = logging.getLogger(__name__)

COPIES_MAX = 8
TURN_S = 30.0
ROUNDS_MAX = 4
ROUND_PAUSE_S = 1.0  # lets a task that is starting or stopping settle

OnCopied = Callable[[Container[str]], Awaitable[None]]


async def _ignore(_names: Container[str]) -> None:
    pass


@dataclass(frozen=True)
class _Frozen:
    """The freezes of one copy, whether or not it succeeded."""

    at_ms: int
    ended_ms: int  # monotonic
    total_ms: int

    def rest_until_ms(self, percent: int) -> int:
        return self.ended_ms + thawed_ms_min(self.total_ms, percent)


@dataclass
class _Shared:
    """The things that all stages on a node have in common."""

    freezer: Freezer
    clock: Clock
    on_copied: OnCopied
    promised_bytes: int = 0  # the free space that running passes count on
    frozen: dict[str, _Frozen] = field(default_factory=dict)  # the last copy, by Docker name


class Stage:
    """A staging copy that can be brought up to date repeatedly. See EngineStaging.open.

    `copies` maps volume names to the Docker names of their copies, which `shell` sees in /staging.
    Do not use a stage again after one of its methods has raised.
    """

    def __init__(
        self, shared: _Shared, shell: ToolShell, volumes: Mapping[str, str], copies: dict[str, str]
    ) -> None:
        self._shared = shared
        self._volumes = volumes
        self.shell = shell
        self.copies = copies
        self._size_bytes = 0
        self._can_clone: bool | None = None

    async def run(self, script: str, *arguments: str) -> ToolResult:
        return await self.shell.run(script, *arguments, timeout_s=copy_limit_s(self._size_bytes))

    async def measure(self, directory: str = VOLUMES) -> int:
        """Return the disk usage of the volumes or of their copies, or 0 if they are empty."""
        (self._size_bytes,) = numbers_of(await self.run(scripts.SIZE, directory), 1)
        return self._size_bytes

    def rest_s(self, percent_max: Callable[[int], int]) -> float:
        """Return how much longer the tasks should run to make up for their last freeze.

        `percent_max` is called with the time of that freeze.
        """
        now_ms = self._shared.clock.monotonic_ms()
        found = filter(None, map(self._shared.frozen.get, self._volumes.values()))
        ends_ms = (frozen.rest_until_ms(percent_max(frozen.at_ms)) for frozen in found)
        return (max((now_ms, *ends_ms)) - now_ms) / 1000

    async def copy_live(self) -> None:
        """Copy the changes while the tasks run. Call measure() first."""
        if self._can_clone is None:
            self._can_clone = (await self.run(scripts.CAN_CLONE)).exit_code == 0
        output_of(await self._pass(scripts.BEGIN_LIVE, scripts.COPY_LIVE))

    async def copy_quiet(self) -> str:
        """Complete the copy without a freeze, and return its digest, or "" if tasks are writing.

        Call copy_live() first.
        """
        if (await self.run(scripts.IS_QUIET)).exit_code:
            return ""
        digest = (await self.run(scripts.COPY_QUIET)).stdout.decode().strip()
        if await self.has_digest(digest):
            output_of(await self.run(scripts.COMMIT))
            return digest
        await self._start_over()
        return ""

    async def has_digest(self, digest: str) -> bool:
        """Return True if the volumes have not changed since copy_quiet() returned the digest."""
        if not digest or output_of(await self.run(scripts.DIGEST)).decode().strip() != digest:
            return False
        await self._check_contents()
        return True

    async def _start_over(self) -> None:
        output_of(await self.run(scripts.DISCARD))
        await self.copy_live()

    async def _check_contents(self) -> None:
        if name := output_of(await self.run(scripts.DELETED)):
            raise VolumeFailed(FailureCode.NO_DATA, name.decode())
        await self._shared.on_copied(self._volumes)

    async def copy_frozen(
        self, tasks: Sequence[TaskId], pause_max_ms: int, *, rests: bool = False
    ) -> tuple[int, int]:
        """Copy the remaining changes in a freeze, and return its time and its duration, in ms.

        Call copy_live() first. If a task starts or stops meanwhile, try again, after a rest if
        `rests` is True. The duration includes such attempts.
        """
        freezes_ms: list[int] = []
        for round_ in range(ROUNDS_MAX):
            if round_:
                rest_ms = thawed_ms_min(freezes_ms[-1]) if rests else 0
                await asyncio.sleep(max(round_ * ROUND_PAUSE_S, rest_ms / 1000))
                await self._start_over()
            output_of(
                await self.run(scripts.BEFORE_CLONE if self._can_clone else scripts.BEFORE_COPY)
            )
            try:
                at_ms = await self._freeze_and_copy(tasks, pause_max_ms, freezes_ms)
            except VolumeFailed as error:
                if error.failure.code is not FailureCode.UNSTEADY:
                    raise
                log.info("freeze_discarded volumes=%s", ",".join(self._volumes))
            else:
                return at_ms, sum(freezes_ms)
        raise VolumeFailed(FailureCode.UNSTEADY)

    async def _freeze_and_copy(
        self, tasks: Sequence[TaskId], pause_max_ms: int, freezes_ms: list[int]
    ) -> int:
        """Return the time of the copy. Append the freeze's duration to `freezes_ms` in any case."""
        shared = self._shared
        freeze = Freeze()
        at_ms = shared.clock.now_ms()
        try:
            async with shared.freezer.frozen(self._volumes.values(), tasks, pause_max_ms, freeze):
                at_ms = shared.clock.now_ms()
                output_of(await self.run(scripts.START))
                freeze.allow_starts()
                result = await self._pass(scripts.BEGIN_FINAL, scripts.COPY_FINAL)
                is_unchanged = (await self.run(scripts.UNCHANGED)).exit_code == 0
        finally:
            freezes_ms.append(freeze.duration_ms)
            last = _Frozen(at_ms, shared.clock.monotonic_ms(), sum(freezes_ms))
            shared.frozen = {
                name: frozen
                for name, frozen in shared.frozen.items()
                if frozen.rest_until_ms(BUDGET_PERCENT) > last.ended_ms
            } | dict.fromkeys(self._volumes.values(), last)
        if not is_unchanged:
            raise VolumeFailed(FailureCode.UNSTEADY)
        output_of(result)
        output_of(await self.run(scripts.COMMIT))
        await self._check_contents()
        return at_ms

    async def _pass(self, begin: str, copy: str) -> ToolResult:
        """Run `begin`, and then `copy` if that leaves enough free space for the volumes to grow."""
        if (begun := await self.run(begin)).exit_code:
            return begun
        changed_bytes, free_bytes = numbers_of(begun, 2)
        shared = self._shared
        taken_bytes = 0 if self._can_clone else changed_bytes
        spare_bytes = space_needed_bytes(self._size_bytes) - self._size_bytes
        needed_bytes = taken_bytes + (space_needed_bytes(0) if self._can_clone else spare_bytes)
        if needed_bytes > (free_bytes := max(0, free_bytes - shared.promised_bytes)):
            raise VolumeFailed(FailureCode.NO_SPACE, f"{needed_bytes} {free_bytes}")
        shared.promised_bytes += taken_bytes
        try:
            return await self.run(copy)
        finally:
            shared.promised_bytes -= taken_bytes


class EngineStaging:
    """The implementation of cube.ports.volume_backups.Staging for a Docker Engine.

    `on_copied` is awaited with the volumes' names before each copy is used.
    """

    def __init__(
        self,
        *,
        toolbox: Toolbox,
        disk: VolumeDisk,
        freezer: Freezer,
        clock: Clock,
        node_id: NodeId,
        on_copied: OnCopied = _ignore,
    ) -> None:
        self._toolbox = toolbox
        self._disk = disk
        self._shared = _Shared(freezer, clock, on_copied)
        self._prefix = f"{STAGING_PREFIX}{node_id}-"
        self._in_use: set[str] = set()
        # Copies wait for each other rather than compete for space, but not for a slow one.
        self._turns = Turns(recent_max=1, total_max=COPIES_MAX, owner_max=COPIES_MAX, turn_s=TURN_S)

    async def recover(self) -> None:
        await self._shared.freezer.thaw_leftovers()
        for name in await self._disk.names():
            if name.startswith(self._prefix) and name not in self._in_use:
                await self._disk.remove(name)

    @contextlib.asynccontextmanager
    async def copy(
        self, volumes: Mapping[str, str], tasks: Sequence[TaskId], pause_max_ms: int
    ) -> AsyncIterator[StagedCopy]:
        async with self._temporary(volumes) as (notes, copies):
            async with self._turns.take(""), self._stage(volumes, notes, copies) as stage:
                await stage.measure()
                await stage.copy_live()
                at_ms, freeze_ms = await stage.copy_frozen(tasks, pause_max_ms)
                found = numbers_of(await stage.run(scripts.COPY_SIZES, *volumes), 2 * len(volumes))
            sizes = dict(zip(volumes, map(max, found[::2], found[1::2]), strict=True))
            yield StagedCopy(volumes=copies, sizes=sizes, at_ms=at_ms, freeze_ms=freeze_ms)

    @contextlib.asynccontextmanager
    async def empty(self, *, memory_bytes: int = 0) -> AsyncIterator[str]:
        """Yield an empty Docker volume, which is deleted when the block ends.

        With `memory_bytes`, it is a tmpfs of that size, which keeps its files only while a running
        container mounts it.
        """
        async with self._temporary({}, memory_bytes) as (volume, _):
            yield volume

    @contextlib.asynccontextmanager
    async def open(self, volumes: Mapping[str, str]) -> AsyncIterator[Stage]:
        """Yield an empty stage, which is deleted when the block ends.

        `volumes` maps volume names to Docker names.
        """
        async with (
            self._temporary(volumes) as (notes, copies),
            self._stage(volumes, notes, copies) as stage,
        ):
            yield stage

    @contextlib.asynccontextmanager
    async def _stage(
        self, volumes: Mapping[str, str], notes: str, copies: dict[str, str]
    ) -> AsyncIterator[Stage]:
        mounts = (
            *(ToolMount(engine_name, name) for name, engine_name in volumes.items()),
            *(ToolMount(copy, name, True, scripts.STAGING) for name, copy in copies.items()),
            ToolMount(notes, "all", True, "/notes"),
        )
        async with (
            self._shared.freezer.keeping_guard(),
            open_shell(self._toolbox, Purpose.STAGE, mounts) as shell,
        ):
            yield Stage(self._shared, shell, volumes, copies)

    @contextlib.asynccontextmanager
    async def _temporary(
        self, volumes: Mapping[str, str], memory_bytes: int = 0
    ) -> AsyncIterator[tuple[str, dict[str, str]]]:
        """Create Docker volumes for the notes and for the copies, and yield their names."""
        notes = f"{self._prefix}{entropy.short_id()}"
        copies = {name: f"{notes}-{number}" for number, name in enumerate(volumes)}
        temporary = [notes, *copies.values()]
        self._in_use.update(temporary)
        try:
            for name in temporary:
                if memory_bytes:
                    await self._create_in_memory(name, memory_bytes)
                else:
                    await self._disk.create(name)
            yield notes, copies
        finally:
            self._in_use.difference_update(temporary)
            try:
                for name in temporary:
                    await self._disk.remove(name)
            except VolumeFailed as error:  # `recover` retries the removal
                log.warning("staging_not_removed volume=%s reason=%r", notes, str(error))

    async def _create_in_memory(self, name: str, size_bytes: int) -> None:
        labels = {LABEL_CLUSTER: self._toolbox.cluster_id}
        options = {"type": "tmpfs", "device": "tmpfs", "o": f"size={size_bytes}"}
        await self._toolbox.call(
            lambda client: client.create_volume(name, driver_opts=options, labels=labels)
        )
