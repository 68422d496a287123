"""Blobs of the distribution API: sent from this disk or through this node, and taken in uploads.

No more than a few pieces of any are in memory, however large it is and whoever waits for whom.

Blobs belong to no repository: a layer that the cluster has is never sent again, except by a token of an
application, which reads only the blobs of its own images (Call.may_read_blob).
Cost: HEAD finds a blob in a repository that never had it, which the specification
allows.
"""

from __future__ import annotations

import asyncio
import contextlib
import os
import re
from collections.abc import AsyncIterator, Iterator
from typing import BinaryIO

from aiohttp import web

from cube.api.call import Call
from cube.api.errors import Problem
from cube.api.registry.manifests import DIGEST, blobs_of, check_digest, name_of, sharing_of
from cube.api.registry_errors import Refusal
from cube.api.streams import ClientGone, abort, cut_off, lost_right, may_still, relay, write
from cube.model.errors import Unavailable
from cube.ports.blobs import PIECE_BYTES, ClusterBlobs, FoundBlob
from cube.sockets import widen

BYTES = "application/octet-stream"
# Sent by the kernel between two looks at the sender's right and the receiver's patience; whoever takes
# less in stream_write_ms is dropped, which is 140 KB/s.
SLICE_BYTES = 4 << 20
_RANGE = re.compile(r"bytes=(\d{0,18})-(\d{0,18})")
_CHUNK = re.compile(r"(\d{1,18})-(\d{1,18})")


# Sending


async def show_blob(call: Call) -> web.StreamResponse:
    """GET and HEAD /v2/{name}/blobs/{digest}."""
    name, digest, blobs = name_of(call), check_digest(call.path("digest")), blobs_of(call)
    if not call.may_read_blob(digest):
        raise Refusal("BLOB_UNKNOWN", f"this cluster has no blob {digest}")
    found = await blobs.find(digest)
    sharing = sharing_of(call)
    if found is None and sharing is not None and await sharing.blob(name, digest):
        found = await blobs.find(digest)
    if found is None:
        raise Refusal("BLOB_UNKNOWN", f"this cluster has no blob {digest}")
    size = found.size_bytes
    headers = {DIGEST: digest, "Content-Type": BYTES, "Accept-Ranges": "bytes"}
    if call.request.method == "HEAD":
        return web.Response(headers={**headers, "Content-Length": str(size)})
    asked = byte_range(call.request.headers.get("Range", ""), size)
    first, end = asked or (0, size)
    response = web.StreamResponse(status=206 if asked else 200, headers=headers)
    if asked:
        response.headers["Content-Range"] = f"bytes {first}-{end - 1}/{size}"
    response.content_length = end - first
    file = await _opened(call, found)
    if file is None:
        return await relay(call, response, _read(blobs, digest, first, end), follow=False)
    with file:
        return await _send_file(call, response, file, first, end)


def byte_range(header: str, size: int) -> tuple[int, int] | None:
    """First byte and end that a Range asks for; None: all of it, also for what we do not understand.
    Raises Refusal (416). Source: RFC 9110, 14.1.2."""
    asked = _RANGE.fullmatch(header.strip())
    if asked is None or not (asked[1] or asked[2]):
        return None
    if asked[1]:
        first, end = int(asked[1]), min(int(asked[2]) + 1 if asked[2] else size, size)
    else:
        first, end = max(size - int(asked[2]), 0), size
    if first >= end:
        raise Refusal(
            "SIZE_INVALID",
            f"the blob has {size} bytes, not {header[:60]}",
            {"Content-Range": f"bytes */{size}"},
            status=416,
        )
    return first, end


async def _opened(call: Call, found: FoundBlob) -> BinaryIO | None:
    """The file that the kernel can send by itself; None: it is elsewhere, or must be encrypted."""
    transport = call.request.transport
    if not found.path or transport is None or transport.get_extra_info("sslcontext") is not None:
        return None
    try:
        return await asyncio.to_thread(open, found.path, "rb")
    except FileNotFoundError:  # dropped since it was found
        return None


