"""Blob downloads and uploads for the distribution API.

Downloads are served from the local disk or from another node. Only a few chunks of a blob are in
memory at a time, regardless of the blob's size or the peer's speed.

Blobs do not belong to a repository, so a layer that is already in the cluster is never uploaded
again. As a result, HEAD can find a blob in a repository that never contained it. The specification
allows this. Application tokens are an exception, because they can read only the blobs of their own
images (see Call.may_read_blob).
"""

import asyncio
import contextlib
import os
import re
from collections.abc import AsyncIterator, Iterator
from typing import BinaryIO

from aiohttp import web

from cube.api.call import Call
from cube.api.errors import Problem
from cube.api.limits.connection_guard import guard_of
from cube.api.registry.manifests import DIGEST, blobs_of, check_digest, name_of
from cube.api.registry_errors import Refusal
from cube.api.streams import (
    ClientGone,
    abort,
    access_problem,
    cut_off,
    is_still_authorised,
    relay,
    write,
)
from cube.model.errors import Unavailable
from cube.ports.blobs import PIECE_BYTES, ClusterBlobs, FoundBlob
from cube.sockets import enlarge_receive_buffer

BYTES = "application/octet-stream"
# Bytes per sendfile call. The caller's access is rechecked between calls. A client is disconnected
# if it reads less than this within stream_write_ms (that is, below 140 KB/s).
SLICE_BYTES = 4 << 20
_RANGE = re.compile(r"bytes=(\d{0,18})-(\d{0,18})")
_CHUNK = re.compile(r"(\d{1,18})-(\d{1,18})")


# Downloads


async def show_blob(call: Call) -> web.StreamResponse:
    """Serve a blob or a byte range of it (GET and HEAD /v2/{name}/blobs/{digest})."""
    name_of(call)  # called only to validate the repository name
    digest = check_digest(call.path("digest"))
    blobs = blobs_of(call)
    if not call.may_read_blob(digest):
        raise Refusal("BLOB_UNKNOWN", f"this cluster has no blob {digest}")
    found = await blobs.find(digest)
    if found is None:
        raise Refusal("BLOB_UNKNOWN", f"this cluster has no blob {digest}")
    size = found.size_bytes
    headers = {DIGEST: digest, "Content-Type": BYTES, "Accept-Ranges": "bytes"}
    if call.request.method == "HEAD":
        return web.Response(headers={**headers, "Content-Length": str(size)})
    if call.is_viewer:
        raise Refusal("DENIED", "an image may hold secrets, so pull it with a deployer's token")
    requested = byte_range(call.request.headers.get("Range", ""), size)
    first, end = requested or (0, size)
    response = web.StreamResponse(status=206 if requested else 200, headers=headers)
    if requested:
        response.headers["Content-Range"] = f"bytes {first}-{end - 1}/{size}"
    response.content_length = end - first
    file = await _open_for_sendfile(call, found)
    if file is None:
        return await relay(call, response, _read(blobs, digest, first, end), follow=False)
    with file:
        return await _send_file(call, response, file, first, end)


def byte_range(header: str, size: int) -> tuple[int, int] | None:
    """Parse a Range header into (first, end), or return None to send the whole blob.

    Unsupported ranges also give None. Raise `Refusal` (416) for an unsatisfiable range. See RFC
    9110, 14.1.2.
    """
    match = _RANGE.fullmatch(header.strip())
    if match is None or not (match[1] or match[2]):
        return None
    if match[1]:
        first = int(match[1])
        end = min(int(match[2]) + 1 if match[2] else size, size)
    else:
        first = max(size - int(match[2]), 0)
        end = size
    if first >= end:
        raise Refusal(
            "SIZE_INVALID",
            f"cannot serve the range {header[:60]}: the blob is {size} bytes",
            {"Content-Range": f"bytes */{size}"},
            status=416,
        )
    return first, end


