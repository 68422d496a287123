"""Choose the count of an autoscaled group from the CPU use of its tasks.

The algorithm is that of Kubernetes' Horizontal Pod Autoscaler (see "Algorithm details" in its
documentation): ceil(tasks × use / target), unless use / target is within 10 % of 1. When scaling
up, tasks without a figure count as idle, so tasks that cannot start never raise the count further.
The count falls only to the highest recommendation within a window.

There are three differences. A missing figure prevents scaling down altogether. Scaling up needs
two rounds in a row, because a round is short, but its step is not limited. And since Cube removes
the highest slots rather than the worst tasks, enough serving tasks must be left in the lower ones.
"""

from collections.abc import Mapping, Sequence

import msgspec
from msgspec.structs import replace

from cube.model.autoscaling import (
    TOLERANCE_PERCENT,
    Autoscale,
    CpuSample,
    ScaleDecision,
    ScaleReason,
)
from cube.model.ids import TaskId
from cube.model.job import GroupSpec
from cube.model.lifecycle import Health, TaskState
from cube.model.reasons import TaskReason
from cube.model.task import Task

ROUND_MS = 5_000
# After this time, even a task that was never healthy is measured, because the load may be the cause.
INITIALIZATION_MS = 300_000
UNPLACED_MS = 15_000  # how long slots that never had a task may hold up a rollout
# Limits the log entries for decisions that change nothing, if the load hovers at a threshold.
# It also spares users a note about missing figures while added tasks warm up.
RECORD_INTERVAL_MS = 22_000


class Load(msgspec.Struct, frozen=True, kw_only=True):
    """A group's load, as measured in one autoscaling round.

    - `used_milli`: the CPU use of each slot that has a figure.
    - `serving`: the slots that have a serving task, in ascending order.
    - `placed`: the number of slots, without those at the end that have no task.
    - `rollout`: the version that is being rolled out, or 0.
    """

    count: int
    reserved_milli: int
    used_milli: dict[int, int]
    serving: tuple[int, ...]
    placed: int
    rollout: int = 0
    may_grow: bool = True


class History(msgspec.Struct, frozen=True, kw_only=True):
    """The leader's memory of a group. Times are on its monotonic clock.

    - `peaks`: the (time, count) recommendations that no later one has reached, oldest first.
    - `placed_at_ms`: when all slots were last seen placed.
    - `capped_rollout`: the version during whose rollout unplaced slots were withdrawn.
    """

    peaks: tuple[tuple[int, int], ...]
    placed_at_ms: int
    was_above: bool = False
    capped_rollout: int = 0


def first_history(count: int, now_ms: int) -> History:
    """Return a history that assumes the count was needed until now, as a new leader must."""
    return History(peaks=((now_ms, count),), placed_at_ms=now_ms)


def is_warm(group: GroupSpec, task: Task, now_ms: int) -> bool:
    """Return True if the task's CPU use reflects its load rather than its start."""
    if not task.live or task.state is not TaskState.RUNNING:
        return False
    if now_ms - task.started_at_ms >= max(INITIALIZATION_MS, group.update.min_healthy_ms):
        return True
    if task.has_lost_health and now_ms - task.started_at_ms >= group.update.min_healthy_ms:
        # The task is known to work, so load is the likely reason why its checks fail or flap.
        return task.health is not Health.UNKNOWN or task.reason == TaskReason.CHECK_FAILING
    return task.serving and now_ms - task.serving_since_ms >= group.update.min_healthy_ms


def rates(
    before: Mapping[TaskId, CpuSample], after: Mapping[TaskId, CpuSample]
) -> dict[TaskId, int]:
    """Return the millicores that each task used between two rounds.

    A task is left out if it was restarted, or if its node's clock jumped.
    """
    found = {}
    for task_id, new in after.items():
        old = before.get(task_id)
        if old is None or old.attempt != new.attempt or new.cpu_ms < old.cpu_ms:
            continue
        if ROUND_MS // 2 <= (elapsed_ms := new.at_ms - old.at_ms) <= 4 * ROUND_MS:
            found[task_id] = (new.cpu_ms - old.cpu_ms) * 1000 // elapsed_ms
    return found


