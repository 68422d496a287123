"""Copy a task's writable files into their volumes before it starts. See cube.model.storage.copies."""

from __future__ import annotations

import contextlib
import io
import logging
import posixpath
import secrets
import tarfile
import time
from collections.abc import Iterator, Mapping, Sequence
from contextlib import AbstractContextManager
from dataclasses import dataclass, field

import msgspec
import requests

from cube.drivers.docker.engine.engine import Client
from cube.drivers.docker.labels import NodeLabels
from cube.drivers.docker.storage.files import DIRECTORY, stat_path
from cube.drivers.docker.storage.scratch import UNREADABLE, Entry, read_entry, scratch_container
from cube.drivers.task_files import Owner
from cube.model.errors import DriverFailed
from cube.model.job import MountSpec, MountType
from cube.model.launch import Launch, LaunchCopy, LaunchFile
from cube.model.storage.copies import (
    FILE_BYTES_MAX,
    MANIFEST,
    MANIFEST_BYTES_MAX,
    SINGLE_FILE,
    CopyStep,
    backup_name,
    copy_step,
    digest_of,
    directory_in_task,
    has_own_owner,
    is_file_volume,
    name_in,
    parse_manifest,
    volume_at,
)
from cube.model.storage.operations import Contents

log = logging.getLogger(__name__)

LABEL_SINGLE_FILE = "cube.single_file"
DELETE_TIMEOUT_S = 10


def copy_files(
    client: Client, node_labels: NodeLabels, launch: Launch, image: str, owner: Owner
) -> Launch:
    """Copy the task's files into its volumes, and return the launch spec to pass to the engine.

    May raise DriverFailed.
    """
    by_volume: dict[MountSpec | None, list[LaunchFile]] = {}
    for file in launch.files:
        if file.copy_to:
            by_volume.setdefault(volume_at(file.copy_to, launch.mounts), []).append(file)
    mounts: list[MountSpec] = []
    for mount in launch.mounts:
        copy = launch.copy_of(mount.source)
        volume = _Volume(client, node_labels, launch.node_id, image, mount, copy, owner)
        if has_own_owner(mount):
            volume.set_owner()
        if mount in by_volume:
            volume.update({name_in(mount, file.target): file for file in by_volume[mount]})
        mounts += volume.single_file_mounts() if is_file_volume(mount) else [mount]
    files = tuple(file for file in launch.files if not file.copy_to)
    return msgspec.structs.replace(launch, mounts=tuple(mounts), files=files)


class _Session:
    """Access to one volume through a scratch container. Writes are collected until flush()."""

    def __init__(self, client: Client, container_id: str, mount_point: str) -> None:
        self._client, self.id, self._root = client, container_id, mount_point
        self._buffer = io.BytesIO()
        self._tar = tarfile.TarFile(fileobj=self._buffer, mode="w")

    def mode(self, name: str) -> int:
        """Return Go's FileMode for a path in the volume, or 0 if the path does not exist."""
        return stat_path(self._client, self.id, posixpath.normpath(f"{self._root}/{name}"))[0]

    def read(self, name: str, bytes_max: int = FILE_BYTES_MAX) -> Entry | None:
        """Return the entry at a path, or None if it is missing.

        Return UNREADABLE if one of its parents is a link or a file.
        """
        for directory in _parents(name):
            mode = self.mode(directory)
            if not mode:
                return None
            if not mode & DIRECTORY:
                return UNREADABLE
        return read_entry(self._client, self.id, f"{self._root}/{name}", bytes_max)

    def add(self, name: str, data: bytes | None, mode: int, owner: Owner) -> None:
        """Write a file, or a directory if `data` is None."""
        header = tarfile.TarInfo(posixpath.normpath(f"{self._root}/{name}").lstrip("/"))
        header.type = tarfile.DIRTYPE if data is None else tarfile.REGTYPE
        header.size, header.mode, header.mtime = len(data or b""), mode & 0o777, int(time.time())
        header.uid, header.gid = owner
        self._tar.addfile(header, io.BytesIO(data or b""))

    def flush(self) -> None:
        self._tar.close()
        self._client.put_archive(self.id, "/", self._buffer.getvalue())


def _parents(name: str) -> list[str]:
    parts = name.split("/")
    return ["/".join(parts[:end]) for end in range(1, len(parts))]


