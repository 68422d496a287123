"""Bundles, which carry a large or binary project directory or file to the nodes.

A bundle is an OCI artifact in the repository JOB/cube-files, so the image store replicates it. Its
first layer is a *listing* of the entries. The other layers are *packs*, which hold the contents of
the files, one after another. It has no times, and no owner who deployed it, so every checkout gives the
same digest. Nothing is compressed, and a node parses nothing but the listing, which is untrusted.

A mount of type `files` names a bundle as REPOSITORY@DIGEST.
"""

import enum
import re
from collections.abc import Iterable, Iterator

import msgspec

from cube.model.images.manifests import OCI_IMAGE
from cube.model.images.repository import BLOBS_MAX, Blob, digest_of
from cube.model.job import ID_MAX, JobSpec, MountType

REPOSITORY_SUFFIX = "/cube-files"
VOLUME_PREFIX = "cube-files-"  # of the engine's volumes that hold read-only bundles
ARTIFACT_TYPE = "application/vnd.cube.files.v1"
EMPTY_CONFIG = b"{}"
DIRECTORY_BITS = 0o3777  # the permissions, setgid and the sticky bit; a file keeps only the first
ENTRIES_MAX = 100_000
BYTES_MAX = 4 << 30
LISTING_BYTES_MAX = 32 << 20
PATH_BYTES_MAX = 1024
PART_BYTES_MAX = 255  # the kernel's NAME_MAX
_ESCAPED = re.compile(r"/((?:[0-9a-f]{2})+)")
_HEX_DIGEST = re.compile(r"[0-9a-f]{64}")

# The uid and gid that a copy keeps. None stands for the user who deploys, and becomes the task's.
KeptOwner = tuple[int | None, int | None]
NO_OWNER: KeptOwner = (None, None)


class EntryKind(enum.StrEnum):
    FILE = "f"
    DIRECTORY = "d"
    LINK = "l"


