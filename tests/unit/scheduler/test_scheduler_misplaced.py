"""Running tasks on nodes that no longer suit their group: they move as an update would move them."""

from __future__ import annotations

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


def only(*wishes: tuple[str, str, str]) -> Placement:
    return Placement(constraints=tuple(Constraint(a, Operator(o), v) for a, o, v in wishes))


NOT_ON_A = only(("node.name", "!=", "a"))
IN_ZONE = only(("node.labels.zone", "==", "east"))


def label(cluster: Cluster, name: str, **labels: str) -> None:
    cluster.do(c.SetLabels(cluster.node(name), labels))


def zoned(count: int = 3, nodes: str = "abc", **changes: Any) -> Cluster:
    """`web` runs, and all nodes are in the zone that it asks for."""
    cluster = Cluster(*nodes)
    for name in nodes:
        label(cluster, name, zone="east")
    cluster.submit(web(count, **({"placement": IN_ZONE} | changes)))
    cluster.roll()
    assert cluster.deployment().status is DeploymentStatus.SUCCESSFUL
    return cluster


def told(cluster: Cluster) -> list[str]:
    return [one.summary for one in explain(cluster.state, cluster.now_ms, "web")]


def serving(cluster: Cluster) -> list[Task]:
    return [task for task in cluster.state.tasks.values() if task.live and task.serving]


def test_new_constraints_move_the_tasks_that_they_exclude_and_no_others() -> None:
    cluster = Cluster("a", "b", "c")
    cluster.submit(web(3))
    cluster.roll()
    kept = {slot: task.id for slot, task in cluster.live("web").items()}
    excluded = [slot for slot, name in cluster.where("web").items() if name == "a"]
    cluster.submit(web(3, placement=NOT_ON_A))
    cluster.roll()
    assert "a" not in cluster.where("web").values()
    moved = [slot for slot, task in cluster.live("web").items() if task.id != kept[slot]]
    assert moved == excluded
    assert cluster.deployment().status is DeploymentStatus.SUCCESSFUL
    assert told(cluster) == []


def test_a_new_max_per_node_moves_the_tasks_beyond_it() -> None:
    cluster = Cluster("a", "b")
    cluster.submit(web(4))
    cluster.roll()
    cluster.do(c.RegisterNode(facts("c")))
    kept = set(cluster.state.tasks)
    cluster.submit(web(4, placement=Placement(max_per_node=1)))
    cluster.roll()
    assert sorted(Counter(cluster.where("web").values()).values()) == [1, 1, 2]
    assert len({task.id for task in serving(cluster)} & kept) == 3
    [said] = told(cluster)
    assert "which no longer fits: it runs 2 tasks of this group; no other node fits" in said
    cluster.do(c.RegisterNode(facts("d")))
    cluster.roll()
    assert sorted(cluster.where("web").values()) == ["a", "b", "c", "d"]


