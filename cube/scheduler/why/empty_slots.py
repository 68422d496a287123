"""`cube why` for slots without a task that runs or is to run: what keeps them empty."""

from __future__ import annotations

from collections.abc import Iterator, Mapping, Sequence
from typing import assert_never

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
from cube.model.reasons import StopReason
from cube.model.units import format_duration
from cube.scheduler import filters
from cube.scheduler.advice import advice, of_refusal
from cube.scheduler.handover import Writer, Writers
from cube.scheduler.liveness import brake_of, braked
from cube.scheduler.locality import local_volumes, sentence
from cube.scheduler.placement.preempt import Reservation, reservations
from cube.scheduler.restart import stays_ended
from cube.scheduler.why.group import LAST, GroupView, count_of, text_of
from cube.scheduler.work import PlacementRequest, WaitCause, Waiting


def unplaced(view: GroupView, request: PlacementRequest) -> Explanation:
    """Slots that a plan would fill now: where they may go, or what stands in the way on each node."""
    slots, count = request.slots, count_of(request.slots)
    explained = _nodes(view, request)
    if making := _making_room(view):
        detail = f"stopping {', '.join(making)} to free resources"
        return view.make(
            slots, ExplanationKind.WAITING, f"{count} to be placed next: {detail}",
            reasons=[Reason("preemption", detail)], nodes=explained,
        )  # fmt: skip
    homes = _homes(view, request)
    failure = view.last_failure(slots, request.version)
    reasons = [*view.failures(slots, request.version), *(Reason("volume", one) for one in homes)]
    after = f"; last failure: {failure.message}" if failure is not None else ""
    hints = advice(failure, view.name, view.task_name(slots)) if failure is not None else ()
    open_ = [one.node for one in explained if not one.reasons]
    if open_:
        where = f"{open_[0]} is" if len(open_) == 1 else f"{len(open_)} nodes are"
        kind = ExplanationKind.WAITING if failure is None else ExplanationKind.FAILING
        summary = f"placing {count}: {where} available{after}"
        return view.make(slots, kind, summary, reasons=reasons, nodes=explained, hints=hints)
    ends = [one.reasons[0].message for one in explained if _is_in_use(one)]
    if ends:
        are = "is" if len(slots) == 1 else "are"
        summary = f"{count} {are} waiting: {ends[0]}{after}"
        return view.make(slots, ExplanationKind.WAITING, summary, reasons=reasons, nodes=explained)
    cause = "; ".join([*homes, tally(explained)])
    summary = f"{count} cannot be placed: {cause}{after}"
    # What else would help is found by trying: cube.manager.suggestions.
    hints = () if failure is None else of_refusal(failure.code, view.name) or ()
    return view.make(
        slots, ExplanationKind.UNPLACED, summary, reasons=reasons, nodes=explained, hints=hints
    )


def _nodes(view: GroupView, request: PlacementRequest) -> list[NodeExplanation]:
    context = filters.Context(
        view.state, view.group, view.now_ms, request.on_node, dict(request.avoid)
    )
    nodes = sorted(view.state.nodes.values(), key=lambda node: (node.name, node.id))
    if request.only_on:
        only = set(request.only_on)
        nodes = [node for node in nodes if node.id in only]
    held = reservations(view.state)
    writers = Writers(view.state, view.now_ms).near(request)
    return [
        NodeExplanation(
            node.id,
            node.name,
            (
                *filters.reasons(context, node),
                *_held(request, held, node.id),
                *_in_use(writers, node.id),
            ),
        )
        for node in nodes
    ]


def _in_use(writers: Mapping[NodeId, Writer], node_id: NodeId) -> list[Reason]:
    writer = writers.get(node_id)
    return [] if writer is None else [Reason(Obstacle.IN_USE, writer.sentence)]


def _is_in_use(one: NodeExplanation) -> bool:
    """Nothing else is against the node than a task that is about to end."""
    return bool(one.reasons) and all(reason.code == Obstacle.IN_USE for reason in one.reasons)


def _held(
    request: PlacementRequest, held: Mapping[NodeId, Reservation], node_id: NodeId
) -> list[Reason]:
    one = held.get(node_id)
    if one is None or not one.bars(request):
        return []
    message = f"reserved for {one.name}, which preempted tasks there"
    return [Reason(Obstacle.HELD, message)]


def _making_room(view: GroupView) -> list[str]:
    """`batch.g.3 on n2`: tasks that were told to go for this group."""
    mine = f"{view.job.name}.{view.name}"
    tasks = [view.state.tasks[task_id] for task_id in sorted(view.state.preempted)]
    return [
        f"{task.name} on {view.state.nodes[task.node_id].name}"
        for task in tasks
        if task.preempted_by == mine and task.state is not TaskState.LOST
    ]


