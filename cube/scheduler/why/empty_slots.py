"""Explain why slots have no live task, for the `cube why` command."""

from collections.abc import Iterator, Mapping, Sequence
from typing import assert_never

import msgspec

from cube.model.cluster import ClusterState, Node
from cube.model.deployment import deployment_id
from cube.model.diagnostics.explain import (
    Explanation,
    ExplanationKind,
    NodeExplanation,
    Obstacle,
    Reason,
)
from cube.model.ids import NodeId
from cube.model.lifecycle import TaskState
from cube.model.reasons import StopReason, TaskReason
from cube.model.resources import Resources
from cube.model.storage.volumes import Volume
from cube.model.units import format_duration
from cube.scheduler import filters
from cube.scheduler.advice import platform_advice, start_failure_advice
from cube.scheduler.handover import Writer, Writers
from cube.scheduler.liveness import brake_warning, braked
from cube.scheduler.locality import describe_location, local_volumes, unavailable_reason
from cube.scheduler.placement.preempt import Reservation, reservations
from cube.scheduler.restart import stays_ended
from cube.scheduler.standby_room import Room
from cube.scheduler.why.group import LAST, GroupView, failure_text, task_count
from cube.scheduler.why.volumes import restore_hints
from cube.scheduler.work import PlacementRequest, WaitCause, Waiting

KEPT_ROOM = "its free capacity is reserved for the failover of a volume with max_loss"


def unplaced(view: GroupView, request: PlacementRequest) -> Explanation:
    """Explain why slots have not been placed, listing the obstacles on each node."""
    slots = request.slots
    count = task_count(request.slots)
    explained = _nodes(view, request)
    if preempted := _preempted_tasks(view):
        detail = f"stopping {', '.join(preempted)} to free resources"
        return view.make(
            slots,
            ExplanationKind.WAITING,
            f"{count} will be placed next: {detail}",
            reasons=[Reason("preemption", detail)],
            nodes=explained,
        )
    homes = _volume_locations(view, request)
    failure = view.last_failure(slots, request.version)
    reasons = [
        *view.failures(slots, request.version),
        *(Reason("volume", entry) for entry in homes),
    ]
    after = f"; last failure: {failure.message}" if failure is not None else ""
    hints = view.advice(failure, view.task_name(slots)) if failure is not None else ()
    available = [entry.node for entry in explained if not entry.reasons]
    if available:
        where = f"{available[0]} is" if len(available) == 1 else f"{len(available)} nodes are"
        kind = ExplanationKind.WAITING if failure is None else ExplanationKind.FAILING
        summary = f"placing {count}: {where} available{after}"
        cause = f"about to be placed{after}"
        return view.make(
            slots, kind, summary, reasons=reasons, nodes=explained, hints=hints, cause=cause
        )
    ends = [entry.reasons[0].message for entry in explained if _is_in_use(entry)]
    if ends:
        are = "is" if len(slots) == 1 else "are"
        summary = f"{count} {are} waiting: {ends[0]}{after}"
        kind = ExplanationKind.WAITING
        return view.make(
            slots, kind, summary, reasons=reasons, nodes=explained, cause=ends[0] + after
        )
    is_said = homes and all(unavailable_reason(view.state.nodes[one.node_id]) for one in explained)
    cause = "; ".join(homes if is_said else [*homes, tally(explained)]) + after
    summary = f"{count} cannot be placed: {cause}"
    if is_said and (stranded := _volumes_on(view, request.only_on)):
        cause = stranded + after
    # cube.manager.suggestions finds further remedies by simulating changes.
    if failure is not None:
        hints = start_failure_advice(failure.code, view.name, view.job.spelling) or ()
    hints = hints or _platform_hints(view, explained)
    if request.only_on:
        hints = (*hints, *restore_hints(view, slots))
    return view.make(
        slots,
        ExplanationKind.UNPLACED,
        summary,
        reasons=reasons,
        nodes=explained,
        hints=hints,
        cause=cause,
    )


