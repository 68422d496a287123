"""Say which services a dead host or engine has taken down, and when they will be back."""

import math
from collections.abc import Collection, Sequence

from cube.api.shortfalls import RECOVERY_MS, Gap
from cube.data.protection.failovers import is_gone, usable_copy
from cube.data.protection.leases import stopped_within_ms
from cube.data.protection.set_plans import FAILOVER_NODES_MIN
from cube.data.specs.database_servers import is_network_database
from cube.data.specs.project_files import main_volume
from cube.data.volumes.claims import volume_reference
from cube.data.volumes.data_names import data_names
from cube.data.volumes.sets import VolumeSet, data_sets
from cube.model.cluster import ClusterState, Job, Node
from cube.model.diagnostics.site_names import visitors_back_at_ms
from cube.model.findings import EngineDown, JobDown, NodeDown, TasksUnplaced
from cube.model.ids import NodeId
from cube.model.lifecycle import GIVE_UP_MS, NodeStatus
from cube.model.units import format_duration, listed
from cube.scheduler.failovers import Blocker, failover_outlook
from cube.scheduler.restart import has_finished

ESTIMATE_STEP_MS = 5_000  # estimates are rounded up to this, and then get one step more
NAMES_SHOWN_MAX = 3


def is_down_without(state: ClusterState, job: Job, missing: Collection[str]) -> bool:
    """Return True if the missing groups take visitors, are needed by others, or are all there is."""
    groups = {name: group for name, group in job.spec.groups.items() if not group.one_shot}
    needed = {
        name.removeprefix(f"{job.name}/")
        for group in job.spec.groups.values()
        for name in group.depends_on
    }
    needed |= {
        name
        for name, group in groups.items()
        if group.ingress or any(port.publish or port.host for port in group.ports.values())
    }
    others = (name for name, group in groups.items() if group.count and name not in missing)
    remaining = (name for name in others if not has_finished(state, job, name))
    return bool(missing) and (not needed.isdisjoint(missing) or not any(remaining))


def has_failed(state: ClusterState, node_id: NodeId | None) -> bool:
    """Return True if the node is down, or has lost its Docker Engine."""
    return node_id is not None and bool(
        is_gone(state, node_id) or state.nodes[node_id].engine_down_at_ms
    )


def failover_at_ms(state: ClusterState, volume_set: VolumeSet, now_ms: int) -> int | None:
    """Return when the set fails over without a person's help, or None if it does not."""
    outlook = failover_outlook(state, volume_set, now_ms)
    if outlook.blocker is Blocker.IN_PROGRESS:
        return next(
            item.step_at_ms for item in state.storage.operations if item.id == outlook.detail
        )
    if outlook.blocker is Blocker.NODE_UP and has_failed(state, volume_set.node_id):
        return state.nodes[volume_set.node_id].engine_down_at_ms + GIVE_UP_MS
    return None if outlook.blocker else outlook.at_ms


def job_down(state: ClusterState, job: Job, outages: Sequence[Gap], now_ms: int) -> JobDown:
    """Return the finding for a job of which some group has no serving task.

    If no dead host explains that, it is hidden, so that an earlier one is not resolved too soon.
    """
    by_node: dict[NodeId, list[Gap]] = {}
    for gap in outages:
        if gap.failed_node and has_failed(state, gap.failed_node):
            by_node.setdefault(gap.failed_node, []).append(gap)
    found = (_on_node(state, job, state.nodes[id_], gaps, now_ms) for id_, gaps in by_node.items())
    return max(found, key=lambda down: down.is_stuck, default=JobDown(job.name, is_hidden=True))


def _on_node(state: ClusterState, job: Job, node: Node, gaps: list[Gap], now_ms: int) -> JobDown:
    groups = {gap.group for gap in gaps}
    names = [] if is_down_without(state, job, groups) else sorted(map(job.spelling.service, groups))
    is_stuck, detail = _outlook(state, job, node, gaps, now_ms)
    return JobDown(
        job.name,
        ", ".join(names[:NAMES_SHOWN_MAX]),
        is_stuck,
        detail=detail,
        cause=(NodeDown if is_gone(state, node.id) else EngineDown)(node.name).problem,
        is_outage=True,
    )