def _homes(view: GroupView, request: PlacementRequest) -> list[str]:
    """Where the slots' volumes are: `its volume shop-data is on n2, which is down`."""
    if not request.only_on:
        return []
    found = [
        local_volumes(view.state, view.job, view.name, view.group, slot) for slot in request.slots
    ]
    return list(dict.fromkeys(sentence(view.state, homes) for homes in found if homes))


def on_each_node(view: GroupView) -> list[NodeExplanation]:
    """What stands in the way of one more task."""
    context = filters.Context(view.state, view.group, view.now_ms)
    nodes = sorted(view.state.nodes.values(), key=lambda node: (node.name, node.id))
    return [
        NodeExplanation(node.id, node.name, tuple(filters.reasons(context, node))) for node in nodes
    ]


def nowhere(view: GroupView) -> Iterator[Explanation]:
    """A group that runs everywhere, and suits no node."""
    if not view.job.spec.is_everywhere(view.group):
        return
    if any(filters.suits(view.group, node) for node in view.state.nodes.values()):
        return
    explained = on_each_node(view)
    slots = (max(view.slots, default=-1) + 1,)
    summary = f"{view.name} runs on every node that suits it, and none does: {tally(explained)}"
    yield view.make(slots, ExplanationKind.UNPLACED, summary, nodes=explained)


def tally(explained: Sequence[NodeExplanation]) -> str:
    """`not enough memory on 2 of 3 nodes; 1 of 3 nodes is not ready`"""
    if not explained:
        return "there are no nodes"
    counted: dict[str, int] = {}
    for one in explained:
        for code in dict.fromkeys(reason.code for reason in one.reasons):
            counted[code] = counted.get(code, 0) + 1
    most_first = sorted(counted.items(), key=lambda item: (-item[1], item[0]))
    total = len(explained)
    return "; ".join(filters.summary(Obstacle(code), count, total) for code, count in most_first)


def waiting(view: GroupView, one: Waiting) -> Iterator[Explanation]:
    """Slots that get nothing now, and why: only BACKOFF and OVER follow failures."""
    cause, detail, slots = one.cause, one.detail, one.slots
    count = count_of(slots)
    are = "is" if len(slots) == 1 else "are"
    left = format_duration(max(0, one.until_ms - view.now_ms))
    kind, have = ExplanationKind.WAITING, ""
    hints: tuple[str, ...] = ()
    match cause:
        case WaitCause.DEPENDS_ON:
            summary = f"{count} {are} waiting for {detail}"
        case WaitCause.RUN | WaitCause.SCHEDULE | WaitCause.PARTNER:
            summary = f"{count} {are} waiting: {detail}"
        case WaitCause.SHARED:
            summary = f"{count} {are} waiting: the first task that mounts {detail} has no node yet"
        case WaitCause.VOLUME:
            kind, hints = ExplanationKind.UNPLACED, ("mount only volumes that are on one node",)
            summary = f"{count} cannot be placed: {detail}"
        case WaitCause.VOLUME_LOST:
            yield _lost_volumes(view, slots)
            return
        case WaitCause.ON_PARTITION:
            summary, have = detail, left if one.until_ms else ""
            if one.until_ms:
                is_new = not any(number in view.slots for number in slots)
                begun = f"{count} {are} waiting, {left} at most"
                begun = begun if is_new else f"{count} lost; replacements start within {left}"
                summary = f"{begun}: {detail}"
        case WaitCause.RETURNING:
            summary = (
                f"{count} lost; their node is back and has {left} to report them still running"
            )
            have = left
        case WaitCause.ROLLOUT:
            yield _in_rollout(view, slots)
            return
        case WaitCause.BACKOFF:
            yield from _backing_off(view, slots, left)
            return
        case WaitCause.OVER:
            yield from _over(view, slots)
            return
        case _:
            assert_never(cause)
    code = "volume" if cause is WaitCause.SHARED else cause.value
    reasons = [Reason(code, summary if have else detail, have=have)]
    yield view.make(slots, kind, summary, reasons=reasons, hints=hints)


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
        f"cube volume recover {names} --node NODE    if the data is on NODE now",
        f"cube volume recover {names} --empty    to start without the data",
    )
    summary = f"{count_of(slots)} cannot start: {detail}"
    reasons = [Reason(WaitCause.VOLUME_LOST, detail)]
    return view.make(slots, ExplanationKind.UNPLACED, summary, reasons=reasons, hints=hints)


def _in_rollout(view: GroupView, slots: Sequence[int]) -> Explanation:
    deployment = view.job.deployment
    count, are = count_of(slots), "is" if len(slots) == 1 else "are"
    name = deployment_id(view.job.name, view.job.version)
    summary = f"{count} {are} waiting for a turn in the rollout of {name}"
    hints: tuple[str, ...] = ()
    if deployment is not None and deployment.holds:
        summary = f"{count} {are} waiting: {name} is {deployment.status.value}"
    elif view.job.is_gated(view.name):
        summary = f"{count} {are} waiting for the canaries of {name} to be promoted"
        hints = (f"cube deployment promote {name}",)
    reason = Reason(WaitCause.ROLLOUT, summary)
    return view.make(slots, ExplanationKind.WAITING, summary, reasons=[reason], hints=hints)


