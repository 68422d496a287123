"""Warn about containers that an older release started without a secret MAC address."""

from __future__ import annotations

from collections.abc import Mapping

from cube.model.cluster import ClusterState, Node
from cube.model.derived import once_per_object
from cube.model.ids import NodeId, TaskId
from cube.model.job import JobType
from cube.model.units import listed

NAMED_MAX = 5  # maximum number of jobs named in one warning


def unbound_warnings(state: ClusterState) -> list[str]:
    """Return `cube status` warnings that name the jobs whose containers can be impersonated."""
    tasks = (state.tasks.get(task_id) for task_id in _unbound_ids(state.nodes))
    job_ids = {task.job_id for task in tasks if task is not None and not task.ended}
    jobs = [state.jobs[job_id] for job_id in job_ids if job_id in state.jobs]
    # Restarting a batch job would repeat its work, and a cron job cannot be restarted.
    finite = sorted(job.name for job in jobs if job.spec.type in (JobType.BATCH, JobType.CRON))
    services = sorted(job.name for job in jobs if job.name not in finite)
    found = []
    if services:
        commands = "; ".join(f"cube restart {name}" for name in services[:NAMED_MAX])
        found.append(f"{_risk(services)} until they are replaced: {commands}")
    if finite:
        found.append(f"{_risk(finite)} until they finish")
    return found


@once_per_object
def _unbound_ids(nodes: Mapping[NodeId, Node]) -> list[TaskId]:
    return [task_id for node in nodes.values() for task_id in node.facts.mesh.unbound]


def _risk(jobs: list[str]) -> str:
    return (
        f"an older version of Cube started containers of {listed(jobs, NAMED_MAX)}, "
        "so other containers on their nodes can impersonate them"
    )
