"""Explain tasks that are not serving yet, failed recently or are outdated, for `cube why`."""

from collections.abc import Iterator
from typing import assert_never

from cube.data.volumes.claims import records_named
from cube.data.volumes.sets import set_of
from cube.model.cluster import ClusterState, Job
from cube.model.deployment import DeploymentStatus, deployment_id
from cube.model.diagnostics.explain import Explanation, ExplanationKind, Reason
from cube.model.diagnostics.memory import describe_oom_kills
from cube.model.ids import NodeId
from cube.model.job import GroupSpec, JobType
from cube.model.lifecycle import Health, TaskState
from cube.model.listening import awaited_ports
from cube.model.reasons import StopReason, TaskReason, task_reason_of
from cube.model.spelling import Spelling
from cube.model.task import PULLING, Task
from cube.model.units import exact_size, listed
from cube.scheduler.completions import up_to_date
from cube.scheduler.failures import current_failure, failures_of, flaps, restart_cause
from cube.scheduler.filters import describe_nodes
from cube.scheduler.locality import local_volumes
from cube.scheduler.move_targets import best_target
from cube.scheduler.why import empty_slots
from cube.scheduler.why.group import FAILURES_MAX, GroupView, task_count
from cube.scheduler.why.volumes import holding_move
from cube.scheduler.work import AwaitedPull, Blocked, JobWork

TASKS_MAX = 5  # maximum number of tasks listed individually


def not_serving(view: GroupView) -> Iterator[Explanation]:
    """Explain why live tasks are not running or not healthy, merging identical explanations."""
    grouped: dict[tuple[ExplanationKind, str], list[Task]] = {}
    for number, slot in sorted(view.slots.items()):
        if not view.has_slot(number) or slot.serves():
            continue
        for task in slot.live[:1]:
            if holding_move(view, task) is None:
                grouped.setdefault(_summarise_task(view, task), []).append(task)
    for (kind, summary), tasks in grouped.items():
        slots = [task.slot for task in tasks]
        failed = kind is ExplanationKind.FAILING
        reasons = (
            _known_failures(view, tasks)
            if failed
            else [
                Reason(task.reason or task.state.value, task.message)
                for task in tasks
                if task.message
            ]
        )
        hints = view.advice(reasons[0] if reasons else None, tasks[0].name) if failed else ()
        yield view.make(
            slots,
            kind,
            f"{task_count(tasks)} {summary}",
            cause=summary,
            reasons=list(dict.fromkeys(reasons))[:FAILURES_MAX],
            hints=hints,
            since_ms=min(task.state_at_ms for task in tasks),
        )


def _known_failures(view: GroupView, tasks: list[Task]) -> list[Reason]:
    """Return the failures of these tasks and then of their predecessors, newest first."""
    found = [reason for task in tasks for reason in failures_of(task)]
    return [
        *found,
        *(entry for task in tasks for entry in view.failures([task.slot], task.version)),
    ]


def _summarise_task(view: GroupView, task: Task) -> tuple[ExplanationKind, str]:
    """Return the explanation kind and summary for a task that is not serving.

    The kind is FAILING only after a failure. It is not used for a task that is new, or that was
    moved, updated or restarted on request.
    """
    failure = current_failure(task) or restart_cause(task, view.ended(task.slot, task.version))
    kind = ExplanationKind.WAITING if failure is None else ExplanationKind.FAILING
    last = "" if failure is None else f"; last failure: {failure.message}"
    state = task.state
    match state:
        case TaskState.RUNNING if (closed := task.closed_port) is not None:
            is_failing = task.shown_health is Health.UNHEALTHY or closed.address
            kind = ExplanationKind.FAILING if is_failing or closed.is_redirecting else kind
            return kind, f"running, but {task.shown_message}"
        case TaskState.RUNNING if task.health is Health.UNHEALTHY:
            message = task.message or "health checks are failing"
            return ExplanationKind.FAILING, f"unhealthy: {message}"
        case TaskState.RUNNING:
            text = "running, waiting for health checks to pass"
            if awaited_ports(view.state, task) - set(task.listening):
                text = "running, waiting until it accepts connections"
            if task_reason_of(task.reason) is TaskReason.CHECK_FAILING:
                text += f": {task.message}"
                if failure is not None and task.message == failure.message:
                    last = ""  # the previous failure had the same cause, so do not mention it twice
            return kind, text + last
        case TaskState.PENDING:
            if failure is None:
                return kind, f"restarting: {task.message or 'on request'}"
            return kind, f"restarting: {failure.message}"
        case TaskState.SCHEDULED | TaskState.PREPARING | TaskState.STARTING:
            where = view.state.name_of_node(task.node_id)
            if failure is None and task.message:
                return kind, f"starting on {where}: {task.message}"
            return kind, f"starting on {where}{last}"
        case (
            TaskState.STOPPING
            | TaskState.COMPLETED
            | TaskState.FAILED
            | TaskState.REJECTED
            | TaskState.LOST
        ):
            # a transitional state that the next plan will handle
            return kind, f"{state.value}{last}"
        case _:
            assert_never(state)