@pytest.mark.parametrize("change", ["label", "name", "allow", "attribute"])
def test_what_a_node_is_no_more_moves_its_tasks(change: str) -> None:
    info = DriverInfo("docker", True, "", {"allow": "bind", "version": "27.0"})
    cluster = Cluster()
    for name in "ab":
        cluster.do(c.RegisterNode(facts(name, drivers={"docker": info}, labels={"zone": "east"})))
    wishes = only(
        ("node.labels.zone", "==", "east"),
        ("node.name", "!=", "old"),
        ("driver.docker.version", ">=", "26"),
    )
    bind = MountSpec(MountType.BIND, "/srv", "/srv")
    cluster.submit(
        web(1, placement=wishes, driver=DriverName.DOCKER, image="x", command=(), mounts=(bind,))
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


def test_an_engine_that_is_unwell_for_a_while_moves_nothing() -> None:
    """What it says of itself is unknown meanwhile, not gone."""
    info = DriverInfo("docker", True, "", {"version": "27.0"})
    wish = only(("driver.docker.version", ">=", "26"))
    for everywhere in (False, True):
        cluster = Cluster()
        for name in "ab":
            cluster.do(c.RegisterNode(facts(name, drivers={"docker": info})))
        spec = web(1, placement=wish, driver=DriverName.DOCKER, image="x", everywhere=everywhere)
        cluster.submit(spec)
        cluster.roll()
        before = set(cluster.state.tasks)
        for name in "ab":
            sick = {"docker": DriverInfo("docker", False, "not responding")}
            cluster.do(c.RegisterNode(facts(name, drivers=sick)))
        cluster.roll()
        assert {task.id for task in serving(cluster)} == before
        assert told(cluster) == []


@pytest.mark.parametrize("order", list(UpdateOrder))
def test_they_move_by_the_rules_of_the_groups_updates(order: UpdateOrder) -> None:
    update = UpdatePolicy(parallelism=2, order=order, min_healthy_ms=MIN_MS)
    cluster = zoned(4, "ab", update=update)
    cluster.do(c.RegisterNode(facts("c", labels={"zone": "east"})))
    for name in "ab":
        label(cluster, name, zone="west")
    least = 4 if order is UpdateOrder.START_FIRST else 2
    for _ in range(60):
        plan = cluster.plan()
        assert len({task.slot for task in serving(cluster)}) >= least
        assert sum(not task.ended for task in cluster.state.tasks.values()) <= 6
        cluster.obey()
        if plan.command is None:
            if plan.wake_at_ms is None:
                break
            cluster.now_ms = plan.wake_at_ms
    assert set(cluster.where("web").values()) == {"c"}
    assert len(cluster.where("web")) == 4


def test_a_task_that_fits_nowhere_else_stays_and_why_says_so() -> None:
    cluster = zoned(1, "ab")
    [name] = cluster.where("web").values()
    [other] = {"a", "b"} - {name}
    label(cluster, other)
    cluster.settle()
    before = cluster.live("web")
    label(cluster, name)
    cluster.roll()
    assert cluster.live("web") == before
    [said] = explain(cluster.state, cluster.now_ms, "web")
    assert said.kind == "unplaced"
    assert said.summary == (
        f"1 task stays on {name}, which no longer fits: constraint node.labels.zone == east is not "
        "met; no other node fits"
    )
    label(cluster, other, zone="east")
    cluster.roll()
    assert list(cluster.where("web").values()) == [other]


def test_no_more_tasks_leave_than_find_room() -> None:
    """Stop-first, three at a time, and there is room for two."""
    need = Resources(2000, 1 << 30, 0)
    cluster = zoned(4, "ab", resources=need, update=UpdatePolicy(parallelism=3, min_healthy_ms=0))
    cluster.do(c.RegisterNode(facts("c", labels={"zone": "east"})))
    for name in "ab":
        label(cluster, name)
    cluster.roll()
    assert len(serving(cluster)) == 4
    assert list(cluster.where("web").values()).count("c") == 2
    stuck = explain(cluster.state, cluster.now_ms, "web")
    assert sum(len(one.slots) for one in stuck) == 2
    assert all("no other node fits" in one.summary for one in stuck)


def test_new_constraints_that_no_node_meets_fail_the_version_and_stop_nothing() -> None:
    cluster = Cluster("a")
    cluster.submit(web(1))
    cluster.roll()
    before = set(cluster.state.tasks)
    cluster.submit(web(1, placement=NOT_ON_A))
    cluster.roll()
    assert {task.id for task in serving(cluster)} == before
    assert cluster.deployment().status is DeploymentStatus.FAILED
    assert "no other node fits" in told(cluster)[0]
    cluster.submit(web(1))
    cluster.roll()
    assert cluster.deployment().status is DeploymentStatus.SUCCESSFUL
    assert {task.id for task in serving(cluster)} == before


def test_a_node_that_changes_is_no_fault_of_the_next_version() -> None:
    """One group's task is stuck; the rollout of another one is not taken back for that."""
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


def test_what_cannot_or_need_not_move_stays() -> None:
    data = MountSpec(MountType.VOLUME, "/data", "data")
    cases: list[tuple[dict[str, Any], JobType, str]] = [
        ({"mounts": (data,)}, JobType.SERVICE, "volume data cannot move"),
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
        [said] = told(cluster)
        assert said.startswith(f"1 task stays on {name}, which no longer fits: constraint")
        assert reason in said


def test_who_has_the_network_of_another_group_follows_it() -> None:
    cluster = Cluster("a", "b")
    for name in "ab":
        label(cluster, name, zone="east")
    vpn = group(driver=DriverName.DOCKER, image="x", placement=IN_ZONE)
    inside = group(
        driver=DriverName.DOCKER, image="x", placement=IN_ZONE,
        docker=DockerOptions(network_mode="group:vpn"),
    )  # fmt: skip
    cluster.submit(job("web", {"vpn": vpn, "g": inside}))
    cluster.roll()
    [name] = cluster.where("web").values()
    label(cluster, name)
    cluster.roll()
    [now] = cluster.where("web").values()
    assert now != name
    assert {task.node_id for task in serving(cluster)} == {cluster.node(now)}
    assert told(cluster) == []


def test_a_fixed_port_on_a_host_of_two_nodes_is_free_for_the_one_that_moves() -> None:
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


def test_a_label_that_flaps_does_not_keep_a_service_on_the_move() -> None:
    cluster = zoned(1, "ab")
    for second in range(600):
        cluster.now_ms += 1_000
        east = "ab"[second % 2]
        for name in "ab":
            label(cluster, name, zone="east" if name == east else "west")
        cluster.settle()
    moved = [
        task for task in cluster.state.tasks.values()
        if task.stop_reason is StopReason.NOT_ELIGIBLE
    ]  # fmt: skip
    assert moved
    events = [event for step in cluster.steps for event in step.events]
    assert sum(getattr(event, "kind", "") == "placed" for event in events) <= 8


def test_a_later_version_is_followed_at_once_after_a_move() -> None:
    cluster = Cluster("a", "b", "c")
    cluster.submit(web(1))
    cluster.settle()
    left: list[str] = []
    for _ in range(2):
        left += cluster.where("web").values()
        cluster.now_ms += 1_000
        cluster.submit(web(1, placement=only(*(("node.name", "!=", name) for name in left))))
        cluster.settle()
    assert not set(cluster.where("web").values()) & set(left)


def test_a_new_leader_finds_them() -> None:
    """Also where a plan that was on its way has placed the task there after the change."""
    cluster = zoned(40, "ab", resources=Resources(10, 1 << 20, 0))
    label(cluster, "a")
    cluster.change_leader()
    cluster.roll()
    assert set(cluster.where("web").values()) == {"b"}


def test_a_task_that_was_placed_after_the_change_moves_too() -> None:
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


def test_everywhere_a_task_leaves_a_node_that_no_longer_suits_and_comes_to_one_that_does() -> None:
    cluster = zoned(1, "ab", everywhere=True)
    cluster.do(c.RegisterNode(facts("c")))
    cluster.settle()
    assert set(cluster.where("web").values()) == {"a", "b"}
    label(cluster, "a")
    label(cluster, "c", zone="east")
    cluster.roll()
    assert set(cluster.where("web").values()) == {"b", "c"}


def test_a_paused_rollout_keeps_the_old_version_where_that_may_be() -> None:
    cluster = zoned(2, "abc")
    cluster.submit(web(2, placement=IN_ZONE, command=("two",)))
    cluster.do(c.SteerDeployment("web", 2, DeploymentAction.PAUSE))
    [name, *_] = cluster.where("web").values()
    label(cluster, name)
    cluster.roll()
    assert name not in cluster.where("web").values()
    assert {task.version for task in serving(cluster)} == {1}


def test_what_is_free_is_not_promised_to_two_jobs() -> None:
    """Four tasks leave their node at once, and there is room for one elsewhere."""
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
    cluster.plan()  # before anybody has heard of the first one
    assert len(serving(cluster)) == 4
    cluster.roll()
    assert len(serving(cluster)) == 5
    assert sum(task.node_id == cluster.node("b") for task in serving(cluster)) == 2


def test_a_plan_that_is_on_its_way_has_promised_its_room_too() -> None:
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
    now_ms += 60_000  # the other one is looked at again
    second = scheduler.plan(state, now_ms, cluster.term, "second", ahead=first).command
    assert second is None


def test_none_leaves_for_a_node_where_it_would_have_to_wait() -> None:
    """Its directory is still written there by a task of another job."""
    folder = (MountSpec(MountType.BIND, "/data", "/srv/data"),)
    cluster = zoned(1, "ab", mounts=folder)
    [name] = cluster.where("web").values()
    other = "a" if name == "b" else "b"
    cluster.submit(
        job("old", {"g": group(mounts=folder, placement=only(("node.name", "==", other)))})
    )
    cluster.settle()
    cluster.do(c.DeleteJob("old"))
    label(cluster, name, zone="west")
    cluster.plan()
    assert cluster.where("web") == {0: name}
    cluster.roll()
    assert cluster.where("web") == {0: other}


def test_an_earlier_failure_keeps_no_task_on_a_node_that_drains() -> None:
    """Though there were more than the group allows by now."""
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
