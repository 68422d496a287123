"""Tests for a node that gives up its tasks, with the real worker, state machine and scheduler."""

import asyncio
from collections.abc import Awaitable, Callable
from typing import Any

import pytest

from cube.model import commands as c
from cube.model.errors import DriverFailed
from cube.model.ids import TaskId
from cube.model.job import JobType, OnPartition
from cube.model.launch import DriverInfo, Launch, RunState
from cube.model.lifecycle import TaskState as S
from tests.fakes.driver import FakeDriver
from tests.fakes.worker_world import NODE, PORTS, World, in_world, tcp_check
from tests.support.builders import facts

SINGLETON = {"at_most_one": True, "on_partition": OnPartition.STOP}
KINDS = pytest.mark.parametrize(
    "group", [{}, SINGLETON, {"type": JobType.BATCH}], ids=["service", "singleton", "batch"]
)


def led(scenario: Callable[[World], Awaitable[None]]) -> None:
    """Run the scenario while a leader plans, grants leases and hears of the engine's health."""

    async def lead(world: World) -> None:
        driver = FakeDriver(world.states.state.cluster_id, NODE, world.host, None)  # type: ignore[arg-type]
        while True:
            await asyncio.sleep(0.5)
            info = await driver.fingerprint()
            drivers = {"fake": DriverInfo("fake", info.healthy)}
            world.states.do(c.RegisterNode(facts("a", drivers=drivers)))
            world.states.plan()
            assert world.loop is not None
            if not info.healthy:
                world.loop._on_doubt("fake")
            world.lease()

    async def both(world: World) -> None:
        leading = asyncio.create_task(lead(world))
        await scenario(world)
        assert not leading.done()
        leading.cancel()

    in_world(both)


async def running(world: World, **group: Any) -> TaskId:
    [id_] = world.run(**group)
    await world.until_state(id_, S.RUNNING)
    return id_


def stop_engine(world: World, id_: TaskId) -> None:
    world.host.engine_down = True
    world.host.end(NODE, id_, 0, 0, interrupted="the Docker Engine was stopped")


def cordon_other_node(world: World) -> None:
    world.states.do(c.SetEligibility(world.states.node("b"), eligible=False))


def runs(world: World, id_: TaskId) -> bool:
    attempt = world.host.attempts.get((NODE, id_))
    return attempt is not None and attempt.seen.state is RunState.RUNNING


@KINDS
@pytest.mark.parametrize("restarts_agent", [False, True])
def test_dead_task_leaves_service_at_once_and_moves_after_30_s(
    group: dict[str, Any], restarts_agent: bool
) -> None:
    async def scenario(world: World) -> None:
        id_ = await running(world, **group)
        stop_engine(world, id_)
        if restarts_agent:
            await world.restart_agent()
        await world.pass_ms(2_000)
        assert not world.task(id_).serving
        await world.pass_ms(25_000)
        assert world.states.live("web")[0].id == id_
        await world.pass_ms(8_000)
        assert world.states.where("web") == {0: "b"}
        assert world.task(id_).released

        world.host.engine_down = False
        await world.pass_ms(5_000)
        assert world.starts(id_) == 1
        assert (NODE, id_) not in world.host.attempts
        assert world.states.where("web") == {0: "b"}

    led(scenario)


@KINDS
@pytest.mark.parametrize("outage_ms", [20_000, 600_000])
@pytest.mark.parametrize("restarts_agent", [False, True])
def test_task_with_nowhere_to_go_resumes_when_its_engine_returns(
    group: dict[str, Any], outage_ms: int, restarts_agent: bool
) -> None:
    async def scenario(world: World) -> None:
        id_ = await running(world, **group)
        cordon_other_node(world)
        stop_engine(world, id_)
        await world.pass_ms(outage_ms)
        if restarts_agent:
            await world.restart_agent()
            await world.pass_ms(2_000)
        world.host.engine_down = False
        await world.pass_ms(5_000)
        assert list(world.states.state.tasks) == [id_]
        assert world.task(id_).serving and runs(world, id_)

    led(scenario)


@KINDS
def test_task_that_outlives_its_engine_moves_only_once_it_has_died(group: dict[str, Any]) -> None:
    async def scenario(world: World) -> None:
        id_ = await running(world, **group)
        world.host.engine_down = True
        await world.pass_ms(120_000)
        assert world.task(id_).serving
        world.host.end(NODE, id_, 137, 0)
        await world.pass_ms(3_000)
        assert world.states.where("web") == {0: "b"}

    led(scenario)


@pytest.mark.parametrize(("group", "where"), [({}, {0: "b"}), (SINGLETON, {})])
def test_failing_task_with_invisible_processes_moves_only_if_it_may_run_twice(
    group: dict[str, Any], where: dict[int, str]
) -> None:
    async def scenario(world: World) -> None:
        await running(world, ports=PORTS, host_ports=(20_000,), checks=(tcp_check(),), **group)
        world.host.engine_down = world.host.is_remote = True
        world.prober.bad.add(20_000)
        await world.pass_ms(120_000)
        assert world.states.where("web") == where

    led(scenario)


def test_given_up_singleton_does_not_resume_until_the_state_shows_that_it_may() -> None:
    async def scenario(world: World) -> None:
        id_ = await running(world, **SINGLETON)
        cordon_other_node(world)
        stop_engine(world, id_)
        await world.until_state(id_, S.LOST)
        world.leader = world.host.engine_down = False
        await world.pass_ms(20_000)
        world.states.do(c.SetEligibility(world.states.node("b"), eligible=True))
        await world.pass_ms(2_000)
        world.leader = True
        await world.pass_ms(20_000)
        assert world.states.where("web") == {0: "b"}
        assert world.starts(id_) == 1

    led(scenario)


def test_flapping_engine_loses_its_tasks() -> None:
    async def scenario(world: World) -> None:
        id_ = await running(world)
        for _ in range(3):
            stop_engine(world, id_)
            await world.pass_ms(15_000)
            world.host.engine_down = False
            await world.pass_ms(5_000)
        assert world.states.where("web") == {0: "b"}

    led(scenario)


@pytest.mark.parametrize("has_died", [False, True])
def test_task_that_cannot_be_stopped_does_not_block_its_slot(has_died: bool) -> None:
    async def scenario(world: World) -> None:
        id_ = await running(world)
        world.host.engine_down = True
        if has_died:
            stop_engine(world, id_)
        world.stop(id_, "task_stopped")
        await world.pass_ms(35_000)
        assert world.states.where("web") == {0: "b"}
        assert world.task(id_).released == has_died
        world.host.engine_down = False
        await world.pass_ms(5_000)
        assert world.task(id_).released and not runs(world, id_)

    led(scenario)


@pytest.mark.parametrize("has_other_node", [False, True])
def test_task_that_a_full_disk_keeps_from_restarting_moves_or_waits(
    has_other_node: bool, monkeypatch: pytest.MonkeyPatch
) -> None:
    async def refuse(_self: FakeDriver, _launch: Launch) -> None:
        raise DriverFailed("disk_full", "no space left on device", transient=True)

    async def scenario(world: World) -> None:
        id_ = await running(world)
        if not has_other_node:
            cordon_other_node(world)
        with monkeypatch.context() as patch:
            patch.setattr(FakeDriver, "start", refuse)
            world.host.end(NODE, id_, 1, 0)
            await world.pass_ms(45_000)
            assert world.states.where("web") == ({0: "b"} if has_other_node else {})
            await world.pass_ms(300_000)
        await world.pass_ms(15_000)
        assert runs(world, id_) != has_other_node
        assert world.task(id_).serving != has_other_node

    led(scenario)
