"""Helpers for unit/scheduler/test_scheduler_anonymous_volumes.py, which other tests use too."""

import hashlib
from typing import Any

from cube.data.volumes.contents import launch_copies
from cube.model.commands.storage import ReportVolumes, WrittenVolume
from cube.model.job import (
    DriverName,
    GroupSpec,
    JobSpec,
    MountSpec,
    MountType,
    UpdateOrder,
    UpdatePolicy,
)
from cube.model.outcome import Rejected
from cube.model.task import Task
from tests.fakes.scheduler_cluster import Cluster
from tests.support.builders import group, job
from tests.support.invariants import violations

NAME = "shop_g-data"
START_FIRST = UpdatePolicy(order=UpdateOrder.START_FIRST, min_healthy_ms=0)


def db(version: int = 1, **changes: Any) -> GroupSpec:
    values = {"driver": DriverName.DOCKER, "image": f"db:{version}", "update": START_FIRST}
    return group(**(values | changes))


def shop(version: int = 1, **changes: Any) -> JobSpec:
    return job("shop", {"g": db(version, **changes)})


def mount(source: str, target: str = "/data") -> tuple[MountSpec, ...]:
    return (MountSpec(MountType.VOLUME, target, source),)


def started(spec: JobSpec | None = None) -> Cluster:
    cluster = Cluster("a", "b")
    return deployed(cluster, spec or shop())


def deployed(cluster: Cluster, spec: JobSpec) -> Cluster:
    assert not isinstance(cluster.submit(spec), Rejected)
    cluster.roll()
    return cluster


def task_of(cluster: Cluster, slot: int = 0) -> Task:
    return cluster.live("shop")[slot]


def write(cluster: Cluster, task: Task, *targets: str) -> dict[str, str]:
    """Report that the task has written to these paths, and return their Docker volumes."""
    names = {
        target: hashlib.sha256(f"{task.id}{target}".encode()).hexdigest()
        for target in targets or ["/data"]
    }
    written = tuple(WrittenVolume(task.id, *item) for item in names.items())
    cluster.do(ReportVolumes(task.node_id, written))
    assert violations(cluster.state) == []
    return names


def with_data(spec: JobSpec | None = None) -> tuple[Cluster, Task, dict[str, str]]:
    cluster = started(spec)
    return cluster, task_of(cluster), write(cluster, task_of(cluster))


def mounted(cluster: Cluster, task: Task | None = None) -> dict[str, str]:
    """Return the Docker volumes that the task gets as anonymous volumes, by path."""
    copies = launch_copies(cluster.state, task or task_of(cluster)).values()
    paths = [copy.target for copy in copies if copy.target]
    assert len(paths) == len(set(paths))
    return {copy.target: copy.engine_name for copy in copies if copy.target}


def unfinished(cluster: Cluster) -> list[Task]:
    return sorted((t for t in cluster.state.tasks.values() if not t.ended), key=lambda t: t.fence)


def most_at_once(cluster: Cluster) -> int:
    """Run the cluster until it is stable, and return the most tasks that existed at one time."""
    begin = len(cluster.steps)
    cluster.plan()
    cluster.plan()  # the scheduler may run again before a node reports anything
    cluster.roll()
    states = (step.state for step in cluster.steps[begin:])
    return max(sum(not task.ended for task in state.tasks.values()) for state in states)
