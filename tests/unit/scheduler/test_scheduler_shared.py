"""Tests for shared volumes. All tasks that mount a shared volume must run on the same node."""

from cube.model import commands as c
from cube.model.job import GroupSpec, JobSpec, JobType, MountSpec, MountType
from cube.model.resources import Resources
from cube.scheduler.why.explain import explain
from tests.fakes.scheduler_cluster import Cluster
from tests.support.builders import group, job
from tests.support.invariants import violations

DATA = MountSpec(MountType.VOLUME, "/data", "data", shared=True)
UNSHARED = MountSpec(MountType.VOLUME, "/data", "data")


def reader_writer_job(
    mount: MountSpec = DATA, *, memory_mib: int = 64, **changes: object
) -> JobSpec:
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


def test_groups_sharing_a_volume_stay_on_the_same_node() -> None:
    cluster = Cluster("a", "b", "c")
    cluster.submit(reader_writer_job())
    cluster.settle()
    first = nodes_of(cluster)
    assert first["reader"] == first["writer"] and len(first["writer"]) == 1, first
    cluster.do(c.ScaleJob("web", {"reader": 5}))
    cluster.settle()
    assert nodes_of(cluster) == first
    assert len(cluster.state.tasks) == 6
    assert violations(cluster.state) == []


def test_each_slot_has_its_own_volume_unless_the_volume_is_marked_shared() -> None:
    cluster = Cluster("a", "b", "c")
    cluster.submit(reader_writer_job(UNSHARED))
    cluster.settle()
    assert len(set().union(*nodes_of(cluster).values())) == 3


def test_sharing_volumes_that_are_on_different_nodes_is_reported_as_a_conflict() -> None:
    cluster = Cluster("a", "b", "c")
    cluster.submit(reader_writer_job(UNSHARED))
    cluster.settle()
    cluster.submit(reader_writer_job())
    for _ in range(4):
        cluster.settle()
    summaries = "\n".join(
        explanation.summary for explanation in explain(cluster.state, cluster.now_ms, "web")
    )
    assert "has another volume named data" in summaries
    assert violations(cluster.state) == []


def test_why_command_reports_that_the_first_task_to_mount_a_shared_volume_is_not_placed_yet() -> (
    None
):
    cluster = Cluster("a")
    cluster.submit(reader_writer_job(memory_mib=1 << 20))
    cluster.settle()
    summaries = "\n".join(
        explanation.summary for explanation in explain(cluster.state, cluster.now_ms, "web")
    )
    assert "the first task that mounts data has no node yet" in summaries, summaries


def test_location_of_a_shared_volume_is_remembered_after_its_job_is_deleted() -> None:
    cluster = Cluster("a")
    cluster.submit(reader_writer_job())
    cluster.settle()
    (job_volumes,) = cluster.state.volumes.values()
    assert sum(volume.is_for_all for volume in job_volumes.values()) == 1
    cluster.do(c.DeleteJob("web"))
    assert list(cluster.state.volumes) == ["retired/web"]
