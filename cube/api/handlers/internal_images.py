"""Handlers for the internal routes through which nodes exchange images.

If a file turns out to be damaged while it is being sent, the response is aborted. The receiver then
fetches the rest from another node and verifies the hash of the whole blob.
"""

import logging
from http import HTTPStatus

from aiohttp import web

from cube.api.bodies import read_json
from cube.api.call import Call
from cube.api.errors import Problem
from cube.api.handlers.internal import check_own
from cube.api.query import flag, integer
from cube.api.security.auth import CallerKind
from cube.api.streams import relay
from cube.data.volumes.sets import set_or_alone, tasks_of_set
from cube.model.ids import TaskId
from cube.model.images.references import canonical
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


async def send_task_image(call: Call) -> web.StreamResponse:
    """Stream a task's image to the node that has the standby of its volumes, unless that has it.

    With `compare`, answer 204 instead of sending the image.
    """
    state = call.state
    here = call.api.cluster.node_id()
    task = state.tasks.get(TaskId(call.path("task")))
    group = None if task is None else state.group_of(task)
    is_node = call.identity.kind is CallerKind.NODE
    is_wanted = any(
        task in tasks_of_set(state, set_or_alone(state, here, one.volume))
        for one in state.storage.standbys
        if one.source == here and (not is_node or call.actor == f"node:{one.target}")
    )
    if group is None or not group.image or not is_wanted or call.api.volumes is None:
        raise Problem("not_found", "no such task on this node has a standby on the calling node")
    have = call.query.get("have", "")
    archive = await call.api.volumes.image_archive(canonical(group.image), have)
    if archive is None:
        return web.Response(status=HTTPStatus.NOT_MODIFIED)
    if flag(call.query, "compare"):
        return web.Response(status=HTTPStatus.NO_CONTENT)
    response = web.StreamResponse()
    response.content_type = "application/x-tar"
    return await relay(call, response, archive, follow=False)
