"""Tests for the DNS resolver: local answers, upstream forwarding and failures."""

import asyncio

import msgspec
import pytest

from cube.model.job import DockerOptions
from cube.model.launch import DriverInfo
from cube.model.network.addressing import service_address
from cube.model.security.apps import App
from cube.network.resolver import Resolver
from tests.fakes.mesh_cluster import ON, MeshCluster, address, container, mesh_facts
from tests.fakes.network import networked
from tests.support.builders import job
from tests.support.network.resolver import ResolverWorld, question
from tests.support.virtual_time import run_virtual


def test_queries_of_an_internal_task_are_not_forwarded() -> None:
    async def main() -> None:
        cluster = MeshCluster("a")
        cluster.submit(job("shop", {"db": container(internal=True)}))
        cluster.run("shop", "db", "a")
        world = ResolverWorld(cluster)
        await asyncio.sleep(1)
        outside = await world.resolver.answer(question("example.com"), world.asker(), False)
        own = await world.resolver.answer(question("db"), world.asker(), False)
        assert outside is not None
        assert own is not None
        assert (outside[3] & 15, own[3] & 15, world.server.asked) == (2, 0, [])  # SERVFAIL, NOERROR

    run_virtual(main())


def test_resolver_answers_a_service_name_without_querying_upstream() -> None:
    async def main() -> None:
        world = ResolverWorld()
        await asyncio.sleep(1)
        assert world.server.address == "10.212.1.1"
        reply = await world.resolver.answer(question("db.shop"), world.asker(), False)
        job = world.machine.state.job_named("shop")
        assert job is not None
        address = service_address(ON.range, job.addresses["db"])
        assert reply is not None
        assert reply[-4:] == bytes(map(int, address.split(".")))
        assert world.server.asked == []

    run_virtual(main())


def test_external_name_is_forwarded_to_each_upstream_server_in_turn() -> None:
    async def main() -> None:
        world = ResolverWorld()
        await asyncio.sleep(1)
        world.server.silent = {"10.0.0.53"}
        reply = await world.resolver.answer(question("example.org"), world.asker(), False)
        assert reply == b"reply from 10.0.0.54"
        world.server.silent.add("10.0.0.54")
        reply = await world.resolver.answer(question("example.org"), world.asker(), False)
        assert reply is not None
        assert reply[3] & 15 == 2  # The reply is SERVFAIL, so the client retries.

    run_virtual(main())


def test_resolver_retries_listening_while_its_port_is_in_use() -> None:
    async def main() -> None:
        world = ResolverWorld()
        world.server.refuses = True
        await asyncio.sleep(30)
        assert (world.server.address, world.resolver.obstacle) == ("", "port 53 is taken")
        world.server.refuses = False
        await asyncio.sleep(30)
        assert (world.server.address, world.resolver.obstacle) == ("10.212.1.1", "")

    run_virtual(main())


@pytest.mark.parametrize(
    ("server", "is_used"),
    [
        ("192.0.2.53", True),
        ("2001:db8::53", True),
        ("10.212.1.11", True),  # the address of a shop.db task
        ("{shop}", True),
        ("10.212.1.13", False),  # the address of a blog.db task
        ("::ffff:10.212.1.13", False),
        ("{blog}", False),
        ("10.212.2.1", False),  # a gateway address
        ("127.0.0.1", False),
        ("127.0.0.53", False),
        ("0.0.0.0", False),
        ("::", False),
        ("::1", False),
        ("::1%1", False),
        ("::ffff:127.0.0.1", False),
    ],
)
def test_custom_dns_server_of_a_group_is_used_only_if_the_task_is_allowed_to_reach_it(
    server: str, is_used: bool
) -> None:
    async def main() -> None:
        cluster = networked("a", "b")
        cluster.submit(job("blog", {"db": container()}))
        services = {
            each.spec.name: service_address(ON.range, each.addresses["db"])
            for each in cluster.state.jobs.values()
        }
        chosen = server.format(**services)
        asker = container(docker=DockerOptions(dns=(chosen,)), networks=("shop",))
        cluster.submit(job("asker", {"web": asker}))
        (task,) = cluster.run("asker", "web", "a")
        assert address(cluster.run("blog", "db", "a")[0], 1) == "10.212.1.13"
        world = ResolverWorld(cluster)
        await asyncio.sleep(1)
        await world.resolver.answer(question("example.org"), address(task, 1), False)
        assert world.server.asked == [chosen if is_used else "10.0.0.53"]

    run_virtual(main())


@pytest.mark.parametrize(
    ("server", "allow", "owned", "is_used"),
    [
        ("127.0.53.1", "bind,host_network", "job=other", True),
        ("127.0.53.1", "bind", "job=other", False),
        ("127.0.53.1", "host_network", "job=asker", False),
        ("127.0.0.1", "host_network", "job=other", False),
    ],
)
def test_loopback_name_server_needs_host_network_and_no_application(
    server: str, allow: str, owned: str, is_used: bool
) -> None:
    async def main() -> None:
        docker = DriverInfo("docker", healthy=True, attributes={"allow": allow})
        cluster = MeshCluster(mesh_facts("a", drivers={"docker": docker}))
        cluster.submit(job("asker", {"web": container(docker=DockerOptions(dns=(server,)))}))
        cluster.run("asker", "web", "a")
        world = ResolverWorld(cluster)
        await asyncio.sleep(1)
        state = msgspec.structs.replace(cluster.state, apps={"shop": App(owned=(owned,))})
        resolver = Resolver(world.loop, world.server, lambda: state, ())
        await resolver.answer(question("example.org"), world.asker(), False)
        assert world.server.asked == [server if is_used else "10.0.0.53"]

    run_virtual(main())