async def _read(blobs: ClusterBlobs, digest: str, first: int, end: int) -> AsyncIterator[bytes]:
    if first == end:
        return
    try:
        async for piece in blobs.read(digest, first, end - 1):
            yield piece
    except KeyError:
        raise Unavailable(f"no node that responds has {digest}") from None


async def _send_file(
    call: Call, response: web.StreamResponse, file: BinaryIO, first: int, end: int
) -> web.StreamResponse:
    await response.prepare(call.request)
    try:
        while first < end:
            if not may_still(call):
                cut_off(call)
                return response
            first += await _send_slice(call, response, file, first, min(SLICE_BYTES, end - first))
        await response.write_eof()
    except ClientGone:
        abort(call)
    return response


async def _send_slice(
    call: Call, response: web.StreamResponse, file: BinaryIO, first: int, count: int
) -> int:
    """How much was sent. Raises ClientGone, also for a file that has become shorter."""
    transport = call.request.transport
    if transport is None:
        raise ClientGone
    # The loop waits for no disk that reads ahead.
    os.posix_fadvise(file.fileno(), first + count, SLICE_BYTES, os.POSIX_FADV_WILLNEED)
    try:
        async with asyncio.timeout(call.api.settings.stream_write_ms / 1000):
            sent = await asyncio.get_running_loop().sendfile(
                transport, file, first, count, fallback=False
            )
    except asyncio.SendfileNotAvailableError:  # some file systems cannot
        data = await asyncio.to_thread(os.pread, file.fileno(), min(count, PIECE_BYTES), first)
        await write(call, response, data)
        sent = len(data)
    except (TimeoutError, OSError, RuntimeError):  # RuntimeError: the transport is closing
        raise ClientGone from None
    if not sent:
        raise ClientGone
    return sent


# Uploads


async def begin_upload(call: Call) -> web.StreamResponse:
    """POST /v2/{name}/blobs/uploads/: a place to send a blob to; or the blob is here already (`mount`), or
    comes with the request (`digest`)."""
    name, blobs, asked = name_of(call), blobs_of(call), call.request.query
    algorithm = asked.get("digest-algorithm", "sha256")
    if algorithm != "sha256":
        raise Refusal("DIGEST_INVALID", f"unsupported digest algorithm: {algorithm[:30]!r}")
    if "mount" in asked:
        mounted = check_digest(asked["mount"])
        if call.may_read_blob(mounted) and await blobs.find(mounted) is not None:
            return _made(name, mounted)
    if "digest" not in asked or not call.request.can_read_body:
        return _begun(name, await blobs.begin(), 0, 202)
    digest = check_digest(asked["digest"])
    upload = await blobs.begin()
    try:
        await blobs.append(upload, received(call))
        return await _finish(call, upload, name, digest)
    finally:
        await blobs.cancel(upload)


async def show_upload(call: Call) -> web.StreamResponse:
    """GET /v2/{name}/blobs/uploads/{upload}: how much has come."""
    name, (upload, size) = name_of(call), _upload(call)
    return _begun(name, upload, size, 204)


async def continue_upload(call: Call) -> web.StreamResponse:
    """PATCH /v2/{name}/blobs/uploads/{upload}."""
    name, (upload, _) = name_of(call), _upload(call)
    with _alone(call, upload):
        size = await _append(call, upload)
    return _begun(name, upload, size, 202)


async def finish_upload(call: Call) -> web.StreamResponse:
    """PUT /v2/{name}/blobs/uploads/{upload}?digest=…, with the rest of it, or all."""
    name, (upload, _) = name_of(call), _upload(call)
    digest = check_digest(call.request.query.get("digest", ""))
    with _alone(call, upload):
        if call.request.can_read_body:
            await _append(call, upload)
        return await _finish(call, upload, name, digest)


async def cancel_upload(call: Call) -> web.StreamResponse:
    """DELETE /v2/{name}/blobs/uploads/{upload}."""
    name_of(call)
    upload, _ = _upload(call)
    with _alone(call, upload):
        await blobs_of(call).cancel(upload)
    return web.Response(status=204)


