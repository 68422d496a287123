"""Send bundles of local files to the cluster's image store. See cube.model.storage.bundles."""

import hashlib
from collections.abc import Iterator, Sequence
from functools import partial
from pathlib import Path

from cube.cli.exits import USAGE, CommandError, clean
from cube.cli.files.bundles import is_last_sent, read_pieces
from cube.cli.images.transfer import Progress
from cube.cli.output import note
from cube.client.client import Client
from cube.client.registry import ClusterRegistry
from cube.client.registry_port import Passed
from cube.compose.preparation import BundleToSend
from cube.model.images.manifests import OCI_IMAGE
from cube.model.images.repository import Blob, digest_of
from cube.model.storage import bundles
from cube.model.storage.bundles import Entry, EntryKind, Listing
from cube.model.units import format_size, plural


def send_bundles(client: Client, to_send: Sequence[BundleToSend]) -> None:
    """Send the parts of the bundles that the cluster lacks. May raise CommandError."""
    if not to_send:
        return
    registry = client.registry()
    warnings = [_send(registry, item) for item in to_send]
    if any(warnings) and len(client.nodes()) > 1:
        warning = next(filter(None, warnings))
        note(clean(f"warning: the project's files were sent, but {warning}"))


def _send(registry: ClusterRegistry, item: BundleToSend) -> str:
    """Send one bundle, and return the cluster's warning."""
    repository = item.repository
    listing = item.bundle.listing
    # The blobs are always checked, so that `cube run` also replaces any that the cluster has lost.
    small = {
        digest_of(data): data for data in (bundles.EMPTY_CONFIG, bundles.encode_listing(listing))
    }
    small = {key: data for key, data in small.items() if not registry.has_blob(repository, key)}
    packs = {
        pack: files
        for pack, files in _files_by_pack(listing)
        if not registry.has_blob(repository, pack.digest)
    }
    if not small and not packs and is_last_sent(registry, item):
        return ""
    total_bytes = sum(pack.size_bytes for pack in packs)
    sent = set[str]()
    progress = Progress(clean(item.origin), unit="part")
    sent_bytes = 0
    progress.expect(len(packs), total_bytes)

    def pieces(files: Sequence[Entry]) -> Iterator[bytes]:
        done_bytes = sent_bytes
        for file in files:
            for piece in _unchanged(Path(item.bundle.path, file.name), file):
                done_bytes += len(piece)
                progress.show(Passed(sent_bytes=done_bytes, sent=sent))
                yield piece

    try:
        for pack, files in packs.items():
            registry.put_blob(repository, pack.digest, pack.size_bytes, partial(pieces, files))
            sent.add(pack.digest)
            sent_bytes += pack.size_bytes
        for digest, data in small.items():
            registry.put_blob(repository, digest, len(data), [data].__iter__)
        warning = registry.put_manifest(repository, item.tag, OCI_IMAGE, item.bundle.manifest)
    finally:
        progress.clear()
    count = plural(sum(entry.kind is EntryKind.FILE for entry in listing.entries), "file")
    size = f"{format_size(total_bytes)} of {format_size(listing.size_bytes)}"
    note(clean(f"sent {item.origin}: {count}, {size}"))
    return warning


def _files_by_pack(listing: Listing) -> Iterator[tuple[Blob, list[Entry]]]:
    files = (entry for entry in listing.entries if entry.size_bytes)
    for pack in listing.packs:
        own = list[Entry]()
        size_bytes = 0
        while size_bytes < pack.size_bytes:
            own.append(next(files))
            size_bytes += own[-1].size_bytes
        yield pack, own


def _unchanged(path: Path, file: Entry) -> Iterator[bytes]:
    """Yield a file's contents. Raise CommandError if they differ from those that were hashed."""
    digest = hashlib.sha256()
    why = "the file changed while it was being read"
    try:
        for piece in read_pieces(path, file.size_bytes):
            digest.update(piece)
            yield piece
    except OSError as error:
        why = str(error.strerror)
    if digest.hexdigest() != file.digest:
        hint = "stop the program that is writing to it and try again"
        raise CommandError(USAGE, f"cannot send {str(path)!r}", why, hint)
