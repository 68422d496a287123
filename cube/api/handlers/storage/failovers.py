"""Handlers that plan, start and acknowledge failovers to a volume's standby."""

from cube.api.bodies import read_empty_body
from cube.api.call import Call, Reply
from cube.api.errors import Problem
from cube.api.handlers.forecast import voters_of
from cube.api.handlers.storage import plans
from cube.api.handlers.storage.lookup import choose_node, find_volume
from cube.api.handlers.storage.operations import new_operation_id, start_operation
from cube.api.render_volumes import failover_view, whole_second
from cube.data.explain.aftermath import failovers_of_project
from cube.data.explain.missing_data import remedies
from cube.data.explain.standbys import (
    absent_part,
    describe_lost_copy,
    present_primary,
)
from cube.data.protection.failovers import (
    is_gone,
    is_last_copy,
    is_out_of_reach,
    leases_of_set,
    may_fail_over,
    usable_copy,
)
from cube.data.recovery.project_backups import is_project
from cube.data.recovery.volume_options import is_wal_archived
from cube.data.specs.project_files import main_volume
from cube.data.volumes.claims import NAMES_SHOWN_MAX, node_name, records_named
from cube.data.volumes.data_names import data_label
from cube.data.volumes.sets import VolumeSet
from cube.model.cluster import ClusterState
from cube.model.lifecycle import GIVE_UP_MS
from cube.model.storage.operations import VolumeData
from cube.model.storage.requests import StartFailover
from cube.model.storage.standbys import AcknowledgeFailover, Failover, StandbyCopy
from cube.model.units import format_duration, format_time, listed
from cube.model.views.volumes import Acknowledged, FailoverPlan, OperationView


async def plan_failover(call: Call) -> Reply[FailoverPlan]:
    """Show which writes a failover to a volume's standby would lose. Nothing is changed."""
    _check_quorum(call)
    return call.json(_plan(call.state, new_operation_id(call), call.path("volume"))[1])


async def fail_over_volume(call: Call) -> Reply[OperationView]:
    """Start a failover to a volume's standby, which loses the writes made after its last copy.

    Unless the standby is in sync, the volume's node must be down or removed, or be unable to use the
    data. Its data is set aside, not deleted.
    """
    data = await read_empty_body(call)
    _check_quorum(call)

    async def make_request(id_: str) -> StartFailover:
        return _plan(call.state, id_, call.path("volume"))[0]

    return await start_operation(call, data, make_request)


def _check_quorum(call: Call) -> None:
    """Raise Problem without a quorum, because the state then still shows a dead node as ready."""
    cluster = call.api.cluster
    voters = voters_of(cluster)
    if cluster.log_status().leader is None and not voters.keeps_quorum(""):
        nodes = call.state.nodes.values()
        names = listed(
            sorted(n.name for n in nodes if n.facts.member in voters.silent), NAMES_SHOWN_MAX
        )
        raise Problem(
            "refused",
            f"the cluster has no quorum without {names}, so nothing can fail over",
            hint=f"bring {names} back    (loses nothing)\n"
            "cube cluster recover    (on a surviving host, if that is impossible; then fail over)",
        )


def _plan(state: ClusterState, id_: str, reference: str) -> tuple[StartFailover, FailoverPlan]:
    """Return the command that starts a failover, and its effect. Raise Problem if it must fail."""
    data, volume_set = find_volume(state, reference)
    copy = _copy_to_use(state, data, volume_set, reference)
    request = StartFailover(
        id=id_,
        names=volume_set.named_volumes,
        source=data.node_id,
        target=copy.node_id,
    )
    plans.check_start(state, request)
    return request, FailoverPlan(
        volumes=request.names,
        source=node_name(state, data.node_id, data.name),
        source_id=data.node_id,
        source_status=plans.status_of(state.nodes.get(data.node_id)),
        target=state.name_of_node(copy.node_id),
        good_until=whole_second(copy.complete_until_ms(state.now_ms)),
        tasks=plans.service_tasks(state, volume_set),
        consequences=_consequences(state, volume_set, copy),
        lossless=copy.in_sync,
        label=data_label(state, request.names),
    )


def _copy_to_use(
    state: ClusterState, data: VolumeData, volume_set: VolumeSet, reference: str
) -> StandbyCopy:
    """Return the copy to fail over to. Raise Problem if there is none, or no need for it."""
    primary = node_name(state, data.node_id, data.name)
    standby = state.storage.standby_of_any(data.node_id, volume_set.names)
    if not may_fail_over(state, data.node_id, volume_set.names, is_automatic=False):
        node = state.nodes[data.node_id]
        target = "NODE" if standby is None else state.name_of_node(standby.target)
        hint = f"cube volume move {reference} {target}    (loses nothing)"
        detail = f"its node {primary} is {node.status.value}, and a failover would lose writes"
        if node.engine_down_at_ms:
            detail = (
                f"Docker on {primary} is down, but the volume's tasks may still be running there"
            )
            hint = (
                f"start Docker on {primary}    (loses nothing)\n"
                f"try again in {format_duration(GIVE_UP_MS)}    (if the tasks have stopped)\n"
                f"turn {primary} off, and try again    (if they have not)"
            )
        elif not node.accepts_tasks:
            hint += f"\ncube node show {primary}    (a failover is possible once it is down)"
        raise Problem("refused", detail, hint=hint)
    absent = absent_part(state, data.node_id, primary)
    other = f"bring {absent} back    (loses nothing)"
    if not absent and not state.storage.missing(data.node_id, volume_set.names):
        other = f"cube volume history {reference}    (lists its backups)"
    elif not absent:
        other = "\n".join(remedies(state, data))
    elif state.settings.volumes.repository:
        other += f"\ncube volume restore {reference}    (uses a backup)"
    if standby is None:
        raise Problem("refused", "it has no standby", hint=other)
    copy = usable_copy(state, volume_set)
    if copy is None and (lost := describe_lost_copy(state, standby)):
        raise Problem("refused", lost, hint=other)
    if copy is None:
        target = state.name_of_node(standby.target)
        raise Problem("refused", f"its standby on {target} has no complete copy yet", hint=other)
    if is_gone(state, copy.node_id):
        holder = state.name_of_node(copy.node_id)
        hint = f"bring {holder} back, and try again\n{other}"
        raise Problem("refused", f"its standby's copy is on {holder}, which is down too", hint=hint)
    return copy


