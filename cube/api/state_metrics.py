"""The metrics that /metrics derives from the state, listed in `METRICS`.

Only the leader reports cluster-wide metrics, so that a sum over all nodes counts nothing twice.
Each node reports its own metrics. Label values come from bounded sets; `job`, `task`, `node`,
`volume` and `site` are bounded by the cluster's limits.

The drawback is that cluster-wide metrics disappear while there is no leader, and their `instance`
label changes with the leader.
"""

import platform
from collections import Counter
from collections.abc import Iterable, Mapping, Sequence

import msgspec

from cube.api.slots import JobStatus, JobSummary
from cube.data.explain.backups import BackupStatus, WatchedVolume, watched_volumes
from cube.data.explain.standbys import StandbyStatus, WatchedSet, watched_sets
from cube.model.cluster import ClusterState, Job
from cube.model.findings import Finding
from cube.model.ids import NodeId
from cube.model.job import JobType
from cube.model.launch import TaskStats
from cube.model.lifecycle import GossipStatus, NodeStatus
from cube.model.resources import NOTHING
from cube.model.storage.requests import OperationKind
from cube.ports.cluster import MemberView
from cube.ports.log import LogStatus, RaftRole
from cube.sites.core.certificates import users_secret
from cube.sites.core.certified_names import certified_names

# maps each metric name to a mapping from label values to sample values
Samples = Mapping[str, Mapping[tuple[str, ...], float]]


class MetricSpec(msgspec.Struct, frozen=True):
    """The definition of one metric.

    `of_cluster` means that only the leader reports the metric. `counts` marks a counter, which
    never decreases while the process runs.
    """

    name: str
    help: str
    labels: tuple[str, ...] = ()
    of_cluster: bool = False
    counts: bool = False

    @property
    def full_help(self) -> str:
        return f"{self.help} Only the leader reports it." if self.of_cluster else self.help


def _cluster(name: str, help_: str, *labels: str) -> MetricSpec:
    return MetricSpec(name, help_, labels, of_cluster=True)