@dataclass
class _Volume:
    """One volume of a task. New files and directories are owned by `owner`."""

    client: Client
    node_labels: NodeLabels
    node_id: str
    image: str
    mount: MountSpec
    copy: LaunchCopy
    owner: Owner
    # The mount point must be unpredictable. Otherwise an image could put a link there and forge the
    # volume's contents.
    mount_point: str = field(default_factory=lambda: f"/cube-{secrets.token_hex(16)}")

    def set_owner(self) -> None:
        """Give the volume the mount's owner and mode, if it is still empty and root's.

        A task that is not root gets the volume itself, since the mount's owner may be an account on
        somebody's laptop.
        """
        if self.copy.expected > Contents.EMPTY:
            return
        with self._session() as session:
            root = read_entry(self.client, session.id, self.mount_point, 0)
            if root is not None and root.is_empty_directory and not root.header.uid:
                given = self.mount.uid or 0, self.mount.gid or 0
                owner = given if self.owner[0] in (0, given[0]) else self.owner
                session.add(".", None, self.mount.mode or root.header.mode, owner)
                session.flush()

    def update(self, files: Mapping[str, LaunchFile]) -> None:
        """Synchronize the volume with these files, which are keyed by their names in the volume."""
        wanted = {name: digest_of(file.data) for name, file in files.items()}
        with self._session() as session:
            manifest = session.read(MANIFEST, MANIFEST_BYTES_MAX)
            base = parse_manifest(None if manifest is None else manifest.data)
            if base == wanted:
                return
            # Never run the image's programs on a single-file volume. See FILE_VOLUME_SUFFIX.
            dropped = () if is_file_volume(self.mount) else sorted(base.keys() - wanted.keys())
            obsolete = [name for name in dropped if _is_obsolete(session.read(name), base[name])]
        if obsolete:
            self._delete(obsolete)  # delete first, because a directory may replace a file
        with self._session() as session:
            if manifest is None and self.owner != (0, 0):
                session.add(".", None, session.mode("."), self.owner)
            for name in obsolete:
                # The file is still there if the image has no `rm`, so empty it instead.
                if _is_obsolete(session.read(name), base[name]):
                    session.add(name, b"", 0o644, self.owner)
            copied = dict(wanted)
            for name, file in files.items():
                if base.get(name) != wanted[name] and not self._copy(session, name, file, base):
                    log.warning("copy_skipped volume=%s file=%r", self.mount.source, name)
                    # Record the old digest, so that the copy is retried the next time the task
                    # starts.
                    copied[name] = base.get(name, "")
            session.add(MANIFEST, msgspec.json.encode(copied), 0o600, (0, 0))
            session.flush()

    def _copy(
        self, session: _Session, name: str, file: LaunchFile, base: Mapping[str, str]
    ) -> bool:
        """Write one file. Return False if the existing entry at its path cannot be backed up."""
        present = session.read(name)
        if present is None or present.is_empty_directory:
            for directory in _parents(name):
                if not session.mode(directory):
                    session.add(directory, None, 0o755, self.owner)
            uid = self.owner[0] if file.uid is None else file.uid
            gid = self.owner[1] if file.gid is None else file.gid
            session.add(name, file.data, file.mode, (uid, gid))
            return True
        if present.data is None:
            return False
        digest = digest_of(present.data)
        step = copy_step(base.get(name), digest, digest_of(file.data))
        if step is CopyStep.CONFLICT:
            backup = backup_name(name, digest)
            log.warning("copy_conflict volume=%s file=%r saved=%r", self.mount.source, name, backup)
            # Make the backup readable only by root. Otherwise a web server would serve the source
            # of wp-config.php.cube-saved-….
            session.add(backup, present.data, 0o600, (0, 0))
        if step is not CopyStep.KEEP:
            # Keep the owner and mode that the task gave the file, as an in-place edit would.
            header = present.header
            session.add(
                name, file.data, header.mode | (file.mode & 0o111), (header.uid, header.gid)
            )
        return True

    def _delete(self, names: Sequence[str]) -> None:
        """Delete files with the image's own `rm`, because the engine's API cannot delete files."""
        command = ["rm", "-f", *(f"{self.mount_point}/{name}" for name in names)]
        with self._container(command) as scratch:
            try:
                self.client.start(scratch)
                self.client.wait(scratch, timeout=DELETE_TIMEOUT_S)
            except requests.RequestException as error:  # includes the engine's API errors
                log.warning("copies_only_emptied volume=%s error=%s", self.mount.source, error)

    @contextlib.contextmanager
    def _session(self) -> Iterator[_Session]:
        with self._container() as scratch:
            yield _Session(self.client, scratch, self.mount_point)

    def _container(self, command: Sequence[str] = ()) -> AbstractContextManager[str]:
        labels = self.node_labels.volume_labels()
        if is_file_volume(self.mount):
            labels[LABEL_SINGLE_FILE] = "1"
        mount = {
            "Type": "volume",
            "Source": self.copy.engine_name,
            "Target": self.mount_point,
            "VolumeOptions": {"Labels": labels, "NoCopy": True},
        }
        return scratch_container(self.client, self.node_id, self.image, [mount], command)

    def single_file_mounts(self) -> list[MountSpec]:
        """Return the mounts that make a single-file volume appear as a file in the container.

        Raise DriverFailed if the volume is not a single-file volume.
        """
        with self._session() as session:
            entry = session.read(SINGLE_FILE, 0)
        volume = self.client.inspect_volume(self.copy.engine_name)
        # A copy that Cube filled has no such label, but no job can mount it under another name.
        is_filled = self.copy.must_exist and self.copy.engine_name != self.mount.source
        is_ours = is_filled or LABEL_SINGLE_FILE in (volume.get("Labels") or {})
        if (
            not is_ours or entry is None or not entry.header.isreg()
        ):  # reject symlinks, because the engine would follow them
            message = f"volume {self.mount.source} does not hold a single file; remove it"
            raise DriverFailed("not_allowed", message, transient=False)
        path = f"{volume['Mountpoint']}/{SINGLE_FILE}"
        aside = directory_in_task(self.mount)
        return [
            MountSpec(MountType.BIND, self.mount.target, path, read_only=self.mount.read_only),
            MountSpec(MountType.VOLUME, aside, self.mount.source, read_only=True),
        ]


def _is_obsolete(present: Entry | None, base: str) -> bool:
    """Return True if a file that was dropped from the job should be deleted from the volume."""
    digest = None if present is None or present.data is None else digest_of(present.data)
    return copy_step(base, digest, None) is CopyStep.DELETE
