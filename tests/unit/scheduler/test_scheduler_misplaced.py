"""Tests for moving running tasks off nodes that no longer suit their group.

Such tasks move according to the group's update policy.
"""

from collections import Counter
from typing import Any

import msgspec
import pytest

from cube.model import commands as c
from cube.model.deployment import DeploymentAction, DeploymentStatus
from cube.model.job import (
    Constraint,
    DockerOptions,
    DriverName,
    JobType,
    MountSpec,
    MountType,
    Operator,
    Placement,
    PortSpec,
    ReschedulePolicy,
    UpdateOrder,
    UpdatePolicy,
)
from cube.model.launch import DriverInfo
from cube.model.reasons import StopReason
from cube.model.resources import Resources
from cube.model.task import Task
from cube.scheduler.why.explain import explain
from tests.fakes.scheduler_cluster import Cluster, web
from tests.support.builders import facts, group, job

MIN_MS = 10_000


def constrained_to(*wishes: tuple[str, str, str]) -> Placement:
    return Placement(constraints=tuple(Constraint(a, Operator(o), v) for a, o, v in wishes))


NOT_ON_A = constrained_to(("node.name", "!=", "a"))
IN_ZONE = constrained_to(("node.labels.zone", "==", "east"))


def label(cluster: Cluster, name: str, **labels: str) -> None:
    cluster.do(c.SetLabels(cluster.node(name), labels))


def zoned_cluster(count: int = 3, nodes: str = "abc", **changes: Any) -> Cluster:
    """Return a cluster that runs job "web", with every node in the zone that the job requires."""
    cluster = Cluster(*nodes)
    for name in nodes:
        label(cluster, name, zone="east")
    cluster.submit(web(count, **({"placement": IN_ZONE} | changes)))
    cluster.roll()
    assert cluster.deployment().status is DeploymentStatus.SUCCESSFUL
    return cluster


def explanation_summaries(cluster: Cluster) -> list[str]:
    return [explanation.summary for explanation in explain(cluster.state, cluster.now_ms, "web")]


def serving(cluster: Cluster) -> list[Task]:
    return [task for task in cluster.state.tasks.values() if task.live and task.serving]


def test_new_constraints_move_only_the_tasks_that_violate_them() -> None:
    cluster = Cluster("a", "b", "c")
    cluster.submit(web(3))
    cluster.roll()
    original_ids = {slot: task.id for slot, task in cluster.live("web").items()}
    excluded = [slot for slot, name in cluster.where("web").items() if name == "a"]
    cluster.submit(web(3, placement=NOT_ON_A))
    cluster.roll()
    assert "a" not in cluster.where("web").values()
    moved = [slot for slot, task in cluster.live("web").items() if task.id != original_ids[slot]]
    assert moved == excluded
    assert cluster.deployment().status is DeploymentStatus.SUCCESSFUL
    assert explanation_summaries(cluster) == []


def test_lowering_max_per_node_moves_the_excess_tasks() -> None:
    cluster = Cluster("a", "b")
    cluster.submit(web(4))
    cluster.roll()
    cluster.do(c.RegisterNode(facts("c")))
    original_ids = set(cluster.state.tasks)
    cluster.submit(web(4, placement=Placement(max_per_node=1)))
    cluster.roll(60_000)
    assert sorted(Counter(cluster.where("web").values()).values()) == [1, 1, 2]
    assert len({task.id for task in serving(cluster)} & original_ids) == 3
    [summary] = explanation_summaries(cluster)
    assert (
        "which is no longer suitable: it runs 2 tasks of this group; no other node is suitable"
        in summary
    )
    cluster.do(c.RegisterNode(facts("d")))
    cluster.roll()
    assert sorted(cluster.where("web").values()) == ["a", "b", "c", "d"]


