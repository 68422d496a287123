"""A quick look at a job: is there anything to do for it now?

The usual job has one live task of its newest version in each slot, and no other task. That is told from
the tallies of its tasks, or from one glance at each. `reconcile` finds the same, and takes several
times as long; tests/property/test_rollout_properties.py compares the two.
"""

from __future__ import annotations

from collections.abc import Sequence

from cube.model.cluster import ClusterState, Job
from cube.model.deployment import DeploymentStatus
from cube.model.ids import NodeId
from cube.model.job import JobType
from cube.model.lifecycle import ENDED, Desired, Health
from cube.model.tally import JobTally
from cube.model.task import Task
from cube.scheduler import rollout
from cube.scheduler.deployments import deadline_ms, progress_ms
from cube.scheduler.work import JobWork

TALLIED_MIN = 32  # tasks: fewer are looked at sooner than they are counted

Look = tuple[JobWork, int]  # and how many tasks were looked at for it


def quick_look(
    state: ClusterState, job: Job, now_ms: int, draining: frozenset[NodeId]
) -> Look | None:
    """What there is to do: nothing, or nothing before a time. None: only `reconcile` can tell.

    The tasks are known to be well placed (misplaced.WellPlaced). `draining`: nodes."""
    ids, groups, deployment = state.ids_of_job(job.id), job.spec.groups, job.deployment
    is_rolling = deployment is not None and deployment.may_be_decided
    if (
        job.stopped
        or job.deleted
        or job.spec.type not in (JobType.SERVICE, JobType.BATCH)
        or len(ids) != sum([group.count for group in groups.values()])
        or (job.parent and not ids)
        or any([group.everywhere or group.partner for group in groups.values()])
    ):
        return None
    if is_rolling and not _may_wait(job):
        return None
    if not draining and (ids.tally is not None or len(ids) >= TALLIED_MIN):
        looks = len(ids) if ids.tally is None else 0
        tallies = one_task_a_slot(state, job)
        if tallies is None or any(
            [one.versions.keys() != {job.version} for one in tallies.values()]
        ):
            return None
        if not is_rolling:
            return JobWork(), looks
        # No task has made progress before the rollout began: it has at least until then.
        fails_ms = deadline_ms(job, 0)
        is_up = all([one.healthy == one.tasks for one in tallies.values()])
        if fails_ms is not None and fails_ms > now_ms and not is_up:
            return JobWork(wake_at_ms=fails_ms), looks
    tasks = _one_each(state, job, draining)
    if tasks is None:
        return None
    work = _until_settled(state, job, now_ms, tasks) if is_rolling else JobWork()
    return None if work is None else (work, len(ids))


def one_task_a_slot(state: ClusterState, job: Job) -> JobTally | None:
    """The job's tasks in numbers, if all of them are live and each has a slot of the job to itself.
    Slots may be empty, and versions old."""
    groups, found = job.spec.groups, state.tally_of_job(job.id)
    for name, tally in found.items():
        if name not in groups or not tally.is_one_each(groups[name].count):
            return None
    return found


def draining_nodes(state: ClusterState) -> frozenset[NodeId]:
    return frozenset(
        [node.id for node in state.nodes.values() if node.drain_deadline_ms is not None]
    )


def _may_wait(job: Job) -> bool:
    """Nothing but time and its tasks can carry the rollout on."""
    deployment = job.deployment
    return (
        deployment is not None
        and deployment.status is DeploymentStatus.RUNNING
        and job.spec.type is JobType.SERVICE
        and not any([group.canaries for group in job.spec.groups.values()])
    )


def _one_each(state: ClusterState, job: Job, draining: frozenset[NodeId]) -> list[Task] | None:
    """The job's tasks, if each slot has a live one of the newest version, on a node that stays."""
    tasks, groups, version = state.tasks, job.spec.groups, job.version
    found: list[Task] = []
    slots: set[tuple[str, int]] = set()
    for task_id in state.ids_of_job(job.id):
        task = tasks[task_id]
        group = groups.get(task.group)
        if (
            group is None
            or task.version != version
            or task.desired is not Desired.RUN
            or task.state in ENDED
            or task.node_id in draining
            or task.slot >= group.count
        ):
            return None
        found.append(task)
        slots.add((task.group, task.slot))
    return found if len(slots) == len(found) else None


def _until_settled(
    state: ClusterState, job: Job, now_ms: int, tasks: Sequence[Task]
) -> JobWork | None:
    """A rollout whose tasks come up: until the next one has settled, or the deadline passes."""
    if any(task.health is Health.UNHEALTHY for task in tasks):
        return None  # the update may have failed
    settled = [rollout.settled_at_ms(job.spec.groups[task.group], task) for task in tasks]
    coming = [at_ms for at_ms in settled if at_ms is None or at_ms > now_ms]
    fails_ms = deadline_ms(job, progress_ms(state, job, tasks)) if coming else None
    if fails_ms is None or fails_ms <= now_ms:
        return None
    return JobWork(wake_at_ms=min([fails_ms, *[at_ms for at_ms in coming if at_ms is not None]]))
