"""Put off stopping a serving task until its replacement has a place, and its image is there.

See successors.py and cube.model.next_images. Start-first replacements and rebalancing need none of
this, because the old task serves until the new one does. A volume move checks before it copies.
"""

from collections import Counter
from collections.abc import Iterable, Sequence

from cube.model.cluster import ClusterState, Job, Node
from cube.model.commands import PlannedPull
from cube.model.ids import NodeId, TaskId
from cube.model.job import JobType
from cube.model.next_images import STOPS_AFTER_PULL, awaits_image, failed_pull, is_refused_in_place
from cube.model.reasons import StopReason
from cube.model.task import PULLING, NextImage, Task
from cube.scheduler import filters
from cube.scheduler.failures import last_resorts
from cube.scheduler.locality import local_volumes
from cube.scheduler.restart import REJECTING_NODES_MAX
from cube.scheduler.successors import home_of, successor_of, with_place
from cube.scheduler.work import AwaitedPull, PlacementRequest, PullRequest, Successor, WorkDraft

RETRY_MS = 30_000  # after every candidate has failed to pull, they are asked again this much later
FRESH_MS = 600_000  # an older result does not count, because the image may have been collected


def awaited_pulls(state: ClusterState, job: Job, tasks: Iterable[Task]) -> list[Task]:
    """Return the tasks whose nodes must pull an image before the update may stop a serving task.

    A node that the newest version cannot run on does not count, because it may be unable to pull
    the image. But a task with nowhere else to go waits even for an image of another architecture.
    Its node refuses that image, so the update fails before any task is stopped.
    """
    waiting: list[Task] = []
    foreign: dict[str, list[Task]] = {}
    for task in tasks:
        if awaits_image(job, task) and (node := state.nodes.get(task.node_id)) is not None:
            group = job.spec.groups[task.group]
            if _is_passed_over(state, job, task, node):
                continue
            if filters.is_suitable_for(group, node, state.platforms_of(job, group)):
                waiting.append(task)
            elif not filters.unsuited(group, node):
                foreign.setdefault(task.group, []).append(task)
    return waiting + [task for name in foreign for task in _tied(state, job, name, foreign[name])]


def _is_passed_over(state: ClusterState, job: Job, task: Task, node: Node) -> bool:
    """Return True if the task's node cannot answer, or has refused what another node may accept."""
    group = job.spec.groups[task.group]
    info = node.facts.drivers.get(group.driver)
    if info is not None and not info.works:
        return True
    if not is_refused_in_place(task, job.version) or home_of(state, job, task.group, task):
        return False
    context = filters.Context(state, group, state.now_ms, platforms=state.platforms_of(job, group))
    return any(other is not node and filters.fits(context, other) for other in state.nodes.values())


def _tied(state: ClusterState, job: Job, name: str, tasks: list[Task]) -> list[Task]:
    """Return those of a group's tasks whose replacements cannot go to another node."""
    group = job.spec.groups[name]
    if job.spec.is_everywhere(group):
        kept = {node.id for node in filters.nodes_of_everywhere(state, job, group, tasks)}
        return [task for task in tasks if task.node_id in kept]
    platforms = state.platforms_of(job, group)
    others = (node for node in state.nodes.values() if node.accepts_tasks)
    if group.partner or not any(filters.is_suitable_for(group, one, platforms) for one in others):
        return tasks
    return [task for task in tasks if local_volumes(state, job, name, group, task.slot)]


