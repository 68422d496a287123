"""Decide when and where to test a project's backup, what to restore, and whether the copy works.

See cube.model.storage.verifications.
"""

import itertools
from collections.abc import Container, Sequence
from typing import NamedTuple

from cube.data.recovery.isolated_specs import names_outside, needs_host, services_of
from cube.data.recovery.migrations import dependents_of
from cube.data.recovery.project_backups import is_replayable, project_sets
from cube.data.specs.database_servers import server_of
from cube.data.specs.redis_settings import redis_settings
from cube.data.volumes.sets import standbys_of
from cube.data.volumes.task_volumes import mounted_by
from cube.model.cluster import ClusterState, Job, JobVersion, Node
from cube.model.errors import VolumeFailed
from cube.model.ids import NodeId
from cube.model.job import JobSpec
from cube.model.lifecycle import Health, TaskState
from cube.model.storage.copy_names import ID_CHARS
from cube.model.storage.operations import FailureCode, OperationStep, VolumeFailure
from cube.model.storage.requests import OperationKind, StartProjectOperation, StartRestore, new_name
from cube.model.storage.verifications import Excuse, RestoreTest, StartVerification, VerifyResult
from cube.model.task import Task
from cube.ports.cluster import MemberStats
from cube.ports.volumes import VolumeSnapshot
from cube.scheduler.filters import is_suitable_for
from cube.statemachine.handlers.verifications import can_isolate, refusal
from cube.volumes.core.restore_points import (
    Pick,
    Source,
    best_point,
    restore_points,
    sources_of,
    with_corrected_times,
)

HOUR_MS = 3_600_000
INTERVAL_MS = 7 * 24 * HOUR_MS
RETRY_MS = 6 * HOUR_MS  # also the age at which a project gets its first test
QUIET_MS = HOUR_MS  # since the last deploy, restore or failover
STEADY_MS = 15_000  # a service must be up for this long
PATIENCE_MS = 60_000  # a service may fail for this long after the others have come up
RESTARTS_MAX = 3
START_MS_MAX = HOUR_MS // 4  # in addition to the start periods of the health checks
SERVICE_MEMORY_BYTES = 128 << 20  # assumed for a service that reserves less
SPARE_MEMORY_PERCENT = 10  # of the host's, which a test leaves to production
NO_ISOLATION = "no node can isolate a copy, because none that accepts tasks has the task network"


class Restore(NamedTuple):
    """The backup that a test restores: the data as of `at_ms`, and the version that ran then.

    `omitted` lists the project's volumes that the backup lacks.
    """

    command: StartProjectOperation
    at_ms: int
    size_bytes: int
    version: JobVersion
    omitted: tuple[str, ...]


def request_for(state: ClusterState, job: Job, id_: str) -> StartVerification | None:
    """Return the command that starts a test, or None if no node can isolate a copy.

    A standby's node is best, because it has the images and does not serve the project.
    """
    sets = project_sets(state, job.name)
    homes = {found.node_id for found in sets}
    targets = {standby.target for found in sets for standby in standbys_of(state, found)}
    busy = {test.node_id for _, test in state.storage.running_tests()}
    skipped = state.storage.verification_of(job.name).skipped

    def rank(node: Node) -> tuple[int, bool, bool, bool, bool, str]:
        groups = services_of(job.spec).values()
        misfits = sum(
            not is_suitable_for(one, node, state.platforms_of(job, one)) for one in groups
        )
        was_tried = skipped is not None and skipped.node_id == node.id
        is_foreign = node.id not in homes | targets
        return misfits, node.id in busy, was_tried, is_foreign, node.id in homes, node.name

    able = (
        node
        for node in state.nodes.values()
        if node.accepts_tasks and can_isolate(state, node) and not node.engine_down_at_ms
    )
    best = min(able, key=rank, default=None)
    return None if best is None else StartVerification(job.name, id_[:ID_CHARS], best.id)


def due_at_ms(state: ClusterState, job: Job) -> int | None:
    """Return when the project's next scheduled test is due, or None if it gets none."""
    if job.stopped or not (job.spec.max_loss_ms and state.settings.volumes.makes_backups):
        return None
    sets = project_sets(state, job.name)
    if not sets or not all(state.storage.data_of(*found.key).backup for found in sets):
        return None
    last = state.storage.verification_of(job.name).last
    if last is None:
        return job.created_at_ms + RETRY_MS
    failure = last.result.failure
    may_pass_soon = failure is not None and failure.code is not FailureCode.NOT_STARTED
    return last.ended_at_ms + (RETRY_MS if may_pass_soon else INTERVAL_MS)