class Entry(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """A file, directory or symbolic link. `name` is a relative path, or "" for a single file."""

    name: str
    kind: EntryKind
    mode: int
    size_bytes: int = 0
    digest: str = ""  # a file's SHA-256, in hex
    target: str = ""  # where a link points


class Listing(msgspec.Struct, frozen=True):
    """The entries of a bundle, with each directory before its contents, and its packs in order."""

    entries: tuple[Entry, ...]
    packs: tuple[Blob, ...] = ()
    mode: int = 0o755  # of the top directory
    # of the top directory and then of each entry; omitted if all belong to the user who deploys
    owners: tuple[KeptOwner, ...] | msgspec.UnsetType = msgspec.UNSET

    @property
    def all_owners(self) -> tuple[KeptOwner, ...]:
        return self.owners or (NO_OWNER,) * (1 + len(self.entries))

    @property
    def is_file(self) -> bool:
        return len(self.entries) == 1 and not self.entries[0].name

    @property
    def size_bytes(self) -> int:
        return sum(pack.size_bytes for pack in self.packs)


def resolve_owner(kept: KeptOwner, task: tuple[int, int]) -> tuple[int, int]:
    uid, gid = kept
    return task[0] if uid is None else uid, task[1] if gid is None else gid


def repository_of(job: str) -> str:
    return job + REPOSITORY_SUFFIX


def is_bundle_repository(name: str) -> bool:
    return name.endswith(REPOSITORY_SUFFIX)


def split_source(source: str) -> tuple[str, str]:
    """Split the source of a `files` mount into a repository and a digest."""
    repository, _, digest = source.partition("@")
    return repository, digest


def bundles_in(spec: JobSpec) -> Iterator[tuple[str, str]]:
    """Yield the repository and digest of each of the job's `files` mounts."""
    for group in spec.groups.values():
        for mount in group.mounts:
            if mount.type is MountType.FILES:
                yield split_source(mount.source)


def path_bytes(name: str) -> bytes:
    return name.encode(errors="surrogateescape")


def path_text(data: bytes) -> str:
    return data.decode(errors="surrogateescape")


def escape(name: str) -> str:
    """Return a path in a form that JSON can hold, although it may not be UTF-8."""
    is_plain = name.isprintable() and not name.startswith("/")
    return name if is_plain else f"/{path_bytes(name).hex()}"


def unescape(text: str) -> str:
    escaped = _ESCAPED.fullmatch(text)
    return path_text(bytes.fromhex(escaped[1])) if escaped else text


def is_inner_name(name: str) -> bool:
    """Return True for a relative path that Linux accepts, and that has no `.` or `..` in it."""
    data = path_bytes(name)
    parts = data.split(b"/")
    is_short = len(data) <= PATH_BYTES_MAX and max(map(len, parts)) <= PART_BYTES_MAX
    return is_short and b"\0" not in data and {b"", b".", b".."}.isdisjoint(parts)


def encode_listing(listing: Listing) -> bytes:
    entries = tuple(
        msgspec.structs.replace(one, name=escape(one.name), target=escape(one.target))
        for one in listing.entries
    )
    return msgspec.json.encode(msgspec.structs.replace(listing, entries=entries))


def parse_listing(data: bytes, stored: Iterable[Blob]) -> Listing:
    """Parse a listing. Raise ValueError unless it is safe to unpack as root.

    `stored` holds the blobs of the bundle's manifest, which its sender was allowed to read.
    """
    try:
        raw = msgspec.json.decode(data, type=Listing)
    except (msgspec.MsgspecError, RecursionError) as error:
        raise ValueError(str(error)) from None
    if len(raw.entries) > ENTRIES_MAX or len(raw.packs) > BLOBS_MAX or raw.size_bytes > BYTES_MAX:
        raise ValueError("it is too large")
    if not set(raw.packs) <= set(stored):
        raise ValueError("it refers to a blob that it does not contain")
    if (
        sum(entry.size_bytes for entry in raw.entries) != raw.size_bytes
        or raw.mode & ~DIRECTORY_BITS
    ):
        raise ValueError("its size or mode is wrong")
    ids = {number or 0 for owner in raw.all_owners for number in owner}
    if len(raw.all_owners) != 1 + len(raw.entries) or min(ids) < 0 or max(ids) > ID_MAX:
        raise ValueError("its owners are invalid")
    entries = tuple(
        msgspec.structs.replace(one, name=unescape(one.name), target=unescape(one.target))
        for one in raw.entries
    )
    listing = msgspec.structs.replace(raw, entries=entries)
    kinds = {"": EntryKind.DIRECTORY}
    for entry in entries:
        if listing.is_file:
            is_placed = entry.kind is EntryKind.FILE
        else:
            # Nothing is written through a link, because each parent must be a directory.
            parent = kinds.get(entry.name.rpartition("/")[0])
            is_new = entry.name not in kinds and is_inner_name(entry.name)
            is_placed = is_new and parent is EntryKind.DIRECTORY
        if not is_placed or not _is_valid(entry):
            raise ValueError(f"the entry {entry.name[:100]!r} is invalid")
        kinds[entry.name] = entry.kind
    return listing


def _is_valid(entry: Entry) -> bool:
    if entry.mode & ~(DIRECTORY_BITS if entry.kind is EntryKind.DIRECTORY else 0o777):
        return False
    if entry.kind is EntryKind.FILE:
        return entry.size_bytes >= 0 and _HEX_DIGEST.fullmatch(entry.digest) is not None
    target = path_bytes(entry.target)
    has_target = 0 < len(target) <= PATH_BYTES_MAX and b"\0" not in target
    return not entry.size_bytes and has_target == (entry.kind is EntryKind.LINK)


def manifest_of(listing: Blob, packs: Iterable[Blob]) -> bytes:
    """Return the OCI manifest of a bundle."""

    def described(blob: Blob, media_type: str) -> dict[str, object]:
        return {"mediaType": media_type, "digest": blob.digest, "size": blob.size_bytes}

    config = Blob(digest_of(EMPTY_CONFIG), len(EMPTY_CONFIG))
    layers = [described(pack, "application/octet-stream") for pack in packs]
    return msgspec.json.encode(
        {
            "schemaVersion": 2,
            "mediaType": OCI_IMAGE,
            "artifactType": ARTIFACT_TYPE,
            "config": described(config, "application/vnd.oci.empty.v1+json"),
            "layers": [described(listing, f"{ARTIFACT_TYPE}+json"), *layers],
        }
    )