async def _open_for_sendfile(call: Call, found: FoundBlob) -> BinaryIO | None:
    """Open the blob's file for sendfile. Return None if the blob is remote or the connection uses TLS."""
    transport = call.request.transport
    if not found.path or transport is None or transport.get_extra_info("sslcontext") is not None:
        return None
    try:
        return await asyncio.to_thread(open, found.path, "rb")
    except FileNotFoundError:  # the blob was deleted after the lookup
        return None


async def _read(blobs: ClusterBlobs, digest: str, first: int, end: int) -> AsyncIterator[bytes]:
    if first == end:
        return
    try:
        async for piece in blobs.read(digest, first, end - 1):
            yield piece
    except KeyError:
        raise Unavailable(f"none of the responding nodes has {digest}") from None


async def _send_file(
    call: Call, response: web.StreamResponse, file: BinaryIO, first: int, end: int
) -> web.StreamResponse:
    await response.prepare(call.request)
    try:
        while first < end:
            if not is_still_authorised(call):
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
    """Send part of the file and return the number of bytes sent.

    Raise ClientGone if the client disconnects or the file has been truncated.
    """
    guard = guard_of(call.request)
    transport = call.request.transport if guard is None else guard.transport
    if transport is None:
        raise ClientGone
    # Prefetch the next slice, so that the event loop does not block on the disk.
    os.posix_fadvise(file.fileno(), first + count, SLICE_BYTES, os.POSIX_FADV_WILLNEED)
    try:
        async with asyncio.timeout(call.api.settings.stream_write_ms / 1000):
            sent = await asyncio.get_running_loop().sendfile(
                transport, file, first, count, fallback=False
            )
    except asyncio.SendfileNotAvailableError:  # some file systems do not support sendfile
        data = await asyncio.to_thread(os.pread, file.fileno(), min(count, PIECE_BYTES), first)
        await write(call, response, data)
        sent = len(data)
    # RuntimeError means that the transport is closing
    except TimeoutError, OSError, RuntimeError:
        raise ClientGone from None
    if not sent:
        raise ClientGone
    return sent


# Uploads


async def begin_upload(call: Call) -> web.StreamResponse:
    """Start an upload (POST /v2/{name}/blobs/uploads/).

    With `mount`, an existing blob is reused. With `digest`, the request's body is the whole blob.
    """
    name = name_of(call)
    blobs = blobs_of(call)
    parameters = call.request.query
    algorithm = parameters.get("digest-algorithm", "sha256")
    if algorithm != "sha256":
        raise Refusal("DIGEST_INVALID", f"unsupported digest algorithm: {algorithm[:30]!r}")
    if "mount" in parameters:
        mounted = check_digest(parameters["mount"])
        if call.may_read_blob(mounted) and await blobs.find(mounted) is not None:
            return _created_response(name, mounted)
    if "digest" not in parameters or not call.request.can_read_body:
        return _upload_response(name, await blobs.begin(), 0, 202)
    digest = check_digest(parameters["digest"])
    upload = await blobs.begin()
    try:
        await blobs.append(upload, received(call))
        return await _finish(call, upload, name, digest)
    finally:
        await blobs.cancel(upload)


async def show_upload(call: Call) -> web.StreamResponse:
    """Report how many bytes have been received (GET /v2/{name}/blobs/uploads/{upload})."""
    name = name_of(call)
    (upload, size) = _upload(call)
    return _upload_response(name, upload, size, 204)


async def continue_upload(call: Call) -> web.StreamResponse:
    """Append a chunk to an upload (PATCH /v2/{name}/blobs/uploads/{upload})."""
    name = name_of(call)
    (upload, _) = _upload(call)
    with _exclusive(call, upload):
        size = await _append(call, upload)
    return _upload_response(name, upload, size, 202)


async def finish_upload(call: Call) -> web.StreamResponse:
    """Append any final data and complete the upload (PUT /v2/{name}/blobs/uploads/{upload})."""
    name = name_of(call)
    (upload, _) = _upload(call)
    digest = check_digest(call.request.query.get("digest", ""))
    with _exclusive(call, upload):
        if call.request.can_read_body:
            await _append(call, upload)
        return await _finish(call, upload, name, digest)


