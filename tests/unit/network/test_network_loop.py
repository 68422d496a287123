"""Tests for the loop that applies the cluster state to a host's network."""

import asyncio

import pytest

from cube.model.errors import DriverFailed
from cube.model.ids import NodeId, TaskId
from cube.model.job import DriverName, PortSpec, Protocol
from cube.model.network.addressing import NetworkSettings
from cube.model.restarts import AnnounceRestart
from cube.network.network_loop import READY_TIMEOUT_S
from cube.ports.host_ports import PortUser
from tests.fakes.mesh_cluster import ON, container
from tests.fakes.network import World, networked, switched
from tests.support.builders import group, job
from tests.support.virtual_time import run_virtual


async def bring_network_up(world: World) -> None:
    world.loop.on_caught_up()
    await asyncio.sleep(1)
    assert world.loop.real is not None


def test_host_network_is_untouched_until_the_node_has_the_current_cluster_state() -> None:
    async def main() -> None:
        world = World(networked("a", "b"))
        await asyncio.sleep(10)
        assert (world.host.applied, world.host.downs) == ([], 0)
        await bring_network_up(world)
        assert len(world.host.applied) == 1

    run_virtual(main())


def test_first_network_change_is_applied_immediately_and_later_changes_are_batched() -> None:
    async def main() -> None:
        world = World(networked("a", "b", "c"))
        await bring_network_up(world)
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


def test_network_is_reapplied_after_another_program_changes_it() -> None:
    async def main() -> None:
        world = World(networked("a"))
        await bring_network_up(world)
        world.host.disturb()
        await asyncio.sleep(0.1)
        assert len(world.host.applied) == 2
        assert world.host.applied[0] == world.host.applied[1]

    run_virtual(main())


def test_removed_node_tears_down_its_network_regardless_of_its_last_state() -> None:
    async def main() -> None:
        world = World(networked("a"))
        await bring_network_up(world)
        world.loop.on_removed()
        await asyncio.sleep(1)
        assert world.host.wanted is None
        assert world.loop.real is None
        # The agent restarts and is notified of its removal again.
        restarted = World(networked("a"))
        restarted.loop.on_removed()
        await asyncio.sleep(10)
        assert (restarted.host.applied, restarted.host.downs) == ([], 1)

    run_virtual(main())


def test_failed_network_repair_is_retried() -> None:
    async def main() -> None:
        world = World(networked("a"))
        await bring_network_up(world)
        world.host.refusal = "nft: busy"
        world.host.disturb()
        await asyncio.sleep(2)
        world.host.refusal = ""
        await asyncio.sleep(30)
        assert len(world.host.applied) == 2

    run_virtual(main())


def test_repeated_network_failure_is_logged_once(caplog: pytest.LogCaptureFixture) -> None:
    async def main() -> None:
        world = World(networked("a"))
        world.host.refusal = "no such device"
        world.loop.on_caught_up()
        await asyncio.sleep(600)
        world.host.refusal = ""
        await asyncio.sleep(60)
        assert len(world.host.applied) == 1

    run_virtual(main())
    messages = [record.message for record in caplog.records if "network_failed" in record.message]
    assert messages == ["network_failed cause=no such device"]


def test_tasks_on_a_suspect_node_are_removed_from_service_endpoints() -> None:
    async def main() -> None:
        machine = networked("a", "b")
        for task in list(machine.state.tasks.values()):
            machine.report(task.id, "running")
        world = World(machine)
        await bring_network_up(world)
        world.gossip = {NodeId("id-b"): "suspect"}
        await asyncio.sleep(1)
        assert len(world.host.applied[-1].services[0].endpoints) == 1
        # Tasks keep running while their agent restarts.
        machine.do(AnnounceRestart(NodeId("id-b"), 60_000))
        await asyncio.sleep(1)
        assert len(world.host.applied[-1].services[0].endpoints) == 2

    run_virtual(main())


def test_network_is_torn_down_when_disabled_and_no_tasks_remain() -> None:
    async def main() -> None:
        world = World(networked("a", "b"))
        await bring_network_up(world)
        machine = world.machine
        for task in machine.state.tasks_of_node(NodeId("id-a")):
            machine.report(task.id, "completed", released=True)
        machine.do(switched(ON, on=False))
        await asyncio.sleep(1)
        assert (world.host.wanted, world.host.downs, world.loop.real) == (None, 1, None)

    run_virtual(main())


def test_disabled_network_stays_up_while_tasks_still_have_addresses() -> None:
    async def main() -> None:
        world = World(networked("a"))
        await bring_network_up(world)
        world.machine.do(switched(ON, on=False))
        await asyncio.sleep(10)
        assert world.host.wanted is not None

    run_virtual(main())


