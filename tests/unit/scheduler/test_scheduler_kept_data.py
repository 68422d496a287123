"""Tests that tasks never start on an empty volume by accident and that migrations run once."""

from typing import Any

import pytest

from cube.data.volumes.claims import lost_volume_warnings
from cube.model import commands as c
from cube.model.job import (
    CheckSpec,
    CheckType,
    GroupSpec,
    JobSpec,
    MountSpec,
    MountType,
    OnCheckFailure,
    Placement,
    PlacementPolicy,
    RestartCondition,
    RestartPolicy,
    UpdatePolicy,
)
from cube.model.lifecycle import Health, TaskState
from cube.model.storage.volumes import RelocateVolume
from cube.scheduler.why.explain import explain
from cube.statemachine.snapshot import dump, load
from tests.fakes.scheduler_cluster import Cluster, web
from tests.support.builders import group, job

DATA = MountSpec(MountType.VOLUME, "/data", "data")
SHARED = MountSpec(MountType.VOLUME, "/data", "data", shared=True)
DIRECTORY = MountSpec(MountType.BIND, "/data", "/srv/data", create=True)


def on_node_c(spec: JobSpec) -> Cluster:
    """Return a cluster where the job runs on node "c", although "a" and "b" are now better choices."""
    cluster = Cluster("a", "b", "c")
    for name in "ab":
        cluster.do(c.SetEligibility(cluster.node(name), False))
    cluster.submit(spec)
    cluster.submit(job("ballast", {"g": group(count=3)}))
    cluster.roll()
    for name in "ab":
        cluster.do(c.SetEligibility(cluster.node(name), True))
    return cluster


def test_explanation_of_a_wait_for_a_dead_node_is_hidden_without_a_quorum() -> None:
    cluster = on_node_c(web(1, mounts=(DATA,)))
    cluster.down("c")
    cluster.settle()
    [explanation] = explain(cluster.state, cluster.now_ms, "web")
    assert explanation.needs_quorum


def remove_node_c(cluster: Cluster) -> Any:
    node_id = cluster.node("c")
    cluster.down("c")
    cluster.do(c.RemoveNode(node_id))
    cluster.settle()
    return node_id


@pytest.mark.parametrize("mount", [DATA, SHARED, DIRECTORY])
@pytest.mark.parametrize("to", ["b", ""])
def test_task_waits_for_a_lost_volume_until_it_is_recovered(mount: MountSpec, to: str) -> None:
    cluster = on_node_c(web(1, mounts=(mount,)))
    node_id = remove_node_c(cluster)
    assert cluster.where("web") == {}
    [explanation] = explain(cluster.state, cluster.now_ms, "web")
    assert explanation.summary == f"1 task cannot start: volume {mount.source} was lost with node c"
    assert not explanation.needs_quorum
    assert len(lost_volume_warnings(load(dump(cluster.state)).volumes, {})) == 1

    cluster.do(RelocateVolume(mount.source, node_id, *([cluster.node(to)] if to else [])))
    cluster.settle()
    assert cluster.where("web")[0] in (to or "ab")
    assert lost_volume_warnings(cluster.state.volumes, {}) == []


@pytest.mark.parametrize("is_removed_first", [False, True])
def test_recreated_job_stays_pending_if_the_node_with_its_volume_was_removed(
    is_removed_first: bool,
) -> None:
    cluster = on_node_c(web(1, mounts=(DATA,)))
    if is_removed_first:
        cluster.do(c.DeleteJob("web"))
    remove_node_c(cluster)
    cluster.do(c.DeleteJob("web"))
    cluster.submit(web(1, mounts=(DATA,)))
    cluster.settle()
    assert cluster.where("web") == {}


def test_volume_in_use_cannot_be_relocated() -> None:
    cluster = on_node_c(web(1, mounts=(DATA,)))
    before = cluster.state.volumes
    cluster.do(RelocateVolume("data", cluster.node("c")))
    assert cluster.state.volumes == before


