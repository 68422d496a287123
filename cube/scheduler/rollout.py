"""How tasks are replaced: the next safe step only, of a rollout or of a drain.

Stop-first: a task is stopped, its slot is empty once it has ended, and a new one is placed.
Start-first: a new task is placed beside it, and the old one stops once the new one has served for
min_healthy. A slot is in transit while it is in neither state. No step begins while as many slots are
in transit as the policy allows, so a version that does not come up stops the rollout. Tasks that do not
serve are replaced at once, outside of that, unless they run the version that a failure would go back
to: nobody depends on them.
"""

from __future__ import annotations

import enum
from collections.abc import Container, Mapping, Sequence

import msgspec

from cube.model.cluster import Job, Node
from cube.model.deployment import DeploymentStatus
from cube.model.ids import NodeId, TaskId
from cube.model.job import GroupSpec, UpdateOrder
from cube.model.reasons import StopReason
from cube.model.task import Task
from cube.scheduler.ports import has_published

DRAIN_PARALLELISM = 1  # per group


class RolloutPhase(msgspec.Struct, frozen=True):
    """What the job's deployment allows for one group. `base`, `base_version`: what a failure would
    go back to; until the deployment is decided, slots that are not its turn are filled from that.
    `is_judged`: the group has changed, and what fails now speaks against the version. `is_held`: no step
    at all. `is_gated`: canaries only. `is_open`: it is still to be decided."""

    is_open: bool = False
    is_held: bool = False
    is_gated: bool = False
    base_version: int = 0
    base: GroupSpec | None = None
    is_judged: bool = False


_FREE = RolloutPhase()


def phase_of(job: Job, name: str) -> RolloutPhase:
    deployment = job.deployment
    if deployment is None or deployment.status is DeploymentStatus.SUCCESSFUL:
        return _FREE
    is_held = deployment.holds
    is_open = deployment.status is DeploymentStatus.RUNNING
    if not deployment.may_go_back or job.same_container(
        name, deployment.from_version, deployment.version
    ):
        return RolloutPhase(is_open=is_open, is_held=is_held)
    spec = job.spec_of(deployment.from_version)
    base = None if spec is None else spec.groups.get(name)
    is_renamed = spec is not None and bool(spec.groups.keys() - job.spec.groups.keys())
    is_judged = base is not None or is_renamed
    if base is not None and base.everywhere != job.spec.groups[name].everywhere:
        base = None  # its slots meant something else
    return RolloutPhase(
        is_open=is_open,
        is_held=is_held,
        is_gated=job.is_gated(name),
        base_version=0 if base is None else deployment.from_version,
        base=base,
        is_judged=is_judged,
    )


def lives_alone(job: Job, group: GroupSpec) -> bool:
    """Every replacement is stop-first, whatever the order: a slot of a group that runs everywhere belongs
    to one node, and some groups cannot have two tasks side by side."""
    return job.spec.is_everywhere(group) or group.lives_alone


def settled_at_ms(group: GroupSpec, task: Task) -> int | None:
    """Return when the task will have served long enough to be relied on.

    Return None if it does not serve, or is a one-shot task: that counts only once it has completed.
    """
    if not task.serving or group.one_shot:
        return None
    return task.serving_since_ms + group.update.min_healthy_ms


def drain_due(node: Node | None, now_ms: int) -> bool:
    """The drain's deadline has passed: whatever is left on the node stops."""
    return (
        node is not None
        and node.drain_deadline_ms is not None
        and (node.drain_deadline_ms <= now_ms)
    )


def is_draining(node: Node | None) -> bool:
    return node is not None and node.drain_deadline_ms is not None


class How(enum.Enum):
    STOP = "stop"
    REPLACE = "replace"  # a new task beside it
    UPDATE = "update"  # the same task, with the new version's checks


class RolloutStep(msgspec.Struct, frozen=True):
    task: Task
    reason: StopReason
    how: How


