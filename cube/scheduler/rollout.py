"""Choose which tasks can safely be replaced next in a rollout or a drain.

With stop-first, a task is stopped and a new one is placed once it has exited. With start-first, a
new task is placed alongside the old one, which stops once the new one has served long enough (see
watch.py). A slot is "in transit" until its replacement is complete.

The update policy limits how many slots may be in transit, so a version that never becomes healthy
halts the rollout. Tasks that are not serving are replaced immediately, regardless of that limit,
because nothing depends on them. This shortcut does not apply to tasks of the version that a
rollback would restore.
"""

import enum
from collections.abc import Container, Mapping, Sequence

import msgspec

from cube.data.specs.database_servers import server_of, updates_side_by_side
from cube.model.cluster import Job, Node
from cube.model.deployment import DeploymentStatus
from cube.model.ids import NodeId, TaskId
from cube.model.job import GroupSpec, is_reconfigured
from cube.model.network.ingress import INGRESS_JOB
from cube.model.reasons import StopReason
from cube.model.task import Task
from cube.scheduler.ports import binds_published_port

DRAIN_PARALLELISM = 1  # number of tasks per group that are moved at a time when a node is drained


class RolloutPhase(msgspec.Struct, frozen=True):
    """The actions that the job's deployment allows for one group.

    - `base`, `base_version`: the rollback target. Until the deployment succeeds or fails, this
      version also fills the slots that the rollout has not reached.
    - `is_changed`: the group has changed, so its failures count against the new version.
    - `is_held`: no tasks may be replaced.
    - `is_gated`: only canaries may be started.
    - `is_open`: the deployment has not yet succeeded or failed.
    """

    is_open: bool = False
    is_held: bool = False
    is_gated: bool = False
    base_version: int = 0
    base: GroupSpec | None = None
    is_changed: bool = False


_UNRESTRICTED = RolloutPhase()


def phase_of(job: Job, name: str) -> RolloutPhase:
    deployment = job.deployment
    if deployment is None or deployment.status is DeploymentStatus.SUCCESSFUL:
        return _UNRESTRICTED
    is_held = deployment.holds
    is_open = deployment.status is DeploymentStatus.RUNNING
    if not deployment.may_go_back:
        return RolloutPhase(is_open=is_open, is_held=is_held)
    spec = job.spec_of(deployment.from_version)
    base = None if spec is None else spec.groups.get(name)
    is_changed = deployment.reconfigures and is_reconfigured(base, job.spec.groups[name])
    if job.same_container(name, deployment.from_version, deployment.version):
        return RolloutPhase(is_open=is_open, is_held=is_held, is_changed=is_changed)
    is_renamed = spec is not None and bool(spec.groups.keys() - job.spec.groups.keys())
    is_changed = is_changed or base is not None or is_renamed
    if base is not None and base.everywhere != job.spec.groups[name].everywhere:
        # the group switched between `count` and `everywhere`, so its old slot numbers do not apply
        base = None
    return RolloutPhase(
        is_open=is_open,
        is_held=is_held,
        is_gated=job.is_gated(name),
        base_version=0 if base is None else deployment.from_version,
        base=base,
        is_changed=is_changed,
    )


def forbids_overlap(job: Job, group: GroupSpec) -> bool:
    """Return True if the group's replacements must be stop-first, unless an update asks otherwise.

    This applies to groups that run on every node, where each slot is tied to one node. It also
    applies to groups that cannot run two tasks side by side.
    """
    return job.spec.is_everywhere(group) or group.forbids_overlap or server_of(group) is not None


def settled_at_ms(group: GroupSpec, task: Task) -> int | None:
    """Return the time at which the task will have served long enough to count as stable.

    Return None if the task is not serving. Also return None for a one-shot task, because such a
    task counts as stable only once it has completed.
    """
    if not task.serving or group.one_shot:
        return None
    return task.serving_since_ms + group.update.min_healthy_ms


def drain_deadline_ms(job: Job, node: Node | None) -> int | None:
    """Return when the job's remaining tasks on the node must stop, or None if it is not draining.

    A proxy stays for as long as DNS may send visitors to the node.
    """
    if node is None or node.drain_deadline_ms is None:
        return None
    groups = job.spec.groups.values()
    is_held = node.dns_until_ms and (
        job.name == INGRESS_JOB or any(one.own_sites for one in groups)
    )
    return max(node.drain_deadline_ms, node.dns_until_ms) if is_held else node.drain_deadline_ms


def drain_due(job: Job, node: Node | None, now_ms: int) -> bool:
    """Return True if the drain deadline has passed, so the job's tasks on the node must stop."""
    deadline_ms = drain_deadline_ms(job, node)
    return deadline_ms is not None and deadline_ms <= now_ms


def is_draining(node: Node | None) -> bool:
    return node is not None and node.drain_deadline_ms is not None


class StepAction(enum.Enum):
    STOP = "stop"
    REPLACE = "replace"  # start a new task alongside the old one
    UPDATE = "update"  # keep the task, but apply the new version's health checks


class RolloutStep(msgspec.Struct, frozen=True):
    task: Task
    reason: StopReason
    how: StepAction


