"""Handlers that make the data that a restore, import or failover set aside current again."""

from __future__ import annotations

from cube.api.bodies import read_empty_body
from cube.api.call import Call, Reply
from cube.api.errors import Problem
from cube.api.handlers.storage.lookup import find_any_volume, find_set_aside
from cube.api.handlers.storage.operations import new_operation_id, start_operation
from cube.api.handlers.storage.plans import replace_plan, status_of
from cube.model.cluster import ClusterState
from cube.model.lifecycle import NodeStatus
from cube.model.major_upgrades import version_for
from cube.model.storage.operations import (
    OperationKind,
    SetAsideCopy,
    SetAsideReason,
    StartVolumeOperation,
)
from cube.model.units import format_time
from cube.model.views.volumes import OperationView, ReplacePlan
from cube.model.volume_claims import records_named
from cube.model.volume_sets import set_of


async def plan_undo(call: Call) -> Reply[ReplacePlan]:
    """Show which data an undo would bring back. Nothing is changed."""
    return call.json(_plan(call.state, new_operation_id(call), call.path("volume"))[1])


async def undo_replacement(call: Call) -> Reply[OperationView]:
    """Start reverting a volume to its state before the last restore, import or failover.

    The path may also name the data that was set aside. The current data is set aside in turn.
    """
    data = await read_empty_body(call)

    async def make_request(id_: str) -> StartVolumeOperation:
        return _plan(call.state, id_, call.path("volume"))[0]

    return await start_operation(call, data, make_request)


def _plan(
    state: ClusterState, id_: str, reference: str
) -> tuple[StartVolumeOperation, ReplacePlan]:
    copy = find_set_aside(state, reference, "") or _last_replaced(state, reference)
    owners = [
        data
        for data in state.storage.data.values()
        if (data.name, data.series) == (copy.name, copy.series)
    ]
    owners = [data for data in owners if data.must_exist or set_of(state, data.node_id, data.name)]
    data, volume_set = find_any_volume(state, f"{copy.name}@{owners[0].node_id if owners else ''}")
    together = state.storage.set_aside_with(copy.node_id, copy.engine_name)
    request = StartVolumeOperation(
        id=id_,
        kind=OperationKind.UNDO,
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
        lines.append(
            f"{job.name} will return to v{entry.version}, whose PostgreSQL reads that data"
        )
    elif copy.job_id:
        lines.append("warning: that data needs another major version of PostgreSQL")
    if copy.reason is SetAsideReason.STANDBY:
        lines.append("warning: this was a standby's copy, which may be old or half-written")
    return request, replace_plan(state, request, f"{copy.reference}@{copy.node_id}", lines)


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
