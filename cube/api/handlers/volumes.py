"""Handlers for /v1/volumes (each slot's volumes) and /v1/nodes/{node}/volumes (volumes on a disk).

A volume is deleted from its node's disk only on request, and only if no job uses it.
"""

import contextlib
from http import HTTPStatus
from urllib.parse import quote

import msgspec

from cube.api import forwarding, query
from cube.api.bodies import read_empty_body, read_json
from cube.api.call import Call, Reply
from cube.api.errors import Problem, invalid
from cube.api.forwarding import read_from
from cube.api.handlers.forecast import standby_views
from cube.api.lookup import CANDIDATES_MAX, find_node, shown
from cube.api.render import rfc3339
from cube.api.render_volumes import failover_view, last_backup_view
from cube.api.security.app_scope import may_delete_volume
from cube.api.security.audit import PASSED_ON
from cube.data.explain.backups import BackupStatus, describe_backup_failure, watched_volumes
from cube.data.explain.missing_data import missing_everywhere
from cube.data.explain.standbys import failovers_of, watched_sets
from cube.data.protection.set_plans import is_disposable, is_single_host
from cube.data.recovery.repository_place import is_repository_inside
from cube.data.recovery.standby_backups import backup_interval_ms
from cube.data.recovery.volume_options import is_wal_archived
from cube.data.specs.memory_stores import save_periods_ms
from cube.data.volumes.claims import (
    all_volumes,
    claims_of,
    is_set_aside,
    records_named,
    reference_of,
    release_hint,
    resolve_reference,
)
from cube.data.volumes.data_names import data_label
from cube.data.volumes.sets import sets_on
from cube.data.volumes.task_volumes import mounted_by
from cube.model.cluster import ClusterState, Node
from cube.model.errors import DriverFailed, OutcomeUnknown, Unavailable
from cube.model.ids import NodeId
from cube.model.storage.operations import (
    ORIGINAL_SUFFIX,
    ForgetVolumeCopy,
    SetAsideCopy,
    VolumeData,
)
from cube.model.storage.volumes import RelocateVolume, Volume
from cube.model.views.answers import Page
from cube.model.views.volumes import (
    NodeVolumes,
    NodeVolumeView,
    StandbyView,
    VolumeRecovered,
    VolumeRemoved,
    VolumeView,
)

NAME_CHARS_MAX = 255
LIST_TIMEOUT_S = 10.0  # how long to wait for another node's list of volumes


async def list_volumes(call: Call) -> Reply[Page[VolumeView]]:
    """List the tasks' volumes and the nodes on which they are stored."""
    state = call.state
    is_retired = query.flag(call.query, "retired")
    volumes = all_volumes(state, retired=is_retired)
    if not is_retired:
        volumes = _without_renamed(state, volumes) + missing_everywhere(state)
    page, following = query.sorted_page(volumes, _key, call.query)
    intervals = _backup_intervals(state, {volume.node_id for volume in page})
    now_ms = call.api.now_ms()
    watched = watched_sets(state, now_ms)
    standbys = {
        (one.volume_set.node_id, name): view
        for one, view in zip(watched, await standby_views(call, watched, now_ms), strict=True)
        for name in one.names
    }
    late = {
        (volume.data.node_id, volume.data.name)
        for volume in watched_volumes(state, now_ms)
        if volume.status is BackupStatus.LATE
    }
    views = tuple(
        _view(state, one, intervals.get(key, 0.0), standbys.get(key), is_late=key in late)
        for one in page
        for key in [(one.node_id, one.name)]
    )
    is_mounted = await call.is_repository_mounted()
    if is_single_host(state) and is_repository_inside(call.whole_state, is_mounted=is_mounted):
        views = tuple(msgspec.structs.replace(one, backups_on_host=not one.lost) for one in views)
    return call.json(Page(views, following, state.index))


def _without_renamed(state: ClusterState, volumes: list[Volume]) -> list[Volume]:
    """Drop the record of a removed group if another group has taken over its volume."""

    def has_group(volume: Volume) -> bool:
        job = state.jobs.get(volume.job_id)
        return job is not None and volume.group in job.spec.groups

    used = {(one.job_id, one.node_id, one.name) for one in volumes if has_group(one)}
    return [
        one for one in volumes if has_group(one) or (one.job_id, one.node_id, one.name) not in used
    ]


