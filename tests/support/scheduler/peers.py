"""Helpers for unit/scheduler/test_scheduler_peers.py, which other tests use too."""

import itertools
from collections import Counter
from collections.abc import Callable
from typing import Any

from cube.manager.suggestions import why
from cube.model.deployment import DeploymentStatus
from cube.model.job import (
    CheckSpec,
    CheckType,
    Constraint,
    DriverName,
    GroupSpec,
    MountSpec,
    MountType,
    Placement,
    UpdatePolicy,
)
from cube.model.lifecycle import Desired, Health, TaskState
from cube.model.resources import Resources
from cube.model.task import Task
from tests.fakes.scheduler_cluster import Cluster
from tests.support.builders import group, job

CHECK = (CheckSpec("up", CheckType.EXEC, command=("true",)),)
Groups = dict[str, GroupSpec]


def on(node: str) -> Placement:
    return Placement(constraints=(Constraint("node.name", value=node),))


def member(volume: str = "", **changes: Any) -> GroupSpec:
    mounts = (MountSpec(MountType.VOLUME, "/data", volume),) if volume else ()
    values = {"driver": DriverName.DOCKER, "image": "etcd:3", "update": UpdatePolicy()}
    return group(**(values | {"mounts": mounts} | changes))


def members(count: int = 3, stem: str = "etcd", **changes: Any) -> Groups:
    return {f"{stem}{n}": member(f"{stem}{n}", **changes) for n in range(1, count + 1)}


class Quorum(Cluster):
    """A cluster whose tasks pass their checks only while `is_well` says so."""

    def __init__(self, nodes: str = "abc") -> None:
        super().__init__(*nodes)
        self.is_well: Callable[[Task], bool] = lambda task: True
        self.stops: list[tuple[int, str]] = []
        busy = {n: group(placement=on(n), resources=Resources(3000, 0, 0)) for n in nodes[1:]}
        if busy:
            self.submit(job("busy", busy))
            self.roll()

    def deploy(self, groups: Groups) -> Quorum:
        self.submit(job("db", groups))
        self.roll()
        return self

    def tasks(self) -> list[Task]:
        return [task for task in self.state.tasks.values() if task.job == "db" and task.live]

    def spread(self, prefix: str = "") -> list[int]:
        nodes = Counter(task.node_id for task in self.tasks() if task.group.startswith(prefix))
        return sorted(nodes.values())

    def advance_task(self, task: Task) -> None:
        if task.job == "db" and task.desired is not Desired.RUN and not task.ended:
            self.stops.append((self.now_ms, task.group))
        health = Health.HEALTHY if self.is_well(task) else Health.UNKNOWN
        health = Health.NONE if task.health is Health.NONE else health
        if task.live and (task.state is not TaskState.RUNNING or task.health is not health):
            self.report(task.id, "running", health=health)
        else:
            super().advance_task(task)

    def pauses_s(self) -> list[float]:
        times = [at_ms for at_ms, _ in self.stops]
        return [(later - at_ms) / 1000 for at_ms, later in itertools.pairwise(times)]

    def has_succeeded(self) -> bool:
        return self.deployment("db").status is DeploymentStatus.SUCCESSFUL


def remarks(cluster: Quorum) -> list[tuple[str, ...]]:
    return [(one.summary, *one.suggestions) for one in why(cluster.state, cluster.now_ms, "db")]
