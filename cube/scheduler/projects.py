"""Keep the data of a project with `max_loss` on one host. See cube.data.specs.plan.

Services without a volume start there too, unless they have replicas, because their images may turn
out to keep data. All of this is a preference: a task that does not fit runs elsewhere, and its data
gets a standby of its own.
"""

from collections import Counter
from collections.abc import Collection, Sequence

from msgspec.structs import replace

from cube.data.protection.failovers import is_gone, usable_copy
from cube.data.specs.plan import is_joined, is_joined_volume, parts_of, stores_joined_data
from cube.data.volumes.claims import unassigned_copies
from cube.data.volumes.sets import VolumeSet, set_or_alone
from cube.model.cluster import ClusterState, Job, Node
from cube.model.resources import NOTHING
from cube.model.storage.volumes import retired_id, volumes_of
from cube.scheduler import filters
from cube.scheduler.locality import local_volumes, pin_request
from cube.scheduler.move_targets import move_obstacles, utilisation
from cube.scheduler.work import PlacementRequest, WorkDraft


def storing_groups(state: ClusterState, job: Job) -> list[str]:
    """Return the groups that are known to have data in the project's set, or to run beside them."""
    return [name for name in sorted(job.spec.groups) if stores_joined_data(state, job, name)]


def joined_sets(state: ClusterState, job: Job) -> list[VolumeSet]:
    """Return the existing sets that belong in the project's one set, largest first.

    `job` need not be in the state yet.
    """
    groups = storing_groups(state, job)
    names = {name for group in groups for name in volumes_of(job.spec.groups[group])}
    recorded = [*state.volumes.get(job.id, {}).values()]
    retired = state.volumes.get(retired_id(job.name), {}).values()
    present = {record.name for record in recorded}
    recorded += [record for record in retired if record.name not in present]
    own = (one for one in recorded if is_joined_volume(job, one) and not one.is_dropped)
    places = [(one.node_id, one.name) for one in own]
    if new := names - {name for _, name in places}:
        places += [(one.node_id, one.name) for one in unassigned_copies(state) if one.name in new]
    sets = {set_or_alone(state, *place) for place in places}
    return sorted(sets, key=lambda one: (-len(one.names), one.names, one.node_id))


def can_run(state: ClusterState, job: Job, groups: Collection[str], node: Node) -> bool:
    """Return True if the node has room for all tasks of these groups that it does not run yet."""
    own = (task for task in state.tasks_of_job(job.id) if task.live and task.node_id == node.id)
    present = {(task.group, task.slot) for task in own}
    slots = tuple(
        (job.id, name, slot)
        for name in groups
        for slot in range(job.spec.groups[name].count)
        if (name, slot) not in present
    )
    tasks = VolumeSet(node_id=node.id, names=(), slots=slots, records=())
    if state.jobs.get(job.id) is not job:
        state = replace(state, jobs=state.jobs.set(job.id, job))
    return not move_obstacles(state, tasks, node, state.now_ms)


def best_host(state: ClusterState, job: Job, sets: Sequence[VolumeSet]) -> Node | None:
    """Return the node that can run all groups with joined data after the fewest moves, if any."""
    volumes = Counter(one.node_id for one in sets for _ in one.names)
    parts = parts_of(job.spec)
    own = (task for task in state.tasks_of_job(job.id) if task.live and task.group in parts)
    tasks = Counter(task.node_id for task in own if not parts[task.group].exemption)

    def cost(node: Node) -> tuple[int, int, float, str]:
        used = utilisation(node, state.reserved.get(node.id, NOTHING))
        return -volumes[node.id], -tasks[node.id], used, node.name

    groups = storing_groups(state, job)
    for node in sorted(state.nodes.values(), key=cost):
        away = (one for one in sets if one.node_id != node.id)
        is_blocked = any(move_obstacles(state, one, node, state.now_ms) for one in away)
        if not is_blocked and can_run(state, job, groups, node):
            return node
    return None


def pin_to_project(draft: WorkDraft) -> None:
    """Send the slots that have no data yet to the project's host, if it has room for them."""
    state = draft.state
    job = draft.job
    free = [at for at, request in enumerate(draft.requests) if _is_free(draft, request)]
    if not free or (node := project_host(state, job)) is None:
        return
    # Groups with data may still be waiting for others, which must leave room for them.
    groups = set(storing_groups(state, job))
    for at in free:
        request = draft.requests[at]
        context = filters.context_of(state, request, draft.now_ms)
        is_poor = node.id in (*request.failed_on, *request.failing_nodes)
        if is_poor or any(filters.reasons(context, node)):
            continue
        if can_run(state, job, groups | {request.group}, node):
            groups.add(request.group)
            draft.requests[at] = pin_request(request, [(slot, node.id) for slot in request.slots])


def _is_free(draft: WorkDraft, request: PlacementRequest) -> bool:
    group = request.spec
    part = parts_of(draft.job.spec).get(request.group)
    if part is None or part.exemption or request.replaces or group.partner or group.everywhere:
        return False
    if not (part.volumes and is_joined(draft.job, request.group)):
        return not (request.only_on or group.placement.affinities)
    return not any(
        local_volumes(draft.state, draft.job, request.group, group, slot) for slot in request.slots
    )


def project_host(state: ClusterState, job: Job) -> Node | None:
    """Return the node that has the project's data, or is about to get it."""
    if not (sets := joined_sets(state, job)):
        return best_host(state, job, sets)
    primary = sets[0].node_id
    copy = usable_copy(state, sets[0])
    return state.nodes.get(copy.node_id if copy and is_gone(state, primary) else primary)
