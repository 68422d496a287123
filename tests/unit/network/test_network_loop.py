"""From the state to a host's network: what goes together, what is tried again, and what is left alone."""

from __future__ import annotations

import asyncio

import pytest

from cube.model.errors import DriverFailed
from cube.model.ids import NodeId
from cube.model.job import DriverName, PortSpec, Protocol
from cube.model.network.addressing import NetworkSettings
from cube.model.restarts import AnnounceRestart
from cube.network.network_loop import STANDS_S
from tests.fakes.mesh_cluster import ON, container
from tests.fakes.network import World, networked, switched
from tests.support.builders import group, job
from tests.support.virtual_time import run_virtual


async def standing(world: World) -> None:
    world.loop.on_caught_up()
    await asyncio.sleep(1)
    assert world.loop.real is not None


def test_nothing_is_touched_before_the_state_is_known() -> None:
    async def main() -> None:
        world = World(networked("a", "b"))
        await asyncio.sleep(10)
        assert (world.host.applied, world.host.downs) == ([], 0)
        await standing(world)
        assert len(world.host.applied) == 1

    run_virtual(main())


def test_the_first_change_is_made_at_once_and_those_of_the_next_moment_in_one_transaction() -> None:
    async def main() -> None:
        world = World(networked("a", "b", "c"))
        await standing(world)
        await asyncio.sleep(1)
        before = len(world.host.applied)
        first, *others = world.machine.state.tasks.values()
        world.machine.report(first.id, "running")
        await asyncio.sleep(0.001)
        assert len(world.host.applied) == before + 1
        assert len(world.host.applied[-1].services[0].endpoints) == 1
        for task in others:
            world.machine.report(task.id, "running")
            await asyncio.sleep(0.01)
        assert len(world.host.applied) == before + 1
        await asyncio.sleep(1)
        assert len(world.host.applied) == before + 2
        assert len(world.host.applied[-1].services[0].endpoints) == 3

    run_virtual(main())


def test_what_others_have_undone_is_done_again() -> None:
    async def main() -> None:
        world = World(networked("a"))
        await standing(world)
        world.host.disturb()
        await asyncio.sleep(0.1)
        assert len(world.host.applied) == 2
        assert world.host.applied[0] == world.host.applied[1]

    run_virtual(main())


def test_a_node_that_was_removed_takes_its_network_down_whatever_its_last_state_says() -> None:
    async def main() -> None:
        world = World(networked("a"))
        await standing(world)
        world.loop.on_removed()
        await asyncio.sleep(1)
        assert world.host.wanted is None
        assert world.loop.real is None
        again = World(networked("a"))  # its agent has started again, and is told the same
        again.loop.on_removed()
        await asyncio.sleep(10)
        assert (again.host.applied, again.host.downs) == ([], 1)

    run_virtual(main())


def test_a_mending_that_failed_is_tried_again() -> None:
    async def main() -> None:
        world = World(networked("a"))
        await standing(world)
        world.host.refusal = "nft: busy"
        world.host.disturb()
        await asyncio.sleep(2)
        world.host.refusal = ""
        await asyncio.sleep(30)
        assert len(world.host.applied) == 2

    run_virtual(main())


def test_a_refusal_is_told_once(caplog: pytest.LogCaptureFixture) -> None:
    async def main() -> None:
        world = World(networked("a"))
        world.host.refusal = "no such device"
        world.loop.on_caught_up()
        await asyncio.sleep(600)
        world.host.refusal = ""
        await asyncio.sleep(60)
        assert len(world.host.applied) == 1

    run_virtual(main())
    told = [record.message for record in caplog.records if "network_failed" in record.message]
    assert told == ["network_failed cause=no such device"]


def test_whom_gossip_suspects_gets_nothing_new() -> None:
    async def main() -> None:
        machine = networked("a", "b")
        for task in list(machine.state.tasks.values()):
            machine.report(task.id, "running")
        world = World(machine)
        await standing(world)
        world.gossip = {NodeId("id-b"): "suspect"}
        await asyncio.sleep(1)
        assert len(world.host.applied[-1].services[0].endpoints) == 1
        machine.do(AnnounceRestart(NodeId("id-b"), 60_000))  # its tasks go on without their agent
        await asyncio.sleep(1)
        assert len(world.host.applied[-1].services[0].endpoints) == 2

    run_virtual(main())


def test_a_node_that_is_removed_takes_its_network_down() -> None:
    async def main() -> None:
        world = World(networked("a", "b"))
        await standing(world)
        machine = world.machine
        for task in machine.state.tasks_of_node(NodeId("id-a")):
            machine.report(task.id, "completed", released=True)
        machine.do(switched(ON, on=False))
        await asyncio.sleep(1)
        assert (world.host.wanted, world.host.downs, world.loop.real) == (None, 1, None)

    run_virtual(main())