def test_leftover_network_is_removed_once_when_networking_is_disabled() -> None:
    async def main() -> None:
        world = World(networked("a", settings=NetworkSettings()))
        world.loop.on_caught_up()
        await asyncio.sleep(10)
        assert (world.host.applied, world.host.downs) == ([], 1)

    run_virtual(main())


def test_port_used_by_another_program_is_not_published() -> None:
    async def main() -> None:
        machine = networked("a")
        ports = {"ssh": PortSpec(22, publish=22), "web": PortSpec(80, publish=80)}
        web = group(driver=DriverName.DOCKER, image="x", ports=ports)
        machine.submit(job("front", {"web": web}))
        machine.place("front", "web", (0, "a", ()))
        world = World(machine)
        world.ports.taken = {22: PortUser("nginx", 812)}
        await bring_network_up(world)
        assert [port.port for port in world.host.applied[-1].published] == [80]
        assert world.ports.held == {(Protocol.TCP, 80)}

    run_virtual(main())


def test_agent_does_not_reserve_a_port_that_a_task_listens_on_directly() -> None:
    async def main() -> None:
        machine = networked("a")
        web = group(ports={"web": PortSpec(host=8080, publish=8080)})
        machine.submit(job("front", {"web": web}))
        machine.place("front", "web", (0, "a", (8080,)))
        world = World(machine)
        await bring_network_up(world)
        assert world.ports.held == frozenset()

    run_virtual(main())


def test_task_start_times_out_with_a_transient_error_if_its_network_is_not_ready() -> None:
    async def main() -> None:
        world = World(networked("a"))
        waiting = asyncio.create_task(world.loop.wait_until_connected(TaskId("early")))
        await asyncio.sleep(1)
        assert not waiting.done()
        world.loop.on_caught_up()
        await asyncio.sleep(1)
        assert world.loop.real is not None
        await world.loop.wait_until_connected(world.loop.real.local_tasks[0].task_id)
        with pytest.raises(DriverFailed) as caught:
            async with asyncio.timeout(READY_TIMEOUT_S + 1):
                await world.loop.wait_until_connected(TaskId("unknown"))
        assert (caught.value.code, caught.value.transient) == ("network_not_ready", True)
        waiting.cancel()

    run_virtual(main())


def test_loopback_port_is_forwarded_only_if_no_other_program_uses_it() -> None:
    async def main() -> None:
        machine = networked("a")
        ports = {f"p{n}": PortSpec(n, n, address="127.0.0.1") for n in (5432, 6379)}
        machine.submit(job("front", {"web": container(ports=ports)}))
        machine.run("front", "web", "a", state="scheduled")
        world = World(machine)
        world.ports.taken = {6379: PortUser("redis-server", 812)}
        await bring_network_up(world)
        assert [port.port for port in world.host.applied[-1].loopback_ports] == [5432]
        assert world.ports.held == {(Protocol.TCP, 5432)}

    run_virtual(main())


@pytest.mark.parametrize(
    ("asked", "held"),
    [("127.0.0.53", "127.0.0.53"), ("::1", "127.0.0.1")],
)
def test_loopback_port_is_reserved_on_the_address_used_in_its_nft_rule(
    asked: str, held: str
) -> None:
    async def main() -> None:
        machine = networked("a")
        machine.submit(job("dns", {"dns": container(ports={"p": PortSpec(53, 53, address=asked)})}))
        machine.run("dns", "dns", "a", state="scheduled")
        world = World(machine)
        await bring_network_up(world)
        assert [port.address for port in world.host.applied[-1].loopback_ports] == [held]
        assert world.ports.at_loopback == {(Protocol.TCP, 53): frozenset({held})}

    run_virtual(main())


@pytest.mark.parametrize("state", ["scheduled", "preparing", "starting", "running"])
def test_port_used_by_another_program_is_not_published_even_if_an_old_task_uses_it(
    state: str,
) -> None:
    """The job's old task uses host port 22 and keeps running during the rollout. The new version
    publishes port 22, which sshd also uses.

    The old task and sshd can share the port number if sshd listens only on loopback.
    """

    async def main() -> None:
        machine = networked("a")
        decoy = group(ports={"ssh": PortSpec(host=22)})
        thief = container(ports={"ssh": PortSpec(22, publish=22)})
        machine.submit(job("front", {"decoy": decoy}))
        machine.run("front", "decoy", "a", state=state)
        machine.submit(job("front", {"thief": thief}))
        machine.run("front", "thief", "a")
        world = World(machine)
        world.ports.taken = {22: PortUser("sshd", 812)}
        await bring_network_up(world)
        assert world.host.applied[-1].published == ()
        assert bool(world.host.applied[-1].process_ports) is (state == "running")
        assert world.loop.ports_taken == {(Protocol.TCP, 22): "sshd"}

    run_virtual(main())
