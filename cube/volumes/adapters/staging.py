"""Make point-in-time copies of a volume set in temporary Docker volumes on the same node."""

import asyncio
import contextlib
import logging
from collections.abc import AsyncIterator, Awaitable, Callable, Container, Mapping, Sequence
from dataclasses import dataclass, field
from typing import NamedTuple

from cube.asyncutil.turns import Turns
from cube.data.protection.freeze_budget import BUDGET_PERCENT
from cube.drivers.docker.labels import LABEL_CLUSTER
from cube.host import entropy
from cube.model.errors import VolumeFailed
from cube.model.ids import NodeId, TaskId
from cube.model.storage.operations import STAGING_PREFIX, FailureCode
from cube.ports.clock import Clock
from cube.ports.volume_backups import StagedCopy
from cube.ports.volumes import VolumeDisk
from cube.volumes.adapters.freezer import Freeze, Freezer
from cube.volumes.adapters.mirror import MirrorProcess, open_sender, tool_mounts
from cube.volumes.adapters.toolbox import VOLUMES, Toolbox
from cube.volumes.core.moves import space_needed_bytes
from cube.volumes.core.standby_rounds import thawed_ms_min
from cube.volumes.core.tools import Purpose

log = logging.getLogger(__name__)

COPIES_MAX = 8
TURN_S = 30.0
ROUNDS_MAX = 4
STAGING = "/staging"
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
    frozen: dict[str, _Frozen] = field(default_factory=dict)  # the last copy, by Docker name


class Instant(NamedTuple):
    """A lower bound on the time that a copy shows, and the duration of the freezes that it took."""

    at_ms: int
    monotonic_ms: int
    freeze_ms: int = 0


