"""Push and delete manifests. A push succeeds only once all referenced blobs are safely stored."""

from collections.abc import Callable

from aiohttp import web

from cube.api.bodies import media_type, read_body
from cube.api.call import Call
from cube.api.errors import Problem
from cube.api.registry.app_images import AppImageCheck
from cube.api.registry.manifests import (
    DIGEST,
    blobs_of,
    name_of,
    read_manifest,
    reference_of,
    unknown_manifest,
)
from cube.api.registry_errors import Refusal
from cube.images.core.blob_placement import COPIES
from cube.model import commands as c
from cube.model.images.manifests import (
    MANIFEST_BYTES_MAX,
    MANIFESTS,
    Descriptor,
    Manifest,
    parse_manifest,
    platform_of,
)
from cube.model.images.repository import BLOBS_MAX, BUILD_HEADER, Blob, PushedImage, digest_of
from cube.model.levels import LEVEL_0_7
from cube.ports.blobs import ClusterBlobs, FoundBlob, Secured

# allows an index to contain other indexes; deeper nesting has not been seen in practice
DEPTH_MAX = 3
CONFIG_BYTES_MAX = 1 << 20  # the config is read to find the platform; real configs are a few KiB


async def put_manifest(call: Call) -> web.StreamResponse:
    """Store a manifest and add its image to the cluster (PUT /v2/{name}/manifests/{reference})."""
    name = name_of(call)
    reference = reference_of(call)
    blobs = blobs_of(call)
    data = await read_body(call, MANIFEST_BYTES_MAX)
    digest = digest_of(data)
    is_tag = ":" not in reference
    if not is_tag and reference != digest:
        raise Refusal("DIGEST_INVALID", f"the manifest's digest is {digest}, not {reference}")
    manifest = _parsed(data, media_type(call))
    parts = _Parts(blobs, call.may_read_blob, AppImageCheck(call) if call.identity.app else None)
    await parts.add(manifest, data)
    parts.keep(Blob(digest, len(data)))
    await blobs.put(data)
    taken = tuple(parts.found[blob_digest] for blob_digest in sorted(parts.found))
    secured = await blobs.secure(taken)
    call.recheck_access()  # the token may have expired while the blobs were being replicated
    image = PushedImage(
        digest=digest,
        media_type=manifest.media_type,
        blobs=taken,
        platforms=tuple(sorted(parts.platforms)),
        subject=manifest.subject,
    )
    tag = reference if is_tag else ""
    is_build = BUILD_HEADER in call.request.headers and call.state.level >= LEVEL_0_7
    await call.propose(
        c.PushImage(name, tag, image, call.api.settings.image_versions, is_build), data
    )
    headers = {"Location": f"/v2/{name}/manifests/{digest}", DIGEST: digest, **_warning(secured)}
    if manifest.subject:
        headers["OCI-Subject"] = manifest.subject
    return web.Response(status=201, headers=headers)


async def delete_manifest(call: Call) -> web.StreamResponse:
    """Remove a tag, or an image with all its tags (DELETE /v2/{name}/manifests/{reference})."""
    name = name_of(call)
    reference = reference_of(call)
    try:
        await call.propose(c.RemoveImage(name, reference))
    except Problem as problem:
        if problem.code == "not_found":
            raise unknown_manifest(call, name, reference) from None
        raise
    return web.Response(status=202)


def _parsed(data: bytes, type_: str) -> Manifest:
    """Parse a manifest. Raise `Refusal` if it is invalid."""
    try:
        return parse_manifest(data, type_)
    except ValueError as error:
        raise Refusal("MANIFEST_INVALID", str(error)) from None


def _warning(secured: Secured) -> dict[str, str]:
    """Return a Warning header if the cluster stores too few copies of the image.

    Client tools show the warning to the user. Its text is restricted to ASCII and contains no
    double quotes.
    """
    if secured.copies >= COPIES:
        return {}
    text = "only one node has a copy: " + secured.why.replace('"', "'")
    return {"Warning": f'299 - "{text.encode("ascii", "replace").decode()[:500]}"'}


class _Parts:
    """A collector that gathers the distinct blobs and platforms referenced by a manifest."""

    def __init__(
        self, blobs: ClusterBlobs, may_read: Callable[[str], bool], app_check: AppImageCheck | None
    ) -> None:
        # Application tokens may not push foreign layers (layers with URLs), because an engine would
        # use a cached copy of such a layer even if the copy came from another image.
        self._allows_urls = app_check is None
        self._app_check = app_check
        self._may_read = may_read
        self._blobs = blobs
        self.found: dict[str, Blob] = {}
        self.platforms: set[str] = set()
        self._walked: set[str] = set()

    def keep(self, blob: Blob) -> None:
        """Record a blob. Raise `Refusal` if the image has too many blobs."""
        self.found[blob.digest] = blob
        if len(self.found) > BLOBS_MAX:
            raise Refusal("MANIFEST_INVALID", f"an image can have at most {BLOBS_MAX} blobs")

    async def add(
        self, manifest: Manifest, data: bytes, platform: str = "", depth: int = 1
    ) -> None:
        """Collect a manifest's blobs recursively. May raise `Refusal` or Unavailable.

        `data` is the manifest as it was sent. `platform` is the platform that the parent index
        declares, if any.
        """
        for descriptor in manifest.blobs:
            if await self._is_stored(descriptor):
                self.keep(descriptor.blob)
        if self._app_check is not None:
            await self._app_check.check(manifest, data)
        config = manifest.config
        if not platform and config is not None and config.digest in self.found:
            platform = await self._platform(config)
        if platform:
            self.platforms.add(platform)
        if manifest.manifests and depth == DEPTH_MAX:
            raise Refusal("MANIFEST_INVALID", f"indexes are nested more than {DEPTH_MAX} deep")
        for descriptor in manifest.manifests:
            await self._add_part(descriptor, depth)

    async def _platform(self, config: Descriptor) -> str:
        if config.size > CONFIG_BYTES_MAX:
            return ""
        return platform_of(await read_manifest(self._blobs, config.blob), config.media_type)

    async def _add_part(self, one: Descriptor, depth: int) -> None:
        if not await self._is_stored(one) or one.digest in self._walked:
            return
        self._walked.add(one.digest)
        self.keep(one.blob)
        if one.media_type in MANIFESTS:  # build caches list layers directly in an index
            data = await read_manifest(self._blobs, one.blob)
            platform = one.platform.text if one.platform else ""
            await self.add(_parsed(data, one.media_type), data, platform, depth + 1)

    async def _is_stored(self, one: Descriptor) -> bool:
        """Return True if the cluster has the blob, or False for a foreign layer hosted elsewhere.

        Raise `Refusal` if the blob is missing or has the wrong size.
        """
        # Check the declared size even for a blob that was seen before, because that size determines
        # whether the blob is read into memory.
        found: Blob | FoundBlob | None = self.found.get(one.digest)
        if found is None and self._may_read(one.digest):
            found = await self._blobs.find(one.digest)
        if found is None:
            if one.urls and self._allows_urls:
                return False
            raise Refusal("MANIFEST_BLOB_UNKNOWN", f"this cluster has no blob {one.digest}")
        if found.size_bytes != one.size:
            raise Refusal(
                "MANIFEST_INVALID",
                f"{one.digest} is {found.size_bytes} bytes, but the manifest specifies {one.size}",
            )
        return True
