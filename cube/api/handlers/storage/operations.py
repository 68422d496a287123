"""Handlers that plan, start, show and cancel moves, backups and restores.

A request only starts an operation. The target node does the work, and clients follow it at
/v1/volume-operations/{operation} on any node.
"""

import contextlib
import datetime
import hashlib
from collections.abc import Awaitable, Callable
from http import HTTPStatus

import msgspec

from cube.api import forwarding, query
from cube.api.bodies import read_empty_body, read_json
from cube.api.call import Call, Reply
from cube.api.errors import Problem
from cube.api.forwarding import read_from
from cube.api.handlers.forecast import standby_views
from cube.api.handlers.storage import plans, projects
from cube.api.handlers.storage.lookup import find_any_volume, find_volume, require_repository
from cube.api.handlers.storage.snapshots import read_snapshots
from cube.api.lookup import shown
from cube.api.render_volumes import (
    failover_view,
    listed_operations,
    operation_view,
    restorable_times,
    set_aside_view,
    snapshot_view,
)
from cube.data.explain.failures import describe_failure
from cube.data.explain.standbys import failovers_of, watched_members
from cube.data.recovery.project_backups import backups_of, is_project, project_sets
from cube.data.recovery.volume_options import archives_wal
from cube.data.volumes.claims import node_name, records_named
from cube.model.cluster import ClusterState
from cube.model.errors import VolumeFailed
from cube.model.storage.operations import (
    AdvanceVolumeOperation,
    FailureCode,
    OperationStep,
    VolumeFailure,
    VolumeOperation,
)
from cube.model.storage.requests import OperationKind, StartProjectOperation, StartVolumeOperation
from cube.model.views.answers import Page
from cube.model.views.volumes import (
    MovePlan,
    OperationView,
    RestorePlan,
    SetAsideView,
    VolumeHistory,
)
from cube.ports.volumes import CopyProgress
from cube.volumes.core.owners import is_backup_of_app

ID_CHARS = 10
PROGRESS_TIMEOUT_S = 1.0  # after this time, an operation is shown without its progress

Start = StartVolumeOperation | StartProjectOperation


