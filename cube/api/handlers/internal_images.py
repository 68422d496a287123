"""Handlers for /v1/internal/blobs, through which nodes exchange images.

If a file turns out to be damaged while it is being sent, the response is aborted. The receiver then
fetches the rest from another node and verifies the hash of the whole blob.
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
from cube.ports.blob_parts import (
    BLOB_BYTES,
    BlobServer,
    BlobSize,
    BlobSource,
    HoldRequest,
    SourceRequest,
)

log = logging.getLogger(__name__)


def _server_and_digest(call: Call) -> tuple[BlobServer, str]:
    """Return the blob server and the requested digest.

    Raise Problem if the digest is malformed or this node stores no images.
    """
    digest = call.path("digest")
    if not BLOB_DIGEST.fullmatch(digest):
        raise Problem("bad_parameter", "the digest must be sha256: and 64 hex digits")
    server: object = call.api.blobs
    if not isinstance(server, BlobServer):
        raise Problem("unavailable", "this node does not store images")
    return server, digest


async def size(call: Call) -> web.Response:
    server, digest = _server_and_digest(call)
    return call.json(BlobSize(await server.size(digest)))


async def source(call: Call) -> web.Response:
    server, digest = _server_and_digest(call)
    request, _ = await read_json(call, SourceRequest)
    check_own(call, request.asker)
    return call.json(BlobSource(server.source(digest, request)))


async def hold(call: Call) -> web.Response:
    server, digest = _server_and_digest(call)
    request, _ = await read_json(call, HoldRequest)
    return call.json(await server.hold(digest, request))


async def send(call: Call) -> web.StreamResponse:
    """Stream a blob starting at offset `first`, even if this node is still receiving the blob."""
    server, digest = _server_and_digest(call)
    first = integer(call.query, "first", 0, 0)
    sending = await server.send(digest, first)
    if sending is None:
        raise Problem("not_found", f"this node does not have {digest}")
    response = web.StreamResponse(headers={BLOB_BYTES: str(sending.size_bytes)})
    response.content_type = "application/octet-stream"
    length = response.content_length = max(0, sending.size_bytes - first)
    await relay(call, response, sending.pieces, follow=False)
    log.info("blob_sent digest=%s to=%s bytes=%d", digest, call.actor, length)
    return response
