"""Fakes of a node's Docker volumes and of a standby's transfer, which keep files in memory."""

import asyncio
from collections.abc import Sequence
from dataclasses import dataclass, field

from cube.model.errors import VolumeFailed
from cube.model.storage.operations import FailureCode, engine_name
from cube.model.storage.standbys import ArrivingFile, Standby
from cube.ports.standbys import RoundResult, SourceStatus

Files = dict[str, bytes]  # by path
TORN: Files = {"torn": b"a round was writing here"}


@dataclass
class FakeVolumeDisk:
    """A fake VolumeDisk. `volumes` holds the files of each volume, by Docker name."""

    volumes: dict[str, Files] = field(default_factory=dict)
    free: int = 10 << 30
    rounds: dict[str, dict[int, Files]] = field(default_factory=dict)  # each copy's redo log

    async def names(self) -> list[str]:
        return sorted(self.volumes)

    async def size_bytes(self, name: str) -> int | None:
        files = self.volumes.get(name)
        return None if files is None else sum(map(len, files.values()))

    async def free_bytes(self) -> int:
        return self.free

    async def create(self, name: str, app: str = "") -> None:
        self.volumes.setdefault(name, {})

    async def copy(self, source: str, target: str) -> None:
        for name in (source, target):
            if name not in self.volumes:
                raise VolumeFailed(FailureCode.NO_DATA, name)
        self.volumes[target] = dict(self.volumes[source])

    async def remove(self, name: str, app: str = "") -> None:
        self.volumes.pop(name, None)

    async def replay(self, names: Sequence[str], copy_id: str, committed: int) -> None:
        for copy in self.volumes.keys() & {engine_name(name, copy_id) for name in names}:
            log = self.rounds.get(copy, {})
            for number in sorted(number for number in log if number <= committed):
                self.volumes[copy] = log.pop(number)

    async def is_in_use(self, name: str) -> bool:
        return False


@dataclass
class FakeStandbyTransfer:
    """A fake StandbyTransfer between two fake disks.

    A new copy holds TORN for `fill_s` during its round. If `failure` is set, fill() then raises it.
    """

    standby: Standby
    source: FakeVolumeDisk
    target: FakeVolumeDisk
    fill_s: float = 0.0
    freeze_ms: int = 1
    failure: VolumeFailed | None = None
    is_open: bool = False
    arriving: ArrivingFile | None = None
    status: SourceStatus | None = None
    _new: set[str] = field(default_factory=set)

    async def open(self, standby: Standby) -> None:
        copies = self._read()
        await self.apply(standby.copy.round if standby.copy else 0)
        self.target.rounds |= {copy: {} for copy in copies}
        self._new = set(copies) - {engine_name(name, standby.copy_id) for name in standby.own_names}
        self.is_open = True

    async def poll(self) -> SourceStatus | None:
        return self.status

    async def fill(self, number: int, move_id: str = "", *, may_freeze: bool = True) -> RoundResult:
        self.is_open = False
        found = self._read()
        self.target.volumes.update({copy: dict(TORN) for copy in self._new})
        await asyncio.sleep(self.fill_s)
        if self.failure is not None:
            raise self.failure
        for copy, files in found.items():
            self.target.rounds[copy][number] = files
        self.target.volumes.update({copy: found[copy] for copy in self._new})
        self._new = set()
        self.is_open = True
        size_bytes = sum(len(data) for files in found.values() for data in files.values())
        return RoundResult(size_bytes=size_bytes, sent_bytes=size_bytes, freeze_ms=self.freeze_ms)

    async def apply(self, committed: int) -> None:
        await self.target.replay(self.standby.names, self.standby.copy_id, committed)

    async def close(self) -> None:
        self.is_open = False

    def _read(self) -> dict[str, Files]:
        """Return the source's files, by the Docker name that they get on the target."""
        found = {}
        copy_id = self.standby.copy_id
        for name, source_id in zip(self.standby.names, self.standby.source_copy_ids, strict=True):
            files = self.source.volumes.get(engine_name(name, source_id))
            if files is None or engine_name(name, copy_id) not in self.target.volumes:
                raise VolumeFailed(FailureCode.NO_DATA, name)
            found[engine_name(name, copy_id)] = dict(files)
        return found
