"""Tasks of one engine find each other by name, and those of other jobs and clusters do not."""

from __future__ import annotations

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

SERVES = "mkdir /tmp/w; echo $SAYS > /tmp/w/index.html; httpd -f -p 80 -h /tmp/w"


def serving(rig: DockerRig, says: str, *names: str, on: tuple[str, ...] = ("shop",)) -> Launch:
    launch = rig.runs(rig.launch(new_task_id()), f"{SERVES} & wait $!")
    network = LaunchNetwork(names, on)
    return msgspec.structs.replace(launch, network=network, env={"SAYS": says})


async def answer(rig: DockerRig, asker: Launch, name: str) -> str:
    """What is served at that name, as seen from the task; empty: nobody has it."""
    argv = ("wget", "-q", "-O", "-", f"http://{name}/")
    result = await rig.driver.execute(asker.task_id, asker.attempt, argv, 20_000)
    return result.output.decode().strip() if result.exit_code == 0 else ""


async def until_answered(rig: DockerRig, asker: Launch, name: str, wanted: str) -> None:
    async def answered() -> bool:
        return await answer(rig, asker, name) == wanted

    await until(answered, rig.patience_s)


async def test_a_task_is_found_by_each_of_its_names_and_so_is_the_one_that_replaces_it(
    rig: DockerRig,
) -> None:
    asker = serving(rig, "web", "web")
    first = serving(rig, "first", "db", "my_db", "db.shop.cube")
    await run(rig, asker)
    await run(rig, first)
    for name in ("db", "my_db", "db.shop.cube"):
        await until_answered(rig, asker, name, "first")
    await rig.driver.stop(first.task_id, 1, "SIGKILL", 0)
    assert await answer(rig, asker, "db") == ""
    await run(rig, serving(rig, "second", "db"))
    await until_answered(rig, asker, "db", "second")


async def test_all_tasks_of_a_group_are_at_its_name(rig: DockerRig) -> None:
    asker, *group = (serving(rig, name, name) for name in ("web", "db", "db"))
    for launch in (asker, *group):
        await run(rig, launch)
    [network] = network_names(asker)
    found = await rig.driver.execute(asker.task_id, 1, ("nslookup", "db"), 20_000)
    for launch in group:
        joined = rig.inspected(launch.task_id)["NetworkSettings"]["Networks"][network]
        assert joined["IPAddress"] in found.output.decode()


async def test_a_container_of_an_older_release_goes_on_and_the_next_one_has_names(
    rig: DockerRig,
) -> None:
    named = serving(rig, "x", "x")
    older = msgspec.structs.replace(named, network=None)
    await run(rig, older)
    driver = await rig.restart()
    assert [one.state for one in await driver.recover()] == [RunState.RUNNING]
    assert list(rig.inspected(older.task_id)["NetworkSettings"]["Networks"]) == ["bridge"]
    await driver.stop(older.task_id, 1, "SIGKILL", 0)
    await run(rig, msgspec.structs.replace(named, attempt=2))
    joined = rig.inspected(older.task_id, 2)["NetworkSettings"]["Networks"]
    assert tuple(joined) == network_names(named)


async def test_who_shares_no_network_shares_no_names(rig: DockerRig) -> None:
    ours, theirs = serving(rig, "ours", "db"), serving(rig, "theirs", "db", on=("blog",))
    asker, both = serving(rig, "", "web"), serving(rig, "", "proxy", on=("blog", "front"))
    alone = serving(rig, "front", "front", on=("front",))
    for launch in (ours, theirs, asker, both, alone):
        await run(rig, launch)
    await until_answered(rig, asker, "db", "ours")
    await until_answered(rig, both, "db", "theirs")
    await until_answered(rig, both, "front", "front")
    assert await answer(rig, asker, "front") == ""


@pytest.mark.parametrize(
    ("address", "asked"), [("127.0.0.1", "127.0.0.1"), ("0.0.0.0", "127.9.9.9")]
)
async def test_a_host_port_answers_whichever_networks_the_task_is_on(
    rig: DockerRig, address: str, asked: str
) -> None:
    """At one address of the host, or, as a published one, at all."""
    port = free_port()
    ports = (LaunchPort("http", port, 80, Protocol.TCP, address),)
    await run(rig, msgspec.structs.replace(serving(rig, "", "x", on=("a", "b", "c")), ports=ports))

    async def answered() -> bool:
        with contextlib.suppress(OSError):
            reader, writer = await asyncio.open_connection(asked, port)
            writer.write(b"GET / HTTP/1.0\r\n\r\n")
            said = await reader.read()
            writer.close()
            return b"200 OK" in said
        return False

    await until(answered, rig.patience_s)


@pytest.fixture
async def agents(docker_host: str) -> AsyncIterator[list[DockerRig]]:
    """Of one cluster, on one engine."""
    made = [DockerRig(docker_host) for _ in range(4)]
    for one in made:
        one.cluster_id = made[0].cluster_id
        await one.open()
    yield made
    for one in made:
        await one.close()


async def test_agents_of_one_engine_make_a_network_once(agents: list[DockerRig]) -> None:
    launches = [serving(agent, "", "x") for agent in agents]
    await asyncio.gather(
        *(agent.driver.prepare(launch) for agent, launch in zip(agents, launches, strict=True))
    )
    assert len(networks_of(agents[0])) == 1


async def test_a_network_that_was_removed_since_is_made_again(rig: DockerRig) -> None:
    launch = serving(rig, "", "x", on=("a", "b"))
    await rig.driver.prepare(launch)
    for one in networks_of(rig):
        rig.client.remove_network(one["Id"])
    assert (await rig.driver.start(launch)).state is RunState.RUNNING
    assert len(networks_of(rig)) == 2


async def test_unused_networks_of_this_cluster_go_and_others_stay(
    rig: DockerRig, foreign: str
) -> None:
    used, unused = serving(rig, "", "x"), serving(rig, "", "x", on=("gone",))
    await run(rig, used)
    await rig.driver.prepare(unused)
    other = DockerRig(rig.host)  # another cluster's, between prepare() and start()
    theirs = serving(other, "", "x")
    networks.make(rig.client, theirs)
    try:
        assert networks.sweep(rig.client, rig.cluster_id) == 1
        names = {one["Name"] for one in rig.client.networks()}
        assert {foreign, *network_names(used), *network_names(theirs)} <= names
    finally:
        await other.close()


async def test_there_are_more_networks_than_in_the_engines_own_pools(rig: DockerRig) -> None:
    """Those end after some thirty."""
    words = tuple(f"job-{number}" for number in range(40))
    networks.make(rig.client, serving(rig, "", "x", on=words))
    subnets = {one["IPAM"]["Config"][0]["Subnet"] for one in networks_of(rig)}
    assert len(subnets) == len(words)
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
