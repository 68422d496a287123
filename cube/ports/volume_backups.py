"""The interfaces for copying volumes as of one instant, and for the backup repository."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from contextlib import AbstractAsyncContextManager
from typing import NamedTuple, Protocol

import msgspec

from cube.model.ids import TaskId
from cube.ports.volumes import OnProgress, VolumeSnapshot


class StagedCopy(msgspec.Struct, frozen=True, kw_only=True):
    """A temporary copy of a volume set as it was at `at_ms`. The mappings are by volume name."""

    volumes: dict[str, str]  # the engine volumes that hold the copy
    sizes: dict[str, int]  # the space that a restore needs
    at_ms: int
    freeze_ms: int


class Staging(Protocol):
    """The maker of temporary copies on this node. Every method raises only VolumeFailed."""

    def copy(
        self, volumes: Mapping[str, str], tasks: Sequence[TaskId], pause_max_ms: int
    ) -> AbstractAsyncContextManager[StagedCopy]:
        """Copy `volumes`, which maps names to engine volumes, and delete the copy after the block.

        The tasks, and all other containers that use the volumes, are frozen for the last part.
        """
        ...

    async def recover(self) -> None:
        """Thaw the containers and delete the copies that an earlier agent left behind."""
        ...


class Retention(NamedTuple):
    """For how many days, weeks and months one backup of each is kept."""

    daily: int = 0
    weekly: int = 0
    monthly: int = 0


class StoredBackup(msgspec.Struct, frozen=True):
    """A snapshot, and the space that each of its volumes needs when it is restored."""

    snapshot: VolumeSnapshot
    sizes: dict[str, int]
    retention: Retention = Retention()  # that of its volumes when it was made


class BackupRepository(Protocol):
    """A restic repository. Every method has a timeout and raises only VolumeFailed."""

    async def ensure(self) -> str:
        """Open the repository and return its id. Only a new one is initialised if it is missing."""
        ...

    async def backups(self, snapshot: str = "") -> list[StoredBackup]:
        """Return all volume backups, oldest first, or only the one whose id is `snapshot`."""
        ...

    async def back_up(
        self, volumes: Mapping[str, str], tags: Sequence[str], at_ms: int, on_progress: OnProgress
    ) -> str:
        """Store `volumes`, which maps names to engine volumes, and return the snapshot's id."""
        ...

    async def restore(
        self, snapshot: str, volumes: Mapping[str, str], on_progress: OnProgress
    ) -> None:
        """Fill empty engine volumes from a snapshot, verify their contents, and flush them."""
        ...

    async def try_restore(self, snapshot: str, *, has_free_space: bool) -> None:
        """Restore a snapshot into a temporary volume, or only read all of it if there is no room."""
        ...

    async def forget(self, snapshots: Sequence[str]) -> None:
        """Remove the snapshots that have these ids."""
        ...

    async def prune(self) -> None:
        """Delete the data that only forgotten snapshots used."""
        ...

    async def check(self) -> None:
        """Check that the repository has every piece of data that a snapshot refers to."""
        ...
