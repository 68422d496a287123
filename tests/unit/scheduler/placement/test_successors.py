"""Tests that a serving task is stopped only if its replacement can start, and of low disks."""

from typing import Any

import pytest
from msgspec.structs import replace

from cube.data.volumes.sets import set_or_alone
from cube.model import commands as c
from cube.model.deployment import Deployment, DeploymentStatus
from cube.model.job import (
    Constraint,
    GroupSpec,
    JobType,
    MountSpec,
    MountType,
    Operator,
    Placement,
    PortSpec,
    UpdateOrder,
    UpdatePolicy,
)
from cube.model.launch import DriverInfo
from cube.model.lifecycle import NodeStatus
from cube.model.reasons import StopReason
from cube.model.resources import DISK_FACT, DISK_SHORT, Resources
from cube.model.security.apps import AppAction, ChangeApp
from cube.model.task import Task
from cube.scheduler.move_targets import move_obstacles
from cube.scheduler.one_offs import node_for
from tests.fakes.scheduler_cluster import Cluster
from tests.support.builders import GIB, job
from tests.support.scheduler.pulls import (
    DEADLINE_MS,
    answer,
    app,
    are_running,
    drain_a,
    summaries,
)

LOW = DriverInfo("docker", False, "less than 1 GiB is free", {DISK_FACT: DISK_SHORT})
VOLUME: dict[str, Any] = {"mounts": (MountSpec(MountType.VOLUME, "/data", "data"),)}
PORT: dict[str, Any] = {"ports": {"http": PortSpec(host=8080)}}
START_FIRST: dict[str, Any] = {"update": UpdatePolicy(order=UpdateOrder.START_FIRST)}
SHAPES = [{}, VOLUME, PORT, {"everywhere": True}, {"count": 3}]


def memory(gib: int) -> dict[str, Any]:
    return {"resources": Resources(100, gib * GIB)}


def started(*others: str, **groups: GroupSpec) -> tuple[Cluster, list[Task]]:
    """Return a cluster whose node `a` runs the groups, and their tasks. Each node has 8 GiB."""
    cluster = Cluster("a", *others)
    for name in others:
        cluster.do(c.SetEligibility(cluster.node(name), False))
    deploy(cluster, **groups)
    for name in others:
        cluster.do(c.SetEligibility(cluster.node(name), True))
    return cluster, list(cluster.state.tasks.values())


def deploy(cluster: Cluster, **groups: GroupSpec) -> None:
    cluster.submit(job("web", groups))
    cluster.roll()


def set_driver(cluster: Cluster, name: str, info: DriverInfo) -> None:
    facts = cluster.state.nodes[cluster.node(name)].facts
    cluster.do(c.RegisterNode(replace(facts, drivers={**facts.drivers, "docker": info})))


def second_deployment(cluster: Cluster) -> Deployment:
    return cluster.state.jobs[cluster.state.job_names["web"]].deployments[1]


# Room, ports and nodes


@pytest.mark.parametrize("shape", SHAPES, ids=str)
@pytest.mark.parametrize(
    ("change", "cause"),
    [
        (memory(9), "not enough memory on a"),
        ({"resources": Resources(900_000)}, "not enough CPU on a"),
        ({"resources": Resources(disk_bytes=1 << 60)}, "not enough disk space on a"),
        ({"ports": {"http": PortSpec(host=81)}}, "port in use on a"),
    ],
)
def test_update_that_fits_nowhere_fails_soon_and_stops_nothing(
    shape: dict[str, Any], change: dict[str, Any], cause: str
) -> None:
    cluster, old = started(g=app("app", **shape))
    cluster.running(job("other", {"g": app("x", ports={"http": PortSpec(host=81)})}), "a")
    cluster.submit(job("web", {"g": app("app", **shape | change)}))
    cluster.settle()
    why = f"because its replacement cannot start: {cause}"
    assert summaries(cluster) == [f"web.g.0 keeps running, {why}"]
    cluster.roll(15_000)
    assert second_deployment(cluster).message == f"web.g.0 was left running, {why}"
    assert are_running(cluster, old)


@pytest.mark.parametrize("shape", [{}, VOLUME, PORT, {"everywhere": True}], ids=str)
def test_update_counts_the_room_and_the_ports_of_the_old_task(shape: dict[str, Any]) -> None:
    cluster, _ = started(g=app("app", **shape, **memory(6)))
    deploy(cluster, g=app("app", **shape, **memory(7)))
    assert second_deployment(cluster).status is DeploymentStatus.SUCCESSFUL


def test_update_with_a_volume_does_not_count_on_the_room_of_another_node() -> None:
    cluster, old = started("b", g=app("app", **VOLUME))
    cluster.running(job("other", {"g": app("x", **memory(6))}), "a")
    deploy(cluster, g=app("app", **VOLUME, **memory(4)))
    assert are_running(cluster, old)


def test_update_with_a_constraint_that_no_node_meets_stops_nothing() -> None:
    cluster, old = started("b", g=app("app:1"))
    placement = Placement(constraints=(Constraint("node.name", Operator.EQ, "c"),))
    deploy(cluster, g=app("app:2", placement=placement))
    assert second_deployment(cluster).message.endswith("constraint not met on a, b")
    assert are_running(cluster, old)