def _nodes(view: GroupView, request: PlacementRequest) -> list[NodeExplanation]:
    context = filters.context_of(view.state, request, view.now_ms)
    nodes = sorted(view.state.nodes.values(), key=lambda node: (node.name, node.id))
    if request.only_on:
        only = set(request.only_on)
        nodes = [node for node in nodes if node.id in only]
    held = reservations(view.state)
    firm = Room(view.state).firm(request)
    writers = Writers(view.state, view.now_ms).writers_by_node(request)
    return [
        NodeExplanation(
            node.id,
            node.name,
            (
                *filters.reasons(context, node),
                *_held(view.state, request, held, node.id),
                *_kept(view, request, node, firm.get(node.id)),
                *_in_use(writers, node.id),
            ),
        )
        for node in nodes
    ]


def _in_use(writers: Mapping[NodeId, Writer], node_id: NodeId) -> list[Reason]:
    writer = writers.get(node_id)
    if writer is None:
        return []
    return [
        Reason(Obstacle.SECOND_SERVER if writer.task.live else Obstacle.IN_USE, writer.describe)
    ]


def _is_in_use(explanation: NodeExplanation) -> bool:
    """Return True if the node's only obstacle is a task that is about to stop."""
    return bool(explanation.reasons) and all(
        reason.code == Obstacle.IN_USE for reason in explanation.reasons
    )


def _held(
    state: ClusterState,
    request: PlacementRequest,
    held: Mapping[NodeId, Reservation],
    node_id: NodeId,
) -> list[Reason]:
    entry = held.get(node_id)
    if entry is None or not entry.bars(state, request):
        return []
    message = f"reserved for {entry.name}, which preempted tasks there"
    return [Reason(Obstacle.HELD, message)]


def _kept(
    view: GroupView, request: PlacementRequest, node: Node, room: Resources | None
) -> list[Reason]:
    need = request.spec.resources
    free = view.state.free(node)
    if room is None or not need.fits_in(free) or need.fits_in(free - room):
        return []
    return [Reason(Obstacle.KEPT, KEPT_ROOM)]


def _preempted_tasks(view: GroupView) -> list[str]:
    """List the tasks that are being preempted for this group, such as `batch.g.3 on n2`."""
    group_id = f"{view.job.name}.{view.name}"
    tasks = [view.state.tasks[task_id] for task_id in sorted(view.state.preempted)]
    return [
        f"{task.name} on {view.state.nodes[task.node_id].name}"
        for task in tasks
        if task.preempted_by == group_id and task.state is not TaskState.LOST
    ]


def _volume_locations(view: GroupView, request: PlacementRequest) -> list[str]:
    """Describe where the slots' volumes are, such as `its volume shop-data is on n2, which is down`."""
    if not request.only_on:
        return []
    found = [
        local_volumes(view.state, view.job, view.name, view.group, slot) for slot in request.slots
    ]
    return list(dict.fromkeys(describe_location(view.state, homes) for homes in found if homes))


def _volumes_on(view: GroupView, node_ids: Sequence[NodeId]) -> str:
    """Describe all of the job's volumes on these nodes, in the same words for each of its groups."""
    by_node: dict[NodeId, dict[str, Volume]] = {}
    records = view.state.volumes.get(view.job.id, {}).values()
    for volume in sorted(records, key=lambda volume: volume.name):
        if volume.node_id in node_ids and not volume.is_retired:
            by_node.setdefault(volume.node_id, {})[volume.name] = volume
    return "; ".join(describe_location(view.state, [*named.values()]) for named in by_node.values())


def on_each_node(view: GroupView) -> list[NodeExplanation]:
    """Return, for each node, the obstacles to placing one more task of the group."""
    platforms = view.state.platforms_of(view.job, view.group)
    context = filters.Context(view.state, view.group, view.now_ms, platforms=platforms)
    nodes = sorted(view.state.nodes.values(), key=lambda node: (node.name, node.id))
    return [
        NodeExplanation(node.id, node.name, tuple(filters.reasons(context, node))) for node in nodes
    ]


