"""Copy a task's writable files into their volumes before it starts. See cube.data.specs.project_files."""

import contextlib
import functools
import io
import logging
import secrets
import stat
import tarfile
from collections.abc import Callable, Collection, Iterable, Iterator, Mapping, Sequence
from contextlib import AbstractContextManager
from dataclasses import dataclass, field
from typing import NamedTuple

import docker.errors
import msgspec
import requests

from cube.data.deploys.checkout_changes import next_manifest
from cube.data.deploys.surveys import Present, parents_of, read_survey, roots_of
from cube.data.specs.project_files import (
    DIRECTORY_MARK,
    FILE_BYTES_MAX,
    MANIFEST,
    MANIFEST_BYTES_MAX,
    SINGLE_FILE,
    CopyStep,
    Record,
    backup_name,
    copy_step,
    digest_of,
    directory_in_task,
    encode_manifest,
    entries_in,
    has_own_owner,
    inner_paths,
    is_file_volume,
    mark_of,
    name_in,
    owner_text,
    parse_manifest,
    volume_at,
)
from cube.drivers.docker.engine.engine import Client
from cube.drivers.docker.labels import NodeLabels
from cube.drivers.docker.storage.files import DIRECTORY, stat_path
from cube.drivers.docker.storage.scratch import read_entry, scratch_container
from cube.drivers.docker.storage.tar_writing import Member, Pieces, archive_of
from cube.drivers.task_files import Owner
from cube.model.checkouts import Checkout
from cube.model.errors import DriverFailed
from cube.model.job import MountSpec, MountType
from cube.model.launch import Launch, LaunchCopy, LaunchFile
from cube.model.storage import bundles
from cube.model.storage.bundles import NO_OWNER, Entry, EntryKind, KeptOwner, Listing, resolve_owner
from cube.model.storage.operations import Contents

log = logging.getLogger(__name__)

LABEL_SINGLE_FILE = "cube.single_file"
DELETE_TIMEOUT_S = 10
DELETED_AT_ONCE_MAX = 1_000  # keeps the arguments of `rm` within the kernel's limit
PIECE_BYTES = 1 << 20


class OpenBundle(NamedTuple):
    """A bundle whose files `read` returns. It must be called in the listing's order."""

    listing: Listing
    read: Callable[[Entry], Iterable[bytes]]


class _Wanted(NamedTuple):
    """An entry that the job puts into a volume, with its record for the manifest."""

    entry: Entry
    record: Record
    owner: KeptOwner
    read: Callable[[], Iterable[bytes]] = tuple


def copy_files(
    client: Client,
    node_labels: NodeLabels,
    launch: Launch,
    image: str,
    owner: Owner,
    open_bundle: Callable[[str], OpenBundle] | None = None,
    lane: str = "",
) -> Launch:
    """Copy the task's files into its volumes, and return the launch spec to pass to the engine.

    `open_bundle` takes the source of a mount. `lane` replaces the node's id as the owner of the
    scratch containers. May raise DriverFailed.
    """
    by_volume: dict[MountSpec | None, list[LaunchFile]] = {}
    for file in launch.files:
        if file.copy_to:
            by_volume.setdefault(volume_at(file.copy_to, launch.mounts), []).append(file)
    bundled = {volume_at(one.copy_to, launch.mounts): one for one in launch.mounts if one.copy_to}
    mounts: list[MountSpec] = []
    for mount in (one for one in launch.mounts if not one.copy_to):
        copy = launch.copy_of(mount.source)
        volume = _Volume(client, node_labels, lane or launch.node_id, image, mount, copy, owner)
        if has_own_owner(mount):
            volume.set_owner()
        wanted = [_stored_file(mount, file) for file in by_volume.get(mount, ())]
        if mount in bundled:
            assert open_bundle is not None
            bundle = open_bundle(bundled[mount].source)
            volume.update([*_bundled(mount, bundle), *wanted], launch.checkout, bundle.listing)
        elif wanted:
            volume.update([*_directories(mount, wanted), *wanted], launch.checkout)
        if inner := inner_paths(mount, launch.mounts):
            volume.add_mount_points(inner)
        mounts += volume.single_file_mounts() if is_file_volume(mount) else [mount]
    files = tuple(file for file in launch.files if not file.copy_to)
    return msgspec.structs.replace(launch, mounts=tuple(mounts), files=files)