@pytest.mark.parametrize("mount", [DATA, SHARED, DIRECTORY])
@pytest.mark.parametrize("name", ["g", "renamed"])
@pytest.mark.parametrize("between", ["nothing", "removal", "many versions"])
def test_task_returns_to_node_with_its_volume_after_job_is_recreated_or_changed(
    mount: MountSpec, name: str, between: str
) -> None:
    cluster = on_node_c(web(1, mounts=(mount,)))
    if between == "removal":
        cluster.do(c.DeleteJob("web"))
    for number in range(12 if between == "many versions" else 0):
        cluster.submit(web(1, command=(str(number),)))
        cluster.roll()
    cluster.roll()
    cluster.submit(job("web", {name: group(count=1, mounts=(mount,), command=("new",))}))
    cluster.roll()
    assert cluster.live("web", name)[0].node_id == cluster.node("c")


def release(migration: str) -> JobSpec:
    never = RestartPolicy(policy=RestartCondition.NEVER)
    migrate = group(count=1, command=(migration,), one_shot=True, restart=never)
    app = group(count=1, command=("app", migration), depends_on=("migrate",))
    return job("web", {"migrate": migrate, "g": app})


def deploy(cluster: Cluster, migration: str) -> None:
    cluster.submit(release(migration))
    cluster.settle()
    for task in cluster.live("web", "migrate").values():
        cluster.report(task.id, "completed", exit_code=0, released=True)
    cluster.roll(60_000)
    cluster.now_ms += 1_000


def migrations(cluster: Cluster) -> list[TaskState]:
    tasks = [task for task in cluster.state.tasks.values() if task.group == "migrate"]
    return [task.state for task in sorted(tasks, key=lambda task: task.fence)]


def test_rollback_after_a_failed_migration_does_not_rerun_the_previous_migration() -> None:
    cluster = Cluster("a")
    deploy(cluster, "first")
    cluster.submit(release("broken"))
    cluster.roll(60_000)
    assert (cluster.deployment().rolls_back, cluster.deployment().status) == (2, "successful")
    assert migrations(cluster) == [TaskState.COMPLETED, TaskState.FAILED]


def test_update_is_rolled_back_if_a_new_task_loses_its_health() -> None:
    check = CheckSpec("c", CheckType.EXEC, command=("true",), on_failure=OnCheckFailure.IGNORE)
    cluster = Cluster("a")
    cluster.submit(web(1, update=UpdatePolicy(), checks=(check,)))
    cluster.roll()
    cluster.submit(web(1, update=UpdatePolicy(), checks=(check,), command=("two",)))
    cluster.plan()
    cluster.advance_tasks()
    cluster.plan()
    for health in (Health.HEALTHY, Health.UNHEALTHY):
        cluster.report(cluster.live("web")[0].id, "running", health=health)
    cluster.plan()
    assert not cluster.deployment().rolls_back
    cluster.now_ms += 10_000
    cluster.plan()
    assert cluster.deployment().rolls_back == 2


@pytest.mark.parametrize("depends_on", [(), ("first",)])
def test_groups_start_on_the_same_node_if_a_later_group_needs_the_volumes_of_both(
    depends_on: tuple[str, ...],
) -> None:
    def mounting(*names: str, **changes: Any) -> GroupSpec:
        mounts = tuple(MountSpec(MountType.VOLUME, f"/{name}", name, shared=True) for name in names)
        return group(count=1, mounts=mounts, placement=Placement(PlacementPolicy.SPREAD), **changes)

    groups = {
        "first": mounting("static"),
        "second": mounting("media", depends_on=depends_on),
        "third": mounting("cache", depends_on=depends_on),
        "proxy": mounting("static", "cache", depends_on=("second", "third")),
        "resizer": mounting("cache", "media", depends_on=("second", "third")),
    }
    cluster = Cluster("a", "b", "c")
    cluster.submit(job("web", groups))
    cluster.roll(60_000)
    nodes = [task.node_id for name in groups for task in cluster.live("web", name).values()]
    assert (len(nodes), len(set(nodes))) == (5, 1)
