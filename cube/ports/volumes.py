"""The interfaces for managing and copying the named volumes on a node's disk."""

from collections.abc import AsyncIterator, Callable, Collection, Sequence
from contextlib import AbstractAsyncContextManager
from typing import NamedTuple, Protocol, runtime_checkable

import msgspec

from cube.model.ids import TaskId
from cube.model.storage.operations import Contents, DataDirectory, SetAsideCopy
from cube.model.views.volumes import ComposeVolume, SalvageView


@runtime_checkable
class VolumeStore(Protocol):
    """An optional extension of cube.ports.driver.Driver for drivers that mount named volumes.

    Every method has a timeout and raises only DriverFailed.
    """

    async def volume_names(self) -> list[str]:
        """Return the sorted names of the volumes that this cluster's tasks created on this node.

        Pre-existing volumes that tasks merely use are not included.
        """
        ...

    async def remove_volume(self, name: str, app: str = "") -> bool:
        """Delete a volume and its data. Return False if this cluster created no such volume.

        If `app` is given, the volume must also have been created for that application.
        Raise DriverFailed "volume_in_use" if any container uses the volume, even a stopped
        container. Containers that are only kept for their logs are deleted with the volume.
        """
        ...


class AnonymousVolume(msgspec.Struct, frozen=True):
    """A volume that the engine created for a task's container, at the path `target`."""

    target: str
    engine_name: str
    is_written: bool


class FoundVolume(NamedTuple):
    """A Docker volume's contents. `identity` changes if it is deleted and created again."""

    contents: Contents
    identity: str = ""
    databases: tuple[DataDirectory, ...] = ()


@runtime_checkable
class VolumeInspector(Protocol):
    """An optional extension of cube.ports.driver.Driver for drivers that can look into volumes.

    Every method has a timeout and raises only DriverFailed.
    """

    async def anonymous_volumes(
        self, task_ids: Collection[TaskId]
    ) -> dict[TaskId, list[AnonymousVolume]]:
        """Return the anonymous volumes that are not adopted yet, for each task that has started."""
        ...

    async def volume_paths(self, task_ids: Collection[TaskId]) -> dict[TaskId, set[str]]:
        """Return the paths at which each task that has started mounts a Docker volume."""
        ...

    async def volume_contents(self, names: Collection[str]) -> dict[str, FoundVolume]:
        """Return what these Docker volumes hold, omitting those that cannot be examined."""
        ...

    async def unchanged_volumes(self, names: Collection[str]) -> set[str]:
        """Return those of the Docker volumes that certainly hold only what was copied into them."""
        ...


@runtime_checkable
class WriteInspector(Protocol):
    """An optional extension of cube.ports.driver.Driver for drivers that can see a task's writes.

    Every method has a timeout, returns None if it cannot tell, and raises only DriverFailed.
    """

    async def written_bytes(self, task_id: TaskId, attempt: int) -> int | None:
        """Return how much the running attempt has written to any disk, not counting its output."""
        ...

    async def has_changed_data(self, task_id: TaskId, attempt: int, within_ms: int) -> bool | None:
        """Return whether anybody has lately changed what the running attempt mounts writable."""
        ...


class CopyProgress(msgspec.Struct, frozen=True):
    """The progress of the current pass or restic run. `total_bytes` is 0 if it is unknown."""

    done_bytes: int = 0
    total_bytes: int = 0
    awaits_lock: bool = False  # True while somebody else has locked the backup repository


OnProgress = Callable[[CopyProgress], None]


class VolumeDisk(Protocol):
    """The interface to this node's Docker volumes, which are identified by their Docker names.

    Every method has a timeout and raises only VolumeFailed.
    """

    async def names(self) -> list[str]:
        """Return the sorted names of this cluster's Docker volumes, current or not."""
        ...

    async def size_bytes(self, name: str) -> int | None:
        """Measure a volume, or return None if it does not exist."""
        ...

    async def has_changed(self, names: Sequence[str], within_ms: int) -> bool:
        """Return False only if no file or directory in these volumes has changed so recently."""
        ...

    async def free_bytes(self) -> int:
        """Return the free space of the file system on which the engine creates volumes."""
        ...

    async def create(self, name: str, app: str = "") -> None:
        """Create an empty volume for this cluster and the application, unless it exists."""
        ...

    async def copy(self, source: str, target: str) -> None:
        """Copy a volume that nothing writes to into an empty one, with reflinks if possible.

        The copy is flushed to disk.
        """
        ...

    async def remove(self, name: str, app: str = "") -> None:
        """Delete a volume and its data, if it exists. Raise VolumeFailed if it is in use.

        If `app` is given, a volume that was not created for that application is left alone.
        """
        ...

    async def replay(self, names: Sequence[str], copy_id: str, committed: int) -> None:
        """Apply the redo logs of a standby's copies up to the round `committed`, and flush them.

        `names` are volume names. Those that lack a copy or a log here are skipped.
        """
        ...

    async def is_in_use(self, name: str) -> bool:
        """Return True if a running or paused container mounts the volume.

        Cube's own helper containers do not count.
        """
        ...