def test_update_whose_port_is_taken_waits_for_the_image_on_another_node() -> None:
    cluster, [old] = started("b", g=app("app"))
    cluster.running(job("other", {"g": app("x", **PORT)}), "a")
    cluster.pulls = False
    cluster.submit(job("web", {"g": app("app", **PORT)}))
    assert [answer(cluster, old), answer(cluster, old)] == ["a", "b"]
    assert cluster.where("web") == {0: "b"}


def test_two_groups_may_swap_their_ports_and_their_room() -> None:
    first = PORT | memory(6)
    second = {"ports": {"http": PortSpec(host=8081)}} | memory(1)
    cluster, _ = started(g=app("one", **first), h=app("two", **second))
    deploy(cluster, g=app("one", **second), h=app("two", **first))
    assert second_deployment(cluster).status is DeploymentStatus.SUCCESSFUL


@pytest.mark.parametrize("other", ["h", "new"])
def test_two_groups_do_not_count_on_the_same_room(other: str) -> None:
    groups = {"g": app("one", **memory(1)), "h": app("two", **memory(1))}
    cluster, _ = started(**groups)
    larger = {"g": app("one", **memory(5)), other: app("two", **memory(5))}
    cluster.submit(job("web", groups | larger))
    cluster.advance_tasks()
    cluster.plan()
    cluster.plan()  # one of the tasks is still stopping
    cluster.settle()
    assert cluster.live("web", "g") and cluster.live("web", "h")


def test_update_may_count_on_the_room_of_a_removed_group() -> None:
    cluster, _ = started(g=app("one", **memory(1)), h=app("two", **memory(6)))
    deploy(cluster, g=app("one", **memory(7)))
    assert second_deployment(cluster).status is DeploymentStatus.SUCCESSFUL


@pytest.mark.parametrize(
    ("other", "grants", "is_updated"),
    [
        ({**memory(6)}, ("allow=priority",), True),
        ({**memory(6)}, (), False),
        ({**memory(6), "everywhere": True}, ("allow=priority",), False),
        ({**memory(2), "count": 3}, ("allow=priority",), False),  # two of the three must stay
    ],
)
def test_update_counts_only_on_tasks_that_it_may_preempt(
    other: dict[str, Any], grants: tuple[str, ...], is_updated: bool
) -> None:
    cluster, old = started(g=app("app"))
    cluster.do(c.ChangeSettings(preemption=True))
    cluster.do(ChangeApp("web", AppAction.ASSIGN, ("job=web",)))
    cluster.do(ChangeApp("web", AppAction.GRANT, ("allow=process", *grants)))
    cluster.running(job("other", {"g": app("x", **other)}, priority=10), "a")
    deploy(cluster, g=app("app", **memory(7)))
    assert (second_deployment(cluster).status is DeploymentStatus.SUCCESSFUL) == is_updated
    assert are_running(cluster, old) != is_updated


def test_renamed_group_keeps_running_if_its_successor_fits_nowhere() -> None:
    cluster, old = started(g=app("app", **PORT))
    deploy(cluster, h=app("app", **PORT, **memory(9)))
    assert are_running(cluster, old)


@pytest.mark.parametrize("command", [c.RestartJob("web"), c.RollBackJob("web")], ids=repr)
@pytest.mark.parametrize("cause", ["a is cordoned", "no working driver on a"])
def test_restart_and_rollback_stop_nothing_on_a_node_that_takes_no_tasks(
    command: c.Body, cause: str
) -> None:
    cluster, _ = started("b", g=app("app:1", **VOLUME))
    deploy(cluster, g=app("app:2", **VOLUME))
    old = cluster.live("web")[0]
    if cause == "a is cordoned":
        cluster.do(c.SetEligibility(old.node_id, False))
    else:
        cluster.pulls = False
        set_driver(cluster, "a", DriverInfo("docker", False, "no engine"))
    cluster.do(command)
    cluster.settle()
    assert summaries(cluster)[0].endswith(cause)
    cluster.roll()
    assert are_running(cluster, [old])


def test_update_outlasts_a_node_that_is_briefly_silent() -> None:
    cluster, _ = started(g=app("app:1", **VOLUME))
    cluster.down("a", NodeStatus.SUSPECT)
    cluster.submit(job("web", {"g": app("app:2", **VOLUME)}))
    cluster.settle()
    cluster.now_ms += 60_000
    cluster.settle()
    cluster.down("a", NodeStatus.READY)
    cluster.roll()
    assert second_deployment(cluster).status is DeploymentStatus.SUCCESSFUL


