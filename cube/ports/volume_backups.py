"""The interfaces for point-in-time copies of volumes, and for the backup repository."""

from collections.abc import Mapping, Sequence
from contextlib import AbstractAsyncContextManager
from typing import NamedTuple, Protocol

import msgspec

from cube.model.ids import TaskId
from cube.ports.volumes import OnProgress, VolumeSnapshot

SHARES = 26  # each weekly check reads one share of the repository's data


class StagedCopy(msgspec.Struct, frozen=True, kw_only=True):
    """A temporary copy of a volume set as it was at `at_ms`. The dicts are keyed by volume name."""

    volumes: dict[str, str]  # the temporary Docker volumes that hold the data
    sizes: dict[str, int]  # the bytes of disk space that restoring each volume needs
    at_ms: int
    freeze_ms: int
    tags: tuple[str, ...] = ()  # further tags for its backup


class Staging(Protocol):
    """The interface for making point-in-time copies of volumes. Methods raise only VolumeFailed."""

    def copy(
        self, volumes: Mapping[str, str], tasks: Sequence[TaskId], pause_max_ms: int
    ) -> AbstractAsyncContextManager[StagedCopy]:
        """Copy the volumes to temporary Docker volumes, which are deleted when the block ends.

        `volumes` maps volume names to Docker names. The tasks, and all other containers that write
        to the volumes, may be frozen while the last changes are copied.
        """
        ...

    async def sizes(self, volumes: Mapping[str, str]) -> dict[str, int]:
        """Return StagedCopy.sizes for volumes that need no copy, because nothing writes to them."""
        ...

    async def recover(self, kept: str = "") -> None:
        """Thaw what an earlier agent left frozen, and delete unused temporary volumes but `kept`."""
        ...


class Retention(NamedTuple):
    """How many daily, weekly and monthly backups to keep."""

    daily: int = 0
    weekly: int = 0
    monthly: int = 0


class StoredBackup(msgspec.Struct, frozen=True):
    """A backup in the repository, and the disk space that restoring each of its volumes needs."""

    snapshot: VolumeSnapshot
    sizes: dict[str, int]
    retention: Retention = Retention()  # the volumes' retention policy at the time of the backup


class BackupRepository(Protocol):
    """A restic repository. Every method has a timeout and raises only VolumeFailed."""

    async def ensure(self) -> str:
        """Open the repository and return its id.

        A missing repository is initialised, unless the cluster has used it before.
        """
        ...

    async def backups(self, snapshot: str = "") -> list[StoredBackup]:
        """Return all volume backups, oldest first.

        If `snapshot` is set, read only the backup with that id. Only then is `sizes` filled in.
        """
        ...

    async def back_up(
        self, volumes: Mapping[str, str], tags: Sequence[str], at_ms: int, on_progress: OnProgress
    ) -> str:
        """Back up `volumes`, which maps volume names to Docker names. Return the snapshot's id."""
        ...

    async def restore(
        self, snapshot: str, volumes: Mapping[str, str], on_progress: OnProgress
    ) -> None:
        """Fill empty Docker volumes from a snapshot, verify their contents, and flush them."""
        ...

    async def try_restore(self, snapshot: str, *, has_free_space: bool) -> None:
        """Test a snapshot by restoring it to a temporary volume.

        If `has_free_space` is False, read the snapshot without storing its data.
        """
        ...

    async def forget(self, snapshots: Sequence[str]) -> None:
        """Remove the snapshots with the given ids."""
        ...

    async def prune(self) -> None:
        """Delete the data that only forgotten snapshots used."""
        ...

    async def check(self) -> None:
        """Check that the repository has every piece of data that a snapshot refers to."""
        ...

    async def read_share(self, share: int) -> None:
        """Download and verify one of SHARES parts of all stored data. `share` counts from 0."""
        ...

    async def count_index_files(self) -> int:
        """Return the number of index files. Each backup adds one, and each command reads them all."""
        ...

    async def merge_index(self) -> None:
        """Replace the small index files by a few large ones. No data is read or deleted."""
        ...
