"""Tests that every outage is announced within a minute, and that planned work is not."""

from collections.abc import Callable

import pytest

from cube.model import commands as c
from cube.model.cluster_warnings import Topic, WarningText
from cube.model.findings import JobFailed
from cube.model.job import (
    DriverName,
    JobType,
    PortSpec,
    RestartCondition,
    RestartPolicy,
)
from cube.model.launch import DriverInfo
from cube.model.levels import usable
from cube.model.lifecycle import Health, NodeStatus
from cube.model.listening import ANY_PORT
from cube.model.restarts import AnnounceRestart
from cube.model.task import Task
from cube.scheduler.restart import RELEASE_WAIT_MS
from tests.fakes.scheduler_cluster import Cluster, one, web
from tests.support.builders import facts, group, job
from tests.support.notify.loop import Rig
from tests.support.notify.outages import CHECKED, set_engine
from tests.support.volume_operations import volumes

Fault = Callable[[Cluster, Task], object]


def running(count: int = 1, **changes: object) -> Rig:
    rig = Rig("ops")
    rig.world.submit(web(count, **changes))
    rig.world.roll()
    rig.world.now_ms += 3_600_000
    return rig


async def schedule(rig: Rig, seconds: int) -> None:
    """Let time pass with a scheduler, but with nodes that do nothing."""
    for _ in range(seconds // 2):
        rig.world.plan()
        await rig.wait(2)


def restart_into(state: str, **changes: object) -> Fault:
    def fault(world: Cluster, task: Task) -> None:
        world.report(task, "pending", 2, reason="interrupted")
        world.report(task, state, 2, **changes)

    return fault


def update_whose_task_never_starts(world: Cluster, task: Task) -> None:
    world.submit(web(1, command=("new",), **CHECKED))
    world.plan()
    world.advance_task(world.state.tasks[task.id])


def update_whose_old_task_never_stops(world: Cluster, task: Task) -> None:
    world.submit(web(1, command=("new",), **CHECKED))
    world.plan()
    world.report(task, "stopping")


def hang(world: Cluster, task: Task) -> None:
    world.report(task, "running", health=Health.UNHEALTHY)


FAULTS: dict[str, Fault] = {
    **{state: restart_into(state) for state in ("pending", "preparing", "starting", "stopping")},
    "never healthy again": restart_into("running", health=Health.UNKNOWN),
    "unhealthy": hang,
    "new task stuck": update_whose_task_never_starts,
    "old task stuck": update_whose_old_task_never_stops,
    "lease ended": lambda world, task: world.report(
        task, "failed", reason="partitioned", released=True
    ),
}


@pytest.mark.parametrize("fault", FAULTS.values(), ids=FAULTS)
async def test_service_that_stops_serving_gets_one_message_and_an_all_clear(fault: Fault) -> None:
    rig = running(**CHECKED)
    fault(rig.world, rig.world.live("web")[0])
    await schedule(rig, 16)
    assert rig.titles() == []
    await schedule(rig, 28)
    [title] = rig.titles()
    assert title.startswith("web.g.0 ")
    await schedule(rig, 200)
    for task in rig.world.live("web").values():
        rig.world.report(task, "running", task.attempt + 1, health=Health.HEALTHY)
    rig.world.roll()
    await schedule(rig, 14)
    assert rig.titles() == [title, f"resolved: {title}"]


@pytest.mark.parametrize(
    ("changes", "ran_s", "listening", "is_reported"),
    [
        ({"ports": {"http": PortSpec()}}, 2, (), True),
        ({}, 600, (ANY_PORT,), True),
        ({}, 600, (), False),
        ({}, 2, (ANY_PORT,), False),
        ({"one_shot": True}, 600, (ANY_PORT,), False),
    ],
)
async def test_task_that_exits_with_0_is_reported_unless_it_is_a_set_up_step(
    changes: dict[str, object], ran_s: int, listening: tuple[str, ...], is_reported: bool
) -> None:
    rig = Rig("ops")
    rig.world.submit(web(1, restart=RestartPolicy(RestartCondition.ON_FAILURE), **changes))
    rig.world.settle()
    await rig.wait(ran_s)
    rig.world.report(
        rig.world.live("web")[0], "completed", exit_code=0, released=True, listening=listening
    )
    await schedule(rig, 44)
    assert rig.titles() == ["web.g.0 is not serving"] * is_reported


async def test_task_that_one_node_after_another_rejects_is_reported() -> None:
    rig = running(2)
    world = rig.world
    world.do(c.StopTask(world.live("web")[0].id))
    world.advance_tasks()
    for _ in range(4):
        await schedule(rig, 16)
        if task := world.live("web").get(0):
            world.report(task, "rejected", reason="pull_failed", released=True)
    assert [title.split()[0] for title in rig.titles()] == ["web.g.0"]


async def test_system_job_that_stops_serving_on_one_node_is_reported() -> None:
    rig = Rig("ops")
    rig.world.submit(job("web", one(), type=JobType.SYSTEM))
    rig.world.roll()
    FAULTS["starting"](rig.world, rig.world.live("web")[1])
    await schedule(rig, 44)
    assert rig.titles() == ["web.g.1 is not serving"]


def stop_and_start(world: Cluster) -> None:
    world.do(c.StopJob("web"))
    world.roll()
    world.do(c.StartJob("web"))


PLANNED: dict[str, Callable[[Cluster], object]] = {
    "first deploy": lambda world: world.submit(
        job("shop", {"db": group(), "web": group(depends_on=("db",))})
    ),
    "update": lambda world: world.submit(web(3, command=("new",))),
    "scaling": lambda world: world.submit(web(6)),
    "drain": lambda world: world.do(c.SetDrain(world.node("n2"), 3_600_000)),
    "stop": lambda world: world.do(c.StopJob("web")),
    "stop and start": stop_and_start,
}


@pytest.mark.parametrize("work", PLANNED.values(), ids=PLANNED)
async def test_planned_work_with_slow_tasks_raises_no_alarm(
    work: Callable[[Cluster], object],
) -> None:
    rig = running(3)
    work(rig.world)
    for _ in range(8):
        await schedule(rig, 120)
        rig.world.advance_tasks()
    assert rig.titles() == []


async def test_new_task_that_never_starts_is_reported_in_the_end() -> None:
    rig = running(3)
    stop_and_start(rig.world)
    await schedule(rig, 350)
    assert rig.titles() == ["3 tasks of web are not serving"]


@pytest.mark.parametrize("has_quorum", [True, False])
@pytest.mark.parametrize(("away_s", "is_reported"), [(28, False), (56, True)])
async def test_planned_restart_is_reported_only_if_it_takes_too_long(
    has_quorum: bool, away_s: int, is_reported: bool
) -> None:
    rig = running(3)
    rig.world.do(AnnounceRestart(rig.world.node("n3"), 300_000))
    if not has_quorum:
        rig.elect(None)
    await rig.wait(away_s)
    assert bool(rig.titles()) == is_reported


async def test_new_leader_announces_an_outage_as_soon_as_the_old_one_would_have() -> None:
    rig = running()
    FAULTS["starting"](rig.world, rig.world.live("web")[0])
    await rig.wait(36)
    rig.elect("n2")
    await rig.wait(8)
    assert rig.titles() == ["web.g.0 is not serving"]


@pytest.mark.parametrize("is_removed", [False, True])
async def test_job_is_named_with_its_node_and_then_by_itself_if_it_stays_down(
    is_removed: bool,
) -> None:
    rig = running(mounts=volumes("data"))
    world, [home] = rig.world, rig.world.where("web").values()
    rig.elect("n1" if home != "n1" else "n2")
    world.down(home)
    await schedule(rig, 300)
    assert rig.titles() == [f"{home} is down"]
    assert "web is down: it stays down until you act" in rig.sender.sent[0][1].body
    if is_removed:
        rig.loops.pop(int(home[1]) - 1)
        world.do(c.RemoveNode(world.node(home)))
    else:
        world.down(home, NodeStatus.READY)
        await schedule(rig, RELEASE_WAIT_MS // 1000)  # the lost task may still be writing
    await schedule(rig, 50)
    assert rig.titles()[1] == f"resolved: {home} is down"
    assert [title.split()[0] for title in rig.titles()[2:]] == ["web.g.0"]


async def test_dead_engine_is_announced_even_on_an_idle_node_but_a_quick_restart_is_not() -> None:
    rig = Rig("ops")
    rig.world.do(c.RegisterNode(facts("n4", drivers={"docker": DriverInfo("docker", False)})))
    for works, seconds in ((True, 60), (False, 16), (True, 60), (False, 24), (True, 14)):
        set_engine(rig.world, "n2", works=works)
        await rig.wait(seconds)
    assert rig.titles() == ["n2 cannot run tasks", "resolved: n2 cannot run tasks"]


async def test_task_has_time_to_start_once_its_engine_is_back() -> None:
    rig = Rig("ops")
    world = rig.world
    for name in world.state.node_names:
        set_engine(world, name, works=True)
    world.submit(web(1, driver=DriverName.DOCKER, image="db"))
    world.roll()
    [home] = world.where("web").values()
    set_engine(world, home, works=False)
    FAULTS["pending"](world, world.live("web")[0])
    await rig.wait(80)
    set_engine(world, home, works=True)
    await rig.wait(20)
    assert rig.titles() == [f"{home} cannot run tasks", f"resolved: {home} cannot run tasks"]
    await rig.wait(24)
    assert rig.titles()[2:] == ["web.g.0 is not serving"]


async def test_node_that_keeps_coming_back_does_not_hide_an_outage() -> None:
    rig = running()
    [home] = rig.world.where("web").values()
    FAULTS["starting"](rig.world, rig.world.live("web")[0])
    for status in (NodeStatus.SUSPECT, NodeStatus.READY) * 3:
        rig.world.down(home, status)
        await rig.wait(10)
    assert rig.titles() == ["web.g.0 is not serving"]


async def test_problem_that_grows_into_an_outage_is_announced_again() -> None:
    rig = running(2, **CHECKED)
    world = rig.world
    for task in world.live("web").values():
        FAULTS["starting"](world, task)
        await rig.wait(100)
    assert rig.titles() == ["web.g.0 is not serving", "2 tasks of web are not serving"]
    world.roll()
    for task in world.live("web").values():
        world.report(task, "running", health=Health.HEALTHY)
    await rig.wait(14)
    assert rig.titles()[2:] == ["resolved: web.g.0 is not serving"]
    assert all(usable(world.state, body) == body for body in rig.views[0].proposed)


async def test_outage_is_announced_during_a_burst_of_messages() -> None:
    rig = running()
    for number in range(10):
        rig.world.do(c.RecordFindings((JobFailed(f"job{number}").record(),)))
    await rig.wait(2)
    FAULTS["starting"](rig.world, rig.world.live("web")[0])
    await rig.wait(44)
    assert rig.titles()[-1].startswith("web.g.0 is not serving")


async def test_last_all_clear_does_not_wait_for_the_end_of_a_burst() -> None:
    rig = running()
    for number in range(10):
        rig.world.do(c.RecordFindings((JobFailed(f"job{number}").record(),)))
    await rig.wait(20)
    assert rig.titles()[-1].startswith("resolved: job")


async def test_broken_network_paths_are_announced_in_time_to_follow_their_probes() -> None:
    rig = running()
    rig.warnings[Topic.NETWORK] = [WarningText("n2 is cut off", "open a port")]
    await rig.wait(24)
    rig.warnings[Topic.NETWORK] += [WarningText("n3 is cut off", "open a port")]
    await rig.wait(24)
    assert ["n3" in message.body for _, message in rig.sender.sent] == [False, True]


async def test_single_kill_for_memory_is_announced_although_the_task_restarts_at_once() -> None:
    rig = running()
    task = rig.world.live("web")[0]
    rig.world.report(task, "pending", 2, reason="oom_killed", oom_killed=True)
    rig.world.report(task, "running", 2)
    await rig.wait(620)
    assert rig.titles() == ["web.g.0 ran out of memory", "resolved: web.g.0 ran out of memory"]


async def test_task_does_not_count_as_failing_once_its_missing_data_is_back() -> None:
    rig = running()
    task = rig.world.live("web")[0]
    for attempt in (2, 3, 4):
        rig.world.report(task, "pending", attempt, reason="volume_missing")
    rig.world.report(task, "running", 4)
    await rig.wait(30)
    assert rig.titles() == []
