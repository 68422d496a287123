"""Make bundles of local files. See cube.model.storage.bundles."""

import hashlib
import os
import stat
from collections.abc import Iterator, Mapping, Sequence
from pathlib import Path

from msgspec.structs import replace

from cube.client.registry import PIECE_BYTES, ClusterRegistry
from cube.compose.hostpaths import shipped_mode
from cube.compose.preparation import BundleToSend
from cube.compose.surroundings import Bundle
from cube.model.images.repository import Blob, digest_of
from cube.model.storage import bundles
from cube.model.storage.bundles import NO_OWNER, Entry, EntryKind, KeptOwner, Listing

# The average size of a pack. Only the packs that have changed are sent and stored again.
PACK_BYTES = 16 << 20


def make_bundle(
    top: Path,
    found: Sequence[tuple[str, os.stat_result]],
    mode: int,
    owners: Mapping[str, KeptOwner],
) -> Bundle:
    """Hash the named entries below `top`. Raise OSError if one of them cannot be read."""
    entries: list[Entry] = []
    packs: list[Blob] = []
    pack = hashlib.sha256()
    pack_bytes = 0
    for name, info in found:
        if stat.S_ISDIR(info.st_mode):
            entries.append(Entry(name, EntryKind.DIRECTORY, _directory_mode(info.st_mode)))
        elif stat.S_ISLNK(info.st_mode):
            entries.append(Entry(name, EntryKind.LINK, 0o777, target=_link_target(top, name)))
        else:
            digest = hashlib.sha256()
            for piece in read_pieces(top / name, info.st_size):
                digest.update(piece)
                pack.update(piece)
            file_mode = shipped_mode(info.st_mode)
            entries.append(Entry(name, EntryKind.FILE, file_mode, info.st_size, digest.hexdigest()))
            pack_bytes += info.st_size
            # Each file decides by itself whether it ends a pack, so a change moves no other border.
            if int(hashlib.sha256(os.fsencode(name)).hexdigest(), 16) % PACK_BYTES < info.st_size:
                packs.append(Blob(f"sha256:{pack.hexdigest()}", pack_bytes))
                pack = hashlib.sha256()
                pack_bytes = 0
    if pack_bytes:
        packs.append(Blob(f"sha256:{pack.hexdigest()}", pack_bytes))
    listing = Listing(tuple(entries), tuple(packs), _directory_mode(mode))
    if owners:
        names = ("", *(entry.name for entry in entries))
        listing = replace(listing, owners=tuple(owners.get(name, NO_OWNER) for name in names))
    data = bundles.encode_listing(listing)
    return Bundle(str(top), listing, bundles.manifest_of(Blob(digest_of(data), len(data)), packs))


def _directory_mode(mode: int) -> int:
    return shipped_mode(mode) | mode & bundles.DIRECTORY_BITS | (0o111 if mode & 0o044 else 0o100)


def _link_target(top: Path, name: str) -> str:
    """Return a link's target in a form that does not depend on where the directory is."""
    target = os.readlink(top / name)
    parent = os.path.dirname(name)
    if os.path.normpath(os.path.join(parent, target)).partition("/")[0] in ("", ".."):
        return os.path.relpath(os.path.realpath(top / name), top / parent)
    return target


def read_pieces(path: Path, size_bytes: int) -> Iterator[bytes]:
    """Yield a file's contents. Raise OSError if it has become shorter, or is a link now."""
    with open(os.open(path, os.O_RDONLY | os.O_NOFOLLOW | os.O_NONBLOCK), "rb") as file:
        while size_bytes:
            piece = file.read(min(size_bytes, PIECE_BYTES))
            if not piece:
                raise OSError(0, "the file changed while it was being read", str(path))
            size_bytes -= len(piece)
            yield piece


def is_last_sent(registry: ClusterRegistry, item: BundleToSend) -> bool:
    """Return True if the cluster has this bundle as the newest one for its path."""
    return registry.digest_at(item.repository, item.tag) == item.bundle.digest
