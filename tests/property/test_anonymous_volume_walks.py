"""Random walks through the life of a service whose tasks write to anonymous volumes."""

from hypothesis import given, settings
from hypothesis import strategies as st

from cube.data.volumes.contents import launch_copies
from cube.model import commands as c
from cube.model.deployment import DeploymentAction
from cube.model.job import JobSpec, UpdatePolicy
from cube.model.lifecycle import NodeStatus, TaskState
from tests.fakes.scheduler_cluster import Cluster
from tests.support.examples import examples
from tests.support.scheduler.anonymous_volumes import (
    mounted,
    shop,
    started,
    unfinished,
    write,
)
from tests.support.scheduler.dropped_volumes import report_mounts

CHANGES: list[JobSpec | c.Body] = [
    shop(1, count=2),
    shop(2),
    shop(3, count=2, update=UpdatePolicy(canaries=1, min_healthy_ms=0)),
    shop(4, command=("broken",)),
    shop(5, disposable=True),
    c.RollBackJob("shop"),
    c.RestartJob("shop"),
    c.StopJob("shop"),
    c.DeleteJob("shop"),
    *(c.SteerDeployment("shop", version, DeploymentAction.PROMOTE) for version in (2, 3)),
]
KINDS = ["change", "plan", "plan", "advance", "advance", "write", "write", "fail", "node"]
KINDS += ["unmount"]


def take_step(cluster: Cluster, kind: str, number: int) -> None:
    tasks = unfinished(cluster)
    task = tasks[number % len(tasks)] if tasks else None
    cluster.now_ms += 1_000
    if kind == "change":
        change = CHANGES[number % len(CHANGES)]
        _ = cluster.submit(change) if isinstance(change, JobSpec) else cluster.do(change)
    elif kind == "node":
        cluster.down("ab"[number % 2], NodeStatus.READY if number % 3 else NodeStatus.DOWN)
    elif kind == "plan" or task is None:
        cluster.plan()
    elif kind == "advance":
        cluster.advance_task(task)
    elif kind == "fail":
        cluster.fail(task)
    elif kind == "unmount":  # odd versions declare /a, and all declare /b
        report_mounts(cluster, *["/a", "/b"][1 - task.version % 2 :], task=task)
    elif (path := ["/a", "/b"][number // 4 % 2]) not in mounted(cluster, task):
        write(cluster, task, path)


@settings(max_examples=examples(300), deadline=None)
@given(st.lists(st.tuples(st.sampled_from(KINDS), st.integers(0, 23)), min_size=20, max_size=60))
def test_volume_has_one_writer_and_is_never_forgotten(steps: list[tuple[str, int]]) -> None:
    cluster, known = started(), set[str]()
    for kind, number in steps:
        take_step(cluster, kind, number)
        state = cluster.state
        recorded = {copy.engine_name for copy in state.storage.copies()}
        assert known <= recorded
        known = recorded
        live = (task for task in unfinished(cluster) if task.live)
        in_use = [name for task in live for name in launch_copies(state, task)]
        assert len(in_use) == len(set(in_use))
    for name in "ab":
        cluster.down(name, NodeStatus.READY)
    for task in list(cluster.state.tasks.values()):
        if task.state is TaskState.LOST:
            cluster.report(task, "failed", released=True)
    cluster.submit(shop(6, count=2))
    cluster.roll()
    running = cluster.live("shop")
    assert sorted(running) == [0, 1]
    for records in cluster.state.volumes.values():
        for record in records.values():
            assert record.is_dropped or record.target in mounted(cluster, running[record.slot])