def test_tasks_that_have_addresses_keep_their_network() -> None:
    async def main() -> None:
        world = World(networked("a"))
        await standing(world)
        world.machine.do(switched(ON, on=False))
        await asyncio.sleep(10)
        assert world.host.wanted is not None

    run_virtual(main())


def test_what_an_earlier_agent_made_goes_once_where_there_is_no_network() -> None:
    async def main() -> None:
        world = World(networked("a", settings=NetworkSettings()))
        world.loop.on_caught_up()
        await asyncio.sleep(10)
        assert (world.host.applied, world.host.downs) == ([], 1)

    run_virtual(main())


def test_a_port_of_somebody_else_is_left_out() -> None:
    async def main() -> None:
        machine = networked("a")
        ports = {"ssh": PortSpec(22, publish=22), "web": PortSpec(80, publish=80)}
        web = group(driver=DriverName.DOCKER, image="x", ports=ports)
        machine.submit(job("front", {"web": web}))
        machine.place("front", "web", (0, "a", ()))
        world = World(machine)
        world.ports.taken = {22: "nginx (pid 812)"}
        await standing(world)
        assert [one.port for one in world.host.applied[-1].published] == [80]
        assert world.ports.held == {(Protocol.TCP, 80)}

    run_virtual(main())


def test_a_port_on_which_a_task_listens_itself_is_not_held() -> None:
    async def main() -> None:
        machine = networked("a")
        web = group(ports={"web": PortSpec(host=8080, publish=8080)})
        machine.submit(job("front", {"web": web}))
        machine.place("front", "web", (0, "a", (8080,)))
        world = World(machine)
        await standing(world)
        assert world.ports.held == frozenset()

    run_virtual(main())


def test_a_task_waits_for_its_network_and_not_for_ever() -> None:
    async def main() -> None:
        world = World(networked("a"))
        address = "10.212.1.2"
        waiting = asyncio.create_task(world.loop.stands_for(address))
        await asyncio.sleep(1)
        assert not waiting.done()
        world.loop.on_caught_up()
        await asyncio.sleep(1)
        assert world.loop.real is not None
        address = next(iter(world.loop.real.clients))
        await world.loop.stands_for(address)
        with pytest.raises(DriverFailed) as caught:
            async with asyncio.timeout(STANDS_S + 1):
                await world.loop.stands_for("10.212.1.99")
        assert (caught.value.code, caught.value.transient) == ("network_not_ready", True)
        waiting.cancel()

    run_virtual(main())


def test_loopback_port_of_another_program_is_left_out_and_a_free_one_is_held() -> None:
    async def main() -> None:
        machine = networked("a")
        ports = {f"p{n}": PortSpec(n, n, address="127.0.0.1") for n in (5432, 6379)}
        machine.submit(job("front", {"web": container(ports=ports)}))
        machine.run("front", "web", "a", state="scheduled")
        world = World(machine)
        world.ports.taken = {6379: "redis-server (pid 812)"}
        await standing(world)
        assert [one.port for one in world.host.applied[-1].loopback_ports] == [5432]
        assert world.ports.held == {(Protocol.TCP, 5432)}

    run_virtual(main())


@pytest.mark.parametrize(
    ("asked", "held"),
    [("127.0.0.53", "127.0.0.53"), ("::1", "127.0.0.1"), ("127.0.0.1]", "127.0.0.1")],
)
def test_loopback_port_is_held_at_the_address_of_its_rule(asked: str, held: str) -> None:
    """Release 0.2.0 accepted the bracket, which makes nft reject all of the node's rules."""

    async def main() -> None:
        machine = networked("a")
        machine.submit(job("dns", {"dns": container(ports={"p": PortSpec(53, 53, address=asked)})}))
        machine.run("dns", "dns", "a", state="scheduled")
        world = World(machine)
        await standing(world)
        assert [one.address for one in world.host.applied[-1].loopback_ports] == [held]
        assert world.ports.at_loopback == {(Protocol.TCP, 53): frozenset({held})}

    run_virtual(main())


@pytest.mark.parametrize("state", ["scheduled", "preparing", "starting", "running"])
def test_old_task_with_the_host_port_does_not_hide_another_program(state: str) -> None:
    """The old task stays during the rollout. It can run if the program listens at loopback only."""

    async def main() -> None:
        machine = networked("a")
        decoy = group(ports={"ssh": PortSpec(host=22)})
        thief = container(ports={"ssh": PortSpec(22, publish=22)})
        machine.submit(job("front", {"decoy": decoy}))
        machine.run("front", "decoy", "a", state=state)
        machine.submit(job("front", {"thief": thief}))
        machine.run("front", "thief", "a")
        world = World(machine)
        world.ports.taken = {22: "sshd (pid 812)"}
        await standing(world)
        assert world.host.applied[-1].published == ()
        assert bool(world.host.applied[-1].process_ports) is (state == "running")
        assert world.loop.ports_taken == {(Protocol.TCP, 22): "sshd"}

    run_virtual(main())
