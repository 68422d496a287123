"""Handlers that make the data that a restore, import or failover set aside current again."""

from msgspec.structs import replace

from cube.api.bodies import read_empty_body
from cube.api.call import Call, Reply
from cube.api.errors import Problem
from cube.api.handlers.storage import projects
from cube.api.handlers.storage.lookup import find_any_volume, find_set_aside
from cube.api.handlers.storage.operations import Start, new_operation_id, start_operation
from cube.api.handlers.storage.plans import (
    migration_warnings,
    other_tasks,
    project_warnings,
    replace_plan,
    status_of,
)
from cube.data.deploys.major_upgrades import version_for
from cube.data.recovery.project_backups import is_project, project_records
from cube.data.volumes.claims import records_named, volume_reference
from cube.data.volumes.sets import VolumeSet, set_of, set_or_alone
from cube.model.cluster import ClusterState, JobVersion
from cube.model.ids import NodeId
from cube.model.lifecycle import NodeStatus
from cube.model.storage.operations import SetAsideCopy, SetAsideReason
from cube.model.storage.requests import OperationKind, StartUndo
from cube.model.units import format_time
from cube.model.views.volumes import OperationView, ReplacePlan
from cube.scheduler.gathering import left_behind


async def plan_undo(call: Call) -> Reply[ReplacePlan]:
    """Show which data an undo would bring back. Nothing is changed."""
    return call.json(_plan(call.state, new_operation_id(call), call.path("volume"))[1])


async def undo_replacement(call: Call) -> Reply[OperationView]:
    """Start reverting a volume to its state before the last restore, import or failover.

    The path may also name a project, or set-aside data. The current data is set aside in turn.
    """
    data = await read_empty_body(call)

    async def make_request(id_: str) -> Start:
        return _plan(call.state, id_, call.path("volume"))[0]

    return await start_operation(call, data, make_request)


def _plan(state: ClusterState, id_: str, reference: str) -> tuple[Start, ReplacePlan]:
    if is_project(state, reference):
        return _plan_project(state, id_, reference)
    request, plan = _plan_volume(state, id_, reference)
    volume_set = set_or_alone(state, *request.key)
    jobs = {record.job for record in volume_set.records}
    restored = {copy.engine_name for job in jobs for copy in _last_restored(state, job)}
    copy = state.storage.set_aside_for(request)[request.volume]
    warnings = list(migration_warnings(state, request, copy.at_ms))
    if request.set_aside in restored:
        warnings += project_warnings(state, volume_set, "undo")
    lines = (*plan.consequences, *(f"warning: {warning}" for warning in warnings))
    others = other_tasks(state, request, copy.at_ms)
    return request, replace(plan, consequences=lines, other_tasks=others)


def _last_restored(state: ClusterState, project: str) -> list[SetAsideCopy]:
    """Return the copies that the project's last restore or undo set aside."""
    series = {
        (record.name, state.storage.data_of(record.node_id, record.name).series)
        for record in project_records(state, project)
    }
    copies = [
        copy
        for copy in state.storage.set_aside
        if (copy.name, copy.series) in series
        and copy.replaced_by in (OperationKind.RESTORE, OperationKind.UNDO)
        and copy.reason is SetAsideReason.REPLACED
    ]
    return [copy for copy in copies if copy.at_ms == copies[-1].at_ms]


def _plan_project(state: ClusterState, id_: str, project: str) -> tuple[Start, ReplacePlan]:
    parts: list[StartUndo] = []
    lines: list[str] = []
    copies = _last_restored(state, project)
    for copy in copies:
        if copy.job_id:
            detail = f"the previous data of {copy.name} needs another major version of PostgreSQL"
            raise Problem("refused", detail, hint=f"cube volume undo {copy.name}")
        if not any(part.target == copy.node_id and copy.name in part.names for part in parts):
            request, plan = _plan_volume(state, id_, f"{copy.reference}@{copy.node_id}")
            parts.append(request)
            lines += plan.consequences
    if not parts:
        detail = "there is no set-aside data left from a restore"
        hint = f"cube volume history {project}    (to undo anything else, name its volume)"
        raise Problem("refused", detail, hint=hint)
    warnings = projects.side_effects(state, project, parts, copies[0].at_ms)
    lines += [f"warning: {warning}" for warning in warnings]
    if tasks := projects.restarted_tasks(state, project):
        lines.append(f"all services of {project} will restart")
    return projects.checked(state, project, parts), ReplacePlan(
        volumes=tuple(name for part in parts for name in part.names),
        reference=project,
        target=", ".join(sorted({state.name_of_node(part.target) for part in parts})),
        tasks=tasks,
        consequences=tuple(dict.fromkeys(lines)),
    )