def no_suitable_node(view: GroupView) -> Iterator[Explanation]:
    """Yield an explanation if a group should run on every node but no node is suitable."""
    if not view.job.spec.is_everywhere(view.group):
        return
    if filters.nodes_of_everywhere(view.state, view.job, view.group, view.tasks):
        return
    explained = on_each_node(view)
    slots = (max(view.slots, default=-1) + 1,)
    summary = f"{view.name} runs on every suitable node, but there are none: {tally(explained)}"
    hints = _platform_hints(view, explained)
    yield view.make(slots, ExplanationKind.UNPLACED, summary, nodes=explained, hints=hints)


def _platform_hints(view: GroupView, explained: Sequence[NodeExplanation]) -> tuple[str, ...]:
    """Return advice if the architecture is the only obstacle on some node."""
    for entry in explained:
        if [reason.code for reason in entry.reasons] == [Obstacle.PLATFORM]:
            native = view.state.nodes[entry.node_id].processor.native
            return platform_advice(view.name, view.job.spelling, native)
    return ()


def tally(explained: Sequence[NodeExplanation]) -> str:
    """Summarise the obstacles across nodes.

    Example: `not enough memory on 2 of 3 nodes; 1 of 3 nodes is not ready`. A node that is not
    ready is counted only as such.
    """
    if not explained:
        return "there are no nodes"
    counted: dict[str, int] = {}
    for entry in explained:
        codes = {reason.code for reason in entry.reasons}
        for code in {Obstacle.NOT_READY.value} & codes or codes:
            counted[code] = counted.get(code, 0) + 1
    most_first = sorted(counted.items(), key=lambda item: (-item[1], item[0]))
    total = len(explained)
    return "; ".join(filters.summary(Obstacle(code), count, total) for code, count in most_first)


def waiting(view: GroupView, wait: Waiting) -> Iterator[Explanation]:
    """Explain why slots are waiting for a task."""
    cause = wait.cause
    detail = wait.detail
    slots = wait.slots
    count = task_count(slots)
    are = "is" if len(slots) == 1 else "are"
    left = format_duration(max(0, wait.until_ms - view.now_ms))
    kind = ExplanationKind.WAITING
    have = ""
    why = detail
    hints: tuple[str, ...] = ()
    match cause:
        case WaitCause.DEPENDS_ON:
            why = f"waiting for {detail}"
            summary = f"{count} {are} {why}"
        case WaitCause.RUN | WaitCause.SCHEDULE | WaitCause.PARTNER | WaitCause.TURN:
            summary = f"{count} {are} waiting: {detail}"
        case WaitCause.SHARED:
            why = f"the first task that mounts {detail} has no node yet"
            summary = f"{count} {are} waiting: {why}"
        case WaitCause.IMPORT:
            why = f"volume {detail} is being imported"
            summary = f"{count} {are} waiting: {why}"
        case WaitCause.VOLUME:
            kind = ExplanationKind.UNPLACED
            hints = ("cube volume move VOLUME NODE    to bring them to one node",)
            summary = f"{count} cannot be placed: {detail}"
        case WaitCause.VOLUME_LOST:
            yield _lost_volumes(view, slots)
            return
        case WaitCause.ON_PARTITION:
            summary = detail
            have = left if wait.until_ms else ""
            hints = tuple(restore_hints(view, slots))
            if wait.until_ms:
                is_new = not any(number in view.slots for number in slots)
                prefix = f"{count} {are} waiting for up to {left}"
                if not is_new:  # with hints, the slots then go on to wait for their volumes
                    ending = "the lease expires" if hints else "replacements start"
                    prefix = f"{count} lost; {ending} within {left}"
                    why = f"lost, but may still be running for up to {left}"
                summary = f"{prefix}: {detail}"
        case WaitCause.OLD_HOST:
            node = wait.detail
            why = detail = f"the old tasks may still be accepting writes on {node}, which went down"
            summary = f"{count} {are} waiting for {node} to return: {why}"
            hints = (f"cube node rm {node}    if that host is permanently off",)
        case WaitCause.RETURNING:
            why = f"lost; their node is back and has {left} to confirm they are still running"
            summary = f"{count} {why}"
            have = left
        case WaitCause.ROLLOUT:
            yield _in_rollout(view, slots)
            return
        case WaitCause.BACKOFF:
            yield from _backing_off(view, slots, left)
            return
        case WaitCause.OVER:
            yield from _given_up(view, slots)
            return
        case _:
            assert_never(cause)
    code = "volume" if cause in (WaitCause.SHARED, WaitCause.IMPORT) else cause.value
    reasons = [Reason(code, summary if have else detail, have=have)]
    yield view.make(slots, kind, summary, reasons=reasons, hints=hints, cause=why)