class MoveBody(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    """A request to move a volume to `node`.

    `node` defaults to the node of the volume's standby, or else to the most suitable node. Other
    volumes that the same tasks use are moved with it.
    """

    node: str = ""


class RestoreBody(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    """A request to restore a volume. `snapshot` defaults to the newest backup.

    `node` defaults to the volume's node, or to any suitable node if the volume's node is down or
    removed. With `as_name`, the data goes into a new volume of that name, and no task is affected.
    The path may then name data that was set aside, which is copied instead of a backup.

    `at`, an RFC 3339 time, chooses the newest backup that is not after it. A database with
    archived WAL is restored to exactly that time, or by default to its last archived
    commit. `snapshot` takes precedence, and replays no WAL.

    If the path names a project, all of its volumes are restored, and `as_name` is a new project.
    """

    snapshot: str = ""
    at: str = ""
    node: str = ""
    as_name: str = ""


async def plan_move(call: Call) -> Reply[MovePlan]:
    """Show what moving a volume to another node would do. Nothing is changed."""
    node = call.query.get("node", "")
    _, plan = await plans.plan_move(call, new_operation_id(call), call.path("volume"), node)
    return call.json(plan)


async def move_volume(call: Call) -> Reply[OperationView]:
    """Start moving a volume and its tasks to another node."""
    body, data = await read_json(call, MoveBody)

    async def make_request(id_: str) -> StartVolumeOperation:
        return (await plans.plan_move(call, id_, call.path("volume"), body.node))[0]

    return await start_operation(call, data, make_request)


async def back_up_volume(call: Call) -> Reply[OperationView]:
    """Start backing up a project, or a volume together with the other volumes of its tasks."""
    data = await read_empty_body(call)

    async def make_request(id_: str) -> Start:
        name = call.path("volume")
        if is_project(call.state, name):
            require_repository(call.state)
            parts = backups_of(project_sets(call.state, name), id_)
            return projects.checked(call.state, name, parts)
        _, found = find_volume(call.state, name)
        require_repository(call.state)
        (request,) = backups_of([found], id_)
        plans.check_start(call.state, request)
        return request

    return await start_operation(call, data, make_request)


async def plan_restore(call: Call) -> Reply[RestorePlan]:
    """Show which backup a restore would use, and on which node. Nothing is changed."""
    choice = plans.RestoreChoice(
        reference=call.path("volume"),
        snapshot=call.query.get("snapshot", ""),
        at_ms=parse_time_ms(call.query["at"]) if "at" in call.query else None,
        node=call.query.get("node", ""),
        as_name=call.query.get("as_name", ""),
    )
    _, plan = await _plan_restore(call, new_operation_id(call), choice)
    return call.json(plan)


async def _plan_restore(
    call: Call, id_: str, choice: plans.RestoreChoice
) -> tuple[Start, RestorePlan]:
    if is_project(call.state, choice.reference):
        return await projects.plan_restore(call, id_, choice)
    return await plans.plan_restore(call, id_, choice)


def parse_time_ms(text: str) -> int:
    with contextlib.suppress(ValueError, OverflowError):
        moment = datetime.datetime.fromisoformat(text)
        if moment.tzinfo is not None:
            return round(moment.timestamp() * 1000)
    raise Problem("bad_parameter", "at must be a time with a zone, such as 2026-01-31T02:00:00Z")


async def restore_volume(call: Call) -> Reply[OperationView]:
    """Start restoring a volume from a backup. The current data is set aside, not deleted."""
    body, data = await read_json(call, RestoreBody)
    choice = plans.RestoreChoice(
        reference=call.path("volume"),
        snapshot=body.snapshot,
        at_ms=parse_time_ms(body.at) if body.at else None,
        node=body.node,
        as_name=body.as_name,
    )

    async def make_request(id_: str) -> Start:
        return (await _plan_restore(call, id_, choice))[0]

    return await start_operation(call, data, make_request)


def new_operation_id(call: Call) -> str:
    """Return an id for a volume operation. A repeated request gets the same id."""
    seed = call.command_id or call.api.new_id()
    return hashlib.sha256(seed.encode()).hexdigest()[:ID_CHARS]


async def start_operation(
    call: Call, data: bytes, make_request: Callable[[str], Awaitable[Start]]
) -> Reply[OperationView]:
    id_ = new_operation_id(call)
    await call.catch_up()
    # A repeated request would fail the checks because of its own operation. It is still proposed,
    # so that the log rejects a key that is reused with another body.
    earlier = call.state.storage.operation(id_)
    request = await make_request(id_) if earlier is None else earlier.request
    _ = await call.propose(request, data)
    view = operation_view(call.state, find_operation(call.state, id_))
    return call.json(view, HTTPStatus.ACCEPTED)


def find_operation(state: ClusterState, id_: str) -> VolumeOperation:
    operation = state.storage.operation(id_)
    if operation is None:
        detail = f"there is no recent volume operation {shown(id_)}"
        raise Problem("not_found", detail, hint="cube volume history NAME")
    return operation


async def list_operations(call: Call) -> Reply[Page[OperationView]]:
    """List the running and recently finished moves, backups and restores, oldest first."""
    state = call.state
    page, following = query.sorted_page(
        list(state.storage.operations), lambda one: f"{one.started_at_ms:016d}/{one.id}", call.query
    )
    views = tuple(operation_view(state, operation) for operation in page)
    return call.json(Page(views, following, state.index))


async def show_operation(call: Call) -> Reply[OperationView]:
    """Show a move, backup or restore, with its progress if its target node responds."""
    operation = find_operation(call.state, call.path("operation"))
    view = operation_view(call.state, operation)
    if operation.is_active and (progress := await _progress(call, operation)) is not None:
        view = msgspec.structs.replace(view, **msgspec.structs.asdict(progress))
    return call.json(view)


async def _progress(call: Call, operation: VolumeOperation) -> CopyProgress | None:
    target = call.state.nodes.get(operation.request.target)
    if target is None:
        return None
    try:
        if forwarding.is_here(call, target):
            return None if call.api.volumes is None else call.api.volumes.progress(operation.id)
        path = f"/v1/volume-operations/{operation.id}"
        return await read_from(call, target, path, CopyProgress, PROGRESS_TIMEOUT_S)
    except Problem:
        return None


async def cancel_operation(call: Call) -> Reply[OperationView]:
    """Cancel a move, backup or restore. The tasks keep their existing data."""
    data = await read_empty_body(call)
    await call.catch_up()
    operation = find_operation(call.state, call.path("operation"))
    if operation.step is OperationStep.DONE:
        raise Problem("refused", f"the {operation.request.kind.value} has already finished")
    failure = VolumeFailure(FailureCode.CANCELLED)
    _ = await call.propose(
        AdvanceVolumeOperation(operation.id, OperationStep.FAILED, failure), data
    )
    return call.json(operation_view(call.state, find_operation(call.state, operation.id)))


async def list_set_aside(call: Call) -> Reply[Page[SetAsideView]]:
    """List the old copies of volumes that moves and restores have set aside."""
    state = call.state
    copies = [copy for copy in state.storage.set_aside if copy.node_id in state.nodes]
    page, following = query.sorted_page(
        copies, lambda copy: f"{copy.engine_name}/{copy.node_id}", call.query
    )
    return call.json(
        Page(tuple(set_aside_view(state, one) for one in page), following, state.index)
    )


async def show_history(call: Call) -> Reply[VolumeHistory]:
    """Show the backups, standby, recent operations and old copies of a volume or a project."""
    state = call.state
    if is_project(state, call.path("volume")):
        return call.json(await projects.history(call, call.path("volume")))
    now_ms = call.api.now_ms()
    data, volume_set = find_any_volume(state, call.path("volume"))
    name = data.name
    node = node_name(state, data.node_id, data.name)
    snapshots = []
    failure = None
    try:
        snapshots = await read_snapshots(call, name) if state.settings.volumes.repository else []
    except VolumeFailed as error:
        failure = describe_failure(error.failure, OperationKind.RESTORE, name, node)
    if app := call.identity.app:  # the name may have had another owner
        snapshots = [found for found in snapshots if is_backup_of_app(state, found, name, app)]
    # Other nodes may have a separate volume with the same name. Exclude their history.
    others = {record.node_id for record in records_named(state, name)} - {data.node_id}
    series = {state.storage.data_of(node_id, name).series for node_id in others}
    members = watched_members(state, volume_set, now_ms)
    watched = [member for member in members if name in member.names]
    standbys = await standby_views(call, watched, now_ms)
    history = VolumeHistory(
        name=name,
        node_name=node,
        backups=tuple(
            snapshot_view(state, s, data) for s in snapshots if s.series[name] not in series
        ),
        operations=tuple(
            operation_view(state, operation)
            for operation in listed_operations(state)
            if name in operation.request.names
            and others.isdisjoint((operation.request.source, operation.request.target))
        ),
        set_aside=tuple(
            set_aside_view(state, copy)
            for copy in state.storage.set_aside
            if copy.name == name and copy.node_id in state.nodes and copy.node_id not in others
        ),
        restorable=restorable_times(state, snapshots, data)
        if archives_wal(state, volume_set)
        else (),
        repository_failure=failure,
        standby=standbys[0] if standbys else None,
        failovers=tuple(
            failover_view(state, one) for one in failovers_of(state, data.node_id, name)
        ),
    )
    return call.json(history)
