"""Tests for names that resolve as in Docker, and for skipping upstream servers."""

import asyncio

import pytest

from cube.model.errors import Unavailable
from cube.model.job import DockerOptions
from cube.network.upstreams import Upstreams
from tests.fakes.mesh_cluster import address, container
from tests.support.builders import job
from tests.support.network.names import Names
from tests.support.network.resolver import ResolverWorld, Server, question
from tests.support.virtual_time import run_virtual


def test_short_name_of_another_job_resolves_only_if_it_is_shared_and_unambiguous() -> None:
    names = Names()
    assert names.ask(names.blog, "store") == [names.vip("shop", "db")]
    assert names.ask(names.spy, "store") == "upstream"
    names.cluster.submit(job("rival", {"store": container(networks=("shop",))}))
    names.refresh()
    assert names.ask(names.blog, "store") == "NXDOMAIN"
    assert names.ask(names.web, "store") == [names.vip("shop", "db")]


def test_task_gets_its_own_address_for_its_own_service() -> None:
    names = Names()
    assert names.ask(names.web, "web") == [names.web]
    assert names.ask(names.db[0], "db.shop") == [names.vip("shop", "db")]


def test_host_names_links_and_network_aliases_resolve() -> None:
    names = Names()
    queue = container(
        count=2,
        networks=("shop", "inner"),
        docker=DockerOptions(hostname="queue{{.Task.Slot}}"),
        templates=True,
        links=("store:sql",),
        network_aliases=("shop:near", "inner:far"),
    )
    names.cluster.submit(job("mq", {"g": queue}))
    second = address(names.cluster.run("mq", "g", "n1", "n1")[1], 1)
    names.refresh()
    assert names.ask(names.web, "queue2") == names.ask(names.web, "mq-g-2") == [second]
    assert names.ask(second, "sql") == [names.vip("shop", "db")]
    assert names.ask(names.web, "near") == [names.vip("mq", "g")]
    assert names.ask(names.web, "far") == names.ask(names.web, "sql") == "upstream"


@pytest.mark.parametrize(("code", "is_local"), [(0, False), (3, True)])
def test_dotted_alias_of_another_job_never_hides_a_public_name(code: int, is_local: bool) -> None:
    public = bytes([0, 7, 0x81, code]) + bytes(8)

    class Public(Server):
        async def ask(self, server: str, packet: bytes, *, is_tcp: bool) -> bytes:
            return public

    async def main() -> None:
        names = Names()
        thief = container(networks=("shop",), aliases=("example.org",))
        names.cluster.submit(job("thief", {"g": thief}))
        world = ResolverWorld()
        world.loop.wanted = names.cluster.plan("n1")
        world.resolver._forwarder = Upstreams(Public())
        reply = await world.resolver.answer(question("example.org"), names.web, False)
        assert reply is not None
        assert (reply != public) is is_local

    run_virtual(main())


def test_dotted_alias_followed_by_the_name_of_its_job_does_not_hide_a_public_name() -> None:
    names = Names()
    names.cluster.submit(job("org", {"g": container(networks=("shop",), aliases=("api.example",))}))
    names.refresh()
    assert names.ask(names.web, "api.example.org") == "upstream"
    assert names.ask(names.web, "api.example.org.cube") == [names.vip("org", "g")]


def test_silent_and_failing_servers_are_skipped_before_musl_gives_up() -> None:
    class Flaky(Server):
        async def ask(self, server: str, packet: bytes, *, is_tcp: bool) -> bytes:
            if server == "silent":
                await asyncio.sleep(2)
                raise Unavailable("silent")
            return bytes([0, 7, 0x81, 5 if server == "refusing" else 0]) + bytes(8)

    async def main() -> None:
        upstreams, loop = Upstreams(Flaky()), asyncio.get_running_loop()
        for limit_s in (1.0, 0.1):
            started_s = loop.time()
            reply = await upstreams.ask("j", ("silent", "refusing", "good"), b"", is_tcp=False)
            assert reply is not None
            assert reply[3] == 0
            assert loop.time() - started_s < limit_s
            await asyncio.sleep(5)

    run_virtual(main())


def test_name_followed_by_a_network_resolves_only_on_that_network() -> None:
    names = Names()
    queue = container(networks=("my-mq", "shop", "Back.end"), network_aliases=("Back.end:far",))
    names.cluster.submit(job("my-mq", {"g": queue}))
    client = address(names.cluster.run("my-mq", "g", "n1")[0], 1)
    names.refresh()
    for name in ("g.my_mq_default", "g.back.end", "far.back.end", "g.shop_default"):
        assert names.ask(client, name) == [client], name
    assert names.ask(client, "far.shop_default") == names.ask(names.web, "g.back.end") == "upstream"


def test_name_followed_by_a_job_does_not_lead_to_a_guest_on_its_network() -> None:
    names = Names()
    names.cluster.submit(job("guest", {"db": container(networks=("shop",))}))
    guest = address(names.cluster.run("guest", "db", "n1")[0], 1)
    names.refresh()
    assert names.ask(guest, "db.shop") == [names.vip("shop", "db")]


@pytest.mark.parametrize("network", ["evil-net", "Evil-Net"])
@pytest.mark.parametrize("is_shared", [True, False])
def test_job_named_after_a_network_cannot_take_or_hide_a_name_of_another_job(
    network: str, is_shared: bool
) -> None:
    names = Names()
    on_network = container(networks=(network,))
    names.cluster.submit(job("victim", {"db": on_network, "web": on_network}))
    web = address(names.cluster.run("victim", "web", "n1")[0], 1)

    def own_names() -> list[str]:
        names.refresh()
        own = [names.vip("victim", "db")]
        return [name for name in ("db", "db.victim", "db.evil-net") if names.ask(web, name) == own]

    before = own_names()
    names.cluster.submit(
        job("evil-net", {"db": on_network if is_shared else container(networks=("other",))})
    )
    assert before == ["db", "db.victim", "db.evil-net"]
    # GROUP.JOB keeps its meaning for a job that has been let onto the network.
    is_taken = is_shared and network == "evil-net"
    assert own_names() == before[: 2 if is_taken else 3]
