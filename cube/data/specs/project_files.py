"""Secrets, configs and bundles that are copied into a volume, where the task may change them.

This is how a writable `./dir` or `./file` mount in a Compose file reaches a node. The copy is
written to the volume that is mounted at `copy_to`. If `copy_to` is the file's own target, the
volume holds only that file.

Before each start, the driver does a three-way comparison of the job's file, the file in the volume,
and the *base*. The base is the content that the driver last copied. `cube run` does the same
comparison so that it can ask the user about conflicts. A manifest in the volume holds the *mark*
of each base, which for a file is its digest. Tasks can modify the manifest, so it is untrusted.

A file that the job no longer has may be data that this checkout lacks. It is therefore deleted only
if Git tracked it, or if the user has agreed (see cube.model.checkouts).
"""

import enum
import hashlib
import itertools
from collections.abc import Iterable, Mapping
from typing import NamedTuple

import msgspec

from cube.model.job import GroupSpec, MountSpec, MountType
from cube.model.storage import bundles
from cube.model.storage.bundles import Entry, EntryKind, KeptOwner, Listing
from cube.model.storage.operations import COPY_SEPARATOR, STAGING_PREFIX
from cube.model.storage.volumes import plain_path

# Volume names with this suffix are reserved for single files, which are bind-mounted by their host
# path. If a task could mount such a volume as a directory, it could replace the file with a link to
# any host path.
FILE_VOLUME_SUFFIX = ".cube-file"
SINGLE_FILE = "file"  # name of the only file in a single-file volume
# Single-file volumes are also mounted read-only under this path, so that `docker volume prune` sees
# them as in use.
FILE_VOLUMES = "/run/cube-files"
MANIFEST = ".cube-copies"
MANIFEST_BYTES_MAX = bundles.LISTING_BYTES_MAX
FILE_BYTES_MAX = 4 << 20  # a secret or config that has grown beyond this size is never replaced
DIRECTORY_MARK = "/"
TRACKED = "tracked"  # the status of an entry that Git tracked when it was copied
KEPT = "kept"  # the status of an entry that the job no longer has, and that was not deleted


class Record(NamedTuple):
    """A manifest's record of an entry. Only a bundle's files have a `mode`."""

    mark: str
    mode: str = ""
    owner: str = ""  # see owner_text()
    status: str = ""

    @classmethod
    def parse(cls, text: str) -> Record:
        return cls(*text.split(":", 3))

    @property
    def text(self) -> str:
        return ":".join(self).rstrip(":")

    def is_like(self, other: Record | None) -> bool:
        """Return True if the records differ in nothing but their status."""
        return other is not None and self == other._replace(status=self.status)


class CopyStep(enum.Enum):
    KEEP = "keep"
    WRITE = "write"
    CONFLICT = "conflict"  # write the job's file, and keep the task's version under another name
    DELETE = "delete"


def copy_step(base: object, present: object, wanted: object) -> CopyStep:
    """Decide whether to keep, write or delete a file in a volume, or treat it as a conflict.

    `base` identifies the content that was last copied, `present` the content in the volume, and
    `wanted` the content in the job. Each is None if that version of the file does not exist.
    """
    if wanted in (base, present):
        return CopyStep.KEEP
    if wanted is None:
        return CopyStep.DELETE if present == base else CopyStep.KEEP
    return CopyStep.WRITE if present in (base, None) else CopyStep.CONFLICT


def volume_at(path: str, mounts: Iterable[MountSpec]) -> MountSpec | None:
    """Return the volume that is mounted at `path`."""
    volumes = (mount for mount in mounts if mount.type is MountType.VOLUME)
    return next(
        (volume for volume in volumes if plain_path(volume.target) == plain_path(path)), None
    )


def inner_paths(outer: MountSpec, mounts: Iterable[MountSpec]) -> list[MountSpec]:
    """Return the volumes of a project's paths that are mounted inside a read-only path above them.

    They are recognised by their names, which begin with the name of the outer volume.
    """
    if outer.type is not MountType.VOLUME or not outer.read_only or outer.subpath:
        return []
    top = f"{plain_path(outer.target)}/"
    volumes = (one for one in mounts if one.type is MountType.VOLUME)
    inside = (one for one in volumes if plain_path(one.target).startswith(top))
    return [one for one in inside if one.source.startswith(outer.source)]


