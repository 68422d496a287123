"""Check that an image contains the layers that its configuration lists.

A Docker Engine finds a cached layer by its digest or by its diff id, which is the digest of the
unpacked layer. If it finds the layer, it skips the download and never checks that the digest and
the diff id match. An image that lists another image's diff ids could therefore read that image's
files.

Source: "Layer DiffID" and "Layer ChainID" in opencontainers/image-spec.
"""

import hashlib
import json
import zlib
from typing import Any

_GZIP = b"\x1f\x8b"
_GZIP_WBITS = 31
_CHUNK_BYTES = 1 << 20  # maximum number of unpacked bytes held in memory at once
# Engines identify a stack of layers by the digest of "DIGEST DIGEST". A layer with that text as
# its content would have the id of the whole stack.
_CHAIN_BYTES = 2 * len(f"sha256:{'0' * 64}") + 1
_CHAIN_START = b"sha256:"
# Limit the number of JSON values, because decoding blocks all other threads. An image index of the
# maximum size has about 25,000 values.
JSON_VALUES_MAX = 100_000
_MANIFEST_KEYS = ("schemaVersion", "mediaType", "config", "layers", "manifests")
_DESCRIPTOR_KEYS = ("mediaType", "digest", "size", "urls")


class LayerHasher:
    """A hasher that incrementally computes the diff id of a plain or gzip-compressed layer."""

    def __init__(self, unpacked_bytes_max: int) -> None:
        self.unpacked_bytes = 0
        self._unpacked_bytes_max = unpacked_bytes_max
        self._hash = hashlib.sha256()
        self._start = b""
        self._is_gzip: bool | None = None
        self._unpacker = zlib.decompressobj(_GZIP_WBITS)

    def update(self, piece: bytes) -> None:
        """Hash the next chunk of the layer. Raise ValueError if the layer is corrupt or too large."""
        if self._is_gzip is None:
            self._is_gzip = piece.startswith(_GZIP)
        if not self._is_gzip:
            self._add(piece)
            return
        while piece:
            if self._unpacker.eof:  # a gzip file may have several members
                self._unpacker = zlib.decompressobj(_GZIP_WBITS)
            try:
                self._add(self._unpacker.decompress(piece, _CHUNK_BYTES))
            except zlib.error as error:
                raise ValueError(f"a layer is not valid gzip data: {error}") from None
            is_done = self._unpacker.eof
            piece = self._unpacker.unused_data if is_done else self._unpacker.unconsumed_tail

    def diff_id(self) -> str:
        """Return the layer's diff id. Raise ValueError if it could be mistaken for a chain id."""
        if self.unpacked_bytes == _CHAIN_BYTES and self._start == _CHAIN_START:
            raise ValueError("a layer contains digests instead of files")
        return f"sha256:{self._hash.hexdigest()}"

    def _add(self, data: bytes) -> None:
        self.unpacked_bytes += len(data)
        if self.unpacked_bytes > self._unpacked_bytes_max:
            raise ValueError("the image is too large when unpacked")
        self._start += data[: len(_CHAIN_START) - len(self._start)]
        self._hash.update(data)


def diff_ids_in(config: bytes) -> set[str]:
    """Return the diff ids listed in an image's configuration.

    Raise ValueError if the configuration is ambiguous.
    """
    rootfs = _fields(_decode(config or b"{}"), ("rootfs",)).get("rootfs")
    diff_ids = _fields(rootfs, ("diff_ids",)).get("diff_ids") or []
    if not isinstance(diff_ids, list) or not all(isinstance(item, str) for item in diff_ids):
        raise ValueError("diff_ids must be a list of digests")
    return set(diff_ids)


def check_unambiguous(manifest: bytes) -> None:
    """Raise ValueError if a container engine and Cube could read a manifest differently.

    Even a valid manifest can be written so that the two would find different blobs in it.
    """
    fields = _fields(_decode(manifest), _MANIFEST_KEYS)
    listed = (*(fields.get("layers") or ()), *(fields.get("manifests") or ()))
    for descriptor in (fields.get("config"), *listed):
        _fields(descriptor, _DESCRIPTOR_KEYS)


def _decode(data: bytes) -> Any:
    """Decode JSON, representing each object as a tuple of pairs so that repeated keys are kept."""
    if sum(map(data.count, b",[{")) > JSON_VALUES_MAX:
        raise ValueError("the manifest or the configuration has too many JSON values")
    try:
        return json.loads(data.decode(), object_pairs_hook=tuple)
    except ValueError, RecursionError:
        raise ValueError("the manifest and the configuration must be JSON") from None


def _fields(pairs: Any, keys: tuple[str, ...]) -> dict[str, Any]:
    """Return an object's values for `keys`. Raise ValueError if a key is repeated or misspelled.

    Engines are written in Go, whose JSON decoder ignores case and merges repeated keys.
    """
    if not isinstance(pairs, tuple | None):
        raise ValueError("expected a JSON object")
    spellings = {key.casefold(): key for key in keys}
    found: dict[str, Any] = {}
    for written, value in pairs or ():
        key = spellings.get(written.casefold())
        if key is None:
            continue
        if written != key or key in found:
            raise ValueError(
                f"the key {key!r} must appear at most once, with exactly this spelling"
            )
        found[key] = value
    return found