@pytest.mark.parametrize("change", ["label", "name", "allow", "attribute"])
def test_tasks_move_when_a_label_or_the_name_or_a_driver_of_their_node_no_longer_matches(
    change: str,
) -> None:
    info = DriverInfo("docker", True, "", {"allow": "bind", "version": "27.0"})
    cluster = Cluster()
    for name in "ab":
        cluster.do(c.RegisterNode(facts(name, drivers={"docker": info}, labels={"zone": "east"})))
    placement = constrained_to(
        ("node.labels.zone", "==", "east"),
        ("node.name", "!=", "old"),
        ("driver.docker.version", ">=", "26"),
    )
    bind = MountSpec(MountType.BIND, "/srv", "/srv")
    cluster.submit(
        web(1, placement=placement, driver=DriverName.DOCKER, image="x", command=(), mounts=(bind,))
    )
    cluster.roll()
    [name] = cluster.where("web").values()
    [other] = {"a", "b"} - {name}
    changes: dict[str, dict[str, Any]] = {
        "label": {"labels": {"zone": "west"}},
        "name": {"name": "old"},
        "allow": {"drivers": {"docker": DriverInfo("docker", True, "", {"allow": ""})}},
        "attribute": {
            "drivers": {
                "docker": DriverInfo("docker", True, "", info.attributes | {"version": "20"})
            }
        },
    }
    now = {"labels": {"zone": "east"}, "drivers": {"docker": info}} | changes[change]
    cluster.do(c.RegisterNode(msgspec.structs.replace(facts(name), **now)))
    cluster.roll()
    assert list(cluster.where("web").values()) == [other]


def test_temporarily_unhealthy_docker_engine_causes_no_task_moves() -> None:
    """An unhealthy driver's attributes are treated as unknown rather than missing."""
    info = DriverInfo("docker", True, "", {"version": "27.0"})
    placement = constrained_to(("driver.docker.version", ">=", "26"))
    for everywhere in (False, True):
        cluster = Cluster()
        for name in "ab":
            cluster.do(c.RegisterNode(facts(name, drivers={"docker": info})))
        spec = web(
            1, placement=placement, driver=DriverName.DOCKER, image="x", everywhere=everywhere
        )
        cluster.submit(spec)
        cluster.roll()
        before = set(cluster.state.tasks)
        for name in "ab":
            unhealthy = {"docker": DriverInfo("docker", False, "not responding")}
            cluster.do(c.RegisterNode(facts(name, drivers=unhealthy)))
        cluster.roll()
        assert {task.id for task in serving(cluster)} == before
        assert explanation_summaries(cluster) == []


@pytest.mark.parametrize("order", list(UpdateOrder))
def test_tasks_on_unsuitable_nodes_move_according_to_the_update_policy_of_their_group(
    order: UpdateOrder,
) -> None:
    update = UpdatePolicy(parallelism=2, order=order, min_healthy_ms=MIN_MS)
    cluster = zoned_cluster(4, "ab", update=update)
    cluster.do(c.RegisterNode(facts("c", labels={"zone": "east"})))
    for name in "ab":
        label(cluster, name, zone="west")
    least = 4 if order is UpdateOrder.START_FIRST else 2
    for _ in range(60):
        plan = cluster.plan()
        assert len({task.slot for task in serving(cluster)}) >= least
        assert sum(not task.ended for task in cluster.state.tasks.values()) <= 6
        cluster.advance_tasks()
        if plan.command is None:
            if plan.wake_at_ms is None:
                break
            cluster.now_ms = plan.wake_at_ms
    assert set(cluster.where("web").values()) == {"c"}
    assert len(cluster.where("web")) == 4


def test_task_stays_on_an_unsuitable_node_with_an_explanation_if_no_other_node_fits() -> None:
    cluster = zoned_cluster(1, "ab")
    [name] = cluster.where("web").values()
    [other] = {"a", "b"} - {name}
    label(cluster, other)
    cluster.settle()
    before = cluster.live("web")
    label(cluster, name)
    cluster.roll()
    assert cluster.live("web") == before
    [explanation] = explain(cluster.state, cluster.now_ms, "web")
    assert explanation.kind == "unplaced"
    assert explanation.summary == (
        f"1 task stays on {name}, which is no longer suitable: constraint node.labels.zone == east is not "
        "met; no other node is suitable"
    )
    label(cluster, other, zone="east")
    cluster.roll()
    assert list(cluster.where("web").values()) == [other]