def _lost_volumes(view: GroupView, slots: Sequence[int]) -> Explanation:
    lost = {
        (volume.name, volume.lost_with)
        for slot in slots
        for volume in local_volumes(view.state, view.job, view.name, view.group, slot)
        if volume.lost_with
    }
    detail = "; ".join(f"volume {name} was lost with node {node}" for name, node in sorted(lost))
    names = " ".join(sorted({name for name, _ in lost}))
    hints = (
        *restore_hints(view, slots),
        f"cube volume recover {names} --node NODE    if the data is on NODE now",
        f"cube volume recover {names} --empty    to start without the data",
    )
    summary = f"{task_count(slots)} cannot start: {detail}"
    reasons = [Reason(WaitCause.VOLUME_LOST, detail)]
    unplaced = view.make(slots, ExplanationKind.UNPLACED, summary, reasons=reasons, hints=hints)
    return msgspec.structs.replace(unplaced, cause=detail, is_permanent=True)


def _in_rollout(view: GroupView, slots: Sequence[int]) -> Explanation:
    deployment = view.job.deployment
    count = task_count(slots)
    are = "is" if len(slots) == 1 else "are"
    name = deployment_id(view.job.name, view.job.version)
    summary = f"{count} {are} queued in the rollout of {name}"
    hints: tuple[str, ...] = ()
    if deployment is not None and deployment.holds:
        summary = f"{count} {are} waiting: {name} is {deployment.status.value}"
    elif view.job.is_gated(view.name):
        summary = f"{count} {are} waiting for the canaries of {name} to be promoted"
        hints = (f"cube deployment promote {name}",)
    reason = Reason(WaitCause.ROLLOUT, summary)
    return view.make(slots, ExplanationKind.WAITING, summary, reasons=[reason], hints=hints)


def _backing_off(view: GroupView, slots: Sequence[int], left: str) -> Iterator[Explanation]:
    """Explain why slots are waiting before their task is started again.

    With restart.policy = "always", completed tasks also restart after a delay.
    """
    backoff = Reason("backoff", f"next attempt in {left}", have=left)
    failed = [number for number in slots if view.last_failure([number], LAST) is not None]
    others = [number for number in slots if number not in failed]
    if failed:
        failure = view.last_failure(failed, LAST)
        yield view.make(
            failed,
            ExplanationKind.FAILING,
            f"{task_count(failed)} failing, next attempt in {left}: {failure_text(failure)}",
            reasons=[*view.failures(failed, LAST), backoff],
            hints=view.advice(failure, view.task_name(failed)),
            cause=failure_text(failure),
        )
    if others:
        summary = f"{task_count(others)} completed; starting again in {left}"
        yield view.make(others, ExplanationKind.WAITING, summary, reasons=[backoff])


