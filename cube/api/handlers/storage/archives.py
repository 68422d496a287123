"""Handlers that import and export a volume as a tar stream, through any node.

An import is an operation like a restore. The client starts it, and then uploads the archive.
"""

import asyncio
import contextlib
import re
from collections import Counter
from collections.abc import AsyncIterator
from http import HTTPStatus

import aiohttp
import msgspec
from aiohttp import web
from msgspec.structs import replace

from cube.api import forwarding, streams
from cube.api.bodies import check_media_type, read_empty_body, read_json
from cube.api.call import Call, Reply
from cube.api.errors import Problem
from cube.api.handlers.storage import plans
from cube.api.handlers.storage.lookup import find_any_volume, find_set_aside
from cube.api.handlers.storage.operations import find_operation, new_operation_id, start_operation
from cube.api.handlers.storage.space import local_volumes_of, space_of
from cube.api.lookup import find_node
from cube.api.render_volumes import operation_view
from cube.data.deploys.belongings import is_from_project
from cube.data.explain.failures import describe_command_failure
from cube.data.explain.missing_data import describe_missing, remedies
from cube.data.volumes.claims import all_volumes, records_named, unassigned_copies
from cube.model.cluster import ClusterState, Node
from cube.model.errors import Unavailable, VolumeFailed
from cube.model.storage.operations import (
    ARCHIVE_TYPE,
    SIZE_HEADER,
    FailureCode,
    VolumeData,
    VolumeOperation,
)
from cube.model.storage.requests import OperationKind, StartImport
from cube.model.units import whole_number
from cube.model.views.volumes import OperationView, ReplacePlan

UPLOAD_IDLE_S = 600.0  # the client's tar may be scanning a large sparse file
OUTCOME_WAIT_MS = 10_000


