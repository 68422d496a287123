"""Tests for DNS resolution of task names on a single Docker engine.

They also cover network isolation between jobs and between clusters.
"""

import asyncio
import contextlib
from collections.abc import AsyncIterator, Iterator
from typing import Any

import msgspec
import pytest

from cube.drivers.docker import networks
from cube.drivers.docker.labels import network_names
from cube.model.job import Protocol
from cube.model.launch import Launch, LaunchNetwork, LaunchPort, RunState
from tests.contract.docker_rig import DockerRig, run
from tests.contract.driver_cases import new_task_id, until
from tests.support.ports import free_port

pytestmark = pytest.mark.docker

SERVER_SCRIPT = "mkdir /tmp/w; echo $SAYS > /tmp/w/index.html; httpd -f -p 80 -h /tmp/w"


def serving(rig: DockerRig, content: str, *names: str, on: tuple[str, ...] = ("shop",)) -> Launch:
    launch = rig.runs(rig.launch(new_task_id()), f"{SERVER_SCRIPT} & wait $!")
    network = LaunchNetwork(names, on)
    return msgspec.structs.replace(launch, network=network, env={"SAYS": content})


async def fetch_page(rig: DockerRig, client: Launch, name: str) -> str:
    """Fetch http://`name`/ from inside the task and return the body, or "" on failure."""
    argv = ("wget", "-q", "-O", "-", f"http://{name}/")
    result = await rig.driver.execute(client.task_id, client.attempt, argv, 20_000)
    return result.output.decode().strip() if result.exit_code == 0 else ""


async def wait_for_page(rig: DockerRig, client: Launch, name: str, wanted: str) -> None:
    async def answered() -> bool:
        return await fetch_page(rig, client, name) == wanted

    await until(answered, rig.patience_s)


async def test_task_and_its_replacement_are_reachable_by_network_name(
    rig: DockerRig,
) -> None:
    client = serving(rig, "web", "web")
    first = serving(rig, "first", "db", "my_db", "db.shop.cube")
    await run(rig, client)
    await run(rig, first)
    for name in ("db", "my_db", "db.shop.cube"):
        await wait_for_page(rig, client, name, "first")
    await rig.driver.stop(first.task_id, 1, "SIGKILL", 0)
    assert await fetch_page(rig, client, "db") == ""
    await run(rig, serving(rig, "second", "db"))
    await wait_for_page(rig, client, "db", "second")


async def test_dns_name_of_task_group_resolves_to_addresses_of_all_its_tasks(
    rig: DockerRig,
) -> None:
    client, *group = (serving(rig, name, name) for name in ("web", "db", "db"))
    for launch in (client, *group):
        await run(rig, launch)
    [network] = network_names(client)
    found = await rig.driver.execute(client.task_id, 1, ("nslookup", "db"), 20_000)
    for launch in group:
        joined = rig.inspected(launch.task_id)["NetworkSettings"]["Networks"][network]
        assert joined["IPAddress"] in found.output.decode()


async def test_task_names_resolve_only_for_tasks_on_a_shared_network(rig: DockerRig) -> None:
    ours, theirs = serving(rig, "ours", "db"), serving(rig, "theirs", "db", on=("blog",))
    client, both = serving(rig, "", "web"), serving(rig, "", "proxy", on=("blog", "front"))
    alone = serving(rig, "front", "front", on=("front",))
    for launch in (ours, theirs, client, both, alone):
        await run(rig, launch)
    await wait_for_page(rig, client, "db", "ours")
    await wait_for_page(rig, both, "db", "theirs")
    await wait_for_page(rig, both, "front", "front")
    assert await fetch_page(rig, client, "front") == ""


@pytest.mark.parametrize(
    ("address", "asked"), [("127.0.0.1", "127.0.0.1"), ("0.0.0.0", "127.9.9.9")]
)
async def test_host_port_is_reachable_when_task_is_on_several_networks(
    rig: DockerRig, address: str, asked: str
) -> None:
    """The port is bound either to one host address or, like a published port, to all of them."""
    port = free_port()
    ports = (LaunchPort("http", port, 80, Protocol.TCP, address),)
    await run(rig, msgspec.structs.replace(serving(rig, "", "x", on=("a", "b", "c")), ports=ports))

    async def answered() -> bool:
        with contextlib.suppress(OSError):
            reader, writer = await asyncio.open_connection(asked, port)
            writer.write(b"GET / HTTP/1.0\r\n\r\n")
            response = await reader.read()
            writer.close()
            return b"200 OK" in response
        return False

    await until(answered, rig.patience_s)


@pytest.fixture
async def agents(docker_host: str) -> AsyncIterator[list[DockerRig]]:
    """Yield four driver test harnesses that belong to one cluster and share one Docker engine."""
    rigs = [DockerRig(docker_host) for _ in range(4)]
    for entry in rigs:
        entry.cluster_id = rigs[0].cluster_id
        await entry.open()
    yield rigs
    for entry in rigs:
        await entry.close()


async def test_agents_sharing_an_engine_create_network_only_once(agents: list[DockerRig]) -> None:
    launches = [serving(agent, "", "x") for agent in agents]
    await asyncio.gather(
        *(agent.driver.prepare(launch) for agent, launch in zip(agents, launches, strict=True))
    )
    assert len(networks_of(agents[0])) == 1


async def test_network_removed_after_task_is_prepared_is_recreated_when_task_starts(
    rig: DockerRig,
) -> None:
    launch = serving(rig, "", "x", on=("a", "b"))
    await rig.driver.prepare(launch)
    for entry in networks_of(rig):
        rig.client.remove_network(entry["Id"])
    assert (await rig.driver.start(launch)).state is RunState.RUNNING
    assert len(networks_of(rig)) == 2


async def test_network_cleanup_removes_only_unused_networks_created_by_this_cluster(
    rig: DockerRig, foreign: str
) -> None:
    used, unused = serving(rig, "", "x"), serving(rig, "", "x", on=("gone",))
    await run(rig, used)
    await rig.driver.prepare(unused)
    # simulates another cluster whose task has been prepared but not yet started
    other = DockerRig(rig.host)
    theirs = serving(other, "", "x")
    networks.make(rig.client, theirs)
    try:
        assert networks.sweep(rig.client, rig.cluster_id) == 1
        names = {entry["Name"] for entry in rig.client.networks()}
        assert {foreign, *network_names(used), *network_names(theirs)} <= names
    finally:
        await other.close()


async def test_driver_can_create_more_networks_than_default_address_pools_allow(
    rig: DockerRig,
) -> None:
    """The engine's default address pools run out after about 30 networks."""
    job_names = tuple(f"job-{number}" for number in range(40))
    networks.make(rig.client, serving(rig, "", "x", on=job_names))
    subnets = {entry["IPAM"]["Config"][0]["Subnet"] for entry in networks_of(rig)}
    assert len(subnets) == len(job_names)
    assert all(subnet.startswith("10.") for subnet in subnets)


@pytest.fixture
def foreign(rig: DockerRig) -> Iterator[str]:
    name = f"theirs-{new_task_id()}"
    rig.client.create_network(name)
    yield name
    rig.client.remove_network(name)


def networks_of(rig: DockerRig) -> list[dict[str, Any]]:
    label = f"cube.cluster={rig.cluster_id}"
    found: list[dict[str, Any]] = rig.client.networks(filters={"label": label})
    return found
