"""Report the progress of a node's drain.

The state does not record whether a stopped task was healthy. Each response therefore lists the
tasks that had to leave, with their health, and the caller sends that list back.
"""

from collections.abc import Collection, Mapping, Sequence

import msgspec

from cube.api.bodies import read_json
from cube.api.call import Call, Reply
from cube.api.handlers.jobs.deployments import deployment_view
from cube.api.handlers.storage.plans import drained_volumes
from cube.api.lookup import find_node
from cube.api.render_tasks import task_view, unplaced_view
from cube.api.slots import Unplaced, slots_of_job_fast
from cube.model.cluster import ClusterState, Node
from cube.model.deployment import DeploymentStatus
from cube.model.exposure import public_ports_of
from cube.model.job import JobType
from cube.model.lifecycle import NodeStatus
from cube.model.reasons import StopReason
from cube.model.storage.operations import VolumeOperation
from cube.model.storage.requests import OperationKind
from cube.model.task import Task
from cube.model.views.dry_runs import VolumeSetView
from cube.model.views.jobs import DeploymentView
from cube.model.views.nodes import DrainView
from cube.model.views.tasks import TaskView
from cube.scheduler.group_pass import moves_when_drained
from cube.scheduler.reconcile import reconcile

# How long a task or a volume may lack a place after the drain's last step. A slot usually gets a
# new task within a second after its old task has stopped.
PLACEMENT_WAIT_MS = 5_000
HICCUP_MS = 15_000  # how long a volume waits for a silent node, without which it may have to stay


