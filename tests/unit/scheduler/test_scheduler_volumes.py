"""Tests for placing tasks on the node that has their volumes, and for explaining any delay."""

from typing import Any

from cube.model import commands as c
from cube.model.cluster import ClusterState
from cube.model.job import (
    JobSpec,
    JobType,
    MountSpec,
    MountType,
    Placement,
    PlacementPolicy,
    VolumeOptions,
)
from cube.model.lifecycle import NodeStatus
from cube.model.outcome import PlanApplied
from cube.model.resources import Resources
from cube.scheduler.why.explain import explain
from cube.statemachine.snapshot import digest, dump, load
from tests.fakes.scheduler_cluster import Cluster, one, web
from tests.support.builders import facts, job


def data(*names: str) -> tuple[MountSpec, ...]:
    return tuple(MountSpec(MountType.VOLUME, f"/{name}", name) for name in names or ("data",))


def shop(count: int = 1, *names: str, **changes: Any) -> JobSpec:
    return web(count, mounts=data(*names), **changes)


def volume_nodes(state: ClusterState) -> dict[tuple[str, int, str], str]:
    return {
        (volume.group, volume.slot, volume.name): state.nodes[volume.node_id].name
        for job_volumes in state.volumes.values()
        for volume in job_volumes.values()
        if not volume.is_retired
    }


def explanation_text(cluster: Cluster) -> str:
    return "\n".join(one.summary for one in explain(cluster.state, cluster.now_ms, "web"))


def test_first_task_with_volume_pins_its_slot_to_the_node() -> None:
    cluster = Cluster("a", "b", "c")
    cluster.submit(shop(3))
    cluster.settle()
    where = cluster.where("web")
    assert sorted(where.values()) == ["a", "b", "c"]
    assert volume_nodes(cluster.state) == {
        ("g", slot, "data"): name for slot, name in where.items()
    }
    [volume] = [one for one in next(iter(cluster.state.volumes.values())).values() if one.slot == 1]
    assert (volume.name, volume.job, volume.group) == ("data", "web", "g")
    assert volume.created_at_ms == cluster.now_ms
    for slot in (0, 1, 2):  # A failure would normally move the task to another node.
        cluster.fail(cluster.live("web")[slot])
        cluster.now_ms += 60_000
        cluster.settle()
        assert cluster.where("web") == where
    cluster.submit(shop(3, command=("another",)))
    for _ in range(6):
        cluster.settle()
    assert cluster.where("web") == where
    assert all(task.version == 2 for task in cluster.live("web").values())


def test_tasks_return_to_the_nodes_with_their_volumes_after_scaling_and_a_job_restart() -> None:
    cluster = Cluster("a", "b", "c")
    cluster.submit(shop(3))
    cluster.settle()
    where = cluster.where("web")
    cluster.do(c.ScaleJob("web", {"g": 1}))
    cluster.settle()
    cluster.now_ms += 3_600_000
    cluster.settle()
    assert len(cluster.state.tasks) == 1, "the other slots' records are reaped"
    cluster.do(c.ScaleJob("web", {"g": 3}))
    cluster.settle()
    assert cluster.where("web") == where
    cluster.do(c.StopJob("web"))
    cluster.settle()
    cluster.do(c.StartJob("web"))
    cluster.settle()
    assert cluster.where("web") == where


def test_task_waits_while_the_node_with_its_volume_is_down() -> None:
    cluster = Cluster("n1", "n2")
    cluster.submit(shop(1, "shop-data"))
    cluster.settle()
    volume_node = cluster.where("web")[0]
    cluster.down(volume_node)
    cluster.settle()
    assert cluster.live("web") == {}
    assert f"its volume shop-data is on {volume_node}, which is down" in explanation_text(cluster)
    cluster.down(volume_node, NodeStatus.READY)
    cluster.now_ms += 60_000
    cluster.settle()
    assert cluster.where("web") == {0: volume_node}


def test_tasks_stay_pending_when_the_node_with_their_volume_is_full() -> None:
    cluster = Cluster("a")
    cluster.submit(shop(3, resources=Resources(1000, 1, 0)))
    cluster.settle()
    cluster.do(c.StopJob("web"))
    cluster.settle()
    cluster.submit(job("other", one(resources=Resources(2000, 1, 0))))
    cluster.settle()
    cluster.do(c.StartJob("web"))
    cluster.do(c.RegisterNode(facts("b")))
    cluster.settle()
    assert list(cluster.where("web").values()) == ["a", "a"]
    assert "its volume data is on a; not enough CPU on 1 of 1 nodes" in explanation_text(cluster)