def _backing_off(view: GroupView, slots: Sequence[int], left: str) -> Iterator[Explanation]:
    """With restart.policy = "always" also what has completed starts again, after a while."""
    backoff = Reason("backoff", f"next attempt in {left}", have=left)
    failed = [number for number in slots if view.last_failure([number], LAST) is not None]
    others = [number for number in slots if number not in failed]
    if failed:
        failure = view.last_failure(failed, LAST)
        yield view.make(
            failed,
            ExplanationKind.FAILING,
            f"{count_of(failed)} failing, next attempt in {left}: {text_of(failure)}",
            reasons=[*view.failures(failed, LAST), backoff],
            hints=advice(failure, view.name, view.task_name(failed)),
        )
    if others:
        summary = f"{count_of(others)} completed; starting again in {left}"
        yield view.make(others, ExplanationKind.WAITING, summary, reasons=[backoff])


def _over(view: GroupView, slots: Sequence[int]) -> Iterator[Explanation]:
    """Slots that are not filled again: after the last attempt, or on request."""
    last = {number: view.slots[number].ended[-1] for number in slots}
    asked = [n for n in slots if last[n].stop_reason is StopReason.TASK_STOPPED]
    failed = [n for n in slots if n not in asked]
    if asked:
        summary = f"{count_of(asked)} stopped on request"
        hint = f"cube restart {view.job.name}"
        yield view.make(asked, ExplanationKind.STOPPED, summary, hints=[hint])
    if not failed:
        return
    failure, name = view.last_failure(failed, LAST), view.task_name(failed)
    hints = [*advice(failure, view.name, name)]
    if all(stays_ended(view.group, last[number]) for number in failed):
        summary = f"{count_of(failed)} failed, not started again: {text_of(failure)}"
        limit = Reason("restart_policy", 'the restart policy is "never"')
        hints.append(f"cube restart {view.job.name}")
    else:
        summary = f"gave up on {count_of(failed)}: {text_of(failure)}"
        attempts = str(view.group.reschedule.attempts)
        limit = Reason("attempts", "no reschedule attempts left", have=attempts)
        hints.append("correct the job and run it again")
    yield view.make(
        failed,
        ExplanationKind.FAILING,
        summary,
        reasons=[*view.failures(failed, LAST), limit],
        hints=hints,
    )


def on_braked_nodes(view: GroupView) -> Iterator[Explanation]:
    """Slots whose node does not respond, and is not declared down."""
    brake = brake_of(view.state.nodes)
    if brake is None:
        return
    held = {node.id: node for node in braked(view.state.nodes)}
    tasks = [task for task in view.live() if task.node_id in held]
    if tasks:
        names = ", ".join(sorted({held[task.node_id].name for task in tasks}))
        yield view.make(
            [task.slot for task in tasks],
            ExplanationKind.WAITING,
            f"{count_of(tasks)} on nodes that are not responding ({names}), not replaced yet",
            reasons=[Reason("brake", brake)],
            since_ms=min(held[task.node_id].status_at_ms for task in tasks),
        )


def stopping(view: GroupView) -> Iterator[Explanation]:
    """Slots whose old task has not ended yet."""
    found = [
        task
        for number, slot in sorted(view.slots.items())
        if view.has_slot(number) and not slot.live
        for task in slot.stopping[:1]
    ]
    if found:
        why = ", ".join(sorted({_words(task.stop_reason, task.desired_reason) for task in found}))
        old = "the old one" if len(found) == 1 else "the old ones"
        yield view.make(
            [task.slot for task in found],
            ExplanationKind.WAITING,
            f"replacing {count_of(found)} ({why}); waiting for {old} to stop",
            reasons=[Reason("stopping", f"{task.id} is {task.state.value}") for task in found],
            since_ms=min(task.state_at_ms for task in found),
        )


def _words(reason: StopReason, text: str) -> str:
    match reason:
        case StopReason.UPDATE | StopReason.ROLLOUT:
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
            return "its run is over"
        case StopReason.PARTNER_MOVED:
            return "the task whose network it uses has moved"
        case StopReason.NOT_ELIGIBLE:
            return "its node no longer fits"
        case StopReason.GROUP_REMOVED:
            return "its group was removed"
        case StopReason.DUPLICATE | StopReason.REPLACED:
            return "another task holds its slot"
        case StopReason.LOST | StopReason.FAILED | StopReason.REJECTED:
            return f"replaced after a task that was {reason.value}"
        case StopReason.PREEMPTED | StopReason.OTHER:
            return text
        case StopReason.NONE:
            return "stopped"
        case _:
            assert_never(reason)
