"""Tests for tasks that share the network namespace of another task's container."""

from cube.model import commands as c
from cube.model.ids import TaskId
from cube.model.job import DockerOptions, DriverName
from cube.model.lifecycle import PARTNER_CHANGED, TaskState
from tests.fakes.worker_world import NODE, World, in_world
from tests.support import builders
from tests.support.virtual_time import VirtualClock

S = TaskState


def placed(world: World, *groups: str) -> list[TaskId]:
    """Place one task of each named group on this node. `client` uses the network of `vpn`."""
    machine = world.states
    if machine.state.job_named("j") is None:
        vpn = builders.group(driver=DriverName.FAKE)
        docker = DockerOptions(network_mode="group:vpn")
        client = builders.group(driver=DriverName.FAKE, docker=docker)
        machine.submit(builders.job("j", {"vpn": vpn, "client": client}))
    found: list[TaskId] = []
    for group in groups:
        found += [task.id for task in machine.assign("j", group, [0])]
    return found


def network_of(world: World, task_id: TaskId) -> str:
    return world.host.attempts[NODE, task_id].launch.partner


def test_task_waits_for_the_container_whose_network_it_shares_and_then_joins_it() -> None:
    async def scenario(world: World) -> None:
        [client] = placed(world, "client")
        await world.until(lambda: world.task(client).reason == "no_partner")
        assert "waiting for j.vpn.0" in world.task(client).message
        await world.pass_ms(60_000)
        assert world.starts(client) == 0
        [vpn] = placed(world, "vpn")
        await world.until_state(client, S.RUNNING)
        assert network_of(world, client) == world.task(vpn).handle != ""

    in_world(scenario)


def test_task_using_the_network_of_another_task_restarts_whenever_that_task_restarts() -> None:
    async def scenario(world: World) -> None:
        vpn, client = placed(world, "vpn", "client")
        await world.until_state(client, S.RUNNING)
        # Restart the `vpn` task more often than the restart policy allows.
        for attempt in range(2, 7):
            world.states.do(c.RestartTask(vpn))
            await world.until(lambda n=attempt: world.task(client).attempt == n, 60_000)  # type: ignore[misc]
            await world.until_state(client, S.RUNNING)
            assert network_of(world, client) == world.task(vpn).handle
        assert PARTNER_CHANGED in {entry.reason for entry in world.task(client).history}

    in_world(scenario)


def test_agent_restart_leaves_both_tasks_that_share_a_network_running() -> None:
    async def scenario(world: World) -> None:
        vpn, client = placed(world, "vpn", "client")
        await world.until_state(client, S.RUNNING)
        await world.restart_agent()
        await world.pass_ms(60_000)
        assert (world.starts(vpn), world.starts(client)) == (1, 1)
        # The `vpn` container exits while the agent is down again.
        await world.kill_agent()
        world.host.end(NODE, vpn, 1, VirtualClock().now_ms())
        world.start_agent()
        await world.until(lambda: world.task(client).attempt == 2, 60_000)
        await world.until_state(client, S.RUNNING)
        assert network_of(world, client) == world.task(vpn).handle

    in_world(scenario)
