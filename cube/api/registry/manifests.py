"""Registry endpoints for pulling images (OCI Distribution Specification v1.1).

Any node can serve any image: names, tags and digests are in the cluster state, and blobs are read
through ports.blobs.

An unknown name may have just been pushed to another node, so the node catches up with the log and
retries the lookup. Without a quorum, such a request takes five seconds to fail.
"""

import contextlib
import re
from collections.abc import Callable, Iterable, Sequence
from urllib.parse import urlencode

import msgspec
from aiohttp import web

from cube.api.call import Call
from cube.api.errors import Problem
from cube.api.registry_errors import VERSION, Refusal
from cube.model.errors import OutcomeUnknown, Unavailable
from cube.model.images.manifests import (
    INDEXES,
    MANIFEST_BYTES_MAX,
    MANIFESTS,
    OCI_INDEX,
    Manifest,
    parse_manifest,
)
from cube.model.images.repository import (
    BLOB_DIGEST,
    TAG,
    Blob,
    PushedImage,
    Repository,
    is_repository,
)
from cube.ports.blobs import ClusterBlobs

DIGEST = "Docker-Content-Digest"
# Maximum number of referrers per page. Pages are small because each referrer's manifest must be
# read and may have long annotations.
REFERRERS_MAX = 50
REFERRERS_BYTES_MAX = MANIFEST_BYTES_MAX
_COUNT = re.compile(r"\d{1,9}")


def blobs_of(call: Call) -> ClusterBlobs:
    """Return the blob store. Raise Problem if this node does not store images."""
    if call.api.blobs is None:
        raise Problem("not_ready", "this node does not store images")
    return call.api.blobs


def name_of(call: Call) -> str:
    """Return the repository name in the path. Raise `Refusal` if it is invalid."""
    name = call.path("name")
    if not is_repository(name):
        raise Refusal(
            "NAME_INVALID",
            f"invalid repository name: {name[:100]!r}; expected lower case letters, digits, . _ - and /, "
            "at most 255 characters",
        )
    return name


def check_digest(digest: str) -> str:
    """Return the digest unchanged. Raise `Refusal` if it is malformed."""
    if not BLOB_DIGEST.fullmatch(digest):
        raise Refusal("DIGEST_INVALID", f"expected sha256: and 64 hex digits, got {digest[:100]!r}")
    return digest


def reference_of(call: Call) -> str:
    """Return the tag or digest in the path. Raise `Refusal` if it is invalid."""
    reference = call.path("reference")
    if ":" in reference:
        return check_digest(reference)
    if not TAG.fullmatch(reference):
        raise Refusal("MANIFEST_INVALID", f"invalid tag: {reference[:150]!r}")
    return reference


async def answer_version(call: Call) -> web.StreamResponse:
    """Confirm that this server is a registry (GET /v2/)."""
    return web.json_response({}, headers=VERSION)


async def find_or_catch_up[T](call: Call, find: Callable[[], T | None]) -> T | None:
    """Run `find` on the state. If it returns None, catch up with the log and run it once more."""
    found = find()
    if found is None:
        with contextlib.suppress(Unavailable, OutcomeUnknown):
            await call.api.cluster.barrier(call.api.settings.barrier_timeout_ms)
        call.state = call.api.cluster.state()
        found = find()
    return found


async def repository_of(call: Call) -> Repository:
    """Return the repository named in the path. Raise `Refusal` if it does not exist."""
    name = name_of(call)
    found = await find_or_catch_up(call, lambda: call.state.repositories.get(name))
    if found is None:
        raise Refusal("NAME_UNKNOWN", f"this cluster has no repository {name}")
    return found


def _entry(repository: Repository | None, reference: str) -> tuple[Blob, str] | None:
    """Return a manifest's blob and media type, or None if the repository has no such manifest.

    The media type is empty if the blob exists only as part of an index. Such a blob may turn out to
    be a layer.
    """
    if repository is None:
        return None
    image = repository.image(reference)
    if image is not None:
        return image.manifest, image.media_type
    indexes = (one for one in repository.images if one.media_type in INDEXES)
    parts = (blob for index in indexes for blob in index.blobs if blob.digest == reference)
    return next(((blob, "") for blob in parts), None)


async def _is_listed(blobs: ClusterBlobs, repository: Repository, part: Blob) -> bool:
    """Return True if one of the repository's indexes lists the blob as a manifest.

    A layer's content may look like a manifest, but that content was not validated when the layer
    was pushed.
    """
    pending = {
        (one.manifest, one.media_type)
        for one in repository.images
        if one.media_type in INDEXES and part in one.blobs
    }
    seen = set(pending)
    while pending:
        blob, type_ = pending.pop()
        try:
            entries = parse_manifest(await read_manifest(blobs, blob), type_).manifests
        # the blob is listed under two media types, and is valid only under the other type
        except ValueError:
            continue
        if any(one.digest == part.digest and one.media_type in MANIFESTS for one in entries):
            return True
        nested = {(one.blob, one.media_type) for one in entries if one.media_type in INDEXES}
        pending |= nested - seen
        seen |= nested
    return False


