"""Helpers for unit/scheduler/test_scheduler_dropped_volumes.py, which other tests use too."""

from cube.model.commands.storage import MountedVolumes, ReportVolumes
from cube.model.task import Task
from tests.fakes.scheduler_cluster import Cluster
from tests.support.invariants import violations
from tests.support.scheduler.anonymous_volumes import (
    task_of,
)


def report_mounts(cluster: Cluster, *targets: str, task: Task | None = None) -> None:
    task = task or task_of(cluster)
    cluster.do(ReportVolumes(task.node_id, mounted=(MountedVolumes(task.id, targets),)))
    assert violations(cluster.state) == []
