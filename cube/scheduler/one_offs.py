"""Choose a node for a one-off command, and clean up after it. See cube.model.one_offs."""

from collections.abc import Sequence

from cube.data.specs.plan import stores_joined_data
from cube.data.volumes.one_offs import tool_volumes
from cube.model.cluster import ClusterState, Job, Node
from cube.model.ids import NodeId
from cube.model.images.platforms import mismatch
from cube.model.lifecycle import NodeStatus, TaskState
from cube.model.one_offs import ONE_OFF_KEPT_MS
from cube.model.reasons import StopReason
from cube.model.task import Task
from cube.scheduler import filters
from cube.scheduler.locality import describe_location, format_locations, local_volumes
from cube.scheduler.projects import project_host
from cube.scheduler.work import WorkDraft

UNSTARTED_KEPT_MS = 10_000  # lets the waiting client learn why its task did not start


def node_for(
    state: ClusterState, job: Job, name: str, slot: int, *, is_tool: bool = False
) -> Node | str:
    """Return the node for a one-off in a slot of the group `name`, or the reason why there is none.

    The slot's volumes or network decide, even if their node is cordoned. Otherwise, the node of the
    slot's newest task is preferred, because it has the image and the same host directories. New
    volumes of a project with `max_loss` go to the project's host.
    """
    group = job.spec.groups[name]
    tasks = [task for task in state.tasks_under(job) if task.slot == slot]
    tasks.sort(key=lambda task: -task.fence)
    if group.partner:
        for task in tasks:
            if task.group == group.partner and task.live and task.state is TaskState.RUNNING:
                return _ready(state, task.node_id) or f"the node of {task.name} is not ready"
        return f"{job.name}.{group.partner}.{slot}, whose network it uses, is not running"
    volumes = (
        tool_volumes(state, job, name) if is_tool else local_volumes(state, job, name, group, slot)
    )
    if is_tool and len({volume.node_id for volume in volumes}) > 1:
        places = format_locations(state, volumes)
        return f"its volumes are on different nodes ({places}); use cube volume move"
    if volumes:
        if volumes[0].lost_with:
            return f"its volume {volumes[0].name} was lost with node {volumes[0].lost_with}"
        return _ready(state, volumes[0].node_id) or describe_location(state, volumes[:1])
    used = {task.node_id for task in state.tasks_under(job)}
    own = [task for task in tasks if task.group == name]
    rejected = {task.node_id for task in own if task.state is TaskState.REJECTED}
    alike = (task for task in tasks if task.live and _image_of(state, task) == group.image)
    usual = next((task.node_id for task in (*own, *alike)), None)
    if stores_joined_data(state, job, name) and (host := project_host(state, job)):
        usual = host.id
    nodes = [
        node
        for node in state.nodes.values()
        if node.accepts_tasks
        and not filters.unsuited(group, node)
        and (driver := node.facts.drivers.get(group.driver)) is not None
        and driver.works
        and (driver.healthy or node.id in used)
    ]
    if not nodes:
        return "no available node has the group's driver and free disk space, and meets its constraints"
    platforms = state.platforms_of(job, group)
    able = [node for node in nodes if filters.can_run_image(group, node, platforms)]
    if not able:
        return mismatch(platforms, group.docker.platform, min(node.processor for node in nodes))

    def cost(node: Node) -> tuple[bool, bool, int, NodeId]:
        free_bytes = state.free(node).expected.memory_bytes
        return node.id in rejected, node.id != usual, -free_bytes, node.id

    return min(able, key=cost)


def _image_of(state: ClusterState, task: Task) -> str | None:
    group = state.group_of(task)
    return None if group is None else group.image


def _ready(state: ClusterState, node_id: NodeId) -> Node | None:
    node = state.nodes.get(node_id)
    return node if node is not None and node.status is NodeStatus.READY else None


def reconcile_one_off(draft: WorkDraft, tasks: Sequence[Task], *, is_attached: bool) -> None:
    """Stop the task at its node's drain deadline, and forget it once it has finished."""
    for task in tasks:
        node = draft.state.nodes.get(task.node_id)
        if task.released:
            attached_ms = (
                UNSTARTED_KEPT_MS if task.exit_code is None and not draft.job.deleted else 0
            )
            due_ms = task.finished_at_ms + (attached_ms if is_attached else ONE_OFF_KEPT_MS)
            if due_ms <= draft.now_ms:
                draft.reaps.append(task.id)
            else:
                draft.wake(due_ms)
        elif task.live and node is not None and node.drain_deadline_ms is not None:
            if node.drain_deadline_ms <= draft.now_ms or task.is_standby:  # a standby never ends
                draft.stops.append((task.id, StopReason.DRAIN_DEADLINE))
            else:
                draft.wake(node.drain_deadline_ms)