def _stored_file(volume: MountSpec, file: LaunchFile) -> _Wanted:
    digest = digest_of(file.data)
    entry = Entry(name_in(volume, file.target), EntryKind.FILE, file.mode, len(file.data), digest)
    owner = file.uid, file.gid
    return _Wanted(entry, Record(digest, owner=owner_text(owner)), owner, lambda: [file.data])


def _directories(volume: MountSpec, files: Iterable[_Wanted]) -> Iterator[_Wanted]:
    """Yield the directories above the files, if the volume has an owner to pass on to them."""
    owner = volume.uid, volume.gid
    names = {parent for file in files for parent in parents_of(file.entry.name)}
    for name in sorted(names) if owner != NO_OWNER or volume.mode & stat.S_ISGID else ():
        entry = Entry(name, EntryKind.DIRECTORY, volume.mode or 0o755)
        yield _Wanted(entry, Record(DIRECTORY_MARK, owner=owner_text(owner)), owner)


def _bundled(volume: MountSpec, bundle: OpenBundle) -> Iterator[_Wanted]:
    # A link in a single-file volume would expose the host. See FILE_VOLUME_SUFFIX.
    if bundle.listing.is_file != is_file_volume(volume):
        message = f"cannot populate volume {volume.source}: file and directory types do not match"
        raise DriverFailed("not_allowed", message, transient=False)
    named = entries_in(volume, volume.target, bundle.listing)
    owners = bundle.listing.all_owners[1:]
    for entry, original, owner in zip(named, bundle.listing.entries, owners, strict=True):
        if entry.name != MANIFEST:
            writable = msgspec.structs.replace(entry, mode=entry.mode | 0o200)
            read = functools.partial(bundle.read, original)
            mode = f"{entry.mode:o}" if entry.kind is EntryKind.FILE else ""
            yield _Wanted(writable, Record(mark_of(entry), mode, owner_text(owner)), owner, read)


class _Session:
    """Access to one volume through a scratch container."""

    def __init__(self, client: Client, container_id: str, mount_point: str) -> None:
        self._client = client
        self.id = container_id
        self._root = mount_point

    def mode(self, name: str) -> int:
        """Return Go's FileMode for a path in the volume, or 0 if the path does not exist."""
        return stat_path(self._client, self.id, f"{self._root}/{name}".rstrip("/"))[0]

    def survey(self, names: Collection[str], bytes_max: int) -> dict[str, Present]:
        """Return those of the names, and of the directories above them, that exist."""
        found: dict[str, Present] = {}
        wanted = {*names, *(parent for name in names for parent in parents_of(name))}
        for root in roots_of(names):
            if self._has_parents(root, found):
                path = f"{self._root}/{root}".rstrip("/")
                with contextlib.suppress(docker.errors.NotFound):
                    pieces, _ = self._client.get_archive(self.id, path, chunk_size=PIECE_BYTES)
                    with contextlib.closing(pieces):
                        archive = io.BufferedReader(Pieces(pieces))
                        try:
                            found |= read_survey(archive, root, wanted, bytes_max)
                        except (tarfile.TarError, ValueError) as error:  # a task is changing it
                            message = f"cannot read the files in a volume: {error}"
                            raise DriverFailed(
                                "files_unavailable", message, transient=True
                            ) from None
        return found

    def _has_parents(self, name: str, found: dict[str, Present]) -> bool:
        """Return True if all directories above a name exist, and add what is there to `found`."""
        for parent in parents_of(name):
            if parent not in found and (mode := self.mode(parent)):
                found[parent] = Present(DIRECTORY_MARK if mode & DIRECTORY else "")
            if parent not in found or found[parent].mark != DIRECTORY_MARK:
                return False
        return True

    def write(self, members: Iterable[Member]) -> None:
        self._client.put_archive(self.id, "/", archive_of(self._root, members))