METRICS = (
    MetricSpec(
        "cube_build_info", "The Cube and Python versions of this node.", ("version", "python")
    ),
    MetricSpec("cube_node_ready", "1 if /v1/readyz reports this node as ready."),
    MetricSpec(
        "cube_node_cpu_cores",
        "CPU cores available to tasks (total), reserved by tasks, and used by the whole host.",
        ("kind",),
    ),
    MetricSpec(
        "cube_node_memory_bytes",
        "The host's total and used memory, and the memory reserved by tasks.",
        ("kind",),
    ),
    MetricSpec(
        "cube_node_disk_bytes",
        "Total and used space on the data directory's file system.",
        ("kind",),
    ),
    MetricSpec(
        "cube_node_clock_offset_seconds",
        "How far this host's clock is ahead of most nodes' clocks.",
    ),
    MetricSpec("cube_raft_is_leader", "1 on the leader."),
    MetricSpec("cube_raft_has_quorum", "1 if a majority of the voters responds."),
    MetricSpec("cube_raft_term", "This node's current Raft term."),
    MetricSpec(
        "cube_raft_commit_index", "Index of the last log entry that this node knows is committed."
    ),
    MetricSpec(
        "cube_raft_applied_index", "Index of the last log entry that this node has applied."
    ),
    MetricSpec("cube_gossip_members", "Nodes by state, as this node sees them.", ("state",)),
    MetricSpec(
        "cube_task_cpu_seconds_total",
        "CPU time used by each running task on this node since it started.",
        ("job", "task"),
        counts=True,
    ),
    MetricSpec(
        "cube_task_memory_bytes",
        "Memory used by each running task on this node, excluding reclaimable memory.",
        ("job", "task"),
    ),
    _cluster("cube_nodes", "Nodes by status.", "status"),
    _cluster(
        "cube_node_up", "0 if the node is down, in which case its tasks are replaced.", "node"
    ),
    _cluster("cube_jobs", "Jobs by status.", "status"),
    _cluster(
        "cube_job_wanted_tasks", "Tasks that a running service or system job should have.", "job"
    ),
    _cluster("cube_job_healthy_tasks", "Healthy tasks of a running service or system job.", "job"),
    _cluster(
        "cube_tasks",
        "Tasks by state. Finished tasks are counted until the cluster removes them.",
        "job",
        "state",
    ),
    _cluster(
        "cube_scheduler_pending_tasks",
        "Unplaced tasks by reason: a missing resource, waiting (for a task, a rollout or a time), "
        "failing (until the next attempt) or other.",
        "reason",
    ),
    _cluster("cube_deployments", "Jobs by the status of their newest deployment.", "status"),
    _cluster(
        "cube_problems",
        "1 for each problem that cube status shows. The subject is a job, node, volume, site or topic.",
        "code",
        "subject",
    ),
    _cluster("cube_warnings", "Warnings and notes about the cluster itself."),
    _cluster(
        "cube_backup_timestamp_seconds",
        "When the cluster's state was last backed up; 0 if never.",
    ),
    _cluster(
        "cube_site_certificate_expiry_timestamp_seconds",
        "When a site's automatically renewed certificate expires; 0 if it has none yet.",
        "site",
    ),
    _cluster(
        "cube_volume_backup_status",
        "1 for the status of each volume that should be backed up: ok, missing, late or failing. "
        "Absent without a repository.",
        "volume",
        "node",
        "status",
    ),
    _cluster(
        "cube_volume_backup_timestamp_seconds",
        "When a volume's latest backup was taken; 0 if there is none.",
        "volume",
        "node",
    ),
    _cluster(
        "cube_volume_backup_bytes",
        "The size of a volume's latest backup, including the volumes that were backed up with it.",
        "volume",
        "node",
    ),
    _cluster(
        "cube_volume_backup_freeze_seconds",
        "How long a volume's latest backup froze its tasks.",
        "volume",
        "node",
    ),
    _cluster(
        "cube_volume_repository_check_failed",
        "1 if the latest weekly check of the repository, with its trial restore, failed.",
    ),
    _cluster(
        "cube_volume_operations", "Moves, backups, restores and failovers in progress.", "kind"
    ),
    _cluster(
        "cube_volume_standby_status",
        "1 for the status of a volume's standby: ok, starting, no_node, no_copy, failing or late.",
        "volume",
        "node",
        "status",
    ),
    _cluster(
        "cube_volume_standby_age_seconds",
        "The age of the standby's last successful copy.",
        "volume",
        "node",
    ),
    _cluster(
        "cube_volume_standby_freeze_seconds",
        "How long the standby's last successful round froze the volume's tasks.",
        "volume",
        "node",
    ),
    _cluster(
        "cube_volume_standby_sent_bytes",
        "Bytes sent in the standby's last successful round, for all volumes that are copied together.",
        "volume",
        "node",
    ),
    _cluster(
        "cube_volume_standby_failed_rounds",
        "Failed rounds since the standby's last successful one.",
        "volume",
        "node",
    ),
    _cluster(
        "cube_volume_standby_in_sync",
        "1 if a PostgreSQL standby has every acknowledged commit, and 0 if it may not.",
        "volume",
        "node",
    ),
    _cluster(
        "cube_volume_standby_replay_lag_bytes",
        "The WAL that a PostgreSQL standby has yet to replay, in steps of 64 MiB.",
        "volume",
        "node",
    ),
    _cluster(
        "cube_volume_failovers_unacknowledged",
        "Failovers whose data loss has not been acknowledged with cube volume ack.",
    ),
)


class MetricInputs(msgspec.Struct, frozen=True):
    """A snapshot of all the inputs from which the metrics are computed.

    `summaries` covers the listed jobs. `summaries`, `pending`, `problems` and `warnings` are empty
    unless this node is the leader. `use` holds the resource usage of this node's tasks, by job and
    task name.
    """

    state: ClusterState
    here: NodeId
    version: str
    log: LogStatus
    members: Sequence[MemberView]
    is_ready: bool
    use: Mapping[tuple[str, str], TaskStats] = {}
    summaries: Sequence[tuple[Job, JobSummary]] = ()
    pending: Mapping[str, int] = {}
    problems: Sequence[Finding] = ()
    warnings: int = 0
    now_ms: int = 0  # cluster time