def test_system_job_is_updated_on_a_cordoned_node_only_once_it_is_uncordoned() -> None:
    def versions() -> list[int]:
        return [task.version for task in cluster.live("web").values()]

    cluster = Cluster("a", "b")
    cluster.submit(job("web", {"g": app("app:1")}, type=JobType.SYSTEM))
    cluster.roll()
    cluster.do(c.SetEligibility(cluster.node("a"), False))
    cluster.submit(job("web", {"g": app("app:2")}, type=JobType.SYSTEM))
    cluster.roll()
    assert (versions(), cluster.deployment().status) == ([1, 2], DeploymentStatus.SUCCESSFUL)
    cluster.do(c.SetEligibility(cluster.node("a"), True))
    cluster.roll()
    assert versions() == [2, 2]


def test_drain_keeps_a_task_that_fits_nowhere_until_its_deadline() -> None:
    cluster, [old] = started("b", g=app("app"))
    set_driver(cluster, "b", LOW)
    drain_a(cluster)
    assert summaries(cluster) == [
        "web.g.0 keeps running until the drain's deadline, because its replacement cannot start: "
        "a is draining; disk nearly full on b"
    ]
    cluster.now_ms += DEADLINE_MS
    cluster.plan()
    assert cluster.state.tasks[old.id].stop_reason is StopReason.DRAIN_DEADLINE


def test_drain_does_not_give_the_same_room_to_two_jobs() -> None:
    cluster, _ = started("b", g=app("app", **memory(3)))
    cluster.running(job("other", {"g": app("x", **memory(3))}), "a")
    cluster.running(job("third", {"g": app("x", **memory(4))}), "b")
    cluster.roll()
    drain_a(cluster)
    assert {cluster.where("web").get(0), cluster.where("other").get(0)} == {"a", "b"}


# Low disks


@pytest.mark.parametrize("shape", [*SHAPES, START_FIRST, START_FIRST | {"count": 3}], ids=str)
@pytest.mark.parametrize("event", ["deploy", "restart", "crash", "reboot"])
def test_task_is_replaced_in_place_on_a_low_disk(shape: dict[str, Any], event: str) -> None:
    cluster, old = started(g=app("app", **shape))
    set_driver(cluster, "a", LOW)
    if event == "deploy":
        cluster.submit(job("web", {"g": app("app", command=("two",), **shape)}))
    elif event == "restart":
        cluster.do(c.RestartJob("web"))
    for task in old:
        if event == "crash":
            cluster.fail(task)
        elif event == "reboot":
            cluster.report(task.id, "failed", reason="interrupted", released=True)
    cluster.roll()
    new = cluster.live("web").values()
    assert len(new) == len(old)
    assert {task.id for task in new}.isdisjoint(task.id for task in old)


def test_new_migration_and_renamed_group_run_on_a_low_disk() -> None:
    cluster, _ = started(g=app("app", **PORT))
    set_driver(cluster, "a", LOW)
    cluster.submit(job("web", {"h": app("app", **PORT), "migrate": app("app", one_shot=True)}))
    cluster.settle()
    assert cluster.live("web", "h") and cluster.live("web", "migrate")


def test_one_off_runs_on_the_low_disk_of_its_project() -> None:
    cluster, [task] = started(g=app("app"))
    set_driver(cluster, "a", LOW)
    state = cluster.state
    assert node_for(state, state.jobs[task.job_id], "g", 0) == state.nodes[task.node_id]


@pytest.mark.parametrize("shape", [{}, {"everywhere": True}], ids=str)
def test_low_disk_gets_no_new_job_and_no_further_replica(shape: dict[str, Any]) -> None:
    cluster, old = started(g=app("app"))
    set_driver(cluster, "a", LOW)
    cluster.submit(job("other", {"g": app("app", **shape)}))
    cluster.submit(job("web", {"g": app("app", count=2)}))
    cluster.settle()
    assert [task.id for task in cluster.state.tasks.values()] == [old[0].id]
    assert summaries(cluster) == ["1 task cannot be placed: disk nearly full on 1 of 1 nodes"]


def test_node_with_low_disk_refuses_a_move_but_keeps_its_own_volumes() -> None:
    cluster, [task] = started("b", g=app("app", **VOLUME))
    for name in "ab":
        set_driver(cluster, name, LOW)
    state = cluster.state
    volumes = set_or_alone(state, task.node_id, "data")
    found = [move_obstacles(state, volumes, state.nodes[cluster.node(name)], 0) for name in "ab"]
    assert [[reason.code for reason in reasons] for reasons in found] == [[], ["low_disk"]]


@pytest.mark.parametrize("code", ["low_disk", "port_taken"])
@pytest.mark.parametrize(
    ("others", "shape", "moves"), [("", {}, False), ("b", VOLUME, False), ("b", {}, True)]
)
def test_update_that_its_node_refuses_moves_or_leaves_the_old_task(
    code: str, others: str, shape: dict[str, Any], moves: bool
) -> None:
    cluster, [old] = started(*others, g=app("app:1", **shape))
    cluster.pulls = False
    cluster.submit(job("web", {"g": app("app:2", **shape)}))
    cluster.settle()
    assert answer(cluster, old, code=code, message="refused") == "a"
    if moves:
        assert answer(cluster, old) == "b"
        assert cluster.where("web") == {0: "b"}
    else:
        assert second_deployment(cluster).message == "web.g.0 was left running on a: refused"
        assert are_running(cluster, [old])
