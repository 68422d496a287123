"""Sum up each project: whether it is up, which version it runs, and whether its data is safe."""

from collections import Counter
from collections.abc import Iterable, Iterator, Mapping, Sequence

from cube.api.recoveries import failover_at_ms, is_down_without, is_short_of_hosts
from cube.api.render import rfc3339
from cube.api.slots import JobStatus, JobSummary
from cube.data.explain.backups import BackupStatus, watched_volumes
from cube.data.explain.standbys import StandbyStatus, WatchedSet, watched_members
from cube.data.explain.verifications import summarize_tests
from cube.data.protection.failovers import is_stranded
from cube.data.protection.set_plans import is_single_host
from cube.data.recovery.volume_options import is_wal_archived
from cube.data.volumes.sets import VolumeSet, data_sets
from cube.model.cluster import ClusterState, Job
from cube.model.deployment import DeploymentStatus
from cube.model.diagnostics.site_names import misled_jobs
from cube.model.diagnostics.version_changes import describe_change
from cube.model.ids import JobId, NodeId
from cube.model.job import JobType
from cube.model.lifecycle import NodeStatus
from cube.model.network.ingress import INGRESS_JOB
from cube.model.previews import is_preview
from cube.model.reasons import NodeReason
from cube.model.storage.copy_names import is_test_copy
from cube.model.views.forecast import ProjectView
from cube.model.views.summary import ProjectSummary
from cube.scheduler.restart import has_finished
from cube.sites.core.certificate_status import expiry_findings
from cube.sites.core.failing_sites import failing_site_findings
from cube.sites.core.proxy_job import unserved_site_findings
from cube.volumes.core.verification import describe_untested

_ENDED = (JobStatus.STOPPING, JobStatus.STOPPED, JobStatus.COMPLETED)
_SHORT = ("degraded", "unreachable", "down")


def summarize(
    state: ClusterState,
    jobs: Iterable[tuple[Job, JobSummary]],
    verdicts: Iterable[ProjectView],
    now_ms: int,
) -> Iterator[ProjectSummary]:
    """Yield a summary of each job. `verdicts` come from the forecast, and may lack some jobs."""
    is_protected = {verdict.job: verdict.is_protected for verdict in verdicts}
    backups = {
        (volume.data.node_id, volume.data.name): volume.status
        for volume in watched_volumes(state, now_ms)
    }
    silent = _silent_tasks(state)
    sites = (
        *failing_site_findings(state),
        *unserved_site_findings(state),
        *expiry_findings(state, now_ms),
    )
    failing = {finding.subject for finding in sites if finding.is_outage}
    misled = misled_jobs(state, _silent_nodes(state), now_ms)
    for job, slots in jobs:
        if is_test_copy(job.name):
            continue
        sets = data_sets(state, job)
        standbys = [watched for found in sets for watched in watched_members(state, found, now_ms)]
        copies = [watched.copy for watched in standbys if watched.copy and not watched.in_sync]
        serving = {
            name: counts.healthy - silent[job.id, name] for name, counts in slots.groups.items()
        }
        word = "down" if job.name in failing else _state(state, job, slots, serving)
        if job.id in misled and word.startswith("up"):
            word = "degraded"
        data = _data(state, sets, standbys, is_protected.get(job.name), now_ms) if sets else ""
        if sets and job.spec.has_max_loss and is_single_host(state):
            data = "no failover"
        copied_at_ms = min((copy.at_ms for copy in copies), default=0)
        is_changing = any(
            watched.is_primary_gone or watched.status is StandbyStatus.STARTING
            for watched in standbys
        )
        original = _previewed(state, job)
        backup, backup_at_ms = _backup(state, sets, backups) if sets else ("", 0)
        services_up = sum(
            serving[name] + _done(state, job, slots, name) >= counts.count
            for name, counts in slots.groups.items()
        )
        is_starting = word == "starting" and services_up < len(slots.groups)
        yield ProjectSummary(
            name=job.name,
            state=word,
            services=len(slots.groups),
            services_up=services_up,
            version=job.version,
            commit=job.versions[-1].commit,
            change=describe_change(job, job.versions[-1]),
            is_rollback=job.versions[-1].is_rollback,
            deployed_at=rfc3339(job.versions[-1].created_at_ms),
            data=data,
            copied_at=None if is_changing else rfc3339(copied_at_ms),
            backup=backup,
            backup_at=rfc3339(backup_at_ms),
            restore_test=summarize_tests(state, job, now_ms) or describe_untested(state, job),
            preview_of=original,
            is_short=is_starting or word.startswith(_SHORT),
            is_minor=bool(original) or (job.name == INGRESS_JOB and any(serving.values())),
        )