async def cancel_upload(call: Call) -> web.StreamResponse:
    """Cancel an upload (DELETE /v2/{name}/blobs/uploads/{upload})."""
    name_of(call)
    upload, _ = _upload(call)
    with _exclusive(call, upload):
        await blobs_of(call).cancel(upload)
    return web.Response(status=204)


async def delete_blob(call: Call) -> web.StreamResponse:
    """Reject DELETE /v2/{name}/blobs/{digest}, because other images may need the blob."""
    raise Refusal(
        "UNSUPPORTED", "blobs cannot be deleted; they are removed when no image uses them"
    )


def _upload(call: Call) -> tuple[str, int]:
    """Return the upload's id and the number of bytes received. Raise `Refusal` if it is unknown."""
    upload = call.path("upload")
    size = blobs_of(call).uploaded(upload)
    if size is None:
        raise Refusal(
            "BLOB_UPLOAD_UNKNOWN",
            "unknown upload: it has ended, or was started on another node; send the blob again",
        )
    return upload, size


@contextlib.contextmanager
def _exclusive(call: Call, upload: str) -> Iterator[None]:
    """Reserve the upload for this request. Raise `Refusal` if another request is using it."""
    if upload in call.api.pushes.uploads:
        raise Refusal("BLOB_UPLOAD_INVALID", "another request is still writing to this upload")
    call.api.pushes.uploads.add(upload)
    try:
        yield
    finally:
        call.api.pushes.uploads.discard(upload)


async def _append(call: Call, upload: str) -> int:
    """Append the body to the upload and return the new size. Raise `Refusal` for a wrong range."""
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
            where = _upload_response(name_of(call), upload, size, 202).headers
            raise Refusal(
                "BLOB_UPLOAD_INVALID",
                f"expected a range starting at byte {size}, got {header[:60]}",
                {key: where[key] for key in ("Location", "Range")},
            )
        if call.request.content_length not in (None, last - first + 1):
            raise Refusal(
                "SIZE_INVALID", f"Content-Length does not match Content-Range {header[:60]}"
            )
    return await blobs_of(call).append(upload, received(call))


async def _finish(call: Call, upload: str, name: str, digest: str) -> web.StreamResponse:
    if not await blobs_of(call).finish(upload, digest):
        raise Refusal("DIGEST_INVALID", f"the uploaded content does not match {digest}")
    if call.identity.app:
        call.api.pushes.sent_blobs.append((call.identity.app, digest))
    return _created_response(name, digest)


async def received(call: Call) -> AsyncIterator[bytes]:
    """Yield the request's body in chunks of PIECE_BYTES.

    Raise Problem if the sender stalls or is no longer authorised.
    """
    content = call.request.content
    timeout_s = call.api.settings.body_timeout_ms / 1000
    enlarge_receive_buffer(call.request.transport)
    parts: list[bytes] = []
    missing = PIECE_BYTES
    while True:
        try:
            async with asyncio.timeout(timeout_s):
                part = await content.read(missing)
        except TimeoutError:
            raise Problem(
                "body_timeout",
                f"no data received for {timeout_s:g}s",
                headers={"Connection": "close"},
            ) from None
        except web.RequestPayloadError as error:
            raise Refusal("SIZE_INVALID", f"the body is incomplete: {error}") from None
        parts.append(part)
        missing -= len(part)
        if missing and part:
            continue
        lost = access_problem(call)
        if lost is not None:
            raise lost
        if missing < PIECE_BYTES:
            yield b"".join(parts)
        if not part:
            return
        parts = []
        missing = PIECE_BYTES


def _upload_response(name: str, upload: str, size: int, status: int) -> web.Response:
    """Return the response for an unfinished upload. By convention, an empty upload has the range 0-0."""
    headers = {
        "Location": f"/v2/{name}/blobs/uploads/{upload}",
        "Range": f"0-{max(size - 1, 0)}",
        "Docker-Upload-UUID": upload,
    }
    return web.Response(status=status, headers=headers)


def _created_response(name: str, digest: str) -> web.Response:
    headers = {"Location": f"/v2/{name}/blobs/{digest}", DIGEST: digest}
    return web.Response(status=201, headers=headers)