def samples_of(inputs: MetricInputs) -> Samples:
    """Return the samples of all metrics, by name.

    This takes about a microsecond per task, so run it off the event loop.
    """
    found = _node_samples(inputs) | _host_samples(inputs) | _task_samples(inputs.use)
    if inputs.log.role is not RaftRole.LEADER:
        return found
    found |= _cluster_samples(inputs) | _volume_samples(inputs.state, inputs.now_ms)
    return found | _standby_samples(inputs.state, inputs.now_ms)


def _unlabelled(value: float) -> Mapping[tuple[str, ...], float]:
    return {(): value}


def _labelled(counts: Mapping[str, float]) -> dict[tuple[str, ...], float]:
    return {(label,): count for label, count in counts.items()}


def _count(values: Iterable[str], known: Iterable[str]) -> dict[tuple[str, ...], float]:
    """Count the occurrences of each label value.

    Counts of zero are included, because a series with gaps is hard to compare over time.
    """
    return _labelled({**dict.fromkeys(known, 0), **Counter(values)})


def _node_samples(inputs: MetricInputs) -> dict[str, Mapping[tuple[str, ...], float]]:
    log = inputs.log
    return {
        "cube_build_info": {(inputs.version, platform.python_version()): 1},
        "cube_node_ready": _unlabelled(inputs.is_ready),
        "cube_raft_is_leader": _unlabelled(log.role is RaftRole.LEADER),
        "cube_raft_has_quorum": _unlabelled(log.quorum),
        "cube_raft_term": _unlabelled(log.term),
        "cube_raft_commit_index": _unlabelled(log.commit_index),
        "cube_raft_applied_index": _unlabelled(log.applied_index),
        "cube_gossip_members": _count((member.state for member in inputs.members), GossipStatus),
    }


def _host_samples(inputs: MetricInputs) -> dict[str, Mapping[tuple[str, ...], float]]:
    """Return samples from this node's gossiped statistics, which may be a few seconds old.

    The result is empty until the node has taken its first measurement.
    """
    stats = next((member.stats for member in inputs.members if member.node_id == inputs.here), None)
    if stats is None:
        return {}
    node = inputs.state.nodes.get(inputs.here)
    reserved = inputs.state.reserved.get(inputs.here, NOTHING)
    cores = stats.cpu_cores if node is None else node.facts.capacity.cpu_milli / 1000
    return {
        "cube_node_clock_offset_seconds": _unlabelled(stats.clock_off_ms / 1000),
        "cube_node_cpu_cores": _labelled(
            {
                "total": cores,
                "reserved": reserved.cpu_milli / 1000,
                "used": stats.cpu_percent * stats.cpu_cores / 100,
            }
        ),
        "cube_node_memory_bytes": _labelled(
            {
                "total": stats.memory_total_bytes,
                "reserved": reserved.memory_bytes,
                "used": stats.memory_used_bytes,
            }
        ),
        "cube_node_disk_bytes": _labelled(
            {"total": stats.disk_total_bytes, "used": stats.disk_used_bytes}
        ),
    }


def _task_samples(
    use: Mapping[tuple[str, str], TaskStats],
) -> dict[str, Mapping[tuple[str, ...], float]]:
    return {
        "cube_task_cpu_seconds_total": {
            task: stats.cpu_ms / 1000 for task, stats in use.items() if stats.cpu_ms is not None
        },
        "cube_task_memory_bytes": {
            task: stats.memory_bytes
            for task, stats in use.items()
            if stats.memory_bytes is not None
        },
    }