def load_of(group: GroupSpec, tasks: Sequence[Task], used_milli: Mapping[TaskId, int]) -> Load:
    """Return the load of a group, given its tasks and the result of rates()."""
    own = [task for task in tasks if task.slot < group.count]
    by_slot: dict[int, int] = {}
    for task in own:
        if task.live and task.id in used_milli:
            by_slot[task.slot] = by_slot.get(task.slot, 0) + used_milli[task.id]
    return Load(
        count=group.count,
        reserved_milli=group.resources.expected.cpu_milli,
        used_milli=by_slot,
        serving=tuple(sorted({task.slot for task in own if task.live and task.serving})),
        placed=max((task.slot + 1 for task in own), default=0),
    )


def recommend(policy: Autoscale, load: Load) -> ScaleDecision:
    """Return the count that this round's figures call for, regardless of earlier rounds."""
    count = load.count
    measured = len(load.used_milli)
    used = 1000 * sum(load.used_milli.values())  # in millionths of a core, like `target`
    target = max(1, load.reserved_milli * policy.cpu_permille)
    wanted = -(-used // target)

    def decision(reason: ScaleReason, new_count: int = count) -> ScaleDecision:
        return ScaleDecision(
            reason=reason,
            before=count,
            count=new_count,
            wanted=wanted,
            measured=measured,
            cpu_permille=used // max(1, measured * load.reserved_milli),
            target_permille=policy.cpu_permille,
        )

    if 100 * used > (100 + TOLERANCE_PERCENT) * target * count:
        if not load.may_grow:
            return decision(ScaleReason.REVOKED)
        reason = ScaleReason.AT_MAX if wanted > policy.max else ScaleReason.ABOVE_TARGET
        return decision(reason, policy.clamp(wanted))
    if not measured or any(slot not in load.used_milli for slot in load.serving):
        return decision(ScaleReason.NO_FIGURES)
    if 100 * used > (100 + TOLERANCE_PERCENT) * target * measured:
        return decision(ScaleReason.NOT_READY)
    if 100 * used >= (100 - TOLERANCE_PERCENT) * target * measured or wanted >= count:
        return decision(ScaleReason.ON_TARGET)
    if count <= policy.min:
        return decision(ScaleReason.AT_MIN)
    if load.rollout:
        return decision(ScaleReason.ROLLOUT)
    needed = max(1, wanted)
    lowest = load.serving[needed - 1] + 1 if needed <= len(load.serving) else count
    reason = ScaleReason.BELOW_TARGET if lowest < count else ScaleReason.NOT_READY
    return decision(reason, policy.clamp(lowest))


def decide(
    policy: Autoscale, load: Load, history: History, now_ms: int
) -> tuple[ScaleDecision | None, History]:
    """Return this round's decision and the next history.

    The decision is None if the load is high and the next round has to confirm it.
    """
    found = recommend(policy, load)
    is_above = found.count > load.count
    is_confirmed = history.was_above or not is_above
    history = replace(history, was_above=is_above)
    if load.placed >= load.count:
        history = replace(history, placed_at_ms=now_ms)
    needed = found.count if is_confirmed else load.count
    peaks = [
        (at_ms, count)
        for at_ms, count in history.peaks
        if count > needed and now_ms - at_ms < policy.scale_down_after_ms
    ]
    history = replace(history, peaks=(*peaks, (now_ms, needed)))
    fewer = policy.clamp(load.placed)
    if load.rollout and history.capped_rollout == load.rollout:
        if is_above:
            return replace(found, reason=ScaleReason.UNPLACED, count=load.count), history
    elif load.rollout and now_ms - history.placed_at_ms >= UNPLACED_MS and fewer < load.count:
        # A rollout needs every slot, so in a full cluster it would time out and be rolled back.
        # This happens only once, or a version that fits nowhere would lose slot after slot.
        withdrawn = replace(found, reason=ScaleReason.UNPLACED, count=fewer)
        return withdrawn, replace(history, capped_rollout=load.rollout)
    if not is_confirmed:
        return None, history
    if found.count < load.count:
        highest = min(load.count, history.peaks[0][1])
        reason = ScaleReason.WINDOW if highest == load.count else found.reason
        found = replace(found, reason=reason, count=highest)
    return found, history


def is_worth_recording(decision: ScaleDecision, last: ScaleDecision | None, now_ms: int) -> bool:
    """Return True if the decision belongs in the state. `now_ms` is cluster time."""
    if decision.is_change or last is None:
        return True
    if (decision.reason, decision.count, decision.target_permille) == (
        last.reason,
        last.count,
        last.target_permille,
    ):
        return False
    return now_ms - last.at_ms >= RECORD_INTERVAL_MS
