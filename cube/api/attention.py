"""The rules that decide what needs attention, as pure functions.

GET /v1/attention, the dashboard and notifications all use these rules.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator, Mapping, Sequence

from msgspec.structs import replace

from cube.api.slots import JobStatus, SlotsOfJobs, Unplaced, count_everywhere
from cube.model.cluster import ClusterState, Job
from cube.model.cron_runs import RunStatus
from cube.model.deployment import DeploymentStatus
from cube.model.diagnostics.explain import Explanation, ExplanationKind
from cube.model.diagnostics.volume_backups import (
    BackupStatus,
    repository_warnings,
    watched_volumes,
)
from cube.model.diagnostics.volume_failures import describe_failure
from cube.model.diagnostics.volume_standbys import describe_loss, watched_sets
from cube.model.diagnostics.wording import reworded
from cube.model.findings import DETAIL_CHARS_MAX, Finding, FindingCode, Topic
from cube.model.ids import JobId, NodeId
from cube.model.job import JobType
from cube.model.lifecycle import Desired, Health, NodeStatus, TaskState
from cube.model.resources import DISK_FACT, DISK_SHORT
from cube.model.sessions import one_line
from cube.model.storage.operations import OperationKind
from cube.model.task import Task
from cube.model.units import format_duration
from cube.scheduler.failures import (
    FAILED_STATES,
    FLAP_FAILURES_MIN,
    FLAP_WINDOW_MS,
    SETTLED_MS,
    failures_of,
    is_failure,
)
from cube.scheduler.why.standbys import describe_outlook, standby_problem
from cube.sites.core.certificate_status import site_view
from cube.sites.core.certified_names import names_of

# jobs whose empty slots are explained; each explanation examines every node
EXPLAINED_JOBS_MAX = 10
EMPTY_SLOTS_MAX = 50  # a job with more is trimmed before it is examined
ANNOUNCE_FAILOVER_MS = 900_000  # how long an acknowledged failover may wait for its message

Explain = Callable[[ClusterState, str], list[Explanation]]
Warnings = Mapping[Topic, Sequence[str]]
# the number of slots that were cut off after a slot, by its job, group and number
_Omitted = Mapping[tuple[JobId, str, int], int]

_URGENCY = {code: rank for rank, code in enumerate(FindingCode)}


def findings(
    state: ClusterState, now_ms: int, warnings: Warnings, slots: SlotsOfJobs, explain: Explain
) -> list[Finding]:
    """Return the cluster's problems, most urgent first. No two of them have the same key.

    `warnings` are those of `cube status`, and `explain` is Cluster.explain.
    """
    found = [
        *_of_nodes(state),
        *_of_jobs(state, now_ms, slots, explain),
        *_of_certificates(state, now_ms),
        *_of_standbys(state, now_ms),
        *_of_failovers(state, now_ms),
    ]
    # These topics have more precise findings of their own.
    others = {**warnings, Topic.IMAGE_SPACE: (), Topic.STANDBYS: ()}
    if state.settings.volumes.repository and Topic.VOLUME_BACKUPS in warnings:
        found += _of_backups(state, now_ms)
        others[Topic.VOLUME_BACKUPS] = repository_warnings(state)
    found += [
        Finding(FindingCode.WARNING, topic.value, detail="; ".join(texts))
        for topic, texts in others.items()
        if texts
    ]
    found.sort(key=lambda one: (_URGENCY[one.code], one.subject))
    unique: dict[str, Finding] = {}
    for one in found:
        detail = one_line(" ".join(one.detail.split()), DETAIL_CHARS_MAX)
        unique.setdefault(one.key, replace(one, detail=detail))
    return list(unique.values())


def _is_absent(state: ClusterState, node_id: NodeId) -> bool:
    node = state.nodes.get(node_id)
    return node is not None and node.status is not NodeStatus.READY


def _of_nodes(state: ClusterState) -> Iterator[Finding]:
    for node in state.nodes.values():
        if node.status in (NodeStatus.DOWN, NodeStatus.LEFT):
            yield Finding(FindingCode.NODE_DOWN, node.name)
        elif node.status is NodeStatus.SUSPECT:
            why = reworded(node.status_reason) if node.is_braked else ""
            yield Finding(FindingCode.NODE_SILENT, node.name, detail=why)
        drivers = sorted(node.facts.drivers.items())
        short = (info.reason for _, info in drivers if info.attributes.get(DISK_FACT) == DISK_SHORT)
        if why := next(short, node.facts.images_full):
            is_implied = _is_absent(state, node.id)
            yield Finding(FindingCode.DISK_FULL, node.name, detail=why, is_implied=is_implied)


def _trimmed(state: ClusterState) -> tuple[ClusterState, _Omitted]:
    """Return the state with only the first of the empty slots at the end of each large group.

    A job file of three lines can ask for 100,000 tasks, and listing their slots would block the
    leader's event loop. The slot that is kept stands for the others.
    """
    jobs, omitted = state.jobs, {}
    for job in state.jobs.values():
        wanted = sum(group.count for group in job.spec.groups.values())
        if job.stopped or wanted - len(state.ids_of_job(job.id)) <= EMPTY_SLOTS_MAX:
            continue
        ends: dict[str, int] = {}
        for task in state.tasks_of_job(job.id):
            ends[task.group] = max(ends.get(task.group, 0), task.slot + 1)
        groups = dict(job.spec.groups)
        for name, group in job.spec.groups.items():
            kept = ends.get(name, 0)
            if group.count > kept + 1 and not job.spec.is_everywhere(group):
                groups[name] = replace(group, count=kept + 1)
                omitted[job.id, name, kept] = group.count - kept - 1
        newest = replace(job.versions[-1], spec=replace(job.spec, groups=groups))
        jobs = jobs.set(job.id, replace(job, versions=(*job.versions[:-1], newest)))
    return (replace(state, jobs=jobs) if omitted else state), omitted


def _of_jobs(
    state: ClusterState, now_ms: int, slots: SlotsOfJobs, explain: Explain
) -> Iterator[Finding]:
    explained = 0
    state, omitted = _trimmed(state)
    for job in slots.ordered(state):
        if job.deleted or job.stopped or job.one_off is not None:
            continue
        if job.cron is not None:
            yield from _of_runs(job)
            continue
        yield from _of_rollout(state, job)
        summary = slots.summary(state, job)
        if summary.status is JobStatus.COMPLETED:
            continue
        is_calm = not any(tally.troubled for tally in state.tally_of_job(job.id).values())
        if is_calm and not any(one.pending or one.failed for one in summary.groups.values()):
            continue
        rows = [row for _, row in slots.of(state, job).rows]
        by_slot: dict[tuple[str, int], list[Task]] = {}
        # After a rollback, the task that holds a slot can be older than one that failed there.
        for task in sorted((row for row in rows if isinstance(row, Task)), key=lambda t: t.live):
            by_slot.setdefault((task.group, task.slot), []).append(task)
        # A cron job's run is reported once it has failed.
        if not job.parent:
            yield from _of_tasks(state, job, by_slot, now_ms, summary.status)
        if empty := [row for row in rows if isinstance(row, Unplaced)]:
            explained += 1
            why = explain(state, job.name) if explained <= EXPLAINED_JOBS_MAX else []
            yield from _of_empty_slots(state, job, empty, by_slot, why, omitted)


def _of_runs(job: Job) -> Iterator[Finding]:
    assert job.cron is not None
    decided = (RunStatus.COMPLETED, RunStatus.FAILED)
    last = next((run for run in reversed(job.cron.runs) if run.status in decided), None)
    if last is not None and last.status is RunStatus.FAILED:
        yield Finding(FindingCode.RUN_FAILED, job.name, "", last.run, reworded(last.message))


def _of_rollout(state: ClusterState, job: Job) -> Iterator[Finding]:
    newest = job.deployment
    if newest is None:
        return
    for one in job.deployments:
        has_failed = one.status in (DeploymentStatus.FAILED, DeploymentStatus.ROLLED_BACK)
        if has_failed and one.version in (newest.version, newest.rolls_back):
            why = reworded(one.message)
            yield Finding(FindingCode.ROLLOUT_FAILED, job.name, "", one.version, why)
    if not newest.is_open:
        return
    for name in filter(job.is_gated, job.spec.groups):
        group = job.spec.groups[name]
        tasks = [task for task in state.tasks_of_job(job.id) if task.group == name]
        wanted = group.canaries
        if job.spec.is_everywhere(group):
            wanted = min(wanted, count_everywhere(state, group, tasks))
        new = (task for task in tasks if job.same_container(name, task.version, job.version))
        if sum(task.live and task.serving for task in new) >= wanted:
            yield Finding(FindingCode.AWAITS_PROMOTION, job.name, "", job.version)


def _about(code: FindingCode, job: Job, names: Sequence[str], detail: str) -> Finding:
    return Finding(code, job.name, names[0] if len(names) == 1 else "", len(names), detail)


def _of_tasks(
    state: ClusterState,
    job: Job,
    by_slot: Mapping[tuple[str, int], list[Task]],
    now_ms: int,
    status: JobStatus,
) -> Iterator[Finding]:
    failing, unhealthy = [], []
    for tasks in by_slot.values():
        newest = tasks[-1]
        if _keeps_failing(job, tasks, now_ms):
            failing.append(tasks)
        elif newest.live and newest.health is Health.UNHEALTHY:
            unhealthy.append(newest)
    causes = (one for tasks in failing for task in reversed(tasks) for one in failures_of(task))
    why = next((reworded(cause.message) for cause in causes), "")
    if status is JobStatus.FAILED and (job.spec.type is JobType.BATCH or not failing):
        yield Finding(FindingCode.JOB_FAILED, job.name, detail=why)
    elif failing:
        found = _about(FindingCode.TASKS_FAILING, job, [tasks[-1].name for tasks in failing], why)
        is_implied = all(_is_absent(state, tasks[-1].node_id) for tasks in failing)
        yield replace(found, is_implied=is_implied)
    if unhealthy:
        names, why = [task.name for task in unhealthy], reworded(unhealthy[0].message)
        is_implied = all(_is_absent(state, task.node_id) for task in unhealthy)
        yield replace(_about(FindingCode.TASKS_UNHEALTHY, job, names, why), is_implied=is_implied)


def _keeps_failing(job: Job, tasks: Sequence[Task], now_ms: int) -> bool:
    """Return True if the slot is down after a failure, or is briefly up between repeated ones."""
    newest = tasks[-1]
    if newest.desired is not Desired.RUN or newest.state is TaskState.COMPLETED:
        return False
    if newest.state is TaskState.FAILED:
        group = job.spec.groups.get(newest.group)
        return group is not None and (job.spec.is_everywhere(group) or newest.slot < group.count)
    if newest.state is TaskState.PENDING and is_failure(newest.state, newest.reason):
        return True
    if newest.serving and now_ms - newest.serving_since_ms >= SETTLED_MS:
        return False
    failed_attempts = {
        (task.id, entry.attempt)
        for task in tasks
        if job.same_container(task.group, task.version, newest.version)
        for entry in task.history
        if (entry.state is TaskState.PENDING or entry.state in FAILED_STATES)
        and is_failure(entry.state, entry.reason)
        and now_ms - entry.at_ms < FLAP_WINDOW_MS
    }
    return len(failed_attempts) >= FLAP_FAILURES_MIN


def _of_empty_slots(
    state: ClusterState,
    job: Job,
    empty: Sequence[Unplaced],
    by_slot: Mapping[tuple[str, int], list[Task]],
    explanations: Sequence[Explanation],
    omitted: _Omitted,
) -> Iterator[Finding]:
    by_place = {(one.group, slot): one for one in reversed(explanations) for slot in one.slots}
    bereft = {place for place, tasks in by_slot.items() if _is_absent(state, tasks[-1].node_id)}
    # A group that runs on every node gets a new slot when its only node fails.
    bereft_groups = {
        name
        for name, _ in bereft
        if name in job.spec.groups and job.spec.is_everywhere(job.spec.groups[name])
    }
    own = [
        row
        for row in empty
        if (row.group, row.slot) not in bereft and row.group not in bereft_groups
    ]
    rows = own or empty
    unplaced = [
        row
        for row in rows
        if (why := by_place.get((row.group, row.slot))) is None
        or why.kind is not ExplanationKind.WAITING
    ]
    code = FindingCode.TASKS_UNPLACED if unplaced else FindingCode.TASKS_WAITING
    rows = unplaced or rows
    why = by_place.get((rows[0].group, rows[0].slot))
    detail = "" if why is None else why.summary.split(" cannot be placed: ", 1)[-1]
    found = _about(code, job, [row.name for row in rows], detail)
    if more := sum(omitted.get((job.id, row.group, row.slot), 0) for row in rows):
        found = replace(found, name="", number=found.number + more)
    yield replace(found, is_implied=not own)


def _of_backups(state: ClusterState, now_ms: int) -> Iterator[Finding]:
    for volume in watched_volumes(state, now_ms):
        data = volume.data
        if volume.status is BackupStatus.OK:
            continue
        code, why = FindingCode.BACKUP_LATE, "it has no backup"
        if data.backup is not None:
            why = f"its last backup is {format_duration(max(0, now_ms - data.backup.at_ms))} old"
        if data.backup_failure is not None:
            cause = describe_failure(
                data.backup_failure, OperationKind.BACKUP, data.name, volume.node
            )
            code, why = FindingCode.BACKUP_FAILED, f"{cause.why}; {why}"
        yield Finding(code, data.name, detail=why, is_implied=_is_absent(state, data.node_id))


def _of_standbys(state: ClusterState, now_ms: int) -> Iterator[Finding]:
    for one in watched_sets(state, now_ms):
        if outlook := describe_outlook(state, one, now_ms):
            yield Finding(FindingCode.FAILOVER_POSSIBLE, one.reference(state), detail=outlook)
        elif why := standby_problem(state, one, now_ms):
            code, is_implied = FindingCode.STANDBY_BEHIND, _is_absent(state, one.volume_set.node_id)
            yield Finding(code, one.reference(state), detail=why, is_implied=is_implied)


def _of_failovers(state: ClusterState, now_ms: int) -> Iterator[Finding]:
    """Yield the failovers that are not acknowledged, or were acknowledged before their message."""
    known = state.notifications
    for one in state.storage.failovers:
        why = f"it moved from {one.source_name} to {one.target_name}; {describe_loss(one)}"
        finding = Finding(FindingCode.FAILED_OVER, one.names[0], one.id, detail=why)
        is_due = (
            any(not target.is_heartbeat for target in known.targets.values())
            and now_ms - one.at_ms < ANNOUNCE_FAILOVER_MS
            and all(sent.key != finding.key for notice in known.notices for sent in notice.opened)
        )
        if is_due or not one.is_acknowledged:
            yield finding


def _of_certificates(state: ClusterState, now_ms: int) -> Iterator[Finding]:
    troubled = {name for name, one in state.certificates.items() if one.message or one.failures}
    if not troubled:
        return
    for job_name, job_id in sorted(state.job_names.items()):
        for group in state.jobs[job_id].spec.groups.values():
            for name in troubled.intersection(names_of(group)):
                view = site_view(state, name, now_ms)
                if view.state != "own":
                    yield Finding(FindingCode.CERTIFICATE, name, job_name, detail=view.certificate)