async def show_manifest(call: Call) -> web.StreamResponse:
    """Serve a manifest (GET and HEAD /v2/{name}/manifests/{reference})."""
    name = name_of(call)
    reference = reference_of(call)
    blobs = blobs_of(call)
    found = await find_or_catch_up(
        call, lambda: _entry(call.state.repositories.get(name), reference)
    )
    if found is None:
        raise unknown_manifest(call, name, reference)
    blob, type_ = found
    if not type_ and not await _is_listed(blobs, call.state.repositories[name], blob):
        raise unknown_manifest(call, name, reference)
    headers = {DIGEST: blob.digest}
    if type_ and call.request.method == "HEAD":
        # If the manifest's blob is lost, report the manifest as missing, so that the next push
        # uploads it again.
        if await blobs.find(blob.digest) is None:
            raise unknown_manifest(call, name, reference)
        headers |= {"Content-Type": type_, "Content-Length": str(blob.size_bytes)}
        return web.Response(headers=headers)
    data = await read_manifest(blobs, blob)
    try:
        type_ = type_ or parse_manifest(data, "").media_type
    except ValueError:  # the manifest has no media type
        raise unknown_manifest(call, name, reference) from None
    return web.Response(body=data, headers={**headers, "Content-Type": type_})


def unknown_manifest(call: Call, name: str, reference: str) -> Refusal:
    if name not in call.state.repositories:
        return Refusal("NAME_UNKNOWN", f"this cluster has no repository {name}")
    separator = "@" if ":" in reference else ":"
    return Refusal("MANIFEST_UNKNOWN", f"this cluster has no image {name}{separator}{reference}")


async def read_manifest(blobs: ClusterBlobs, blob: Blob) -> bytes:
    """Read a whole blob that is no larger than a manifest.

    Raise `Refusal` if the blob is too large. May also raise Unavailable.
    """
    if blob.size_bytes > MANIFEST_BYTES_MAX:
        raise Refusal("MANIFEST_INVALID", f"{blob.digest} is too large for a manifest")
    try:
        return b"".join([piece async for piece in blobs.read(blob.digest)])
    except KeyError:
        raise Unavailable(f"none of the responding nodes has {blob.digest}") from None


# Listing tags, repositories and referrers


def page_of(call: Call, names: Iterable[str]) -> tuple[list[str], dict[str, str]]:
    """Return the sorted page selected by `n` and `last`, and a Link header for the next page.

    Raise `Refusal` if `n` is not a number.
    """
    parameters = call.request.query
    last, count = parameters.get("last", ""), parameters.get("n")
    rest = sorted(name for name in names if name > last)
    if count is None:
        return rest, {}
    if not _COUNT.fullmatch(count):
        raise Refusal("UNSUPPORTED", f"n must be a number, not {count[:20]!r}", status=400)
    page = rest[: int(count)]
    if not page or len(page) == len(rest):
        return page, {}
    return page, next_link(call, {"n": count, "last": page[-1]})


def next_link(call: Call, query: dict[str, str]) -> dict[str, str]:
    return {"Link": f'<{call.request.path}?{urlencode(query)}>; rel="next"'}


async def list_tags(call: Call) -> web.StreamResponse:
    """List a repository's tags (GET /v2/{name}/tags/list)."""
    repository = await repository_of(call)
    tags, headers = page_of(call, repository.tags)
    return call.json({"name": repository.name, "tags": tags}, headers=headers)


async def list_repositories(call: Call) -> web.StreamResponse:
    """List the repositories (GET /v2/_catalog)."""
    names, headers = page_of(call, call.state.repositories)
    return call.json({"repositories": names}, headers=headers)


class _Referrer(msgspec.Struct, frozen=True, rename="camel", omit_defaults=True):
    media_type: str
    digest: str
    size: int
    artifact_type: str = ""
    annotations: dict[str, str] = {}


async def list_referrers(call: Call) -> web.StreamResponse:
    """List signatures and other artifacts that refer to a digest (GET /v2/{name}/referrers/{digest})."""
    name = name_of(call)
    subject = check_digest(call.path("digest"))
    blobs = blobs_of(call)
    parameters = call.request.query
    last, wanted = parameters.get("last", ""), parameters.get("artifactType", "")
    repository = call.state.repositories.get(name)
    images = sorted(
        (one for one in (repository.images if repository else ()) if one.subject == subject),
        key=lambda one: one.digest,
    )
    rest = [one for one in images if one.digest > last]
    found, examined = await _referrers(blobs, rest, wanted)
    headers = {"OCI-Filters-Applied": "artifactType"} if wanted else {}
    if examined < len(rest):
        query = {"last": rest[examined - 1].digest} | ({"artifactType": wanted} if wanted else {})
        headers |= next_link(call, query)
    index = {"schemaVersion": 2, "mediaType": OCI_INDEX, "manifests": found}
    return web.Response(
        body=msgspec.json.encode(index), headers={**headers, "Content-Type": OCI_INDEX}
    )


async def _referrers(
    blobs: ClusterBlobs, images: Sequence[PushedImage], wanted: str
) -> tuple[list[_Referrer], int]:
    """Return one page of referrers and the number of images that were examined to build the page.

    At least one image is examined if there are any, so that paging always advances.
    """
    found: list[_Referrer] = []
    read_bytes = 0
    for number, image in enumerate(images[:REFERRERS_MAX]):
        blob = image.manifest
        read_bytes += blob.size_bytes
        if number and read_bytes > REFERRERS_BYTES_MAX:
            return found, number
        manifest: Manifest = parse_manifest(await read_manifest(blobs, blob), image.media_type)
        if wanted in ("", manifest.artifact_type):
            found.append(
                _Referrer(
                    image.media_type,
                    image.digest,
                    blob.size_bytes,
                    manifest.artifact_type,
                    manifest.annotations,
                )
            )
    return found, min(len(images), REFERRERS_MAX)