def test_number_of_tasks_stopped_on_unsuitable_nodes_is_limited_by_the_room_on_other_nodes() -> (
    None
):
    """The policy is stop-first with a parallelism of three, but only two tasks fit elsewhere."""
    need = Resources(2000, 1 << 30, 0)
    cluster = zoned_cluster(
        4, "ab", resources=need, update=UpdatePolicy(parallelism=3, min_healthy_ms=0)
    )
    cluster.do(c.RegisterNode(facts("c", labels={"zone": "east"})))
    for name in "ab":
        label(cluster, name)
    cluster.roll()
    assert len(serving(cluster)) == 4
    assert list(cluster.where("web").values()).count("c") == 2
    stuck = explain(cluster.state, cluster.now_ms, "web")
    assert sum(len(explanation.slots) for explanation in stuck) == 2
    assert all("no other node is suitable" in explanation.summary for explanation in stuck)


def test_unsatisfiable_new_constraints_fail_the_rollout_without_stopping_tasks() -> None:
    cluster = Cluster("a")
    cluster.submit(web(1))
    cluster.roll()
    before = set(cluster.state.tasks)
    cluster.submit(web(1, placement=NOT_ON_A))
    cluster.roll()
    assert {task.id for task in serving(cluster)} == before
    assert cluster.deployment().rolls_back == 2
    assert cluster.deployment().status is DeploymentStatus.SUCCESSFUL
    assert "no other node can run web.g.0" in explanation_summaries(cluster)[0]


def test_node_label_change_does_not_fail_an_unrelated_rollout() -> None:
    """A task in one group is stuck on an unsuitable node. This must not cause another group's
    update to be rolled back.
    """
    cluster = Cluster("a")
    label(cluster, "a", zone="east")
    stuck, free = group(placement=IN_ZONE), group()
    cluster.submit(job("web", {"stuck": stuck, "g": free}))
    cluster.roll()
    label(cluster, "a")
    cluster.submit(job("web", {"stuck": stuck, "g": group(command=("two",))}))
    cluster.roll()
    assert cluster.deployment().version == 2
    assert cluster.deployment().status is DeploymentStatus.SUCCESSFUL


def test_update_does_not_stop_a_task_whose_volume_is_on_a_node_that_it_rules_out() -> None:
    data = MountSpec(MountType.VOLUME, "/data", "data")
    cluster = Cluster("a", "b")
    cluster.submit(job("web", {"g": group(mounts=(data,))}))
    cluster.roll()
    before = cluster.live("web")
    [other] = {"a", "b"} - set(cluster.where("web").values())
    label(cluster, other, zone="east")
    cluster.submit(job("web", {"g": group(mounts=(data,), placement=IN_ZONE, user="2")}))
    cluster.roll(60_000)
    assert cluster.live("web") == before
    assert any("volume data is on that node" in text for text in explanation_summaries(cluster))
    cluster.roll()
    assert cluster.deployment().rolls_back == 2
    assert cluster.live("web")[0].id == before[0].id


def test_batch_tasks_and_one_shot_tasks_and_tasks_with_volumes_stay_on_an_unsuitable_node() -> None:
    data = MountSpec(MountType.VOLUME, "/data", "data")
    cases: list[tuple[dict[str, Any], JobType, str]] = [
        ({"mounts": (data,)}, JobType.SERVICE, "volume data is on that node"),
        ({}, JobType.BATCH, "are not moved"),
        ({"one_shot": True}, JobType.SERVICE, "are not moved"),
    ]
    for changes, type_, reason in cases:
        cluster = Cluster("a", "b")
        for name in "ab":
            label(cluster, name, zone="east")
        cluster.submit(job("web", {"g": group(placement=IN_ZONE, **changes)}, type=type_))
        cluster.roll()
        before = cluster.live("web")
        [name] = cluster.where("web").values()
        label(cluster, name)
        cluster.roll()
        assert cluster.live("web") == before
        [summary] = explanation_summaries(cluster)
        assert summary.startswith(
            f"1 task stays on {name}, which is no longer suitable: constraint"
        )
        assert reason in summary


