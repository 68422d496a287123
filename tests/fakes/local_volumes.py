"""A fake of the interface that the API uses to access volumes and the backup repository."""

import asyncio
import contextlib
from collections.abc import AsyncIterator, Collection
from dataclasses import dataclass, field

from cube.model.errors import VolumeFailed
from cube.model.storage.operations import SetAsideCopy
from cube.model.views.volumes import ComposeVolume, LeftOutFiles, SalvageView
from cube.ports.volumes import CopyProgress, VolumeArchive, VolumeSnapshot


@dataclass
class FakeLocalVolumes:
    """A fake LocalVolumes whose methods return the values stored in its fields.

    size_bytes() and snapshots() block forever for the volumes listed in `hanging`. When cancelled, they
    wait for `can_clean_up` if it is given, as the real methods wait for a helper container's removal.
    """

    sizes: dict[str, int] = field(default_factory=dict)
    free: int = 10 << 30
    copied: CopyProgress | None = None
    backups: list[VolumeSnapshot] = field(default_factory=list)
    repository_failure: VolumeFailed | None = None
    hanging: set[str] = field(default_factory=set)
    can_clean_up: asyncio.Event | None = None
    left_by_compose: list[ComposeVolume] = field(default_factory=list)
    archive: bytes = b""
    uploads: dict[str, bytes] = field(default_factory=dict)  # by operation id
    salvaged: list[str] = field(default_factory=list)

    async def _hang(self) -> None:
        try:
            await asyncio.Event().wait()
        finally:
            if self.can_clean_up is not None:
                await self.can_clean_up.wait()

    async def size_bytes(self, engine_name: str) -> int | None:
        if engine_name in self.hanging:
            await self._hang()
        return self.sizes.get(engine_name)

    async def free_bytes(self) -> int:
        return self.free

    def progress(self, operation_id: str) -> CopyProgress | None:
        return self.copied

    async def compose_volumes(self, project: str, names: Collection[str]) -> list[ComposeVolume]:
        return [
            one for one in self.left_by_compose if (project if one.target else one.name in names)
        ]

    @contextlib.asynccontextmanager
    async def export(self, name: str, engine_name: str) -> AsyncIterator[VolumeArchive]:
        async def chunks() -> AsyncIterator[bytes]:
            yield self.archive

        yield VolumeArchive(len(self.archive), chunks())

    async def salvage(self, old: SetAsideCopy, *, is_dry_run: bool) -> SalvageView:
        if not is_dry_run:
            self.salvaged.append(old.engine_name)
        journal = LeftOutFiles("part of a database", 1, ("app.db-wal",))
        return SalvageView(count=1, size_bytes=2048, paths=("uploads/a.png",), left_out=(journal,))

    async def image_archive(self, image: str, unless: str) -> AsyncIterator[bytes] | None:
        async def chunks() -> AsyncIterator[bytes]:
            yield image.encode()

        return None if unless else chunks()

    async def pinned_archive(self, digest: str, app: str) -> AsyncIterator[bytes] | None:
        return await self.image_archive(digest, app)

    async def upload(self, operation_id: str, chunks: AsyncIterator[bytes]) -> None:
        self.uploads[operation_id] = b"".join([chunk async for chunk in chunks])

    async def snapshots(self, name: str, id_: str = "") -> list[VolumeSnapshot]:
        if name in self.hanging:
            await self._hang()
        await self.check_repository("")
        names = set(name.split(","))
        return [one for one in self.backups if names & one.series.keys() and id_ in ("", one.id)]

    async def check_repository(self, address: str) -> str:
        if self.repository_failure is not None:
            raise self.repository_failure
        return "1d"