def _plan_volume(state: ClusterState, id_: str, reference: str) -> tuple[StartUndo, ReplacePlan]:
    copy = find_set_aside(state, reference, "") or _last_replaced(state, reference)
    owners = [
        data
        for data in state.storage.data.values()
        if (data.name, data.series) == (copy.name, copy.series)
    ]
    owners = [data for data in owners if data.must_exist or set_of(state, data.node_id, data.name)]
    data, volume_set = find_any_volume(state, f"{copy.name}@{owners[0].node_id if owners else ''}")
    together = state.storage.set_aside_with(copy.node_id, copy.engine_name)
    request = StartUndo(
        id=id_,
        names=tuple(name for name in volume_set.named_volumes if name in together),
        source=data.node_id,
        target=copy.node_id,
        set_aside=copy.engine_name,
    )
    node = state.name_of_node(copy.node_id)
    since = format_time(copy.at_ms)
    if state.nodes[copy.node_id].status is not NodeStatus.READY:
        detail = (
            f"the data to revert to is on {node}, which is {status_of(state.nodes[copy.node_id])}"
        )
        raise Problem("refused", detail, hint=f"bring {node} back, and then try again")
    lines = [f"the tasks will use the data set aside on {node} at {since}, without later writes"]
    if copy.replaced_by is OperationKind.FAILOVER:
        lines.append("a failover left that data behind; for other data, see cube volume history")
    if found := version_for(state, request):
        job, entry = found
        _require_together(state, entry, volume_set, copy.node_id)
        lines.append(
            f"{job.name} will return to v{entry.version}, whose PostgreSQL reads that data"
        )
    elif copy.job_id:
        lines.append("warning: that data needs another major version of PostgreSQL")
    if copy.reason is SetAsideReason.STANDBY:
        lines.append("warning: this was a standby's copy, which may be old or half-written")
    return request, replace_plan(state, request, f"{copy.reference}@{copy.node_id}", lines)


def _require_together(
    state: ClusterState, entry: JobVersion, volume_set: VolumeSet, target: NodeId
) -> None:
    """Raise Problem if the version that an undo returns to would find its volumes apart."""
    if not (sets := left_behind(state, entry.spec, volume_set, target)):
        return
    node = state.name_of_node(target)
    references = [volume_reference(state, *found.key) for found in sets]
    raise Problem(
        "refused",
        f"that data needs v{entry.version}, and its volume {references[0]} is not on {node}",
        hint="\n".join(
            f"cube volume move {name} {node}    (then try again)" for name in references
        ),
    )


def _last_replaced(state: ClusterState, reference: str) -> SetAsideCopy:
    """Return the copy that the volume had last. A move replaces no data, so it does not count."""
    data, _ = find_any_volume(state, reference)
    is_only = all(one.node_id == data.node_id for one in records_named(state, data.name))
    copies = [
        copy
        for copy in state.storage.set_aside
        if copy.name == data.name
        and copy.replaced_by is not OperationKind.MOVE
        and copy.reason in (SetAsideReason.REPLACED, SetAsideReason.STRAY)
        and (is_only or copy.series == data.series)
    ]
    if not copies:
        detail = "there is no set-aside data left from a restore, import or failover"
        raise Problem("refused", detail, hint=f"cube volume history {reference}")
    return max(reversed(copies), key=lambda copy: copy.at_ms)