def _given_up(view: GroupView, slots: Sequence[int]) -> Iterator[Explanation]:
    """Explain why slots stay empty after their retries ran out or a user stopped their task."""
    last = {number: view.slots[number].ended[-1] for number in slots}
    stopped = [n for n in slots if last[n].stop_reason is StopReason.TASK_STOPPED]
    failed = [n for n in slots if n not in stopped]
    if stopped:
        summary = f"{task_count(stopped)} stopped on request"
        hint = f"cube restart {view.job.name}"
        yield view.make(stopped, ExplanationKind.STOPPED, summary, hints=[hint])
    if not failed:
        return
    failure = view.last_failure(failed, LAST)
    name = view.task_name(failed)
    hints = [*view.advice(failure, name)]
    if all(stays_ended(view.group, last[number]) for number in failed):
        summary = f"{task_count(failed)} failed and will not be restarted: {failure_text(failure)}"
        limit = Reason("restart_policy", 'the restart policy is "never"')
        if all(last[number].reason == TaskReason.TIME_LIMIT for number in failed):
            limit = Reason("time_limit", "a task that exceeds its time_limit is not retried")
        hints.append(f"cube restart {view.job.name}")
    else:
        summary = f"gave up on {task_count(failed)}: {failure_text(failure)}"
        attempts = str(view.group.reschedule.attempts)
        limit = Reason("attempts", "no reschedule attempts left", have=attempts)
        hints.append("fix the cause and deploy again")
    yield view.make(
        failed,
        ExplanationKind.FAILING,
        summary,
        reasons=[*view.failures(failed, LAST), limit],
        hints=hints,
        cause=f"{failure_text(failure)} (no attempts are left)",
    )


def on_braked_nodes(view: GroupView) -> Iterator[Explanation]:
    """Explain the status of slots whose node is unresponsive but has not been declared down."""
    brake = brake_warning(view.state.nodes)
    if brake is None:
        return
    held = {node.id: node for node in braked(view.state.nodes)}
    tasks = [task for task in view.live() if task.node_id in held]
    if tasks:
        names = ", ".join(sorted({held[task.node_id].name for task in tasks}))
        cause = f"on nodes that are not responding ({names}), not replaced yet"
        yield view.make(
            [task.slot for task in tasks],
            ExplanationKind.WAITING,
            f"{task_count(tasks)} {cause}",
            cause=cause,
            reasons=[Reason("brake", str(brake))],
            since_ms=min(held[task.node_id].status_at_ms for task in tasks),
        )


def stopping(view: GroupView) -> Iterator[Explanation]:
    """Explain that slots are waiting for their old task to stop."""
    tasks = [
        task
        for number, slot in sorted(view.slots.items())
        if view.has_slot(number) and not slot.live
        for task in slot.stopping[:1]
    ]
    if tasks:
        why = ", ".join(
            sorted({_describe_stop_reason(task.stop_reason, task.desired_reason) for task in tasks})
        )
        old = "the old one" if len(tasks) == 1 else "the old ones"
        yield view.make(
            [task.slot for task in tasks],
            ExplanationKind.WAITING,
            f"replacing {task_count(tasks)} ({why}); waiting for {old} to stop",
            reasons=[Reason("stopping", f"{task.id} is {task.state.value}") for task in tasks],
            since_ms=min(task.state_at_ms for task in tasks),
        )


def _describe_stop_reason(reason: StopReason, text: str) -> str:
    match reason:
        case StopReason.UPDATE:
            return "update"
        case StopReason.DRAIN | StopReason.DRAIN_DEADLINE:
            return "drain"
        case StopReason.SCALE_DOWN:
            return "scaled down"
        case StopReason.REBALANCE:
            return "moved to a better node"
        case StopReason.TASK_STOPPED | StopReason.JOB_STOPPED | StopReason.JOB_DELETED:
            return "stopped on request"
        case StopReason.RUN_REPLACED:
            return "replaced by a newer run"
        case StopReason.RUN_OVER:
            return "its run has ended"
        case StopReason.PARTNER_MOVED:
            return "the task whose network it uses has moved"
        case StopReason.VOLUME_MOVED:
            return "its volume has moved"
        case StopReason.VOLUME_RESTORED:
            return "its data was replaced"
        case StopReason.VOLUME_FAILED_OVER:
            return "its volume has failed over"
        case StopReason.NOT_ELIGIBLE:
            return "its node is no longer suitable"
        case StopReason.GROUP_REMOVED:
            return "its group was removed"
        case StopReason.DUPLICATE | StopReason.REPLACED:
            return "another task has taken its place"
        case StopReason.LOST | StopReason.FAILED | StopReason.REJECTED:
            return f"the previous task was marked as {reason.value}"
        case StopReason.PREEMPTED | StopReason.OTHER:
            return text
        case StopReason.NONE:
            return "stopped"
        case _:
            assert_never(reason)