def _previewed(state: ClusterState, job: Job) -> str:
    """Return the name of the project that the job is a preview of, or ""."""
    name = job.name.rpartition("-pr-")[0]
    return name if name in state.job_names and is_preview(state.apps, job.name) else ""


def _silent_tasks(state: ClusterState) -> Counter[tuple[JobId, str]]:
    """Count each group's tasks that only seem healthy, because their host has stopped reporting."""
    return Counter(
        (task.job_id, task.group)
        for node_id in _silent_nodes(state)
        for task in state.tasks_of_node(node_id)
        if task.live and task.serving
    )


def _silent_nodes(state: ClusterState) -> set[NodeId]:
    return {
        node.id
        for node in state.nodes.values()
        if node.status is not NodeStatus.READY and not node.restarting_until_ms
        if node.status_reason != NodeReason.ANSWERING
    }


def _is_service(job: Job) -> bool:
    return job.spec.type in (JobType.SERVICE, JobType.SYSTEM)


def _done(state: ClusterState, job: Job, slots: JobSummary, name: str) -> int:
    """Return how many of the group's tasks have ended as intended."""
    completed = slots.groups[name].completed
    is_known = slots.status is not JobStatus.DEGRADED or job.spec.groups[name].one_shot
    return completed if completed and (is_known or has_finished(state, job, name)) else 0


def _state(state: ClusterState, job: Job, slots: JobSummary, serving: Mapping[str, int]) -> str:
    if not _is_service(job) or slots.status in _ENDED:
        return slots.status.value
    groups = slots.groups
    lasting = [name for name in groups if groups[name].count and not job.spec.groups[name].one_shot]
    missing = [name for name in lasting if serving[name] + _done(state, job, slots, name) <= 0]
    is_down = is_down_without(state, job, missing)
    if any(serving[name] < groups[name].healthy for name in groups):
        return "unreachable" if is_down else "degraded"
    if job.deployment is not None and job.deployment.status is DeploymentStatus.RUNNING:
        if not any(version.stable for version in job.versions):
            return "starting"
        return "down, deploying" if is_down else "up, deploying"
    if is_down:
        return "down"
    return "up" if slots.status is JobStatus.RUNNING else "degraded"


def _data(
    state: ClusterState,
    sets: Sequence[VolumeSet],
    standbys: Sequence[WatchedSet],
    is_protected: bool | None,
    now_ms: int,
) -> str:
    if stranded := [found for found in sets if is_stranded(state, found)]:
        is_stuck = any(failover_at_ms(state, found, now_ms) is None for found in stranded)
        return "unavailable" if is_stuck else "failing over"
    if not standbys or is_protected is False or any(watched.is_troubled for watched in standbys):
        return "not protected"
    if any(watched.status is StandbyStatus.STARTING for watched in standbys):
        return "second copy under way"
    if is_protected:
        return "protected"
    if not set(sets) <= {watched.volume_set for watched in standbys}:
        return "not protected"
    return "on two hosts" if is_short_of_hosts(state) else "unknown"


def _backup(
    state: ClusterState,
    sets: Sequence[VolumeSet],
    statuses: Mapping[tuple[NodeId, str], BackupStatus],
) -> tuple[str, int]:
    """Return the worst status of the volumes that should have backups, and their oldest time."""
    keys = [(found.node_id, name) for found in sets for name in found.names]
    volumes = [state.storage.data_of(*key) for key in keys if key in statuses]
    # A database's base backup is old, but its WAL brings it up to the time of the other volumes.
    volumes = [data for data in volumes if not is_wal_archived(state, data)] or volumes
    at_ms = min((data.backup.good_until_ms if data.backup else 0 for data in volumes), default=0)
    for status in BackupStatus.FAILING, BackupStatus.LATE:
        if status in map(statuses.get, keys):
            return status.value, at_ms
    return ("ok", at_ms) if at_ms and state.settings.volumes.repository else ("none", 0)
