"""/v1/internal/blobs and /v1/internal/images: what nodes ask each other about images.

If a file turns out to be damaged while it is sent, the answer breaks off. The receiver continues with
another node from that offset, and hashes the whole blob.
"""

from __future__ import annotations

import logging

from aiohttp import web

from cube.api.bodies import read_json
from cube.api.call import Call
from cube.api.errors import Problem
from cube.api.handlers.internal import check_own
from cube.api.query import integer
from cube.api.streams import relay
from cube.model.images.repository import BLOB_DIGEST
from cube.model.images.sharing import FetchRequest
from cube.ports.blob_parts import (
    BLOB_BYTES,
    BlobServer,
    BlobSize,
    BlobSource,
    HoldRequest,
    SourceRequest,
)

log = logging.getLogger(__name__)


def _asked(call: Call) -> tuple[BlobServer, str]:
    """Raises Problem."""
    digest = call.path("digest")
    if not BLOB_DIGEST.fullmatch(digest):
        raise Problem("bad_parameter", "the digest must be sha256: and 64 hex digits")
    desk: object = call.api.blobs
    if not isinstance(desk, BlobServer):
        raise Problem("unavailable", "this node does not store images")
    return desk, digest


async def size(call: Call) -> web.Response:
    desk, digest = _asked(call)
    return call.json(BlobSize(await desk.size(digest)))


async def source(call: Call) -> web.Response:
    desk, digest = _asked(call)
    request, _ = await read_json(call, SourceRequest)
    check_own(call, request.asker)
    return call.json(BlobSource(desk.source(digest, request)))


async def hold(call: Call) -> web.Response:
    desk, digest = _asked(call)
    request, _ = await read_json(call, HoldRequest)
    return call.json(await desk.hold(digest, request))


async def send(call: Call) -> web.StreamResponse:
    """A blob from `first` on, as it is here or arrives."""
    desk, digest = _asked(call)
    first = integer(call.query, "first", 0, 0)
    sending = await desk.send(digest, first)
    if sending is None:
        raise Problem("not_found", f"this node does not have {digest}")
    response = web.StreamResponse(headers={BLOB_BYTES: str(sending.size_bytes)})
    response.content_type = "application/octet-stream"
    length = response.content_length = max(0, sending.size_bytes - first)
    await relay(call, response, sending.pieces, follow=False)
    log.info("blob_sent digest=%s to=%s bytes=%d", digest, call.actor, length)
    return response


async def fetch(call: Call) -> web.Response:
    """POST /v1/internal/images/fetch."""
    request, _ = await read_json(call, FetchRequest)
    if call.api.sharing is None:
        raise Problem("unavailable", "this node does not share images: [images] share is off")
    return call.json(await call.api.sharing.fetch(request))