def test_explanation_reports_that_the_node_with_the_volume_is_cordoned() -> None:
    cluster = Cluster("a", "b")
    cluster.submit(shop())
    cluster.settle()
    volume_node = cluster.where("web")[0]
    cluster.do(c.SetEligibility(cluster.node(volume_node), False))
    cluster.do(c.StopTask(cluster.live("web")[0].id))
    cluster.settle()
    assert f"its volume data is on {volume_node}, which is cordoned" in explanation_text(cluster)


def test_drain_stops_a_task_at_the_deadline_when_its_volume_must_not_move() -> None:
    cluster = Cluster("a", "b")
    cluster.submit(job("web", one(mounts=data()), volumes={"data": VolumeOptions(move=False)}))
    cluster.settle()
    volume_node = cluster.where("web")[0]
    cluster.do(c.SetDrain(cluster.node(volume_node), 60_000))
    cluster.settle()
    assert cluster.where("web") == {0: volume_node}
    cluster.now_ms += 60_000
    cluster.settle()
    assert cluster.live("web") == {}
    assert f"its volume data is on {volume_node}, which is being drained" in explanation_text(
        cluster
    )
    cluster.do(c.SetDrain(cluster.node(volume_node), None))
    cluster.settle()
    assert cluster.where("web") == {0: volume_node}


def test_task_is_not_placed_when_its_volumes_are_on_different_nodes() -> None:
    cluster = Cluster("a", "b")
    cluster.submit(shop(1, "u", placement=Placement(policy=PlacementPolicy.ROUNDROBIN)))
    cluster.settle()
    first = cluster.where("web")[0]
    cluster.do(c.SetEligibility(cluster.node(first), False))
    cluster.submit(shop(1, "v"))
    cluster.settle()
    second = cluster.where("web")[0]
    assert second != first
    cluster.do(c.SetEligibility(cluster.node(first), True))
    cluster.submit(shop(1, "u", "v"))
    cluster.settle()
    assert f"first run: cube volume move v {first}" in explanation_text(cluster)
    cluster.do(c.StopJob("web"))
    cluster.settle()
    cluster.submit(shop(1, "u", "v"))
    cluster.settle()
    assert cluster.live("web") == {}
    assert f"its volumes are on different nodes: u on {first}, v on {second}" in explanation_text(
        cluster
    )
    cluster.submit(shop(1, "u"))
    cluster.settle()
    assert cluster.where("web") == {0: first}


def test_volume_binding_is_dropped_when_no_retained_job_version_mounts_the_volume() -> None:
    cluster = Cluster("a", "b")
    for number in range(30):
        cluster.submit(shop(1, f"v{number}"))
        cluster.settle()
    assert len(volume_nodes(cluster.state)) <= 11
    assert ("g", 0, "v29") in volume_nodes(cluster.state)


def test_plan_placing_a_task_away_from_its_volume_is_rejected() -> None:
    cluster = Cluster("a", "b")
    cluster.submit(shop())
    cluster.settle()
    volume_node = cluster.where("web")[0]
    other = "b" if volume_node == "a" else "a"
    cluster.do(c.StopTask(cluster.live("web")[0].id))
    cluster.advance_tasks()
    outcome = cluster.place("web", "g", (0, other, ()))
    assert isinstance(outcome, PlanApplied)
    assert [one.code for one in outcome.refused] == ["volume"]


def test_task_rejected_by_the_node_with_its_volume_is_retried_there_after_a_delay() -> None:
    cluster = Cluster("a", "b")
    cluster.submit(shop())
    cluster.plan()
    [task] = cluster.live("web").values()
    cluster.report(task.id, "rejected", reason="port_taken", released=True)
    wake_ms = cluster.plan().wake_at_ms
    assert cluster.live("web") == {}
    assert wake_ms is not None
    cluster.now_ms = wake_ms
    cluster.settle()
    assert cluster.live("web")[0].node_id == task.node_id


def test_system_tasks_and_bind_mounts_create_no_volume_bindings() -> None:
    cluster = Cluster("a", "b")
    cluster.submit(job("every", one(mounts=data()), type=JobType.SYSTEM))
    cluster.submit(web(2, mounts=(MountSpec(MountType.BIND, "/x", "/x"),)))
    cluster.settle()
    assert volume_nodes(cluster.state) == {}


def test_volume_bindings_survive_a_snapshot_round_trip() -> None:
    cluster = Cluster("a", "b")
    cluster.submit(shop(5, "u", "v"))
    cluster.settle()
    restored = load(dump(cluster.state))
    assert restored == cluster.state
    assert digest(restored) == digest(cluster.state)
    assert len(volume_nodes(restored)) == 10