def test_task_sharing_another_groups_network_moves_with_that_group() -> None:
    cluster = Cluster("a", "b")
    for name in "ab":
        label(cluster, name, zone="east")
    vpn = group(driver=DriverName.DOCKER, image="x", placement=IN_ZONE)
    inside = group(
        driver=DriverName.DOCKER,
        image="x",
        placement=IN_ZONE,
        docker=DockerOptions(network_mode="group:vpn"),
    )
    cluster.submit(job("web", {"vpn": vpn, "g": inside}))
    cluster.roll()
    [name] = cluster.where("web").values()
    label(cluster, name)
    cluster.roll()
    [now] = cluster.where("web").values()
    assert now != name
    assert {task.node_id for task in serving(cluster)} == {cluster.node(now)}
    assert explanation_summaries(cluster) == []


def test_task_with_a_fixed_port_can_move_between_nodes_on_the_same_host() -> None:
    cluster = Cluster()
    for name in "ab":
        known = facts(name, advertise="host", labels={"zone": "east"})
        cluster.do(c.RegisterNode(known))
    cluster.submit(web(1, placement=IN_ZONE, ports={"http": PortSpec(80, 80)}))
    cluster.roll()
    [name] = cluster.where("web").values()
    label(cluster, name, zone="west")
    cluster.roll()
    assert cluster.where("web") not in ({}, {0: name})


def test_flapping_node_label_causes_only_a_few_task_moves() -> None:
    cluster = zoned_cluster(1, "ab")
    for second in range(600):
        cluster.now_ms += 1_000
        east = "ab"[second % 2]
        for name in "ab":
            label(cluster, name, zone="east" if name == east else "west")
        cluster.settle()
    moved = [
        task for task in cluster.state.tasks.values() if task.stop_reason is StopReason.NOT_ELIGIBLE
    ]
    assert moved
    events = [event for step in cluster.steps for event in step.events]
    assert sum(getattr(event, "kind", "") == "placed" for event in events) <= 8


def test_new_constraints_apply_immediately_even_right_after_a_move() -> None:
    cluster = Cluster("a", "b", "c")
    cluster.submit(web(1))
    cluster.settle()
    previous_nodes: list[str] = []
    for _ in range(2):
        previous_nodes += cluster.where("web").values()
        cluster.now_ms += 1_000
        cluster.submit(
            web(
                1, placement=constrained_to(*(("node.name", "!=", name) for name in previous_nodes))
            )
        )
        cluster.settle()
    assert not set(cluster.where("web").values()) & set(previous_nodes)


def test_new_leader_detects_and_moves_tasks_on_unsuitable_nodes() -> None:
    """The new leader also moves tasks that an in-flight plan placed on a node after the node became
    unsuitable.
    """
    cluster = zoned_cluster(40, "ab", resources=Resources(10, 1 << 20, 0))
    label(cluster, "a")
    cluster.change_leader()
    cluster.roll()
    assert set(cluster.where("web").values()) == {"b"}


def test_task_placed_on_an_unsuitable_node_by_a_stale_plan_is_moved() -> None:
    cluster = Cluster("a", "b")
    for name in "ab":
        label(cluster, name, zone="east")
    cluster.submit(web(1, placement=IN_ZONE))
    cluster.plan()
    cluster.do(c.RegisterNode(facts("c")))
    cluster.settle()
    cluster.do(c.ScaleJob("web", {"g": 2}))
    cluster.place("web", "g", (1, "c", ()))
    cluster.roll()
    assert "c" not in cluster.where("web").values()


def test_per_node_group_follows_node_label_changes() -> None:
    cluster = zoned_cluster(1, "ab", everywhere=True)
    cluster.do(c.RegisterNode(facts("c")))
    cluster.settle()
    assert set(cluster.where("web").values()) == {"a", "b"}
    label(cluster, "a")
    label(cluster, "c", zone="east")
    cluster.roll()
    assert set(cluster.where("web").values()) == {"b", "c"}


