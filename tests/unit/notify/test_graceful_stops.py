"""Tests that a task within its grace period is not a problem, and that real outages still are."""

from collections.abc import Callable
from typing import Any

import pytest
from msgspec.structs import replace

from cube.api.attention import shown
from cube.model import commands as c
from cube.model.deployment import DeploymentStatus
from cube.model.job import JobSpec, PortSpec
from cube.model.lifecycle import TaskState
from cube.model.network.site_reports import SiteReport
from cube.model.reasons import TaskReason
from tests.fakes.scheduler_cluster import Cluster, web
from tests.support.builders import group, job
from tests.support.notify.loop import Rig
from tests.support.volume_operations import volumes

GRACE_S = 1_200  # longer than any other patience
SLOW: dict[str, Any] = {"stop_timeout_ms": GRACE_S * 1000}
DATA: dict[str, Any] = {"mounts": volumes("data"), **SLOW}
Work = Callable[[Cluster], object]


def begin(spec: JobSpec, work: Work, reason: str = "") -> Rig:
    """Run the job, and start work that leaves some of its tasks stopping."""
    rig = Rig("ops")
    rig.world.submit(spec)
    rig.world.roll()
    for task in rig.world.live("web", "migrate").values():
        rig.world.report(task, "completed", exit_code=0, released=True)
    rig.world.roll()
    rig.world.now_ms += 3_600_000
    work(rig.world)
    rig.world.plan()
    leaving = [task for task in rig.world.state.tasks.values() if task.ending]
    assert leaving
    for task in leaving:
        rig.world.report(task, "stopping", reason=reason)
    return rig


async def problems_within(rig: Rig, seconds: int, step_s: int = 10) -> set[str]:
    """Let time pass, and return every problem that `cube status` shows meanwhile."""
    found = set()
    for _ in range(seconds // step_s):
        rig.world.plan()
        rig.world.now_ms += (step_s - 2) * 1000
        await rig.wait(2)
        findings = shown(rig.find(rig.world.state, rig.world.now_ms), None)
        found |= {finding.summary() for finding in findings}
    return found


def exit_stopping_tasks(world: Cluster) -> None:
    for task in list(world.state.tasks.values()):
        if task.state is TaskState.STOPPING:
            world.report(task, "completed", exit_code=0, released=True)


def update(count: int = 1, **changes: object) -> Work:
    return lambda world: world.submit(web(count, command=("new",), **SLOW, **changes))


def stop_and_start(world: Cluster) -> None:
    world.do(c.StopJob("web"))
    world.plan()
    world.do(c.StartJob("web"))


def remove_and_deploy(world: Cluster) -> None:
    world.do(c.DeleteJob("web"))
    world.plan()
    world.submit(web(1, **DATA))


def drain(world: Cluster) -> None:
    world.do(c.SetDrain(world.live("web")[0].node_id, 0))


def with_migration(release: str) -> JobSpec:
    migration = group(one_shot=True, depends_on=("g",), command=(release,))
    return job("web", {"g": group(command=(release,), **SLOW), "migrate": migration})


def migrate(world: Cluster) -> None:
    world.submit(with_migration("new"))


WORK: dict[str, tuple[JobSpec, Work]] = {
    "update": (web(1, **SLOW), update()),
    "update of replicas": (web(3, **SLOW), update(3)),
    "update with a migration": (with_migration("old"), migrate),
    "restart": (web(1, **SLOW), lambda world: world.do(c.RestartJob("web"))),
    "task stop": (web(1, **SLOW), lambda world: world.do(c.StopTask(world.live("web")[0].id))),
    "scale down": (web(2, **SLOW), lambda world: world.submit(web(1, **SLOW))),
    "drain": (web(1, **SLOW), drain),
    "stop and start": (web(1, **SLOW), stop_and_start),
    "remove and deploy": (web(1, **DATA), remove_and_deploy),
    "rename": (web(1, **DATA), lambda world: world.submit(job("web", {"h": group(**DATA)}))),
}


@pytest.mark.parametrize(("spec", "work"), WORK.values(), ids=WORK)
async def test_task_that_uses_its_whole_grace_period_is_not_a_problem(
    spec: JobSpec, work: Work
) -> None:
    rig = begin(spec, work)
    assert await problems_within(rig, GRACE_S, 60) == set()
    exit_stopping_tasks(rig.world)
    assert await problems_within(rig, 20) == set(), "its successor may take a while to start"
    assert rig.titles() == []
    assert rig.world.deployment().status in (DeploymentStatus.RUNNING, DeploymentStatus.SUCCESSFUL)


async def test_task_that_outlives_its_grace_period_is_announced_within_a_minute() -> None:
    rig = begin(web(1, **SLOW), update())
    await problems_within(rig, GRACE_S, 60)
    assert await problems_within(rig, 50) == {"web.g.0 is not serving"}
    assert rig.titles() == ["web.g.0 is not serving"]


async def test_successor_that_does_not_start_is_announced_within_a_minute_of_the_exit() -> None:
    rig = begin(web(1, **SLOW), update())
    await problems_within(rig, 100)
    exit_stopping_tasks(rig.world)
    await problems_within(rig, 50)
    assert rig.titles() == ["web.g.0 is not serving"]


async def test_grace_period_begins_after_the_wait_for_requests() -> None:
    rig = begin(web(1, **SLOW), update(), TaskReason.LAST_REPLICA)
    assert await problems_within(rig, 300, 60) == set()
    [task] = rig.world.state.tasks.values()
    rig.world.report(task, "stopping", reason=task.desired_reason)
    assert await problems_within(rig, GRACE_S, 60) == set()
    assert await problems_within(rig, 50) == {"web.g.0 is not serving"}


async def test_replica_that_crashes_while_another_stops_gracefully_is_announced() -> None:
    rig = begin(web(2, **SLOW), update(2))
    rig.world.report(rig.world.live("web")[1], "pending", 2, exit_code=1, reason="exited")
    await problems_within(rig, 50)
    assert rig.titles()[0] == "web.g.1 keeps failing"


async def test_graceful_stop_is_announced_if_the_sites_visitors_get_errors() -> None:
    site: dict[str, Any] = {"ingress": ("a.org",), "ports": {"http": PortSpec(80)}}
    rig = begin(web(1, **SLOW, **site), update(1, **site))
    world = rig.world
    assert await problems_within(rig, 100) == set()
    [task] = world.state.tasks.values()
    report = SiteReport(task.job_id, "a.org", "g", 503, world.now_ms, 0)
    world.do(c.RegisterNode(replace(world.state.nodes[task.node_id].facts, sites=(report,))))
    await problems_within(rig, 10)
    assert rig.titles() == ["web.g.0 is not serving"]
