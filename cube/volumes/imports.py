"""Run an import on its target node, with the archive that a client uploads to the API."""

import asyncio
import contextlib
from collections.abc import AsyncIterator, Awaitable, Callable
from dataclasses import dataclass, field

from cube.model.errors import VolumeFailed
from cube.model.storage.operations import FailureCode, engine_name
from cube.model.storage.requests import StartImport
from cube.ports.volumes import VolumeDisk
from cube.volumes.core.moves import app_of_volume, space_needed_bytes
from cube.volumes.operation_loop import RunningOperation

UPLOAD_WAIT_S = 60.0  # how long an import waits for its upload to begin
RUNNER_WAIT_S = 10.0  # and an upload for its import

Unpack = Callable[[str, AsyncIterator[bytes]], Awaitable[None]]


@dataclass
class _Upload:
    chunks: asyncio.Future[AsyncIterator[bytes]] = field(default_factory=asyncio.Future)
    is_over: asyncio.Event = field(default_factory=asyncio.Event)


class ImportRunner:
    """The runner that fills a new copy from an upload. `disk` and `unpack` may raise VolumeFailed."""

    def __init__(self, disk: Callable[[], VolumeDisk], unpack: Unpack) -> None:
        self._disk = disk
        self._unpack = unpack
        self._waiting: dict[str, _Upload] = {}
        self._has_new = asyncio.Event()

    async def __call__(self, operation: RunningOperation[StartImport]) -> None:
        id_ = operation.request.id
        name = operation.request.volume
        upload = self._waiting[id_] = _Upload()
        self._has_new.set()
        self._has_new.clear()
        try:
            await asyncio.wait([upload.chunks], timeout=UPLOAD_WAIT_S)
            if not upload.chunks.done():
                raise VolumeFailed(FailureCode.UPLOAD_BROKEN)
            app = app_of_volume(operation.state, name)
            await self._fill(engine_name(name, id_), app, upload.chunks.result())
        finally:
            self._waiting.pop(id_, None)
            upload.is_over.set()

    async def _fill(self, copy: str, app: str, chunks: AsyncIterator[bytes]) -> None:
        disk = self._disk()
        free_bytes = await disk.free_bytes()
        await disk.create(copy, app)
        try:
            await self._unpack(copy, _fitting(chunks, free_bytes))
        except VolumeFailed:
            # The cleanup loop waits for the log, which a node with a full disk cannot follow.
            with contextlib.suppress(VolumeFailed):
                await disk.remove(copy)
            raise

    async def upload(self, operation_id: str, chunks: AsyncIterator[bytes]) -> None:
        """Implement cube.ports.volumes.LocalVolumes.upload. An import takes only one upload."""
        with contextlib.suppress(TimeoutError):
            async with asyncio.timeout(RUNNER_WAIT_S):
                while operation_id not in self._waiting:
                    await self._has_new.wait()
        if upload := self._waiting.pop(operation_id, None):
            upload.chunks.set_result(chunks)
            await upload.is_over.wait()


async def _fitting(chunks: AsyncIterator[bytes], free_bytes: int) -> AsyncIterator[bytes]:
    """Pass on a stream of unknown size, but fail before it fills the disk that tasks depend on."""
    size_bytes = 0
    async for chunk in chunks:
        size_bytes += len(chunk)
        if space_needed_bytes(size_bytes) > free_bytes:
            raise VolumeFailed(FailureCode.NO_SPACE, str(free_bytes))
        yield chunk
