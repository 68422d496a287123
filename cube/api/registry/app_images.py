"""Prevent an application's image from referring to content that the application lacks.

cube.model.images.layers explains the attack. Tokens that are not restricted to an application can
read every image, so their pushes are not checked.
"""

import asyncio
from collections.abc import Callable

from cube.api.call import DIFF_IDS_MAX, Call
from cube.api.registry.manifests import blobs_of, read_manifest
from cube.api.registry_errors import Refusal
from cube.model.errors import Unavailable
from cube.model.images.layers import LayerHasher, check_unambiguous, diff_ids_in
from cube.model.images.manifests import MANIFESTS, Manifest

# maximum unpacked size per push; limits the time spent on a decompression bomb
UNPACKED_BYTES_MAX = 64 << 30
# one step unpacks to at most 64 MiB, so other pushes do not have to wait long
STEP_BYTES = 64 << 10


class AppImageCheck:
    """The checks applied to an image that is pushed with an application token."""

    def __init__(self, call: Call) -> None:
        self._blobs = blobs_of(call)
        self._diff_ids = call.api.pushes.diff_ids
        self._lock = call.api.pushes.check_lock
        self._remaining_bytes = UNPACKED_BYTES_MAX

    async def check(self, manifest: Manifest, data: bytes) -> None:
        """Check a manifest whose blobs the caller may read. May raise `Refusal` or Unavailable."""
        try:
            await self._in_thread(check_unambiguous, data)
            # An engine may treat any index entry as a manifest, regardless of the entry's declared
            # media type.
            if any(entry.media_type not in MANIFESTS for entry in manifest.manifests):
                raise ValueError(
                    "an application's index can list only manifests; "
                    "export a build cache with image-manifest=true"
                )
            await self._check_layers(manifest)
        except ValueError as error:
            raise Refusal("MANIFEST_INVALID", str(error)) from None

    async def _check_layers(self, manifest: Manifest) -> None:
        # The configuration's media type is ignored, because engines accept several generic types.
        config = manifest.config
        if config is None:
            return
        missing = await self._in_thread(diff_ids_in, await read_manifest(self._blobs, config.blob))
        for layer in manifest.blobs:
            if missing and layer.digest != config.digest:
                missing.discard(await self._diff_id(layer.digest))
        if missing:
            raise ValueError(
                f"the configuration lists the layer {min(missing)[:100]!r}, which the image does not "
                "contain; an application's layers must be uncompressed or use gzip, not zstd"
            )

    async def _diff_id(self, digest: str) -> str:
        if digest in self._diff_ids:
            return self._diff_ids[digest]
        hasher = LayerHasher(self._remaining_bytes)
        try:
            async for piece in self._blobs.read(digest):
                for first in range(0, len(piece), STEP_BYTES):
                    await self._in_thread(hasher.update, piece[first : first + STEP_BYTES])
        except KeyError:
            raise Unavailable(f"none of the responding nodes has {digest}") from None
        self._remaining_bytes -= hasher.unpacked_bytes
        if len(self._diff_ids) >= DIFF_IDS_MAX:
            del self._diff_ids[next(iter(self._diff_ids))]
        self._diff_ids[digest] = hasher.diff_id()
        return self._diff_ids[digest]

    async def _in_thread[T](self, work: Callable[[bytes], T], data: bytes) -> T:
        """Run one step of a check, taking turns with all other pushes to this node.

        Concurrent pushes could otherwise fill the thread pool, which also renews the tasks' leases.
        """
        async with self._lock:
            return await asyncio.to_thread(work, data)