def _cluster_samples(inputs: MetricInputs) -> dict[str, Mapping[tuple[str, ...], float]]:
    state = inputs.state
    serving = [
        (job, summary)
        for job, summary in inputs.summaries
        if job.spec.type in (JobType.SERVICE, JobType.SYSTEM) and not job.stopped
    ]
    newest = [
        job.deployment.status.value for job, _ in inputs.summaries if job.deployment is not None
    ]
    saved_ms = max(
        (member.stats.backup_at_ms for member in inputs.members if member.stats), default=0
    )
    return {
        "cube_nodes": _count((node.status.value for node in state.nodes.values()), NodeStatus),
        "cube_node_up": {
            (node.name,): node.status is not NodeStatus.DOWN
            for node in state.nodes.values()
            if node.status is not NodeStatus.LEFT
        },
        "cube_jobs": _count((summary.status.value for _, summary in inputs.summaries), JobStatus),
        "cube_job_wanted_tasks": {
            (job.name,): sum(group.count for group in summary.groups.values())
            for job, summary in serving
        },
        "cube_job_healthy_tasks": {
            (job.name,): sum(group.healthy + group.completed for group in summary.groups.values())
            for job, summary in serving
        },
        "cube_tasks": Counter((task.job, task.state.value) for task in state.tasks.values()),
        "cube_scheduler_pending_tasks": _labelled(inputs.pending),
        "cube_deployments": _labelled(Counter(newest)),
        "cube_problems": {
            (one.code.value, one.subject): 1 for one in inputs.problems if not one.is_expected
        },
        "cube_warnings": _unlabelled(inputs.warnings),
        "cube_backup_timestamp_seconds": _unlabelled(saved_ms / 1000),
        "cube_site_certificate_expiry_timestamp_seconds": _certificate_expiries(state),
    }


def _volume_samples(state: ClusterState, now_ms: int) -> dict[str, Mapping[tuple[str, ...], float]]:
    watched = watched_volumes(state, now_ms) if state.settings.volumes.repository else []
    volumes: dict[tuple[str, ...], WatchedVolume] = {
        (one.data.name, one.node): one for one in watched
    }
    backups = {key: one.data.backup for key, one in volumes.items() if one.data.backup}
    check = state.storage.check if state.settings.volumes.repository else None
    kinds = (operation.request.kind.value for operation in state.storage.active())
    return {
        "cube_volume_backup_status": {
            (*key, status.value): volume.status is status
            for key, volume in volumes.items()
            for status in BackupStatus
        },
        "cube_volume_backup_timestamp_seconds": {
            key: backups[key].at_ms / 1000 if key in backups else 0 for key in volumes
        },
        "cube_volume_backup_bytes": {key: backup.size_bytes for key, backup in backups.items()},
        "cube_volume_backup_freeze_seconds": {
            key: backup.freeze_ms / 1000 for key, backup in backups.items()
        },
        "cube_volume_repository_check_failed": _unlabelled(bool(check and check.failure)),
        "cube_volume_operations": _count(kinds, OperationKind),
    }


def _standby_samples(
    state: ClusterState, now_ms: int
) -> dict[str, Mapping[tuple[str, ...], float]]:
    sets: dict[tuple[str, ...], WatchedSet] = {
        (name, one.primary): one for one in watched_sets(state, now_ms) for name in one.names
    }
    copies = {key: one.copy for key, one in sets.items() if one.copy}
    return {
        "cube_volume_standby_status": {
            (*key, status.value): one.status is status
            for key, one in sets.items()
            for status in StandbyStatus
        },
        "cube_volume_standby_age_seconds": {
            key: max(0, now_ms - copy.complete_until_ms(now_ms)) / 1000
            for key, copy in copies.items()
        },
        "cube_volume_standby_freeze_seconds": {
            key: copy.freeze_ms / 1000 for key, copy in copies.items()
        },
        "cube_volume_standby_sent_bytes": {key: copy.sent_bytes for key, copy in copies.items()},
        "cube_volume_standby_failed_rounds": {
            key: one.standby.failures for key, one in sets.items() if one.standby
        },
        "cube_volume_standby_in_sync": {
            key: one.in_sync for key, one in sets.items() if one.is_streamed
        },
        "cube_volume_standby_replay_lag_bytes": {
            key: one.stream.lag_bytes for key, one in sets.items() if one.stream
        },
        "cube_volume_failovers_unacknowledged": _unlabelled(
            sum(not one.is_acknowledged for one in state.storage.failovers)
        ),
    }


def _certificate_expiries(state: ClusterState) -> dict[tuple[str, ...], float]:
    """Return the expiry time of each site certificate that Cube is responsible for renewing.

    User-supplied certificates are excluded. So are the certificates of removed sites, which stay in
    the state until they expire.
    """
    return {
        (site,): certificate.until_ms / 1000
        for site in certified_names(state)
        if (certificate := state.certificates.get(site)) is not None
        and users_secret(state, site) is None
    }