def _backup_intervals(state: ClusterState, nodes: set[NodeId]) -> dict[tuple[NodeId, str], float]:
    """Return the seconds between automatic backups of each named volume on these nodes."""
    intervals: dict[tuple[NodeId, str], float] = {}
    for node_id in nodes if state.settings.volumes.repository else ():
        for found in sets_on(state, node_id):
            interval_s = backup_interval_ms(state, found) / 1000
            intervals |= {(node_id, name): interval_s for name in found.named_volumes}
    return intervals


def _key(volume: Volume) -> str:
    return f"{volume.name}/{volume.job}/{volume.group}/{volume.slot:06d}/{volume.job_id}"


def _view(
    state: ClusterState,
    volume: Volume,
    backup_interval: float,
    standby: StandbyView | None,
    *,
    is_late: bool,
) -> VolumeView:
    failovers = failovers_of(state, volume.node_id, volume.name)
    unseen = [one for one in failovers if not one.is_acknowledged]
    data = state.storage.data_of(volume.node_id, volume.name)
    using = (one.id for one in state.storage.active() if one.uses(volume.node_id, volume.name))
    node = state.nodes.get(volume.node_id)
    job = state.job_named(volume.job)
    tasks = [] if job is None else state.tasks_under(job)
    periods_ms = save_periods_ms(state, job.spec) if job and standby else {}
    return VolumeView(
        name=volume.name,
        node_id=volume.node_id,
        node_name=(volume.lost_with or volume.node_id) if node is None else node.name,
        node_status="left" if node is None else node.status.value,
        job=volume.job,
        group=volume.group,
        slot=volume.slot,
        tasks=tuple(
            task.name
            for task in tasks
            if (task.group, task.slot, task.ended) == (volume.group, volume.slot, False)
            and (state.group_of(task) is None or volume.name in mounted_by(state, task))
            and task.version != volume.unmounted_in
        ),
        created_at=rfc3339(volume.created_at_ms),
        lost=bool(volume.lost_with),
        backup=last_backup_view(data),
        backup_failure=describe_backup_failure(data, state.name_of_node(volume.node_id)),
        backup_interval=backup_interval,
        backup_late=is_late,
        operation=next(using, None),
        engine_name=data.engine_name,
        standby=standby,
        failover=failover_view(state, unseen[-1]) if unseen else None,
        target=volume.target,
        missing=data.is_missing,
        unchanged=data.is_unchanged,
        disposable=is_disposable(state, volume.name),
        wal_archived=is_wal_archived(state, data),
        save_period=periods_ms.get(volume.group, 0) / 1000,
        copied_from=volume.copied_from,
        label=data_label(state, (volume.name,)),
    )


