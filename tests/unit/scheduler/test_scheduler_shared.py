"""A volume that several groups share is on one node, and so are their tasks."""

from __future__ import annotations

from cube.model import commands as c
from cube.model.job import GroupSpec, JobSpec, JobType, MountSpec, MountType
from cube.model.resources import Resources
from cube.scheduler.why.explain import explain
from tests.fakes.scheduler_cluster import Cluster
from tests.support.builders import group, job
from tests.support.invariants import violations

DATA = MountSpec(MountType.VOLUME, "/data", "data", shared=True)
ALONE = MountSpec(MountType.VOLUME, "/data", "data")


def two(mount: MountSpec = DATA, *, memory_mib: int = 64, **changes: object) -> JobSpec:
    needs = Resources(100, memory_mib << 20, 0)
    groups: dict[str, GroupSpec] = {
        name: group(mounts=(mount,), resources=needs, count=count)
        for name, count in (("reader", 2), ("writer", 1))
    }
    return job("web", groups, type=JobType.SERVICE)


def nodes_of(cluster: Cluster) -> dict[str, set[str]]:
    found: dict[str, set[str]] = {}
    for task in cluster.state.tasks.values():
        if task.live:
            found.setdefault(task.group, set()).add(cluster.state.nodes[task.node_id].name)
    return found


def test_tasks_of_all_groups_that_share_it_are_on_one_node_and_stay_there() -> None:
    cluster = Cluster("a", "b", "c")
    cluster.submit(two())
    cluster.settle()
    first = nodes_of(cluster)
    assert first["reader"] == first["writer"] and len(first["writer"]) == 1, first
    cluster.do(c.ScaleJob("web", {"reader": 5}))
    cluster.settle()
    assert nodes_of(cluster) == first
    assert len(cluster.state.tasks) == 6
    assert violations(cluster.state) == []


def test_without_the_word_each_slot_has_its_own() -> None:
    cluster = Cluster("a", "b", "c")
    cluster.submit(two(ALONE))
    cluster.settle()
    assert len(set().union(*nodes_of(cluster).values())) == 3


def test_volumes_that_are_apart_already_are_told_and_not_taken_for_one() -> None:
    cluster = Cluster("a", "b", "c")
    cluster.submit(two(ALONE))
    cluster.settle()
    cluster.submit(two())
    for _ in range(4):
        cluster.settle()
    said = "\n".join(one.summary for one in explain(cluster.state, cluster.now_ms, "web"))
    assert "its volumes are on different nodes: data on " in said
    assert violations(cluster.state) == []


def test_while_the_first_has_no_node_the_others_say_that_they_wait_for_it() -> None:
    cluster = Cluster("a")
    cluster.submit(two(memory_mib=1 << 20))
    cluster.settle()
    said = "\n".join(one.summary for one in explain(cluster.state, cluster.now_ms, "web"))
    assert "the first task that mounts data has no node yet" in said, said


def test_shared_record_is_retired_with_its_job() -> None:
    cluster = Cluster("a")
    cluster.submit(two())
    cluster.settle()
    (of_job,) = cluster.state.volumes.values()
    assert sum(volume.is_for_all for volume in of_job.values()) == 1
    cluster.do(c.DeleteJob("web"))
    assert list(cluster.state.volumes) == ["retired/web"]