def wait_for_images(draft: WorkDraft, tasks: Sequence[Task]) -> None:
    """Withdraw the draft's stops of tasks whose replacements lack a place or an image.

    `tasks` holds all of the job's tasks. A stop at a drain's deadline is never withdrawn.
    """
    state = draft.state
    job = draft.job
    if not draft.stops or job.spec.type is JobType.BATCH:
        return
    live = Counter((task.group, task.slot) for task in tasks if task.live)
    stops = [
        (task, reason)
        for task_id, reason in draft.stops
        if reason in STOPS_AFTER_PULL
        and (task := state.tasks[task_id]).serving
        and live[task.group, task.slot] == 1
    ]
    held: set[TaskId] = set()
    updated = {task.id for task, reason in stops if reason is StopReason.UPDATE}
    if updated and (pulls := awaited_pulls(state, job, tasks)):
        held = updated
        draft.pulls += [
            AwaitedPull(task, task.group, job.version, task.node_id, failed_pull(job, task))
            for task in pulls
        ]
    successors = (successor_of(draft, *stop) for stop in stops if stop[0].id not in held)
    due = list(filter(None, successors))
    ready = [one for one in with_place(draft, due, tasks) if not _must_wait(draft, one, tasks)]
    held |= {one.task.id for one in due} - {one.task.id for one in ready}
    # A task that shares another's network can only move after it.
    staying = {(task.group, task.slot) for task, _ in stops if task.id in held}
    for task, _ in stops:
        if (group := job.group_of(task)) is not None and (group.partner, task.slot) in staying:
            held.add(task.id)
    draft.stops = [stop for stop in draft.stops if stop[0] not in held]


def _must_wait(draft: WorkDraft, successor: Successor, tasks: Sequence[Task]) -> bool:
    """Return True unless the replacement's node has the image. Request a pull if none is under way."""
    job = draft.job
    now_ms = draft.now_ms
    task = successor.task
    reason = successor.reason
    name = successor.group
    group = successor.spec
    version = successor.version
    if not group.is_checked_ahead:
        return False
    home = successor.home
    pull = task.next_image
    if pull is not None and (pull.version, pull.group) != (version, name):
        pull = None
    if pull is None and home == task.node_id and name == task.group:
        return False  # awaited_pulls() has covered this

    platforms = draft.state.platforms_of(job, group, version)
    context = filters.Context(draft.state, group, now_ms, platforms=platforms)

    def is_candidate(node_id: NodeId) -> bool:
        node = draft.state.nodes.get(node_id)
        if node is None or home is not None:
            return node is not None and node_id == home and node.accepts_tasks
        return node_id != task.node_id and filters.fits(context, node)

    if home is not None and not is_candidate(home):
        return False
    tried: tuple[NodeId, ...] = ()
    draft.wake(now_ms + RETRY_MS)  # only a job with a wake-up time notices that a node has failed
    if pull is not None and is_candidate(pull.node_id):
        if not pull.code and now_ms < pull.at_ms + FRESH_MS:
            return False
        failure = None
        if _is_recent_failure(draft, pull):
            failure = pull
            tried = (*pull.tried, pull.node_id)
        others = (one for one in draft.state.nodes if one not in tried and is_candidate(one))
        is_last = failure is not None and (len(tried) >= REJECTING_NODES_MAX or not any(others))
        if pull.code == PULLING or is_last:
            draft.wake(pull.at_ms + RETRY_MS)
            draft.pulls.append(AwaitedPull(task, name, version, pull.node_id, failure, reason))
            return True
    own = [one for one in tasks if one.group == name]
    placement = PlacementRequest(
        job=job,
        group=name,
        spec=group,
        slots=(task.slot,),
        version=version,
        avoid=dict.fromkeys((task.node_id, *tried), now_ms + RETRY_MS),
        failing_nodes=last_resorts(draft.state, job, group, own, now_ms),
        on_node=Counter(_destination(one) for one in own if not one.ended and one is not task),
    )
    planned = PlannedPull(task.id, home or NodeId(""), name, version, tried)
    draft.pull_requests.append(PullRequest(planned, placement, reason))
    draft.pulls.append(AwaitedPull(task, name, version, planned.node_id, None, reason))
    return True


def _is_recent_failure(draft: WorkDraft, pull: NextImage) -> bool:
    """Return True if the pull has failed, and neither time nor a resumed rollout calls for a retry."""
    deployment = draft.job.deployment
    since_ms = max(draft.now_ms - RETRY_MS + 1, 0 if deployment is None else deployment.clock_at_ms)
    return pull.has_failed and pull.at_ms >= since_ms


def _destination(task: Task) -> NodeId:
    """Return the node that is pulling the image for the task's replacement, or else its own."""
    pull = task.next_image
    return pull.node_id if pull is not None and task.awaits_pull else task.node_id