def flapping(view: GroupView) -> Iterator[Explanation]:
    """Report slots whose task is serving now but has failed recently."""
    for number, slot in sorted(view.slots.items()):
        if not view.has_slot(number) or not slot.live:
            continue
        description = flaps(view.job, view.group, [*slot.ended, *slot.live], view.now_ms)
        if description is not None:
            task = slot.live[-1]
            reasons = list(dict.fromkeys(_known_failures(view, [task])))[:FAILURES_MAX]
            last = f": {reasons[0].message}" if reasons else ""
            yield view.make(
                [number],
                ExplanationKind.FLAPPING,
                f"1 task {description}{last}",
                cause=f"{description}{last}",
                reasons=reasons,
                hints=view.advice(reasons[0] if reasons else None, task.name),
                since_ms=task.started_at_ms,
            )


def misplaced(view: GroupView, work: JobWork) -> Iterator[Explanation]:
    """Report tasks whose node is no longer suitable, and whether each will move or stay."""
    grouped: dict[tuple[NodeId, Reason, str, bool], list[int]] = {}
    stopping_ids = {task_id for task_id, _ in work.stops}
    for entry in work.misplaced:
        if entry.task.group == view.name and entry.task.id not in stopping_ids:
            key = (entry.task.node_id, entry.obstacle, entry.stays, entry.is_stuck)
            grouped.setdefault(key, []).append(entry.task.slot)
    for (node_id, obstacle, stays, is_stuck), slots in grouped.items():
        verb_forms = ("stays on", "stay on") if stays else ("is moving off", "are moving off")
        name = view.state.nodes[node_id].name
        after = f"; {stays}" if stays else ""
        yield view.make(
            sorted(slots),
            ExplanationKind.UNPLACED if is_stuck else ExplanationKind.WAITING,
            f"{task_count(slots)} {verb_forms[len(slots) > 1]} {name}, which is no longer suitable: "
            f"{obstacle.message}{after}",
            reasons=[obstacle],
            nodes=empty_slots.on_each_node(view) if is_stuck else (),
            hints=_move_hints(view, node_id, min(slots)) if stays else (),
            since_ms=0,
        )


def _move_hints(view: GroupView, node_id: NodeId, slot: int) -> list[str]:
    """Return the command that moves the slot's volumes to a suitable node, if they can move."""
    state = view.state
    homes = local_volumes(state, view.job, view.name, view.group, slot)
    volume_set = set_of(state, node_id, homes[0].name) if homes else None
    if volume_set is None or volume_set.names != volume_set.named_volumes:
        return []
    target = best_target(state, volume_set, view.now_ms)
    if target is None:
        return []
    name = homes[0].name
    if any(record.node_id != node_id for record in records_named(state, name)):
        name += f"@{state.name_of_node(node_id)}"
    return [f"cube volume move {name} {target.name}"]


def outdated(view: GroupView, work: JobWork) -> Iterator[Explanation]:
    """Explain why tasks of an older job version have not been replaced yet."""
    if view.job.spec.type is JobType.BATCH:
        return
    stopping_ids = {task_id for task_id, _ in work.stops}
    held = [t for t in view.live() if not up_to_date(view.job, t) and t.id not in stopping_ids]
    if blocked := [one for one in work.blocked if one.successor.group == view.name]:
        yield _blocked(view, blocked)
    elif pulls := [pull for pull in work.pulls if pull.group == view.name]:
        yield _pulling(view, pulls)
    elif held:
        summary, hints = _why_not_yet(view, held)
        yield view.make(
            [task.slot for task in held],
            ExplanationKind.WAITING,
            summary,
            reasons=[Reason("update", f"{task.name} runs v{task.version}") for task in held],
            hints=hints,
            since_ms=0,
        )


def _blocked(view: GroupView, blocked: list[Blocked]) -> Explanation:
    """Explain that the tasks keep running because no node can take their replacements."""
    first = blocked[0]
    until = " until the drain's deadline" if first.successor.reason is StopReason.DRAIN else ""
    why = f"its replacement cannot start: {describe_nodes(first.nodes)}"
    return view.make(
        sorted(one.successor.task.slot for one in blocked),
        ExplanationKind.UNPLACED,
        f"{first.successor.task.name} keeps running{until}, because {why}",
        nodes=first.nodes,
        since_ms=0,
    )