class Backlog(msgspec.Struct):
    """Live tasks that are to be replaced, each in one list. `rechecked`: up to date but for checks
    that have changed, which may show that they do not serve. `shaky`: those that cannot be relied
    on anyway; their slots are as good as in transit."""

    outdated: list[Task] = []
    drained: list[Task] = []
    misplaced: list[Task] = []
    rechecked: list[Task] = []
    shaky: set[TaskId] = set()

    def __bool__(self) -> bool:
        return bool(self.outdated or self.drained or self.misplaced or self.rechecked)


def next_steps(
    job: Job,
    name: str,
    phase: RolloutPhase,
    backlog: Backlog,
    in_transit: int,
    nodes: Mapping[NodeId, Node],
    now_ms: int,
    is_waiting: bool = False,
    canaries: Container[int] = (),
) -> list[RolloutStep]:
    """`in_transit`: slots in which nothing settled serves, or two tasks live. `is_waiting`: for what
    the group depends on; then only moves off a node go on. `canaries`: the slots that go first."""
    group = job.spec.groups[name]
    is_alone = lives_alone(job, group)
    is_start_first = group.update.order is UpdateOrder.START_FIRST and not is_alone
    chosen: list[RolloutStep] = []
    left: list[tuple[Task, StopReason, bool]] = []  # the last: only its checks have changed
    for task in backlog.drained:
        if drain_due(nodes.get(task.node_id), now_ms):
            chosen.append(RolloutStep(task, StopReason.DRAIN_DEADLINE, How.STOP))
        else:
            left.append((task, StopReason.DRAIN, False))
    left.extend((task, StopReason.NOT_ELIGIBLE, False) for task in backlog.misplaced)
    if not phase.is_held and not is_waiting:
        for task in backlog.outdated:
            if phase.is_gated:
                if task.slot not in canaries:
                    continue
                if is_alone or has_published(task, group):
                    left.append((task, StopReason.UPDATE, False))
                else:  # canaries run beside the others, whatever the order
                    chosen.append(_step(task, StopReason.UPDATE, is_start_first=True))
            elif drain_due(nodes.get(task.node_id), now_ms):
                chosen.append(RolloutStep(task, StopReason.DRAIN_DEADLINE, How.STOP))
            elif _is_worthless(job, phase, task):
                chosen.append(RolloutStep(task, StopReason.UPDATE, How.STOP))
            else:
                left.append((task, StopReason.UPDATE, False))
        left.extend((task, StopReason.UPDATE, True) for task in backlog.rechecked)
    left.sort(
        key=lambda item: (
            item[0].serving,
            item[1] is StopReason.DRAIN,
            item[0].slot,
            item[0].id,
        )
    )
    moving = in_transit + len(chosen)
    away = moving + len(backlog.shaky - {step.task.id for step in chosen})
    for task, reason, is_recheck in left:
        is_drain = reason is StopReason.DRAIN
        allowed = max(1, DRAIN_PARALLELISM if is_drain else group.update.parallelism)
        is_shaky = task.id in backlog.shaky
        if (moving if is_shaky else away) >= allowed:
            continue
        if is_recheck:
            chosen.append(RolloutStep(task, reason, How.UPDATE))
        else:
            is_beside = is_start_first and not has_published(task, group)
            chosen.append(_step(task, reason, is_beside))
        moving += 1
        away += not is_shaky
    return chosen


def _is_worthless(job: Job, phase: RolloutPhase, task: Task) -> bool:
    """It does not serve, and is not of the version that was healthy: nobody misses it."""
    if task.serving:
        return False
    return not (phase.base_version and job.same_container(
        task.group, task.version, phase.base_version
    ))  # fmt: skip


def _step(task: Task, reason: StopReason, is_start_first: bool) -> RolloutStep:
    """What does not serve is not worth waiting for."""
    how = How.REPLACE if is_start_first and task.serving else How.STOP
    return RolloutStep(task, reason, how)


def replacements(steps: Sequence[RolloutStep]) -> dict[StopReason, list[Task]]:
    """Tasks that get another beside them, by reason, in order of slot."""
    found: dict[StopReason, list[Task]] = {}
    for step in sorted(steps, key=lambda step: step.task.slot):
        if step.how is How.REPLACE:
            found.setdefault(step.reason, []).append(step.task)
    return found
