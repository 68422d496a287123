"""Tests that one application's standbys neither stall an agent nor crowd out other applications."""

import asyncio
import cProfile
from collections.abc import Callable

import pytest

from cube.data.volumes.sets import may_freeze
from cube.model.cluster import ClusterState
from cube.model.job import JobSpec
from cube.model.outcome import Done
from cube.model.resources import Resources
from cube.model.storage.standbys import AssignStandby, Standby
from cube.model.task import Task
from cube.scheduler.failovers import next_step
from cube.scheduler.standbys import next_change
from cube.volumes.standby_loop import StandbyLoop
from tests.fakes.cluster import FakeCluster
from tests.fakes.standbys import FakeStandbyTransfer, FakeVolumeDisk
from tests.support.builders import job
from tests.support.failovers import PROTECTED, StandbyCluster, database
from tests.support.volume_operations import node_context, start
from tests.support.volumes.move_loops import virtual


def crowd(count: int) -> JobSpec:
    """Return the job "crowd", each of whose groups has a volume that sorts before "data"."""
    names = [f"crowd{number}" for number in range(count)]
    groups = {name: database(name, resources=Resources(1, 0, 0)).groups["g"] for name in names}
    return job("crowd", groups, volumes=dict.fromkeys(names, PROTECTED))


def crowded(count: int) -> StandbyCluster:
    """Return a cluster in which "db" and all groups of "crowd" have standbys from "a" to "b"."""
    cluster, spec = StandbyCluster(), crowd(count)
    cluster.submit(spec)
    for name in spec.groups:
        cluster.assign("crowd", name, [0], "a")
    home, target = cluster.node("a"), cluster.node("b")
    for number, name in enumerate(spec.groups):
        standby = AssignStandby(id=f"id{number:04}", source=home, target=target, names=(name,))
        assert cluster.do(standby) == Done()
        assert cluster.round() == Done()
    return cluster


def check_health(cluster: StandbyCluster) -> object:
    return [may_freeze(cluster.state, task) for task in cluster.state.tasks.values()]


def assign(cluster: StandbyCluster) -> object:
    return next_change(cluster.state, cluster.node("a"), cluster.now_ms, "seed")


def wait_to_fail_over(cluster: StandbyCluster) -> object:
    silent_ms = {cluster.node("a"): 6_000}
    return next_step(cluster.state, cluster.now_ms, cluster.term, "seed", silent_ms)


@pytest.mark.parametrize("work", [check_health, assign, wait_to_fail_over])
def test_periodic_work_grows_only_in_proportion_to_the_standbys(
    work: Callable[[StandbyCluster], object],
) -> None:
    calls = []
    for count in (15, 60):
        cluster = crowded(count)
        if work is wait_to_fail_over:
            cluster.down("a")
        with cProfile.Profile() as profile:
            work(cluster)
        calls.append(sum(entry.callcount for entry in profile.getstats()))
    assert calls[1] < 5 * calls[0]


def test_one_owner_cannot_use_up_the_operations_with_automatic_failovers() -> None:
    cluster = crowded(22)
    cluster.down("a")
    silent_ms = {cluster.node("a"): 60_000}
    cluster.now_ms += 55_000
    while step := next_step(
        cluster.state, cluster.now_ms, cluster.term, str(cluster.state.index), silent_ms
    ):
        assert cluster.do(step) == Done()
    started = [one.request.names[0] for one in cluster.state.storage.active()]
    assert (len(started), started[-1]) == (21, "data")
    assert start(cluster, "failover", "a", "b", ("crowd9",)) == Done()


@virtual
async def test_slow_rounds_of_one_owner_do_not_make_other_standbys_miss_theirs() -> None:
    cluster, disk = crowded(12), FakeVolumeDisk()
    standbys = cluster.state.storage.standbys
    source = FakeVolumeDisk({one.names[0]: {"table": b"rows"} for one in standbys})

    def transfer(standby: Standby) -> FakeStandbyTransfer:
        fill_s = 1 if standby.names == ("data",) else 3_600
        return FakeStandbyTransfer(standby, source, disk, fill_s=fill_s)

    async def pull_image(state: ClusterState, task: Task) -> None:
        pass

    loop = StandbyLoop(
        node_context(cluster.node("b"), cluster, FakeCluster(cluster, "b", "b").propose),
        disk=lambda: disk,
        transfer=transfer,
        pull_image=pull_image,
    )
    running = asyncio.create_task(loop.run())
    await asyncio.sleep(120)
    running.cancel()
    await asyncio.wait({running})
    assert cluster.state.storage.standbys[0].round >= 10
