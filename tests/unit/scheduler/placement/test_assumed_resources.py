"""Tests for tasks without reservations, whose assumed resources guide placement but take no room."""

from collections import Counter

import pytest
from msgspec.structs import replace

from cube.model.job import JobSpec, PlacementPolicy
from cube.model.resources import Resources
from tests.fakes.scheduler_cluster import Cluster
from tests.support.builders import facts, job_spec
from tests.support.invariants import overcommitted, violations

MIB = 1 << 20


def small(*names: str) -> Cluster:
    """Return a cluster whose nodes have two cores and 512 MiB."""
    return Cluster(*(facts(name, capacity=Resources(2000, 512 * MIB, 0)) for name in names))


def idle(name: str, count: int, type_: str = "service", **keys: object) -> JobSpec:
    return job_spec(name, type_, g={"count": count, **keys})


def run(cluster: Cluster, spec: JobSpec) -> set[str]:
    cluster.submit(spec)
    cluster.roll()
    assert violations(cluster.state) + overcommitted(cluster.state) == []
    return {task.id for task in cluster.live(spec.name).values()}


@pytest.mark.parametrize(
    ("resources", "placed"),
    [
        ({}, 100),
        ({"cpu_max": 0.05, "memory_max": "32MiB"}, 100),
        ({"cpu": 0.1}, 20),
        ({"memory": "64MiB"}, 8),
        ({"cpu": 0.02}, 100),
    ],
)
def test_only_reservations_in_the_file_limit_the_tasks_on_a_node(
    resources: dict[str, object], placed: int
) -> None:
    assert len(run(small("a"), idle("web", 100, resources=resources))) == placed


@pytest.mark.parametrize("order", [1, -1])
def test_job_that_reserves_a_whole_node_runs_beside_tasks_without_reservations(order: int) -> None:
    cluster = small("a")
    whole = idle("db", 1, resources={"cpu": 2, "memory": "512MiB"})
    for spec in (idle("web", 30), whole)[::order]:
        run(cluster, spec)
    assert (len(cluster.live("web")), len(cluster.live("db"))) == (30, 1)


@pytest.mark.parametrize("policy", list(PlacementPolicy))
@pytest.mark.parametrize(("jobs", "count"), [(5, 18), (90, 1)])
def test_overloaded_nodes_share_tasks_evenly_under_every_policy(
    policy: PlacementPolicy, jobs: int, count: int
) -> None:
    cluster = small("a", "b", "c")
    for number in range(jobs):
        cluster.submit(idle(f"work{number}", count, "batch", placement={"policy": policy.value}))
        cluster.settle()
    assert list(Counter(task.node_id for task in cluster.state.tasks.values()).values()) == [30] * 3


def reserving(spec: JobSpec) -> JobSpec:
    """Return the job as an upgraded cluster may still hold it, with its assumed resources reserved."""
    groups = {
        name: replace(group, resources=group.resources.expected)
        for name, group in spec.groups.items()
    }
    return replace(spec, groups=groups)


def test_job_gives_up_its_reservations_without_replacing_tasks() -> None:
    cluster = small("a")
    before = run(cluster, reserving(idle("web", 8)))
    assert run(cluster, idle("other", 1, resources={"memory": "512MiB"})) == set()
    assert run(cluster, idle("web", 8)) == before
    assert len(cluster.live("other")) == 1


@pytest.mark.parametrize(("count", "reserved_milli"), [(10, 1000), (30, 0)])
def test_new_reservation_that_equals_the_assumed_amount_is_rolled_out_only_if_it_fits(
    count: int, reserved_milli: int
) -> None:
    cluster = small("a")
    run(cluster, idle("web", count))
    assert len(run(cluster, idle("web", count, resources={"cpu": 0.1}))) == count
    assert cluster.state.reserved[cluster.node("a")].cpu_milli == reserved_milli


@pytest.mark.parametrize(("type_", "keys"), [("batch", {}), ("service", {"one_shot": True})])
def test_completed_task_does_not_run_again_when_its_reservations_are_removed(
    type_: str, keys: dict[str, object]
) -> None:
    cluster = small("a")
    spec = job_spec("work", type_, g={"ports": {}, **keys}, other={})
    cluster.submit(reserving(spec))
    cluster.settle()
    cluster.report(
        cluster.live("work")[0], "completed", exit_code=0, reason="exited", released=True
    )
    cluster.settle()
    before = set(cluster.state.tasks)
    cluster.submit(spec)
    cluster.settle()
    assert set(cluster.state.tasks) == before


@pytest.mark.parametrize(
    ("resources", "at_once"), [({}, 16), ({"memory": "1MiB"}, 40), ({"cpu": 0, "memory": 0}, 50)]
)
def test_batch_job_runs_as_many_tasks_at_once_as_its_assumed_resources_fit(
    resources: dict[str, object], at_once: int
) -> None:
    cluster = small("a", "b")
    run(cluster, idle("web", 40))  # other jobs' assumed resources do not hold it up
    for release in "12":  # a new version finds the completed tasks of the first in its slots
        spec = idle("work", 50, "batch", resources=resources, env={"RELEASE": release})
        assert len(run(cluster, spec)) == at_once
        completed = 0
        while tasks := cluster.live("work"):
            assert len(tasks) == min(at_once, 50 - completed)
            for task in list(tasks.values())[:10]:
                cluster.report(task, "completed", exit_code=0, released=True)
                completed += 1
            cluster.settle()
        assert completed == 50