class VolumeTransfer(Protocol):
    """The receiving end of one move, which pulls the volumes from the source node.

    The Docker volumes that receive the data must already exist. Every method raises only
    VolumeFailed, gives up if the transfer stalls, and stops its helper containers when it is
    cancelled.
    """

    async def measure(self) -> int:
        """Return the disk usage of the moving volumes on the source node, in bytes."""
        ...

    async def copy_live(self, on_progress: OnProgress) -> int:
        """Copy the volumes while their tasks run, and return the size of the changed files."""
        ...

    async def copy_final(self, on_progress: OnProgress) -> None:
        """Make the new Docker volumes identical to the source node's, and flush them to disk.

        The source node allows this only after the operation has reached HOLDING and the tasks that
        use the volumes have stopped.
        """
        ...


class WalSpan(msgspec.Struct, frozen=True):
    """The times from `start_ms` to just before `end_ms`, to which a base backup can be restored.

    `is_cut` means that later WAL was uploaded, but does not continue this backup.
    """

    start_ms: int = 0
    end_ms: int = 0
    is_cut: bool = False

    @property
    def last_ms(self) -> int:
        """Return the latest of the times, or 0 if there are none."""
        return self.end_ms - 1 if self.end_ms > self.start_ms else 0


class VolumeSnapshot(msgspec.Struct, frozen=True, kw_only=True):
    """A backup of one volume set in the repository, which holds the data as it was at `at_ms`."""

    id: str  # restic's full snapshot id
    at_ms: int
    series: dict[str, str]  # each volume's backup series (VolumeData.series), by volume name
    size_bytes: int = 0  # the total size of the volumes, or 0 if it is unknown
    apps: dict[str, str] = {}  # the application that owned each volume, if any did, by volume name
    wal: WalSpan = WalSpan()
    clock_ahead_ms: int = 0  # a lower bound on how far the times in `wal` lead cluster time
    batch: str = ""  # an id shared by all snapshots of one project backup
    after_setback_ms: int = 0  # see ClockJumps.corrected_ms

    @property
    def reach_ms(self) -> int:
        """Return the time of the newest data that the backup and its archived WAL hold."""
        return max(self.at_ms, self.wal.end_ms)


class VolumeArchive(NamedTuple):
    """A tar stream of a volume that uses about `size_bytes`. Reading may raise VolumeFailed."""

    size_bytes: int
    chunks: AsyncIterator[bytes]


class LocalVolumes(Protocol):
    """The API's access to this node's volumes and to the backup repository.

    Every method has a timeout and raises only VolumeFailed.
    """

    async def size_bytes(self, engine_name: str) -> int | None:
        """Measure a volume in this node's engine, or return None if it does not exist."""
        ...

    async def free_bytes(self) -> int:
        """Return the free space of the file system on which the engine creates volumes."""
        ...

    def progress(self, operation_id: str) -> CopyProgress | None:
        """Return the progress of an operation, or None if this node is not running it."""
        ...

    async def compose_volumes(self, project: str, names: Collection[str]) -> list[ComposeVolume]:
        """Return those of the named volumes that exist, and the project's anonymous ones."""
        ...

    def export(self, name: str, engine_name: str) -> AbstractAsyncContextManager[VolumeArchive]:
        """Yield an archive of one of the volume's copies, as it was at one instant."""
        ...

    async def salvage(self, old: SetAsideCopy, *, is_dry_run: bool) -> SalvageView:
        """Add the files that only `old` has to the current copy, which is on this node.

        The result is recorded in the log, so this may also raise Unavailable or OutcomeUnknown.
        """
        ...

    async def image_archive(self, image: str, unless: str) -> AsyncIterator[bytes] | None:
        """Return an archive of an image, or None if `unless` is its fingerprint.

        This method and the archive may also raise DriverFailed.
        """
        ...

    async def pinned_archive(self, digest: str, app: str) -> AsyncIterator[bytes] | None:
        """Return an archive of the image with this digest, or None if it is not on this node.

        With `app`, the image counts only if that application has proved its access to it here.
        This method and the archive may also raise DriverFailed.
        """
        ...

    async def upload(self, operation_id: str, chunks: AsyncIterator[bytes]) -> None:
        """Pass an archive to an import on this node, and return when that has stopped reading."""
        ...

    async def snapshots(self, name: str, id_: str = "") -> list[VolumeSnapshot]:
        """Return the backups of all volumes with this name, oldest first.

        `name` may list several names, separated by commas.
        If `id_` is set, read only that snapshot, which is quick however many others there are.
        """
        ...

    async def check_repository(self, address: str) -> str:
        """Check that the cluster's password and credentials open the repository at `address`.

        Return the repository's id. Initialise the repository if it does not exist, unless the
        cluster already uses the address.
        """
        ...