def describe_untested(state: ClusterState, job: Job) -> str:
    """Say why a project that should have tests has had none, or return "" if it should not."""
    if due_at_ms(state, job) is None:
        return ""
    can_run = any(can_isolate(state, node) for node in state.nodes.values())
    return "restore not tested yet" if can_run else f"restore not tested: {NO_ISOLATION}"


def next_test(
    state: ClusterState, node_id: NodeId, now_ms: int, id_: str
) -> StartVerification | None:
    """Return a scheduled test that this node should start now, if there is one."""
    moves = (
        one for one in state.storage.operations if one.request.kind is not OperationKind.BACKUP
    )
    if any(one.is_active or now_ms < one.step_at_ms + QUIET_MS for one in moves):
        return None
    jobs = (state.jobs[job_id] for _, job_id in sorted(state.job_names.items()))
    for job in jobs:
        due_ms = due_at_ms(state, job)
        if due_ms is None or now_ms < max(due_ms, job.versions[-1].created_at_ms + QUIET_MS):
            continue
        request = request_for(state, job, id_)
        if request and request.node_id == node_id and not refusal(state, request):
            return request
    return None


def plan_restore(
    state: ClusterState, job: Job, test: RestoreTest, snapshots: Sequence[VolumeSnapshot]
) -> Restore:
    """Choose the backup that `cube volume restore` would. Raise VolumeFailed if it is incomplete."""
    sources = list(sources_of(state, job.name, with_corrected_times(state, snapshots)))
    if not (points := [point for point in restore_points(state, sources) if not point.is_foreign]):
        recorded = (one.data.name for one in sources if one.data.backup and not one.snapshots)
        if vanished := next(recorded, ""):
            raise VolumeFailed(FailureCode.NO_DATA, vanished)
        raise VolumeFailed(FailureCode.NO_BACKUP)
    point = best_point(points)
    own = [source for source in sources if source.is_own and source.key in point.picks]
    for source in own:
        if _has_gap(state, source):
            raise VolumeFailed(FailureCode.WAL_GAP, source.data.name)
    picks = point.picks
    if all(source.is_database for source in own):
        picks = {source.key: _last_commit(source) for source in own}
    parts = []
    for volume_set, members in itertools.groupby(own, lambda source: source.volume_set):
        of_set = {source.data.name: picks[source.key] for source in members}
        parts.append(
            StartRestore(
                id=test.id,
                names=tuple(of_set),
                source=volume_set.node_id,
                target=test.node_id,
                snapshot=point.id,
                snapshots=tuple((name, pick.snapshot.id) for name, pick in of_set.items()),
                until_ms=max(pick.until_ms for pick in of_set.values()),
                as_name=test.copy,
            )
        )
    used = [picks[source.key] for source in own]
    at_ms = max(pick.at_ms for pick in used)
    sizes = {pick.snapshot.id: pick.snapshot.size_bytes for pick in used}
    command = StartProjectOperation(job.name, tuple(parts))
    omitted = tuple(one.data.name for one in sources if one.is_own and one not in own)
    return Restore(command, at_ms, sum(sizes.values()), _version_at(job, at_ms), omitted)


def _has_gap(state: ClusterState, source: Source) -> bool:
    """Return True if the database's WAL is cut, unless its data was replaced after the backup.

    New data always begins a new archive, and gets a backup of its own within minutes.
    """
    newest = _farthest(source)
    is_replaced = any(
        one.step is OperationStep.DONE and one.step_at_ms > newest.at_ms
        for one in state.storage.operations
        if one.request.kind is not OperationKind.BACKUP and not new_name(one.request)
        if source.data.name in one.request.names
    )
    return is_replayable(state, source.volume_set) and newest.wal.is_cut and not is_replaced


def _farthest(source: Source) -> VolumeSnapshot:
    return max(source.snapshots, key=lambda snapshot: snapshot.reach_ms)


def _last_commit(source: Source) -> Pick:
    snapshot = _farthest(source)
    return Pick(snapshot, snapshot.reach_ms, snapshot.wal.last_ms)


def _version_at(job: Job, at_ms: int) -> JobVersion:
    """Return the newest version that had been deployed by then, preferably one that has worked."""
    earlier = [entry for entry in job.versions if entry.created_at_ms <= at_ms]
    return max(earlier or job.versions[:1], key=lambda entry: (entry.stable, entry.version))


def is_fresh(job: Job, now_ms: int) -> bool:
    """Return True if the job was deployed so recently that its images may still be uploading."""
    return now_ms < job.versions[-1].created_at_ms + QUIET_MS


