"""Helpers for unit/scheduler/test_scheduler_pulls.py, which other tests use too."""

from typing import Any

import msgspec

from cube.model import commands as c
from cube.model.job import (
    DriverName,
    GroupSpec,
)
from cube.model.next_images import wanted_pull
from cube.model.task import Task
from cube.scheduler.why.explain import explain
from tests.fakes.scheduler_cluster import Cluster
from tests.support.builders import group


def app(image: str, **changes: Any) -> GroupSpec:
    return group(driver=DriverName.DOCKER, image=image, **changes)


def are_running(cluster: Cluster, tasks: list[Task]) -> bool:
    return all(
        task.id in cluster.state.tasks and cluster.state.tasks[task.id].live for task in tasks
    )


DEADLINE_MS = 300_000


def drain_a(cluster: Cluster) -> None:
    cluster.do(c.SetDrain(cluster.node("a"), DEADLINE_MS))
    cluster.settle()


def answer(cluster: Cluster, task: Task, **result: str) -> str:
    """Report the result of the pull that the task waits for, and return the name of its node."""
    pull = wanted_pull(cluster.state, cluster.state.tasks[task.id])
    assert pull is not None
    assert are_running(cluster, [task])
    cluster.do(msgspec.structs.replace(c.ReportImage(*pull), **result))
    cluster.settle()
    return cluster.state.name_of_node(pull.node_id)


def summaries(cluster: Cluster) -> list[str]:
    return [found.summary for found in explain(cluster.state, cluster.now_ms, "web")]
