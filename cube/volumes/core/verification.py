"""Decide when and where to test a project's backup, and whether the copy works.

See cube.model.storage.verifications.
"""

from collections.abc import Container, Sequence

from cube.data.recovery.isolated_specs import names_outside, needs_host, services_of
from cube.data.recovery.migrations import dependents_of
from cube.data.recovery.project_backups import is_replayable, project_sets
from cube.data.specs.database_servers import server_of
from cube.data.specs.redis_settings import redis_settings
from cube.data.volumes.sets import standbys_of
from cube.data.volumes.task_volumes import mounted_by
from cube.model.cluster import ClusterState, Job, Node
from cube.model.ids import NodeId
from cube.model.job import JobSpec
from cube.model.lifecycle import Health, TaskState
from cube.model.storage.copy_names import ID_CHARS
from cube.model.storage.operations import FailureCode, VolumeFailure
from cube.model.storage.requests import OperationKind
from cube.model.storage.verifications import (
    CopyChoice,
    Excuse,
    RestoreTest,
    StartVerification,
    VerifyResult,
)
from cube.model.task import Task
from cube.ports.cluster import MemberStats
from cube.scheduler.filters import is_suitable_for
from cube.statemachine.handlers.verifications import can_isolate, refusal
from cube.volumes.core.copy_plans import needed_volumes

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


def request_for(
    state: ClusterState, job: Job, id_: str, choice: CopyChoice | None = None
) -> StartVerification | None:
    """Return the command that starts a test, or None if no node can isolate a copy.

    A standby's node is best, because it has the images and does not serve the project. But for a
    chosen time, a database's own node is, because only that can upload the latest WAL.
    """
    names = needed_volumes(state, job.spec, choice.service if choice else "")
    sets = [found for found in project_sets(state, job.name) if not names.isdisjoint(found.names)]
    is_timed = bool(choice and choice.at_ms) and all(is_replayable(state, found) for found in sets)
    homes = {found.node_id for found in sets}
    targets = {standby.target for found in sets for standby in standbys_of(state, found)}
    busy = {test.node_id for _, test in state.storage.running_tests() if test.choice is None}
    skipped = state.storage.verification_of(job.name).skipped

    def rank(node: Node) -> tuple[int | str, ...]:
        groups = services_of(job.spec).values()
        misfits = sum(
            not is_suitable_for(one, node, state.platforms_of(job, one)) for one in groups
        )
        was_tried = skipped is not None and skipped.node_id == node.id
        is_foreign = node.id not in homes | targets
        if is_timed:
            return misfits, node.id not in homes, is_foreign, node.name
        return misfits, node.id in busy, was_tried, is_foreign, node.id in homes, node.name

    able = (
        node
        for node in state.nodes.values()
        if node.accepts_tasks and can_isolate(state, node) and not node.engine_down_at_ms
    )
    best = min(able, key=rank, default=None)
    return None if best is None else StartVerification(job.name, id_[:ID_CHARS], best.id, choice)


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


def servers_awaited(state: ClusterState, copy: Job, service: str) -> list[Task] | None:
    """Return the databases that must answer before `service` is used, or None until all are up."""
    tasks = newest_tasks(state, copy)
    up = {name: task for name, task in tasks.items() if task.live and task.is_up}
    servers = [name for name, group in copy.spec.groups.items() if server_of(group)]
    if not up.keys() >= {service, *servers}:
        return None
    return [up[name] for name in servers if name == service or should_be_checked(state, up[name])]


def result_for_service(
    state: ClusterState, copy: Job, service: str, verdict: VerifyResult
) -> VerifyResult:
    """Return success if the service runs, healthy or not, and otherwise why it does not."""
    task = newest_tasks(state, copy).get(service)
    if task is not None and task.live and task.state is TaskState.RUNNING:
        return VerifyResult()
    if verdict.failure is not None:
        return verdict
    return VerifyResult(failure=VolumeFailure(FailureCode.NOT_STARTED), service=service)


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