def test_task_moved_during_a_paused_rollout_keeps_the_old_version() -> None:
    cluster = zoned_cluster(2, "abc")
    cluster.submit(web(2, placement=IN_ZONE, command=("two",)))
    cluster.do(c.SteerDeployment("web", 2, DeploymentAction.PAUSE))
    [name, *_] = cluster.where("web").values()
    label(cluster, name)
    cluster.roll()
    assert name not in cluster.where("web").values()
    assert {task.version for task in serving(cluster)} == {1}


def test_moving_tasks_of_several_jobs_does_not_overcommit_the_target_node() -> None:
    """Four tasks need to leave their node at once, but only one fits elsewhere."""
    cluster = Cluster("a", "b")
    label(cluster, "a", zone="east")
    for number in range(4):
        spec = group(placement=IN_ZONE, resources=Resources(1000, 1 << 20, 0))
        cluster.submit(job(f"j{number}", {"g": spec}))
    cluster.submit(web(1, placement=NOT_ON_A, resources=Resources(3000, 1 << 20, 0)))
    cluster.roll()
    assert len(serving(cluster)) == 5
    label(cluster, "a")
    label(cluster, "b", zone="east")
    cluster.plan()
    cluster.plan()  # plan again before any node has acted on the first plan
    assert len(serving(cluster)) == 4
    cluster.roll()
    assert len(serving(cluster)) == 5
    assert sum(task.node_id == cluster.node("b") for task in serving(cluster)) == 2


def test_task_is_not_moved_into_capacity_reserved_by_an_uncommitted_plan() -> None:
    cluster = Cluster("a", "b")
    label(cluster, "a", zone="east")
    for name in ("one", "two"):
        spec = group(placement=IN_ZONE, resources=Resources(1000, 1 << 20, 0))
        cluster.submit(job(name, {"g": spec}))
    cluster.submit(web(1, placement=NOT_ON_A, resources=Resources(3000, 1 << 20, 0)))
    cluster.roll()
    label(cluster, "a")
    label(cluster, "b", zone="east")
    state, now_ms, scheduler = cluster.state, cluster.now_ms, cluster.scheduler
    first = scheduler.plan(state, now_ms, cluster.term, "first").command
    assert first is not None
    assert len(first.stops) == 1
    now_ms += 60_000  # the other job is now due to be checked again
    second = scheduler.plan(state, now_ms, cluster.term, "second", ahead=first).command
    assert second is None


def test_misplaced_task_stays_while_its_directory_is_in_use_on_the_target_node() -> None:
    """On the other node, a task of another job is still writing to the same directory."""
    folder = (MountSpec(MountType.BIND, "/data", "/srv/data"),)
    cluster = zoned_cluster(1, "ab", mounts=folder)
    [name] = cluster.where("web").values()
    other = "a" if name == "b" else "b"
    cluster.submit(
        job(
            "old", {"g": group(mounts=folder, placement=constrained_to(("node.name", "==", other)))}
        )
    )
    cluster.settle()
    cluster.do(c.DeleteJob("old"))
    label(cluster, name, zone="west")
    cluster.plan()
    assert cluster.where("web") == {0: name}
    cluster.roll()
    assert cluster.where("web") == {0: other}


def test_earlier_failures_do_not_keep_a_task_on_a_draining_node() -> None:
    """The slot has already failed more often than the group's new reschedule policy allows."""
    cluster = Cluster("a", "b")
    cluster.submit(web(1))
    cluster.settle()
    for _ in range(3):
        cluster.fail(cluster.live("web")[0])
        cluster.roll()
    cluster.submit(web(1, reschedule=ReschedulePolicy(attempts=1)))
    cluster.roll()
    [name] = cluster.where("web").values()
    cluster.do(c.SetDrain(cluster.node(name), 3_600_000))
    cluster.settle()
    assert cluster.where("web") not in ({}, {0: name})