def memory_needed_bytes(spec: JobSpec) -> int:
    reservations = (group.resources.memory_bytes for group in services_of(spec).values())
    return sum(max(reserved, SERVICE_MEMORY_BYTES) for reserved in reservations)


def spare_memory_bytes(stats: MemberStats) -> int:
    """Return the memory that a test may still use, which is negative if it must stop."""
    kept_bytes = stats.memory_total_bytes * SPARE_MEMORY_PERCENT // 100
    return stats.memory_total_bytes - stats.memory_used_bytes - kept_bytes


def must_give_way(state: ClusterState, test: RestoreTest) -> bool:
    """Return True if a failover, a drain or production's tasks need the test's resources."""
    node = state.nodes.get(test.node_id)
    if node is None or not node.accepts_tasks or node.shutdown or node.low_disk("docker"):
        return True
    if any(task.preempted_by for task in state.tasks_of_job(test.copy_id)):
        return True
    return any(one.request.kind is OperationKind.FAILOVER for one in state.storage.active())


def newest_tasks(state: ClusterState, copy: Job) -> dict[str, Task]:
    """Return the newest task of each of the copy's groups that has had one."""
    return {task.group: task for task in state.tasks_of_job(copy.id)}


def judge(
    state: ClusterState, copy: Job, original: JobSpec, callers: Container[str], now_ms: int
) -> VerifyResult | None:
    """Return what has become of the copy's services, or None if it is too early to tell.

    `callers` are the groups that have asked for a name outside the copy.
    """
    tasks = newest_tasks(state, copy)
    steady = {name for name, task in tasks.items() if _is_steady(task, now_ms)}
    others = copy.spec.groups.keys() - steady
    waiting = dependents_of(copy.spec, others) - tasks.keys()
    broken = sorted(others - waiting)
    if broken and not _has_had_its_chance(copy, tasks, broken, now_ms):
        return None
    left_out = services_of(original).keys() - copy.spec.groups.keys()
    excuses = dict.fromkeys(sorted(left_out), Excuse.HOST)
    excuses |= dict.fromkeys(sorted(waiting), Excuse.DEPENDENCY)
    # A database comes first, because it explains why its clients fail.
    for name in sorted(broken, key=lambda name: server_of(original.groups[name]) is None):
        task = tasks.get(name)
        if task is None or task.oom_killed:
            return VerifyResult(failure=VolumeFailure(FailureCode.GAVE_WAY))
        if (excuse := _excuse(original, task, callers)) is None:
            why = task.cause or task.message or f"it is still {task.state.value}"
            return VerifyResult(
                failure=VolumeFailure(FailureCode.SERVICE_FAILED, why), service=name
            )
        excuses[name] = excuse
    # An excuse is only a guess, so it must not let a backup pass that no service has read.
    if excuses and not any(mounted_by(state, tasks[name]) for name in steady):
        return VerifyResult(failure=VolumeFailure(FailureCode.NOT_STARTED), excuses=excuses)
    return VerifyResult(excuses=excuses)


def should_be_checked(state: ClusterState, task: Task) -> bool:
    """Return True if the task seems to run a database that does not check itself when it starts."""
    group = state.group_of(task)
    return group is not None and server_of(group) is not None and not redis_settings(state, group)


def _is_steady(task: Task, now_ms: int) -> bool:
    is_old = now_ms >= max(task.started_at_ms, task.health_at_ms) + STEADY_MS
    return task.state is TaskState.COMPLETED or (task.live and task.is_up and is_old)


def _has_had_its_chance(
    copy: Job, tasks: dict[str, Task], broken: Sequence[str], now_ms: int
) -> bool:
    checks = (check for group in copy.spec.groups.values() for check in group.checks)
    limit_ms = START_MS_MAX + sum(check.start_period_ms for check in checks)
    if now_ms >= copy.created_at_ms + limit_ms:
        return True
    others = (task for name, task in tasks.items() if name not in broken)
    since_ms = max((max(task.started_at_ms, task.health_at_ms) for task in others), default=0)
    is_late = now_ms >= max(since_ms, copy.created_at_ms) + PATIENCE_MS
    return is_late and all(name in tasks and _is_failing(tasks[name]) for name in broken)


def _is_failing(task: Task) -> bool:
    is_looping = task.restarts >= RESTARTS_MAX and task.state is not TaskState.RUNNING
    return task.ended or is_looping or task.health is Health.UNHEALTHY


def _excuse(original: JobSpec, task: Task, callers: Container[str]) -> Excuse | None:
    group = original.groups[task.group]
    if needs_host(group):
        return Excuse.HOST
    needs_network = task.group in callers or names_outside(original, group)
    return Excuse.NETWORK if needs_network and server_of(group) is None else None