def _outlook(
    state: ClusterState, job: Job, node: Node, gaps: Sequence[Gap], now_ms: int
) -> tuple[bool, str]:
    """Return whether the job stays down, and a sentence that says why or for how long."""
    start_at_ms = max(node.status_at_ms, *(gap.since_ms for gap in gaps))
    if not is_gone(state, node.id):
        start_at_ms = max(start_at_ms, node.engine_down_at_ms + GIVE_UP_MS)
    targets = {gap.moved_to for gap in gaps if gap.moved_to}
    waiting = [gap for gap in gaps if gap.cause_on]
    with_data: set[str] = set()
    for volume_set in data_sets(state, job):
        users = {group for job_id, group, _ in volume_set.slots if job_id == job.id}
        if volume_set.node_id != node.id or users.isdisjoint(gap.group for gap in waiting):
            continue
        copy = usable_copy(state, volume_set)
        at_ms = failover_at_ms(state, volume_set, now_ms)
        if copy is None or at_ms is None:
            return True, f"it stays down until you act, because {_obstacle(state, job, volume_set)}"
        start_at_ms = max(start_at_ms, at_ms)
        targets.add(copy.node_id)
        with_data |= users
    for gap in waiting:
        group = job.spec.groups[gap.group]
        if gap.group in with_data:
            continue
        # Without a detail, the scheduler has not been asked, because too many jobs lack tasks.
        fits_nowhere = gap.kind is TasksUnplaced and gap.detail
        if fits_nowhere or (is_network_database(group) and not group.is_leased):
            return True, "; ".join(filter(None, ("it stays down until you act", gap.detail)))
        if group.is_leased:
            start_at_ms = max(start_at_ms, node.status_at_ms + stopped_within_ms(group))
    if waiting and now_ms > start_at_ms + RECOVERY_MS:
        return True, "; ".join(filter(None, ("it should have been back by now", waiting[0].detail)))
    hosts = listed(sorted(map(state.name_of_node, targets)), NAMES_SHOWN_MAX) if targets else ""
    place = hosts and f" on {hosts}"
    visitors_at_ms = visitors_back_at_ms(state, job, node, now_ms)
    is_cached = visitors_at_ms is not None and visitors_at_ms > max(start_at_ms, now_ms)
    back_at_ms = max(start_at_ms, visitors_at_ms or 0)
    wait_ms = math.ceil(max(0, back_at_ms - now_ms) / ESTIMATE_STEP_MS + 1) * ESTIMATE_STEP_MS
    when = f"should be back in about {format_duration(wait_ms)}"
    text = f"it {when if waiting or is_cached else 'is starting again'}{place}"
    if visitors_at_ms is None:
        return False, f"{text}, but not for visitors whom DNS sends to {node.name}"
    return False, f"{text}, without your help"


def _obstacle(state: ClusterState, job: Job, volume_set: VolumeSet) -> str:
    """Say why data on a failed host is not available elsewhere, and whether a backup could help."""
    data = f"its data ({data_names(state, job, volume_set.names)})"
    if usable_copy(state, volume_set):
        return f"{data} will not fail over by itself"
    node_id = volume_set.node_id
    host = state.name_of_node(node_id)
    name = main_volume(volume_set.names)
    if state.storage.data_of(node_id, name).backup is None:
        return f"{data} is only on {host}"
    restore = f"cube volume restore {volume_reference(state, node_id, name)}"
    return f"{data} is on {host}; if that is lost, go back to a backup with {restore}"


def replacement_of(state: ClusterState, node: Node) -> str:
    """Return the name of a working node that has joined since this one went down, or ""."""
    newcomers = (other for other in state.nodes.values() if other.joined_at_ms > node.status_at_ms)
    return min((other.name for other in newcomers if not has_failed(state, other.id)), default="")


def is_short_of_hosts(state: ClusterState) -> bool:
    """Return True if failures have left too few hosts for a failover."""
    ready = sum(node.status is NodeStatus.READY for node in state.nodes.values())
    return ready < min(FAILOVER_NODES_MIN, len(state.nodes))