class RecoverBody(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    """A request to recover a lost volume.

    Set either `node` or `empty`. `node` is the node that now has the data. `lost_with` names the
    removed node that held the volume, and is required if several removed nodes held a volume with
    this name. `empty` also works for a volume whose data is missing from its node.
    """

    name: str
    node: str = ""
    empty: bool = False
    lost_with: str = ""


async def recover_volume(call: Call) -> Reply[VolumeRecovered]:
    """Recover a lost volume from the node that has its data, or recreate it as an empty volume."""
    body, data = await read_json(call, RecoverBody)
    if bool(body.node) == body.empty:
        raise invalid("node", "send either node or empty")
    await call.catch_up()
    lost = _find_lost(call.state, body)
    node = find_node(call.state, body.node) if body.node else None
    command = RelocateVolume(body.name, lost[0].node_id, NodeId("") if node is None else node.id)
    proposed = await call.propose(command, data)
    jobs = tuple(sorted({volume.job for volume in lost if not volume.is_retired}))
    name = None if node is None else node.name
    return call.json(VolumeRecovered(name=body.name, node=name, jobs=jobs, index=proposed.index))


def _find_lost(state: ClusterState, body: RecoverBody) -> list[Volume]:
    """Return the records of the lost volume that the request names.

    Raise Problem if there is no such volume or the name is ambiguous.
    """
    lost = [
        volume
        for volume in (*records_named(state, body.name), *missing_everywhere(state))
        if volume.name == body.name and body.lost_with in ("", volume.lost_with, volume.node_id)
        if volume.lost_with or (body.empty and state.storage.missing(volume.node_id, [body.name]))
    ]
    # Prefer active records, so that the record of a volume that is no longer mounted by any job
    # does not make the name ambiguous.
    lost = [volume for volume in lost if not volume.is_retired] or lost
    nodes = {volume.node_id: volume.lost_with for volume in lost}
    if not nodes:
        raise Problem(
            "not_found", f"there is no lost volume {shown(body.name)}", hint="cube volume ls"
        )
    if len(nodes) > 1:
        choices = ", ".join(sorted(f"{name} ({node_id})" for node_id, name in nodes.items()))
        raise invalid("lost_with", f"is required: {body.name} was lost with {choices}")
    return lost


async def list_node_volumes(call: Call) -> Reply[NodeVolumes]:
    """List the volumes on a node's disk."""
    node = find_node(call.state, call.path("node"))
    if not forwarding.is_here(call, node):
        return await forwarding.ask(call, node, f"/v1/nodes/{node.id}/volumes")
    # Without a limit, these requests could occupy every thread that calls the engine.
    names = await call.run_in_slot(
        call.api.tools.listings, call.api.cluster.local_tasks.volume_names
    )
    discarded = call.state.storage.discarded
    being_deleted = {copy.engine_name for copy in discarded if copy.node_id == node.id}
    items = tuple(
        NodeVolumeView(
            name=name,
            claims=claims_of(call.state, node.id, name),
            reference=reference_of(call.state, node.id, name),
        )
        for name in names
        if name not in being_deleted
    )
    return call.json(NodeVolumes(node=node.name, items=items))


async def remove_volume(call: Call) -> Reply[VolumeRemoved]:
    """Permanently delete an unused volume and all its contents.

    The volume's name refers only to its current data. Old copies that a move or restore set aside
    have their own names.
    """
    _ = await read_empty_body(call)
    # Do not catch up with the log for a forwarded request. The forwarding node has already done so,
    # and this node may be unable to catch up if its disk is full.
    if not call.request.get(PASSED_ON):
        await call.catch_up()
    node = find_node(call.whole_state, call.path("node"))
    name = call.path("name")
    if not name or len(name) > NAME_CHARS_MAX or "/" in name:
        raise Problem("not_found", f"{shown(name)} is not a valid volume name")
    if call.request.get(PASSED_ON):
        return await _remove_copy(call, node, name)
    if call.identity.app and not may_delete_volume(call.whole_state, call.identity.app, name):
        raise Problem(
            "forbidden", "this token may delete only its previews' volumes; ask an operator"
        )
    engine_name = resolve_reference(call.whole_state, node.id, name)
    if engine_name is not None:
        if reference_of(call.whole_state, node.id, engine_name) == name != engine_name:
            await _check_only_copy(call, node, name, engine_name)
        if (reply := await _remove_if_known(call, node, engine_name)) is not None:
            return reply
    raise _no_volume(call.whole_state, node, name)


async def _check_only_copy(call: Call, node: Node, name: str, current: str) -> None:
    """Raise Problem if Docker has a volume `name` that the cluster state does not record.

    Once the current data is deleted, repeating the request would delete that volume too.
    """
    if name.endswith(ORIGINAL_SUFFIX) or is_set_aside(call.whole_state, node.id, name):
        return
    if claims_of(call.whole_state, node.id, current):
        return  # the removal is refused anyway, because the volume is claimed
    if forwarding.is_here(call, node):
        names = list(await call.api.cluster.local_tasks.volume_names())
    else:
        path = f"/v1/nodes/{node.id}/volumes"
        listed = await read_from(call, node, path, NodeVolumes, LIST_TIMEOUT_S)
        names = [item.name for item in listed.items]
    if name in names:
        raise Problem(
            "refused",
            f"{node.name} has two copies of volume {name}; specify which one",
            hint=f"cube volume rm {current} --node {node.name}    (the current data)\n"
            f"cube volume rm {name}{ORIGINAL_SUFFIX} --node {node.name}    (older data)",
        )


async def _remove_if_known(call: Call, node: Node, name: str) -> Reply[VolumeRemoved] | None:
    """Delete a Docker volume and its records. Return None if there is no such volume.

    If the volume has had data but is missing from Docker, it counts as removed. The records of one
    that was never created are dropped too.
    """
    storage = call.whole_state.storage
    known = storage.copies()
    copy = next((one for one in known if (one.node_id, one.engine_name) == (node.id, name)), None)
    records = records_named(call.whole_state, name if copy is None else copy.name)
    is_recorded = any(record.node_id == node.id for record in records)
    reply: Reply[VolumeRemoved] | None = None
    try:
        reply = await _remove_copy(call, node, name)
    except Problem as problem:
        if problem.code != "not_found":
            raise
    if reply is None or reply.status == HTTPStatus.NOT_FOUND:
        is_placeholder = isinstance(copy, VolumeData) and not (copy.must_exist or copy.contents)
        has_existed = copy is not None and not is_placeholder
        if not (has_existed or is_recorded):
            return None
        reply = call.json(VolumeRemoved(node=node.name, name=name)) if has_existed else None
    command: ForgetVolumeCopy | RelocateVolume | None = None
    if isinstance(copy, SetAsideCopy):
        command = ForgetVolumeCopy(node.id, name)
    elif copy is not None:
        command = RelocateVolume(copy.name, node.id)
    elif is_recorded and not storage.data_of(node.id, name).copy_id:
        command = RelocateVolume(name, node.id)
    if command is not None and (reply is None or reply.status == HTTPStatus.OK):
        # If there is no leader, the record stays in the state, where it pins a future job with the
        # same name to this node. Repeating the removal drops the record.
        with contextlib.suppress(Unavailable, OutcomeUnknown):
            # Applications may not change these records, so the node does it for them.
            actor = f"node:{call.api.cluster.node_id()}" if call.identity.app else call.actor
            await call.api.cluster.propose(command, actor=actor)
    return reply


async def _remove_copy(call: Call, node: Node, name: str) -> Reply[VolumeRemoved]:
    """Delete the Docker volume `name` on the node, unless a job or an operation claims it."""
    if claims := claims_of(call.whole_state, node.id, name):
        name = reference_of(call.whole_state, node.id, name)
        more = f" and {len(claims) - 1} more" if len(claims) > 1 else ""
        raise Problem(
            "refused",
            f"volume {name} on {node.name} belongs to {claims[0]}{more}",
            hint=release_hint(claims[0], name, node.name),
        )
    # A preview may have claimed the name of an older volume, which only its node knows about.
    app = call.identity.app or call.query.get("app", "")
    if forwarding.is_here(call, node):
        return await _remove_here(call, node, name, app)
    path = f"/v1/nodes/{node.id}/volumes/{quote(name, safe='')}"
    parameters = {"app": app} if app else None
    action = f"remove volume {name}"
    return await forwarding.ask(call, node, path, "DELETE", parameters=parameters, action=action)


async def _remove_here(call: Call, node: Node, name: str, app: str) -> Reply[VolumeRemoved]:
    try:
        is_gone = await call.api.cluster.local_tasks.remove_volume(name, app)
    except DriverFailed as failure:
        if failure.code != "volume_in_use":
            raise
        raise Problem(
            "refused",
            f"{failure.message} on {node.name}",
            hint="a task that was just removed may still use it; try again in a few seconds",
        ) from None
    if not is_gone:
        raise _no_volume(call.whole_state, node, name)
    return call.json(VolumeRemoved(node=node.name, name=name))


def _no_volume(state: ClusterState, node: Node, name: str) -> Problem:
    hints = [
        f"cube volume rm {copy.reference} --node {node.name}    (data that was set aside)"
        for copy in state.storage.set_aside
        if (copy.node_id, copy.name) == (node.id, name)
    ]
    return Problem(
        "not_found",
        f"node {node.name} has no volume {shown(name)} created by this cluster",
        hint="\n".join(hints[:CANDIDATES_MAX]) or "cube volume ls lists them",
    )
