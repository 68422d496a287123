"""Handlers for the internal routes through which nodes exchange images.

If a file turns out to be damaged while it is being sent, the response is aborted. The receiver then
fetches the rest from another node and verifies the hash of the whole blob.
"""

import logging
from collections.abc import AsyncIterator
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
from cube.model.storage.requests import StartMove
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
    """Stream a task's image to a node that is to get its volumes, unless that has the image.

    With `compare`, answer 204 instead of sending the image.
    """
    state = call.state
    here = call.api.cluster.node_id()
    task = state.tasks.get(TaskId(call.path("task")))
    group = None if task is None else state.group_of(task)
    is_node = call.identity.kind is CallerKind.NODE
    requests = (operation.request for operation in state.storage.active())
    receivers = [(one.key, one.target) for one in state.storage.standbys]
    receivers += [(one.key, one.target) for one in requests if isinstance(one, StartMove)]
    is_wanted = any(
        task in tasks_of_set(state, set_or_alone(state, here, volume))
        for (source, volume), target in receivers
        if source == here and (not is_node or call.actor == f"node:{target}")
    )
    if group is None or not group.image or not is_wanted or call.api.volumes is None:
        raise Problem("not_found", "the calling node gets the volumes of no such task on this node")
    have = call.query.get("have", "")
    archive = await call.api.volumes.image_archive(canonical(group.image), have)
    if archive is None:
        return web.Response(status=HTTPStatus.NOT_MODIFIED)
    if flag(call.query, "compare"):
        return web.Response(status=HTTPStatus.NO_CONTENT)
    return await _send_archive(call, archive)


async def send_pinned(call: Call) -> web.StreamResponse:
    """Stream an image that a job is pinned to, for a node to which no registry delivers it."""
    digest = call.path("digest")
    app = call.query.get("app", "")
    entries = (entry for job in call.state.jobs.values() for entry in job.versions)
    is_used = any(digest == known for entry in entries for _, known in entry.known_images())
    archive = None
    if is_used and call.api.volumes is not None and (not app or app in call.state.apps):
        archive = await call.api.volumes.pinned_archive(digest, app)
    if archive is None:
        raise Problem("not_found", "this node has no job's image with this digest")
    return await _send_archive(call, archive)


async def _send_archive(call: Call, archive: AsyncIterator[bytes]) -> web.StreamResponse:
    response = web.StreamResponse()
    response.content_type = "application/x-tar"
    return await relay(call, response, archive, follow=False)