def copied_volumes(group: GroupSpec) -> set[str]:
    """Return the names of the group's volumes into which files are copied."""
    paths = {mount.copy_to for mount in group.mounts if mount.copy_to}
    return {volume.source for path in paths if (volume := volume_at(path, group.mounts))}


def is_file_volume(mount: MountSpec) -> bool:
    return mount.type is MountType.VOLUME and mount.source.endswith(FILE_VOLUME_SUFFIX)


def main_volume(names: Iterable[str]) -> str:
    """Return the volume that stands for its set in messages: the first that is not a single file."""
    return min(names, key=lambda name: name.endswith(FILE_VOLUME_SUFFIX))


def has_own_owner(mount: MountSpec) -> bool:
    """Return True for a volume that gets its owner or mode from the job instead of the image."""
    is_given = bool(mount.mode) or mount.uid is not None or mount.gid is not None
    return mount.type is MountType.VOLUME and is_given


def is_copy_name(name: str) -> bool:
    """Return True if the name is reserved for the Docker volumes of moves, backups and restores."""
    return name.startswith(STAGING_PREFIX) or COPY_SEPARATOR in name.removesuffix(
        FILE_VOLUME_SUFFIX
    )


def name_in(volume: MountSpec, target: str) -> str:
    """Return the volume-relative path of the file that the task sees at `target`."""
    if is_file_volume(volume):
        return SINGLE_FILE
    return plain_path(target).removeprefix(f"{plain_path(volume.target)}/")


def directory_in_task(volume: MountSpec) -> str:
    """Return the directory in which a task sees the whole volume."""
    return (
        f"{FILE_VOLUMES}/{volume.source}" if is_file_volume(volume) else plain_path(volume.target)
    )


def digest_of(data: bytes) -> str:
    return hashlib.sha256(data).hexdigest()


def backup_name(name: str, digest: str) -> str:
    """Return the backup name for a task's copy of a file, used when there is a conflict."""
    parent, slash, last = name.rpartition("/")
    suffix = f".cube-saved-{digest[:8]}"
    stem = bundles.path_text(bundles.path_bytes(last)[: bundles.PART_BYTES_MAX - len(suffix)])
    return f"{parent}{slash}{stem}{suffix}"


def link_mark(target: str) -> str:
    return digest_of(b"\0link\0" + bundles.path_bytes(target))


def mark_of(entry: Entry) -> str:
    """Return the text that identifies the contents of a file, directory or link."""
    if entry.kind is EntryKind.DIRECTORY:
        return DIRECTORY_MARK
    return entry.digest or link_mark(entry.target)


def owner_text(owner: KeptOwner) -> str:
    return ".".join("" if number is None else str(number) for number in owner).rstrip(".")


def entries_in(volume: MountSpec, target: str, listing: Listing) -> list[Entry]:
    """Return the entries of a bundle that is copied to `target`, by their names in the volume."""
    if listing.is_file:
        return [msgspec.structs.replace(listing.entries[0], name=name_in(volume, target))]
    return list(listing.entries)


def encode_manifest(records: Mapping[str, Record]) -> bytes:
    texts = {bundles.escape(name): record.text for name, record in records.items()}
    data = msgspec.json.encode(texts)
    if len(data) > MANIFEST_BYTES_MAX:  # a kept file that has no record counts as the task's own
        current = {name: record for name, record in records.items() if record.status != KEPT}
        return data if len(current) == len(records) else encode_manifest(current)
    return data


def parse_manifest(data: bytes | None) -> dict[str, Record]:
    """Return the manifest's records by file name, ignoring names that point outside the volume."""
    try:
        digests = msgspec.json.decode(data or b"{}", type=dict[str, str])
    except msgspec.MsgspecError, ValueError:
        return {}
    names = ((bundles.unescape(name), record) for name, record in digests.items())
    return {
        name: Record.parse(record)
        for name, record in itertools.islice(names, bundles.ENTRIES_MAX)
        if bundles.is_inner_name(name)
    }