class Backlog(msgspec.Struct):
    """The live tasks that are waiting to be replaced.

    Each task is in exactly one list. Tasks in `rechecked` are up to date, except that their health
    checks have changed and may now fail. `unreliable` holds the ids of tasks that are not serving,
    or are up to date but not yet stable. Their slots are treated as if a replacement were already
    in progress. The tasks in `stateful` keep data in anonymous volumes, so they must stop first.
    If the replicas are a quorum that `lacks_majority`, no replacement may become healthy alone.
    """

    outdated: list[Task] = []
    drained: list[Task] = []
    misplaced: list[Task] = []
    rechecked: list[Task] = []
    unreliable: set[TaskId] = set()
    stateful: set[TaskId] = set()
    lacks_majority: bool = False

    def may_overlap(self, task: Task, group: GroupSpec) -> bool:
        """Return True unless the task holds something that its replacement needs."""
        return task.id not in self.stateful and not binds_published_port(task, group)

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
    """Return the replacement steps that are safe to start now for one group.

    `in_transit` is the number of slots that have either two live tasks or no stable serving task.
    `is_waiting` is True if the group's dependencies are unmet; tasks are then replaced only to move
    them off a node. `canaries` lists the slots to update first.
    """
    group = job.spec.groups[name]
    needs_stop_first = forbids_overlap(job, group)
    # Cube 0.6 ignored start-first for a group with a volume, so an old spec may not mean it.
    is_meant = bool(job.versions[-1].level) or not group.forbids_overlap
    is_start_first = is_meant and updates_side_by_side(group) and not job.spec.is_everywhere(group)
    chosen: list[RolloutStep] = []
    # In each tuple, the boolean is True if only the task's health checks have changed.
    pending: list[tuple[Task, StopReason, bool]] = []
    for task in backlog.drained:
        if drain_due(job, nodes.get(task.node_id), now_ms):
            chosen.append(RolloutStep(task, StopReason.DRAIN_DEADLINE, StepAction.STOP))
        else:
            pending.append((task, StopReason.DRAIN, False))
    pending.extend((task, StopReason.NOT_ELIGIBLE, False) for task in backlog.misplaced)
    if not phase.is_held and not is_waiting:
        for task in backlog.outdated:
            if phase.is_gated:
                if task.slot not in canaries:
                    continue
                if (needs_stop_first and not is_start_first) or not backlog.may_overlap(
                    task, group
                ):
                    pending.append((task, StopReason.UPDATE, False))
                else:  # canaries run alongside the old tasks, regardless of the update order
                    chosen.append(_step(task, StopReason.UPDATE, is_start_first=True))
            elif drain_due(job, nodes.get(task.node_id), now_ms):
                chosen.append(RolloutStep(task, StopReason.DRAIN_DEADLINE, StepAction.STOP))
            elif _is_dispensable(job, phase, task) or (backlog.lacks_majority and not task.serving):
                chosen.append(RolloutStep(task, StopReason.UPDATE, StepAction.STOP))
            else:
                pending.append((task, StopReason.UPDATE, False))
        pending.extend((task, StopReason.UPDATE, True) for task in backlog.rechecked)
    pending.sort(
        key=lambda item: (
            item[0].serving,
            item[1] is StopReason.DRAIN,
            item[0].slot,
            item[0].id,
        )
    )
    moving = in_transit + len(chosen)
    unavailable = moving + len(backlog.unreliable - {step.task.id for step in chosen})
    for task, reason, is_recheck in pending:
        is_drain = reason is StopReason.DRAIN
        allowed = max(1, DRAIN_PARALLELISM if is_drain else group.update.parallelism)
        is_unreliable = task.id in backlog.unreliable
        if (moving if is_unreliable else unavailable) >= allowed:
            continue
        if is_recheck:
            chosen.append(RolloutStep(task, reason, StepAction.UPDATE))
        else:
            # A task's volumes stay on its node, so only an update can share them.
            is_possible = reason is StopReason.UPDATE or not needs_stop_first
            runs_alongside = is_start_first and is_possible and backlog.may_overlap(task, group)
            chosen.append(_step(task, reason, runs_alongside))
        moving += 1
        unavailable += not is_unreliable
    return chosen


def _is_dispensable(job: Job, phase: RolloutPhase, task: Task) -> bool:
    """Return True if the task is not serving and does not belong to the last healthy version."""
    if task.serving:
        return False
    return not (
        phase.base_version and job.same_container(task.group, task.version, phase.base_version)
    )


def _step(task: Task, reason: StopReason, is_start_first: bool) -> RolloutStep:
    """Return the step that replaces a task. A task that is not serving is always stopped first."""
    how = StepAction.REPLACE if is_start_first and task.serving else StepAction.STOP
    return RolloutStep(task, reason, how)


def replacements(steps: Sequence[RolloutStep]) -> dict[StopReason, list[Task]]:
    """Return the tasks whose replacements start before they stop.

    The tasks are grouped by stop reason and sorted by slot.
    """
    found: dict[StopReason, list[Task]] = {}
    for step in sorted(steps, key=lambda step: step.task.slot):
        if step.how is StepAction.REPLACE:
            found.setdefault(step.reason, []).append(step.task)
    return found