class ProgressBody(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    """`seen` comes from the previous response. It says which departing tasks were healthy."""

    seen: dict[str, bool] = {}


async def show_drain(call: Call) -> Reply[DrainView]:
    """Show the progress of a node's drain. Nothing is changed.

    Ask once before you start the drain, when `moving` lists the tasks that would have to leave.
    Then ask until it is `done`, or no longer `draining` because it was cancelled.
    """
    state = call.state
    node = find_node(state, call.path("node"))
    body, _ = await read_json(call, ProgressBody)
    now_ms = call.api.now_ms()
    return await call.in_thread(lambda: call.json(drain_view(state, node, body.seen, now_ms)))


def drain_view(
    state: ClusterState, node: Node, seen_before: Mapping[str, bool], now_ms: int
) -> DrainView:
    """Return the progress of the node's drain, or its starting point if it has not begun."""
    moving_sets, staying_sets = _volume_sets(state, node)
    with_volumes = {name for volume_set in moving_sets for name in volume_set.tasks}
    here = [task for task in state.tasks_of_node(node.id) if not task.ended]
    held = _held_by_rollouts(state, here)
    blocked = _blocked(state, here, now_ms) - with_volumes
    moving = {
        task.name: task
        for task in here
        if task.name not in blocked
        if task.name not in held and (task.name in with_volumes or not _stays(state, task))
    }
    staying = {task.name: task for task in here if task.name not in moving}

    seen = dict(seen_before)
    for name, task in moving.items():
        seen[name] = seen.get(name, False) or (task.serving and not task.one_off)
    gone = seen.keys() - moving.keys() - staying.keys()
    placed, pending = _replacements(state, node, gone | moving.keys())
    replaced = gone & placed.keys()
    starting = {name for name in replaced if seen[name] and not placed[name].serving}
    unplaced = gone & pending.keys()
    finished = gone - replaced - unplaced

    is_draining = node.drain_deadline_ms is not None
    lacks_place = bool(unplaced or staying_sets) or any(seen[name] for name in finished)
    may_find_place = lacks_place and _has_recent_step(state, node, gone, now_ms)
    may_find_place |= bool(staying_sets) and _has_hiccup(state, now_ms)
    rows: dict[str, Task | Unplaced] = {**pending, **moving, **placed}
    return DrainView(
        draining=is_draining,
        done=is_draining and not (moving or moving_sets or starting or may_find_place),
        moving=tuple(sorted(moving)),
        staying=tuple(sorted(staying)),
        finishing=tuple(sorted(task.name for task in here if _ends_by_itself(state, task))),
        starting=tuple(sorted(starting)),
        moved=tuple(sorted(replaced - starting)),
        unplaced=tuple(sorted(unplaced | blocked)),
        finished=tuple(sorted(finished)),
        moving_volumes=tuple(name for volume_set in moving_sets for name in volume_set.volumes),
        staying_volumes=tuple(staying_sets),
        held_by=tuple({deployment.id: deployment for deployment in held.values()}.values()),
        tasks=tuple(_row_view(state, rows[name]) for name in sorted(rows)),
        seen=seen,
    )


def _blocked(state: ClusterState, here: Sequence[Task], now_ms: int) -> set[str]:
    """Return the names of the tasks that keep running because no other node can take their group."""
    groups = {
        (job_id, blocked.successor.group)
        for job_id in {task.job_id for task in here}
        for blocked in reconcile(state, state.jobs[job_id], now_ms).blocked
        if blocked.successor.reason is StopReason.DRAIN and not blocked.is_passing
    }
    return {task.name for task in here if task.live and (task.job_id, task.group) in groups}


def _volume_sets(
    state: ClusterState, node: Node
) -> tuple[list[VolumeSetView], list[VolumeSetView]]:
    """Return the node's volume sets that have yet to move, and those that stay."""
    copying = {
        name for move in _moves(state, node) if move.is_active for name in move.request.names
    }
    moving: list[VolumeSetView] = []
    staying: list[VolumeSetView] = []
    for volume_set in drained_volumes(state, node):
        if volume_set.target or copying.intersection(volume_set.volumes):
            moving.append(volume_set)
        else:
            staying.append(volume_set)
    return moving, staying


def _moves(state: ClusterState, node: Node) -> list[VolumeOperation]:
    return [
        operation
        for operation in state.storage.operations
        if operation.request.kind is OperationKind.MOVE and operation.request.source == node.id
    ]


def _stays(state: ClusterState, task: Task) -> bool:
    """Return True if the task runs until the deadline, unless a volume's move takes it along."""
    group = state.group_of(task)
    if not task.live or task.is_standby or group is None:
        return False
    return bool(task.one_off) or not moves_when_drained(state, state.jobs[task.job_id], group, task)


def _ends_by_itself(state: ClusterState, task: Task) -> bool:
    if task.one_off:
        return not task.is_standby
    return state.jobs[task.job_id].spec.type is JobType.BATCH


def _held_by_rollouts(state: ClusterState, here: Sequence[Task]) -> dict[str, DeploymentView]:
    """Map the name of each task that waits for a user to promote or resume a deployment to it.

    Such a task's slot serves in two versions, and both keep running until then.
    """
    held = {}
    for job_id in sorted({task.job_id for task in here}):
        job = state.jobs[job_id]
        if job.deployment is None or not job.deployment.is_open:
            continue
        tasks = state.tasks_of_job(job_id)
        deployment = deployment_view(state, job, job.deployment, tasks)
        if not (deployment.awaits_promotion or deployment.status == DeploymentStatus.PAUSED):
            continue
        versions: dict[str, set[int]] = {}
        for task in tasks:
            if task.live and task.serving:
                versions.setdefault(task.name, set()).add(task.version)
        for task in here:
            if len(versions.get(task.name, ())) > 1:
                held[task.name] = deployment
    return held


def _replacements(
    state: ClusterState, node: Node, names: Collection[str]
) -> tuple[dict[str, Task], dict[str, Unplaced]]:
    """Return the named slots' tasks on other nodes, and the slots that await one, by name."""
    placed: dict[str, Task] = {}
    pending: dict[str, Unplaced] = {}
    for job_name in {name.partition(".")[0] for name in names}:
        job = state.job_named(job_name)
        if job is None:
            continue
        for _, row in slots_of_job_fast(state, job).listed:
            if row.name not in names:
                continue
            if isinstance(row, Unplaced):
                pending[row.name] = row
            elif row.live and row.node_id != node.id:
                placed[row.name] = row
    return placed, pending


def _has_recent_step(state: ClusterState, node: Node, gone: Collection[str], now_ms: int) -> bool:
    """Return True if one of the `gone` tasks, or a volume's move, has only just ended."""
    times_ms = [task.state_at_ms for task in state.tasks_of_node(node.id) if task.name in gone]
    times_ms += [move.step_at_ms for move in _moves(state, node)]
    return any(now_ms - at_ms < PLACEMENT_WAIT_MS for at_ms in times_ms)


def _has_hiccup(state: ClusterState, now_ms: int) -> bool:
    return any(
        node.status is NodeStatus.SUSPECT and now_ms - node.status_at_ms < HICCUP_MS
        for node in state.nodes.values()
    )


def _row_view(state: ClusterState, row: Task | Unplaced) -> TaskView:
    if isinstance(row, Unplaced):
        return unplaced_view(row, None)
    node = state.nodes.get(row.node_id)
    network = state.settings.network.range
    return task_view(row, node, state.group_of(row), network, public_ports_of(state, row))
