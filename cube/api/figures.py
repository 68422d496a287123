"""What /metrics reads from the state, and which node tells it: FIGURES is the table.

A figure of the cluster is told by the leader alone, so that a sum over all nodes counts nothing twice.
What a node knows of itself each node tells. Labels come from bounded sets; `job`, `task`, `node` and
`site` are bounded by what the cluster takes.

Cost: without a leader the cluster has no figures, and their `instance` label changes with the leader.
"""

from __future__ import annotations

import platform
from collections import Counter
from collections.abc import Iterable, Mapping, Sequence

import msgspec

from cube.api.slots import JobStatus, JobSummary
from cube.model.cluster import ClusterState, Job
from cube.model.ids import NodeId
from cube.model.job import JobType
from cube.model.launch import TaskStats
from cube.model.lifecycle import GossipStatus, NodeStatus
from cube.model.resources import NOTHING
from cube.ports.cluster import MemberView
from cube.ports.log import LogStatus, RaftRole
from cube.sites.core.certificates import secret_of
from cube.sites.core.certified_names import certified_names

Samples = Mapping[str, Mapping[tuple[str, ...], float]]  # by name, then by the labels' values


class Figure(msgspec.Struct, frozen=True):
    """`of_cluster`: only the leader tells it. `counts`: it never falls while the process lives."""

    name: str
    help: str
    labels: tuple[str, ...] = ()
    of_cluster: bool = False
    counts: bool = False

    @property
    def told(self) -> str:
        return f"{self.help} Only the leader reports it." if self.of_cluster else self.help


def _cluster(name: str, help_: str, *labels: str) -> Figure:
    return Figure(name, help_, labels, of_cluster=True)


FIGURES = (
    Figure("cube_build_info", "The release that runs here.", ("version", "python")),
    Figure("cube_node_ready", "1 if this node can do its work, as /v1/readyz says."),
    Figure(
        "cube_node_cpu_cores",
        "Cores of this node. total: for tasks; reserved: by tasks; used: by the whole host.",
        ("kind",),
    ),
    Figure(
        "cube_node_memory_bytes",
        "Memory of this node. total and used: of the whole host; reserved: by tasks.",
        ("kind",),
    ),
    Figure(
        "cube_node_disk_bytes",
        "The file system of the data directory. kind is total or used.",
        ("kind",),
    ),
    Figure(
        "cube_node_clock_offset_seconds",
        "How far this host's clock is ahead of most nodes' clocks.",
    ),
    Figure("cube_raft_is_leader", "1 on the leader."),
    Figure("cube_raft_has_quorum", "1 if a majority of the voters responds."),
    Figure("cube_raft_term", "Term of this node."),
    Figure(
        "cube_raft_commit_index", "Index of the last committed log entry, as this node knows it."
    ),
    Figure("cube_raft_applied_index", "Index of the last log entry that this node has applied."),
    Figure("cube_gossip_members", "Nodes by state, as this node sees them.", ("state",)),
    Figure(
        "cube_task_cpu_seconds_total",
        "Processor time of this node's running tasks, since each was started.",
        ("job", "task"),
        counts=True,
    ),
    Figure(
        "cube_task_memory_bytes",
        "Memory that this node's running tasks use, without what the kernel could give back.",
        ("job", "task"),
    ),
    _cluster("cube_nodes", "Nodes by status.", "status"),
    _cluster("cube_node_up", "0 for a node that is down; its tasks are replaced.", "node"),
    _cluster("cube_jobs", "Jobs by status.", "status"),
    _cluster(
        "cube_job_wanted_tasks", "Tasks that a running service or system job should have.", "job"
    ),
    _cluster("cube_job_healthy_tasks", "Of these, the tasks that are healthy.", "job"),
    _cluster(
        "cube_tasks",
        "Tasks by state. Finished ones count for as long as the cluster keeps them.",
        "job",
        "state",
    ),
    _cluster(
        "cube_scheduler_pending_tasks",
        "Tasks without a node, by what is missing. waiting: for another task, a rollout or a time; "
        "failing: for the next attempt; other: anything else.",
        "reason",
    ),
    _cluster("cube_deployments", "Jobs by the status of their newest deployment.", "status"),
    _cluster("cube_warnings", "Warnings that cube status shows."),
    _cluster(
        "cube_backup_timestamp_seconds",
        "When the newest backup by [backup] was saved; 0 if there is none.",
    ),
    _cluster(
        "cube_site_certificate_expiry_timestamp_seconds",
        "When the certificate of a site expires that Cube renews; 0 if it has none yet.",
        "site",
    ),
)


class Seen(msgspec.Struct, frozen=True):
    """All that figures are made of, read at one time. `summaries`: of listed jobs; empty where this node
    does not lead, as are `pending` and `warnings`. `use`: of this node's tasks, by job and name."""

    state: ClusterState
    here: NodeId
    version: str
    log: LogStatus
    members: Sequence[MemberView]
    is_ready: bool
    use: Mapping[tuple[str, str], TaskStats] = {}
    summaries: Sequence[tuple[Job, JobSummary]] = ()
    pending: Mapping[str, int] = {}
    warnings: int = 0