@dataclass
class _Volume:
    """One volume of a task. New entries belong to `owner`, unless they have their own."""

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
        somebody's laptop. A group that is not merely that account's own is kept.
        """
        if self.copy.expected > Contents.EMPTY:
            return
        with self._session() as session:
            root = read_entry(self.client, session.id, self.mount_point, 0)
            if root is not None and root.is_empty_directory and not root.header.uid:
                uid, gid = self.mount.uid or 0, self.mount.gid or 0
                mode = self.mount.mode or root.header.mode
                if self.owner[0] not in (0, uid):
                    is_chosen = gid not in (0, uid) or (gid and mode & stat.S_ISGID)
                    uid, gid = self.owner[0], gid if is_chosen else self.owner[1]
                session.write([Member("", tarfile.DIRTYPE, mode, (uid, gid))])

    def add_mount_points(self, inner: Iterable[MountSpec]) -> None:
        """Create the missing mount points, which the engine cannot do in a read-only volume."""
        members: dict[str, Member] = {}
        with self._session() as session:
            for mount in inner:
                name = name_in(self.mount, mount.target)
                for part in (*parents_of(name), name):
                    found = read_entry(self.client, session.id, f"{self.mount_point}/{part}", 0)
                    if found is None and part == name and is_file_volume(mount):
                        members[part] = Member(part, tarfile.REGTYPE, 0o644, self.owner)
                    elif found is None:
                        members[part] = Member(part, tarfile.DIRTYPE, 0o755, self.owner)
                    elif not found.header.isdir():
                        break  # never follow a link
            if members:
                session.write(members.values())

    def update(
        self, files: Sequence[_Wanted], checkout: Checkout, bundle: Listing | None = None
    ) -> None:
        """Synchronize the volume with these files. A new volume gets the bundle's mode and owner."""
        wanted = {file.entry.name: file.record for file in files}
        bytes_max = bundles.BYTES_MAX if bundle else FILE_BYTES_MAX
        top_owner = bundle.all_owners[0] if bundle else (self.mount.uid, self.mount.gid)
        with self._session() as session:
            path = f"{self.mount_point}/{MANIFEST}"
            manifest = read_entry(self.client, session.id, path, MANIFEST_BYTES_MAX)
            base = parse_manifest(None if manifest is None else manifest.data)
            if manifest is not None and top_owner != NO_OWNER:
                self._hand_over(session, resolve_owner(top_owner, self.owner))
            records, dropped = next_manifest(base, wanted, checkout, self.mount.source)
            if base == records:
                return
            obsolete = self._unchanged(session, base, dropped)
        # Delete first, because a directory may replace a file.
        self._delete(["rm", "-f"], [name for name in obsolete if base[name].mark != DIRECTORY_MARK])
        self._delete(["rmdir"], [name for name in obsolete if base[name].mark == DIRECTORY_MARK])
        with self._session() as session:
            members: list[Member] = []
            owner = resolve_owner(top_owner, self.owner)
            if manifest is None and (bundle or owner != (0, 0) or top_owner != NO_OWNER):
                mode = bundle.mode | 0o700 if bundle else self.mount.mode or session.mode("")
                members.append(Member("", tarfile.DIRTYPE, mode, owner))
            # A file is still there if the image has no `rm`, so empty it instead.
            members += [
                Member(name, tarfile.REGTYPE, 0o644, self.owner)
                for name in (self._unchanged(session, base, dropped) if obsolete else ())
                if base[name].mark != DIRECTORY_MARK
            ]
            changed = [file for file in files if not file.record.is_like(base.get(file.entry.name))]
            present = session.survey([file.entry.name for file in changed], bytes_max)
            for file in changed:
                name = file.entry.name
                steps = self._copy(file, base.get(name, Record("")), present)
                if steps is None:
                    log.warning("copy_skipped volume=%s file=%r", self.mount.source, name)
                    # Keep the old record, so that the copy is retried the next time the task starts.
                    records[name] = base.get(name, Record(""))
                members += steps or ()
            data = encode_manifest(records)
            last = Member(MANIFEST, tarfile.REGTYPE, 0o600, (0, 0), len(data), lambda: [data])
            session.write([*members, last])

    def _hand_over(self, session: _Session, owner: Owner) -> None:
        """Give the top directory of a volume that is in use to `owner`, if it is still root's."""
        root = read_entry(self.client, session.id, self.mount_point, 0)
        if root and root.header.isdir() and not root.header.uid and owner != (0, root.header.gid):
            session.write([Member("", tarfile.DIRTYPE, root.header.mode, owner)])

    def _unchanged(
        self, session: _Session, base: Mapping[str, Record], dropped: set[str]
    ) -> list[str]:
        """Return the dropped entries that no task has changed, innermost first."""
        # Never run the image's programs on a single-file volume. See FILE_VOLUME_SUFFIX.
        if is_file_volume(self.mount):
            return []
        present = session.survey(dropped, bundles.BYTES_MAX)
        unchanged = (
            name for name in dropped & present.keys() if present[name].mark == base[name].mark != ""
        )
        return sorted(unchanged, reverse=True)

    def _copy(self, file: _Wanted, base: Record, found: dict[str, Present]) -> list[Member] | None:
        """Return the members that write one entry, and add new directories to `found`.

        Return None if something is in the way that cannot be backed up.
        """
        entry = file.entry
        name = file.entry.name
        members = []
        for parent in parents_of(name):
            if parent not in found:
                found[parent] = Present(DIRECTORY_MARK)
                members.append(Member(parent, tarfile.DIRTYPE, 0o755, self.owner))
            elif found[parent].mark != DIRECTORY_MARK:
                return None
        present = found.get(name)
        mark = mark_of(entry)
        written = Member.of(entry, resolve_owner(file.owner, self.owner), file.read)
        # An entry that a task's user has got stays with that user, who may need to write to it.
        has_new_owner = (
            present is not None
            and file.record.owner not in ("", base.owner)
            and (not present.owner[0] or owner_text(present.owner) == base.owner)
        )
        if mark == DIRECTORY_MARK:
            if present is None:
                found[name] = Present(mark)
                return [*members, written]
            if present.mark != mark:
                return None
            return [written._replace(mode=present.mode)] if has_new_owner else []
        if present is None or (present.mark == DIRECTORY_MARK and not present.has_children):
            return [*members, written]
        step = copy_step(base.mark or None, present.mark, mark)
        is_blocked = present.mark in ("", DIRECTORY_MARK) or (
            present.is_link and step is CopyStep.CONFLICT
        )
        if is_blocked:
            return None
        if step is CopyStep.CONFLICT:
            backup = backup_name(name, present.mark)
            log.warning("copy_conflict volume=%s file=%r saved=%r", self.mount.source, name, backup)
            # Make the backup readable only by root. Otherwise a web server would serve the source
            # of wp-config.php.cube-saved-….
            members.append(Member(backup, tarfile.LNKTYPE, 0o600, (0, 0), target=name))
        has_new_mode = bool(file.record.mode) and base.mode not in ("", file.record.mode)
        if step is CopyStep.KEEP and not ((has_new_mode or has_new_owner) and present.mark == mark):
            return []
        owner = written.owner if has_new_owner else present.owner
        if has_new_mode or present.is_link:
            return [*members, written._replace(owner=owner)]
        # Keep the owner and mode that the task gave the file, as an in-place edit would.
        mode = present.mode | (entry.mode & 0o111)
        return [*members, written._replace(mode=mode, owner=owner)]

    def _delete(self, program: Sequence[str], names: Sequence[str]) -> None:
        """Delete entries with the image's own program, because the engine's API cannot."""
        for first in range(0, len(names), DELETED_AT_ONCE_MAX):
            some = names[first : first + DELETED_AT_ONCE_MAX]
            with self._container([*program, *(f"{self.mount_point}/{n}" for n in some)]) as scratch:
                try:
                    self.client.start(scratch)
                    self.client.wait(scratch, timeout=DELETE_TIMEOUT_S)
                except requests.RequestException as error:  # includes the engine's API errors
                    log.warning("copies_only_emptied volume=%s error=%s", self.mount.source, error)
                    return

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
            entry = read_entry(self.client, session.id, f"{self.mount_point}/{SINGLE_FILE}", 0)
        volume = self.client.inspect_volume(self.copy.engine_name)
        # A copy that Cube filled has no such label, but no job can mount it under another name.
        is_filled = self.copy.must_exist and self.copy.engine_name != self.mount.source
        is_ours = is_filled or LABEL_SINGLE_FILE in (volume.get("Labels") or {})
        if (
            not is_ours or entry is None or not entry.header.isreg()
        ):  # reject symlinks, because the engine would follow them
            message = f"volume {self.mount.source} is not a single-file volume; remove it"
            raise DriverFailed("not_allowed", message, transient=False)
        path = f"{volume['Mountpoint']}/{SINGLE_FILE}"
        aside = directory_in_task(self.mount)
        return [
            MountSpec(MountType.BIND, self.mount.target, path, read_only=self.mount.read_only),
            MountSpec(MountType.VOLUME, aside, self.mount.source, read_only=True),
        ]