async def delete_blob(call: Call) -> web.StreamResponse:
    """DELETE /v2/{name}/blobs/{digest}: never, for others may need it."""
    raise Refusal(
        "UNSUPPORTED", "blobs cannot be deleted; they go when no image of the cluster needs them"
    )


def _upload(call: Call) -> tuple[str, int]:
    """It, and how much has come. Raises Refusal."""
    upload = call.path("upload")
    size = blobs_of(call).uploaded(upload)
    if size is None:
        raise Refusal(
            "BLOB_UPLOAD_UNKNOWN",
            "unknown upload: it is over, or began on another node; send the blob again",
        )
    return upload, size


@contextlib.contextmanager
def _alone(call: Call, upload: str) -> Iterator[None]:
    """Nobody else sends to this upload meanwhile. Raises Refusal."""
    if upload in call.api.uploads:
        raise Refusal("BLOB_UPLOAD_INVALID", "another request is still sending to this upload")
    call.api.uploads.add(upload)
    try:
        yield
    finally:
        call.api.uploads.discard(upload)


async def _append(call: Call, upload: str) -> int:
    """What the request brings follows what has come. Raises Refusal: it belongs elsewhere."""
    size = _upload(call)[1]
    header = call.request.headers.get("Content-Range")
    if header is not None:
        chunk = _CHUNK.fullmatch(header.strip().removeprefix("bytes ").partition("/")[0])
        if chunk is None:
            raise Refusal(
                "BLOB_UPLOAD_INVALID", f"invalid Content-Range: {header[:60]!r}", status=400
            )
        first, last = int(chunk[1]), int(chunk[2])
        if first != size:
            where = _begun(name_of(call), upload, size, 202).headers
            raise Refusal(
                "BLOB_UPLOAD_INVALID",
                f"expected byte {size} next, got {header[:60]}",
                {key: where[key] for key in ("Location", "Range")},
            )
        if call.request.content_length not in (None, last - first + 1):
            raise Refusal("SIZE_INVALID", f"Content-Length and Content-Range {header[:60]} differ")
    return await blobs_of(call).append(upload, received(call))


async def _finish(call: Call, upload: str, name: str, digest: str) -> web.StreamResponse:
    if not await blobs_of(call).finish(upload, digest):
        raise Refusal("DIGEST_INVALID", f"what was sent is not {digest}")
    if call.identity.app:
        call.api.sent_blobs.append((call.identity.app, digest))
    return _made(name, digest)


async def received(call: Call) -> AsyncIterator[bytes]:
    """The body, in pieces of PIECE_BYTES. Raises Problem: its sender is silent, or may send no more."""
    content, patience_s = call.request.content, call.api.settings.body_timeout_ms / 1000
    widen(call.request.transport)
    parts: list[bytes] = []
    missing = PIECE_BYTES
    while True:
        try:
            async with asyncio.timeout(patience_s):
                part = await content.read(missing)
        except TimeoutError:
            raise Problem(
                "body_timeout", f"nothing came for {patience_s:g}s", headers={"Connection": "close"}
            ) from None
        except web.RequestPayloadError as error:
            raise Refusal("SIZE_INVALID", f"the body is incomplete: {error}") from None
        parts.append(part)
        missing -= len(part)
        if missing and part:
            continue
        lost = lost_right(call)
        if lost is not None:
            raise lost
        if missing < PIECE_BYTES:
            yield b"".join(parts)
        if not part:
            return
        parts, missing = [], PIECE_BYTES


def _begun(name: str, upload: str, size: int, status: int) -> web.Response:
    """Of an upload that is not over. For no bytes yet the range is 0-0, as registries have always said."""
    headers = {
        "Location": f"/v2/{name}/blobs/uploads/{upload}",
        "Range": f"0-{max(size - 1, 0)}",
        "Docker-Upload-UUID": upload,
    }
    return web.Response(status=status, headers=headers)


def _made(name: str, digest: str) -> web.Response:
    headers = {"Location": f"/v2/{name}/blobs/{digest}", DIGEST: digest}
    return web.Response(status=201, headers=headers)