def samples_of(seen: Seen) -> Samples:
    """By the names of FIGURES. Takes a microsecond a task: beside the event loop."""
    found = _of_node(seen) | _of_stats(seen) | _of_tasks(seen.use)
    return found | _of_cluster(seen) if seen.log.role is RaftRole.LEADER else found


def _one(value: float) -> Mapping[tuple[str, ...], float]:
    return {(): value}


def _by(counts: Mapping[str, float]) -> dict[tuple[str, ...], float]:
    return {(word,): count for word, count in counts.items()}


def _count(words: Iterable[str], known: Iterable[str]) -> dict[tuple[str, ...], float]:
    """Zeros too: a series that comes and goes cannot be compared with its past."""
    return _by({**dict.fromkeys(known, 0), **Counter(words)})


def _of_node(seen: Seen) -> dict[str, Mapping[tuple[str, ...], float]]:
    log = seen.log
    return {
        "cube_build_info": {(seen.version, platform.python_version()): 1},
        "cube_node_ready": _one(seen.is_ready),
        "cube_raft_is_leader": _one(log.role is RaftRole.LEADER),
        "cube_raft_has_quorum": _one(log.quorum),
        "cube_raft_term": _one(log.term),
        "cube_raft_commit_index": _one(log.commit_index),
        "cube_raft_applied_index": _one(log.applied_index),
        "cube_gossip_members": _count((one.state for one in seen.members), GossipStatus),
    }


def _of_stats(seen: Seen) -> dict[str, Mapping[tuple[str, ...], float]]:
    """What this node tells the others of itself, some seconds old; nothing before it has."""
    told = next((one.stats for one in seen.members if one.node_id == seen.here), None)
    if told is None:
        return {}
    node = seen.state.nodes.get(seen.here)
    reserved = seen.state.reserved.get(seen.here, NOTHING)
    cores = told.cpu_cores if node is None else node.facts.capacity.cpu_milli / 1000
    return {
        "cube_node_clock_offset_seconds": _one(told.clock_off_ms / 1000),
        "cube_node_cpu_cores": _by(
            {
                "total": cores,
                "reserved": reserved.cpu_milli / 1000,
                "used": told.cpu_percent * told.cpu_cores / 100,
            }
        ),
        "cube_node_memory_bytes": _by(
            {
                "total": told.memory_total_bytes,
                "reserved": reserved.memory_bytes,
                "used": told.memory_used_bytes,
            }
        ),
        "cube_node_disk_bytes": _by({"total": told.disk_total_bytes, "used": told.disk_used_bytes}),
    }


def _of_tasks(
    use: Mapping[tuple[str, str], TaskStats],
) -> dict[str, Mapping[tuple[str, ...], float]]:
    return {
        "cube_task_cpu_seconds_total": {
            task: one.cpu_ms / 1000 for task, one in use.items() if one.cpu_ms is not None
        },
        "cube_task_memory_bytes": {
            task: one.memory_bytes for task, one in use.items() if one.memory_bytes is not None
        },
    }


def _of_cluster(seen: Seen) -> dict[str, Mapping[tuple[str, ...], float]]:
    state = seen.state
    serving = [
        (job, one)
        for job, one in seen.summaries
        if job.spec.type in (JobType.SERVICE, JobType.SYSTEM) and not job.stopped
    ]
    newest = [
        job.deployment.status.value for job, _ in seen.summaries if job.deployment is not None
    ]
    saved_ms = max((one.stats.backup_at_ms for one in seen.members if one.stats), default=0)
    return {
        "cube_nodes": _count((node.status.value for node in state.nodes.values()), NodeStatus),
        "cube_node_up": {
            (node.name,): node.status is not NodeStatus.DOWN
            for node in state.nodes.values()
            if node.status is not NodeStatus.LEFT
        },
        "cube_jobs": _count((one.status.value for _, one in seen.summaries), JobStatus),
        "cube_job_wanted_tasks": {
            (job.name,): sum(group.count for group in one.groups.values()) for job, one in serving
        },
        "cube_job_healthy_tasks": {
            (job.name,): sum(group.healthy + group.completed for group in one.groups.values())
            for job, one in serving
        },
        "cube_tasks": Counter((task.job, task.state.value) for task in state.tasks.values()),
        "cube_scheduler_pending_tasks": _by(seen.pending),
        "cube_deployments": _by(Counter(newest)),
        "cube_warnings": _one(seen.warnings),
        "cube_backup_timestamp_seconds": _one(saved_ms / 1000),
        "cube_site_certificate_expiry_timestamp_seconds": _renewed(state),
    }


def _renewed(state: ClusterState) -> dict[tuple[str, ...], float]:
    """Until when certificates are valid that Cube is to renew: not those of sites that went, which the
    state keeps to their end, nor of those for which a user has set one."""
    return {
        (site,): one.until_ms / 1000
        for site in certified_names(state.jobs)
        if (one := state.certificates.get(site)) is not None
        and ((secret := secret_of(state, site)) is None or not secret.is_users)
    }