class Stage:
    """The reading end of a copy that can be brought to a new instant repeatedly."""

    def __init__(self, shared: _Shared, mirror: MirrorProcess, volumes: Mapping[str, str]) -> None:
        self._shared = shared
        self._volumes = volumes
        self.mirror = mirror

    def now(self) -> Instant:
        return Instant(self._shared.clock.now_ms(), self._shared.clock.monotonic_ms())

    def rest_s(self, percent_max: Callable[[int], int]) -> float:
        """Return how much longer the tasks should run to make up for their last freeze.

        `percent_max` is called with the time of that freeze.
        """
        now_ms = self._shared.clock.monotonic_ms()
        found = filter(None, map(self._shared.frozen.get, self._volumes.values()))
        ends_ms = (frozen.rest_until_ms(percent_max(frozen.at_ms)) for frozen in found)
        return (max((now_ms, *ends_ms)) - now_ms) / 1000

    async def capture(
        self, tasks: Sequence[TaskId], pause_max_ms: int, *, rests: bool = False
    ) -> Instant:
        """Stage the remaining changes. Freeze the tasks only if they keep changing the same files.

        If a task starts or stops meanwhile, or too much is left, thaw them and try again, after a
        rest if `rests` is True.
        """
        freezes_ms: list[int] = []
        for round_ in range(ROUNDS_MAX):
            if round_:
                rest_ms = thawed_ms_min(freezes_ms[-1]) if rests else 0
                await asyncio.sleep(max(round_ * ROUND_PAUSE_S, rest_ms / 1000))
            instant = await self.capture_live()
            instant = instant or await self._freeze(tasks, pause_max_ms, freezes_ms)
            if instant and await self.mirror.call("confirm_capture"):
                return instant._replace(freeze_ms=sum(freezes_ms))
            log.info("freeze_discarded volumes=%s", ",".join(self._volumes))
        raise VolumeFailed(FailureCode.UNSTEADY)

    async def capture_live(self) -> Instant | None:
        await self.mirror.call("catch_up")
        return await self._try_capture(is_frozen=False)

    async def _try_capture(self, *, is_frozen: bool) -> Instant | None:
        instant = self.now()
        if isinstance(is_staged := await self.mirror.call("capture", is_frozen), str):
            raise VolumeFailed(FailureCode.NO_SPACE, is_staged)
        return instant if is_staged else None

    async def _freeze(
        self, tasks: Sequence[TaskId], pause_max_ms: int, freezes_ms: list[int]
    ) -> Instant | None:
        """Try to capture the changes in a freeze. Append its duration to `freezes_ms` in any case."""
        await self.mirror.call("prepare_freeze")
        shared = self._shared
        freeze = Freeze()
        at_ms = shared.clock.now_ms()
        try:
            async with shared.freezer.frozen(self._volumes.values(), tasks, pause_max_ms, freeze):
                freeze.allow_starts()
                return await self._try_capture(is_frozen=True)
        except VolumeFailed as error:
            if error.failure.code is not FailureCode.UNSTEADY:
                raise
            return None
        finally:
            freezes_ms.append(freeze.duration_ms)
            last = _Frozen(at_ms, shared.clock.monotonic_ms(), sum(freezes_ms))
            shared.frozen = {
                name: frozen
                for name, frozen in shared.frozen.items()
                if frozen.rest_until_ms(BUDGET_PERCENT) > last.ended_ms
            } | dict.fromkeys(self._volumes.values(), last)

    async def finish(self) -> int:
        """Add what was captured to the copy. Return its disk usage, or 0 if it is empty."""
        size_bytes: int = await self.mirror.call("send_capture")
        await self._shared.on_copied(self._volumes)
        return size_bytes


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
        self._promised_bytes = 0  # the free space that running copies count on
        # Copies wait for each other rather than compete for space, but not for a slow one.
        self._turns = Turns(recent_max=1, total_max=COPIES_MAX, owner_max=COPIES_MAX, turn_s=TURN_S)

    async def recover(self, kept: str = "") -> None:
        await self._shared.freezer.thaw_leftovers()
        for name in await self._disk.names():
            if name.startswith(self._prefix) and name not in {kept, *self._in_use}:
                await self._disk.remove(name)

    @contextlib.asynccontextmanager
    async def copy(
        self, volumes: Mapping[str, str], tasks: Sequence[TaskId], pause_max_ms: int
    ) -> AsyncIterator[StagedCopy]:
        async with self._temporary(len(volumes)) as temporary:
            copies = dict(zip(volumes, temporary, strict=True))
            async with self._turns.take(""), self.open(volumes, copies) as stage:
                async with self._reserving_space(stage.mirror):
                    instant = await stage.capture(tasks, pause_max_ms)
                    await stage.finish()
                sizes = await stage.mirror.call("restored_sizes", STAGING)
            yield StagedCopy(
                volumes=copies, sizes=sizes, at_ms=instant.at_ms, freeze_ms=instant.freeze_ms
            )

    @contextlib.asynccontextmanager
    async def _reserving_space(self, mirror: MirrorProcess) -> AsyncIterator[None]:
        """Begin a local copy, unless it would leave too little space for the volumes to grow."""
        can_clone = await mirror.call("copy_locally")
        size_bytes = 0 if can_clone else sum((await mirror.call("measure", VOLUMES)).values())
        free_bytes = max(0, await mirror.call("free_bytes") - self._promised_bytes)
        if (needed_bytes := space_needed_bytes(size_bytes)) > free_bytes:
            raise VolumeFailed(FailureCode.NO_SPACE, f"{needed_bytes} {free_bytes}")
        self._promised_bytes += size_bytes
        try:
            yield
        finally:
            self._promised_bytes -= size_bytes

    async def sizes(self, volumes: Mapping[str, str]) -> dict[str, int]:
        async with self.open(volumes, {}) as stage:
            return dict(await stage.mirror.call("restored_sizes", VOLUMES))

    @contextlib.asynccontextmanager
    async def empty(self, *, memory_bytes: int = 0) -> AsyncIterator[str]:
        """Yield an empty Docker volume, which is deleted when the block ends.

        With `memory_bytes`, it is a tmpfs of that size, which keeps its files only while a running
        container mounts it.
        """
        async with self._temporary(1, memory_bytes) as [volume]:
            yield volume

    @contextlib.asynccontextmanager
    async def open(
        self, volumes: Mapping[str, str], copies: Mapping[str, str]
    ) -> AsyncIterator[Stage]:
        """Yield a stage. The arguments map volume names to Docker names; a standby has no `copies`."""
        mounts = tool_mounts(volumes) + tool_mounts(copies, is_writable=True, parent=STAGING)
        async with (
            self._shared.freezer.keeping_guard(),
            open_sender(self._toolbox, Purpose.STAGE, mounts) as mirror,
        ):
            yield Stage(self._shared, mirror, volumes)

    @contextlib.asynccontextmanager
    async def _temporary(self, count: int, memory_bytes: int = 0) -> AsyncIterator[list[str]]:
        """Create Docker volumes for the duration of the block, and yield their names."""
        temporary = [f"{self._prefix}{entropy.short_id()}" for _ in range(count)]
        self._in_use.update(temporary)
        try:
            for name in temporary:
                if memory_bytes:
                    await self._create_in_memory(name, memory_bytes)
                else:
                    await self._disk.create(name)
            yield temporary
        finally:
            self._in_use.difference_update(temporary)
            try:
                for name in temporary:
                    await self._disk.remove(name)
            except VolumeFailed as error:  # `recover` retries the removal
                log.warning("staging_not_removed volume=%s reason=%r", temporary[0], str(error))

    async def _create_in_memory(self, name: str, size_bytes: int) -> None:
        labels = {LABEL_CLUSTER: self._toolbox.cluster_id}
        options = {"type": "tmpfs", "device": "tmpfs", "o": f"size={size_bytes}"}
        await self._toolbox.call(
            lambda client: client.create_volume(name, driver_opts=options, labels=labels)
        )