def _pulling(view: GroupView, pulls: list[AwaitedPull]) -> Explanation:
    """Explain that the tasks keep running until the nodes of their replacements have the image."""
    failed = [pull for pull in pulls if pull.failure]
    first = (failed or pulls)[0]
    names = {view.state.name_of_node(pull.node_id) for pull in failed or pulls if pull.node_id}
    nodes = listed(sorted(names), TASKS_MAX) if names else "another node"
    image = (view.job.spec_of(first.version) or view.job.spec).groups[view.name].image
    old = view.job.group_of(first.task)
    is_there = old is not None and old.image == image and first.node_id == first.task.node_id
    pulling = Reason(PULLING, f"pulling {image} on {nodes}")
    if not image or (is_there and view.group.docker.pull != "always"):
        pulling = Reason("checking", f"checking that the new task can start on {nodes}")
    kept = "the old version" if first.reason is StopReason.UPDATE else first.task.name
    summary = f"{pulling.message}; {kept} keeps running in the meantime"
    if first.failure:
        until = " until the drain's deadline" if first.reason is StopReason.DRAIN else ""
        summary = f"{kept} keeps running{until}; on {nodes}: {first.failure.message}"
    failures = [Reason(pull.failure.code, pull.failure.message) for pull in pulls if pull.failure]
    pulled = first.task.next_image
    return view.make(
        sorted(pull.task.slot for pull in pulls),
        ExplanationKind.WAITING,
        summary,
        reasons=[*list(dict.fromkeys(failures))[:FAILURES_MAX], pulling],
        since_ms=pulled.at_ms if pulled and pulled.node_id else view.job.versions[-1].created_at_ms,
    )


def _why_not_yet(view: GroupView, held: list[Task]) -> tuple[str, list[str]]:
    """Return why outdated tasks have not been replaced yet, with hints for unblocking the rollout."""
    deployment = view.job.deployment
    count = task_count(held)
    runs = "runs" if len(held) == 1 else "run"
    name = "" if deployment is None else deployment_id(view.job.name, deployment.version)
    if deployment is not None and deployment.holds:
        message = f": {deployment.message}" if deployment.message else ""
        hints = [f"cube deployment fail {name}"]
        if deployment.status is DeploymentStatus.PAUSED and not deployment.resumes:
            hints.insert(0, f"cube deployment resume {name}")
        stay = "stays" if len(held) == 1 else "stay"
        status = deployment.status.value
        return f"{count} {stay} on an older version: {name} is {status}{message}", hints
    if view.job.is_gated(view.name):
        return (
            f"{count} still {runs} an older version until the canaries are promoted",
            [f"cube deployment promote {name}"],
        )
    parallelism = view.group.update.parallelism
    return f"{count} still {runs} an older version; replacing {parallelism} at a time", []


# Out-of-memory kills


def short_of_memory(state: ClusterState, job: Job) -> Iterator[Explanation]:
    """Explain out-of-memory kills, grouped by task group and memory limit.

    The limit may differ between versions of a job.
    """
    grouped: dict[tuple[str, int], list[Task]] = {}
    for task in state.tasks_of_job(job.id):
        if task.oom_kills and task.live and task.state is TaskState.RUNNING:
            group = state.group_of(task)
            limit_bytes = 0 if group is None else group.memory_max_bytes
            grouped.setdefault((task.group, limit_bytes), []).append(task)
    for (name, limit_bytes), tasks in sorted(grouped.items()):
        yield Explanation(
            job.name,
            name,
            tuple(task.slot for task in tasks),
            ExplanationKind.MEMORY,
            describe_oom_kills(sum(task.oom_kills for task in tasks), limit_bytes),
            reasons=_by_task(state, tasks),
            suggestions=_hints(name, job.spec.groups.get(name), limit_bytes, job.spelling),
        )


def _by_task(state: ClusterState, tasks: list[Task]) -> tuple[Reason, ...]:
    """Return the out-of-memory kill count of each task, if there is more than one task."""
    if len(tasks) == 1:
        return ()
    worst = sorted(tasks, key=lambda task: (-task.oom_kills, task.slot, task.id))[:TASKS_MAX]
    return tuple(
        Reason("oom_killed", f"{task.name} on {state.name_of_node(task.node_id)}: {task.oom_kills}")
        for task in worst
    )


def _hints(
    name: str, group: GroupSpec | None, limit_bytes: int, spelling: Spelling
) -> tuple[str, ...]:
    """Suggest which memory setting to change.

    Doubling the limit is only a guess, because a killed program does not report how much it needs.
    """
    if group is None:  # the newest version has removed the group
        return ()
    if not limit_bytes:
        path = spelling.group(name, "resources.memory")
        reserved = exact_size(group.resources.expected.memory_bytes)
        return (
            f'in {spelling.file}, set {path} to what it needs (now "{reserved}"), '
            "so that it is placed on a node with enough memory",
        )
    # a newer version with a different limit is being rolled out
    if group.memory_max_bytes != limit_bytes:
        return ()
    doubled = spelling.setting("resources.memory_max", f'"{exact_size(2 * limit_bytes)}"', name)
    return (f'in {spelling.file}, set {doubled} (now "{exact_size(limit_bytes)}")',)