class ImportBody(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    """A request to import a volume. Existing data is set aside, which requires `replace`.

    `node` defaults to the volume's node. A new volume goes where its project's other volumes are.
    """

    node: str = ""
    replace: bool = False


async def plan_import(call: Call) -> Reply[ReplacePlan]:
    """Show where an import would put the data, and what it would replace. Nothing is changed."""
    state = call.state
    size_bytes = whole_number(call.query.get("size", "0"))
    if size_bytes is None:
        raise Problem("bad_parameter", "size must be a number of bytes")
    request, plan = _plan(
        state, new_operation_id(call), call.path("volume"), call.query.get("node", "")
    )
    plans.check_free_space(await space_of(call, state.nodes[request.target], []), size_bytes)
    return call.json(plan)


async def import_volume(call: Call) -> Reply[OperationView]:
    """Start an import, whose archive must then be uploaded within a minute."""
    body, data = await read_json(call, ImportBody)

    async def make_request(id_: str) -> StartImport:
        request, plan = _plan(call.state, id_, call.path("volume"), body.node)
        if plan.consequences and not body.replace:
            raise Problem("refused", f"volume {plan.volumes[0]} exists", hint="set replace to true")
        return request

    return await start_operation(call, data, make_request)


def _plan(
    state: ClusterState, id_: str, reference: str, node: str
) -> tuple[StartImport, ReplacePlan]:
    name, _, at = reference.partition("@")
    if records_named(state, name) or any(one.name == name for one in unassigned_copies(state)):
        source = find_any_volume(state, reference)[0].node_id
        target = find_node(state, node).id if node else source
        lines = [f"this replaces all files in volume {name}"]
    else:
        source = target = (
            find_node(state, node or at) if node or at else _home_for(state, name)
        ).id
        lines = []
    if target not in state.nodes:
        raise Problem("refused", "its node was removed", hint="the same command with --node NODE")
    request = StartImport(id=id_, names=(name,), source=source, target=target)
    lines += [f"warning: {warning}" for warning in plans.migration_warnings(state, request, 0)]
    plan = plans.replace_plan(state, request, f"{name}@{source}", lines)
    return request, replace(plan, other_tasks=plans.other_tasks(state, request, 0))


def _home_for(state: ClusterState, name: str) -> Node:
    """Choose the node for a new volume, which a task may need together with others.

    Prefer the node with the most volumes of its project, and then the one with the most volumes
    that are waiting for a job.
    """
    project = re.split(r"[_.]", name)[0]
    waiting = [(one.node_id, one.name) for one in unassigned_copies(state)]
    waiting += state.storage.arriving()
    known = {*waiting, *((one.node_id, one.name) for one in all_volumes(state))}
    related = Counter(node_id for node_id, other in known if is_from_project(project, other))
    unused = Counter(node_id for node_id, _ in waiting)
    nodes = [one for one in state.nodes.values() if one.accepts_tasks and plans.has_engine(one)]
    if not nodes:
        raise Problem("refused", "no node with Docker accepts new tasks", hint="cube node ls")
    return min(
        nodes,
        key=lambda one: (
            -related[one.id],
            -unused[one.id],
            -state.free(one).expected.memory_bytes,
            one.name,
        ),
    )


async def upload_archive(call: Call) -> Reply[OperationView]:
    """Upload the tar archive of an import. The operation then shows whether it succeeded."""
    check_media_type(call, ARCHIVE_TYPE)
    await call.catch_up()
    operation = find_operation(call.state, call.path("operation"))
    if operation.request.kind is not OperationKind.IMPORT or not operation.is_active:
        raise Problem("refused", f"operation {operation.id} is not waiting for an archive")
    node = call.state.nodes[operation.request.target]
    if forwarding.is_here(call, node):
        await local_volumes_of(call, node).upload(operation.id, _body_chunks(call))
        return call.json(operation_view(call.state, await _outcome(call, operation)))
    try:
        async with forwarding.opened(
            call, node, call.request.path, "POST", data=_body_chunks(call), lasts=True
        ) as upstream:
            return await forwarding.relay_response(upstream)
    except aiohttp.ClientError as error:
        raise forwarding.unreachable(node, error) from None


async def _outcome(call: Call, operation: VolumeOperation) -> VolumeOperation:
    """Wait briefly for the import's last step, which is proposed once the upload is over."""
    cluster = call.api.cluster
    with contextlib.suppress(TimeoutError):
        async with asyncio.timeout(OUTCOME_WAIT_MS / 1000):
            while (operation := find_operation(state := cluster.state(), operation.id)).is_active:
                await cluster.wait_index(state.index + 1, OUTCOME_WAIT_MS)
    return operation


async def _body_chunks(call: Call) -> AsyncIterator[bytes]:
    """Yield the request's body. Raise VolumeFailed if it breaks off, or its token is removed."""
    with contextlib.suppress(OSError, web.RequestPayloadError, aiohttp.http.HttpProcessingError):
        while streams.is_still_authorised(call):
            async with asyncio.timeout(UPLOAD_IDLE_S):
                chunk = await call.request.content.readany()
            if not chunk:
                return
            yield chunk
    raise VolumeFailed(FailureCode.UPLOAD_BROKEN)


async def export_volume(call: Call) -> web.StreamResponse:
    """Return a tar archive of a volume as it was at one instant.

    The tasks are frozen briefly, as for a backup. The path may also name data that was set aside.
    If the export fails midway, the connection is aborted.
    """
    await read_empty_body(call)
    with contextlib.suppress(Unavailable):  # data can be rescued from a cluster without a quorum
        await call.catch_up()
    state = call.state
    reference = call.path("volume")
    copy = find_set_aside(state, reference, "") or find_any_volume(state, reference)[0]
    if (node := state.nodes.get(copy.node_id)) is None:
        raise Problem("refused", "its node was removed", hint=f"cube volume history {reference}")
    if isinstance(copy, VolumeData) and copy.is_missing:
        raise Problem(
            "refused", describe_missing(state, copy), hint="\n".join(remedies(state, copy))
        )
    try:
        if not forwarding.is_here(call, node):
            return await _relay_export(call, node)
        async with local_volumes_of(call, node).export(copy.name, copy.engine_name) as archive:
            return await _send(call, str(archive.size_bytes), archive.chunks)
    except VolumeFailed as error:
        command = f"cube volume export {reference} PATH"
        why, hint = describe_command_failure(error.failure, reference, node.name, command)
        raise Problem("driver_failed", why, hint=hint) from None
    except aiohttp.ClientError as error:
        raise forwarding.unreachable(node, error) from None


async def _relay_export(call: Call, node: Node) -> web.StreamResponse:
    async def chunks(upstream: aiohttp.ClientResponse) -> AsyncIterator[bytes]:
        try:
            async for chunk in upstream.content.iter_any():
                yield chunk
        except aiohttp.ClientError as error:
            raise VolumeFailed(FailureCode.TRANSFER, str(error)) from None

    async with forwarding.opened(call, node, call.request.path, "POST", lasts=True) as upstream:
        if upstream.status != HTTPStatus.OK:
            return await forwarding.relay_response(upstream)
        return await _send(call, upstream.headers.get(SIZE_HEADER, "0"), chunks(upstream))


async def _send(call: Call, size: str, chunks: AsyncIterator[bytes]) -> web.StreamResponse:
    response = web.StreamResponse(headers={"Content-Type": ARCHIVE_TYPE, SIZE_HEADER: size})
    return await streams.relay(call, response, chunks, follow=False)