def _consequences(state: ClusterState, volume_set: VolumeSet, copy: StandbyCopy) -> tuple[str, ...]:
    name = main_volume(volume_set.named_volumes)
    primary = node_name(state, volume_set.node_id, name)
    target = state.nodes[copy.node_id]
    lines = [f"all writes after {format_time(copy.at_ms)} are abandoned"]
    if in_sync := state.storage.in_sync(volume_set.node_id, volume_set.names):
        lines[0] += f", except for the commits in {listed(in_sync, NAMES_SHOWN_MAX)}"
    if added := [name for name in volume_set.names if name not in copy.names]:
        lines.append(f"{listed(added, NAMES_SHOWN_MAX)} did not exist then, and will start empty")
    if copy.in_sync or is_last_copy(state, volume_set.node_id, copy):
        moved = f"the data on {primary} is set aside, and the tasks restart on {target.name}"
        warnings = plans.bind_mount_warnings(state, volume_set, target)
        kept = f"nothing is lost, because {primary} sent a last copy when it shut down"
        if copy.in_sync:
            kept = "no acknowledged commit is lost, because the standby is in sync"
        if not is_out_of_reach(state, volume_set.node_id, volume_set.names):
            warnings += (
                f"Cube has found no fault on {primary}, and a failover empties unlogged tables; "
                f"for a planned change, use cube volume move {name}",
            )
        return (kept, moved, *(f"warning: {one}" for one in warnings))
    if (node := state.nodes.get(volume_set.node_id)) and not node.is_left_behind:
        if not state.storage.missing(volume_set.node_id, volume_set.names):
            absent = absent_part(state, volume_set.node_id, primary) or "the server"
            lines.append(f"if you wait and {absent} comes back, nothing is lost")
        lines.append(f"the data on {primary} is set aside, not deleted")
    data = state.storage.data_of(volume_set.node_id, name)
    if is_wal_archived(state, data):
        lines.append(f"warning: a restore may lose less; to compare: cube volume history {name}")
    elif data.backup is not None and data.backup.at_ms > copy.at_ms:
        newer = format_time(data.backup.at_ms)
        lines.append(
            f"warning: the backup from {newer} is newer; to use it: cube volume restore {name}"
        )
    tasks = plans.service_tasks(state, volume_set)
    unleased = leases_of_set(state, volume_set).unleased
    if volume_set.node_id not in state.nodes:  # its tasks are no longer recorded
        unleased = listed(tasks, NAMES_SHOWN_MAX)
    if unleased:
        lines.append(
            f"warning: {unleased} may still be running on {primary} and "
            "accepting writes, because no lease stops it; turn that host off if you can"
        )
    lines += [f"warning: {one}" for one in plans.bind_mount_warnings(state, volume_set, target)]
    if tasks:
        lines.append(f"{listed(tasks, NAMES_SHOWN_MAX)} will restart on {target.name}")
    return tuple(lines)


def find_failovers(state: ClusterState, name: str, node: str) -> list[Failover]:
    """Return the failovers of a project or of one volume, which may have been removed since.

    Raise Problem if the name is ambiguous, or `node` has no such volume.
    """
    if not node and is_project(state, name):
        return failovers_of_project(state, name)
    primaries = [
        (one, present_primary(state, one, name))
        for one in state.storage.failovers
        if name in one.names
    ]
    if not primaries:
        return []
    nodes = {one.node_id for one in records_named(state, name) if not one.is_retired}
    nodes |= {primary for one, primary in primaries if not one.is_acknowledged}
    if node or not nodes:  # a removed volume's acknowledged failovers make no name ambiguous
        nodes |= {primary for _, primary in primaries}
    chosen = choose_node(name, node, {one: node_name(state, one, name) for one in nodes})
    return [one for one, primary in primaries if primary == chosen]


async def acknowledge_failovers(call: Call) -> Reply[Acknowledged]:
    """Acknowledge the failovers of a volume or project, which clears their warnings.

    No data is deleted.
    """
    data = await read_empty_body(call)
    await call.catch_up()
    name, _, node = call.path("volume").partition("@")
    found = find_failovers(call.state, name, node)
    if not found:
        kind = "project" if not node and is_project(call.state, name) else "volume"
        if kind == "volume":
            _ = find_volume(call.state, call.path("volume"))
        hint = f"cube volume history {call.path('volume')}"
        raise Problem("not_found", f"{kind} {name} has not failed over", hint=hint)
    unseen = [one.id for one in found if not one.is_acknowledged]
    for id_ in unseen[:-1]:  # the request's key can identify only one command
        _ = await call.api.cluster.propose(AcknowledgeFailover(id_), actor=call.actor)
    # Acknowledging a loss again dismisses the files that have been counted since.
    ids = unseen or [max(reversed(found), key=lambda one: not one.is_lossless).id]
    _ = await call.propose(AcknowledgeFailover(ids[-1]), data)
    views = (
        failover_view(call.state, one) for one in call.state.storage.failovers if one.id in ids
    )
    return call.json(Acknowledged(items=tuple(views)))
