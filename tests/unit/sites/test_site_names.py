"""Tests that the leader resolves the names of sites, and that every report says where they lead."""

import asyncio
import socket
from collections.abc import Callable
from typing import Any

import pytest
from msgspec.structs import replace

from cube.api.attention import shown
from cube.api.security.auth import Access
from cube.model import commands as c
from cube.model.cluster import NodeFacts, port_key
from cube.model.diagnostics.site_names import site_findings
from cube.model.dns import DnsName, DnsSettings, address_record
from cube.model.errors import Unavailable
from cube.model.findings import NoQuorum, describe, from_record
from cube.model.ids import NodeId
from cube.model.job import PortSpec, Protocol
from cube.model.lifecycle import NodeStatus
from cube.model.network.addressing import Mesh
from cube.model.outcome import Done
from cube.model.security.apps import AppAction, ChangeApp
from cube.model.security.trust import TokenRole, secret_hash
from cube.notify.core.damping import Damper
from cube.sites import lookup_loop
from cube.sites.adapters.resolver import resolve
from cube.sites.core.lookups import Answer
from cube.sites.lookup_loop import QUERIES_PER_STEP_MAX, REFRESH_MS, LookupLoop
from cube.statemachine import snapshot
from tests.fakes.clock import FakeClock
from tests.fakes.mesh_cluster import container, mesh_facts
from tests.fakes.served import served
from tests.fakes.site_cluster import SiteCluster
from tests.support.api.auth import SECRET, bearer
from tests.support.builders import job
from tests.support.command_line import cube
from tests.support.waiting import until

SHOP = "shop.example.com"
A1, A2, A3, CDN, FLOATING = "192.0.2.1", "192.0.2.2", "192.0.2.3", "203.0.113.9", "192.0.2.50"
N2 = NodeId("id-n2")
DOWN, AT_RISK, LONE = (
    f"{SHOP} points to {text}"
    for text in ("a node that is down", "a node that is out of service", "only one node")
)


class World(SiteCluster):
    """A cluster with a resolver, which answers from `zone` unless that is None."""

    def __init__(self, *nodes: NodeFacts, sites: tuple[str, ...] = (SHOP,)) -> None:
        super().__init__(*nodes, sites=sites)
        self.zone: dict[str, tuple[str, ...]] | None = {}
        self.cnames: dict[str, str] = {}
        self.asked: list[str] = []
        self.clock, self.leads, self.has_quorum = FakeClock(), True, True
        self.elect()

    def elect(self) -> None:
        self.loop = LookupLoop(self, lambda: self.leads, self.propose, self.resolve, self.clock)

    async def propose(self, body: c.Body, *, actor: str = "") -> Any:
        if not self.has_quorum:
            raise Unavailable("no quorum")
        self.do(body, actor=actor)

    async def resolve(self, name: str) -> Answer | None:
        self.asked.append(name)
        alias_of = self.cnames.get(name, "")
        return None if self.zone is None else Answer(self.zone.get(alias_of or name, ()), alias_of)

    async def point(self, *addresses: str, name: str = SHOP) -> None:
        self.zone = {**(self.zone or {}), name: addresses}
        self.clock.advance(REFRESH_MS)
        await self.loop.step()

    def mark(self, status: NodeStatus = NodeStatus.DOWN) -> None:
        self.do(c.SetNodeStatus(self.term, N2, status))

    def drain(self) -> None:
        self.do(c.SetDrain(N2, 300_000))

    def remove(self) -> None:
        self.mark()
        self.do(c.RemoveNode(N2))
        assert N2 not in self.state.nodes

    def change(self, **changes: Any) -> None:
        self.do(c.RegisterNode(replace(self.state.nodes[N2].facts, **changes)))

    def take_port(self, port: int) -> None:
        mesh = self.state.nodes[N2].facts.mesh
        self.change(mesh=replace(mesh, ports_taken=(port_key(port, Protocol.TCP),)))

    def fail_proxy(self) -> None:
        self.report(self.state.tasks_of_node(N2)[0], "failed")

    def isolate(self) -> None:
        """Leave n2 without a proxy, and without a way to the others."""
        self.fail_proxy()
        self.change(mesh=Mesh())

    def set(self, **changes: Any) -> None:
        self.do(c.ChangeSettings(ingress=replace(self.state.settings.ingress, **changes)))

    def said(self) -> list[str]:
        return [describe(one).summary for one in shown(list(site_findings(self.state)), None)]


def nothing(world: World) -> None:
    pass


@pytest.mark.parametrize(
    ("addresses", "event", "expected"),
    [
        ((A1, A2, A3), nothing, []),
        ((A2,), nothing, [LONE]),
        ((A2, "2001:db8::2"), nothing, [LONE]),
        ((A2, CDN), nothing, []),
        ((CDN,), World.mark, []),
        (("2001:db8::2",), World.mark, []),
        (("127.0.1.1",), World.mark, []),
        ((), World.mark, []),
        ((A1, A3), World.mark, []),
        ((A2,), World.mark, [DOWN]),
        ((A1, A2, A3), World.mark, [DOWN]),
        ((A2, CDN), World.mark, [DOWN]),
        ((A1, A2), lambda world: world.mark(NodeStatus.SUSPECT), []),
        ((A1, A2), World.remove, [DOWN]),
        ((A1, A2), lambda world: world.change(public="198.51.100.2"), []),
        ((A1, A2), lambda world: world.change(advertise="198.51.100.2"), [DOWN]),
        ((A1, A2), World.drain, [AT_RISK]),
        ((A2,), World.drain, [AT_RISK]),
        ((A1, A2), World.fail_proxy, []),
        ((A1, A2), World.isolate, [AT_RISK]),
        ((A1, A2), lambda world: world.take_port(443), [AT_RISK]),
        ((A1, A2), lambda world: world.take_port(80), []),
        ((A2,), lambda world: world.do(c.StopJob("shop")), []),
        ((FLOATING,), lambda world: world.set(address=FLOATING), []),
    ],
)
async def test_name_is_reported_if_visitors_would_suffer(
    addresses: tuple[str, ...], event: Callable[[World], object], expected: list[str]
) -> None:
    world = World()
    await world.point(*addresses)
    event(world)
    await world.loop.step()
    assert world.said() == expected
    assert snapshot.load(snapshot.dump(world.state)) == world.state


@pytest.mark.parametrize(
    ("facts", "address"),
    [
        ({"public": "198.51.100.2"}, "198.51.100.2"),
        ({"public": "198.51.100.2"}, A2),
        ({"local": "10.0.0.2"}, "10.0.0.2"),
        ({"public": "[2001:DB8:0::2]"}, "2001:db8::2"),
        ({"public": "n2.example.com"}, "198.51.100.2"),
    ],
)
async def test_node_is_recognized_by_any_of_its_addresses_even_while_the_resolver_is_down(
    facts: dict[str, str], address: str
) -> None:
    world = World()
    world.change(**facts)
    world.zone = {"n2.example.com": ("198.51.100.2",)}
    await world.point(address)
    world.zone = None
    world.elect()
    await world.loop.step()
    assert world.said() == [LONE]
    world.mark()
    assert world.said() == [DOWN]


async def test_public_address_of_several_nodes_counts_as_a_balancer() -> None:
    world = World(*(mesh_facts(f"n{n}", advertise=f"10.0.0.{n}", public=CDN) for n in (1, 2, 3)))
    await world.point(CDN)
    world.mark()
    assert world.said() == []


@pytest.mark.parametrize(
    "reuse",
    [
        lambda world: world.do(c.RegisterNode(mesh_facts("n4", advertise=A2))),
        lambda world: world.set(address=A2),
        lambda world: world.set(trusted_proxies=(f"{A2}/32",)),
    ],
)
async def test_removed_nodes_address_is_reported_until_it_is_reused(
    reuse: Callable[[World], object],
) -> None:
    world = World()
    await world.point(A1, A2)
    world.remove()
    world.elect()
    await world.point(A1, A2)
    [finding, *_] = site_findings(world.state)
    assert "192.0.2.2 (no longer a node's address)" in finding.detail
    reuse(world)
    await world.loop.step()
    assert world.said() == []


async def test_floating_address_that_was_given_up_is_reported() -> None:
    world = World()
    world.set(address=FLOATING)
    await world.point(FLOATING)
    world.set(address="")
    await world.loop.step()
    assert world.said() == [DOWN]


async def test_dashboards_name_is_reported_as_a_site_of_the_proxies() -> None:
    world = World(sites=())
    world.set(dashboard_site=SHOP)
    await world.point(A2)
    assert [describe(one).command for one in site_findings(world.state)] == [
        "cube why cube-ingress"
    ]


async def test_alias_of_a_name_that_cube_keeps_follows_the_nodes_only_with_a_quorum() -> None:
    world, kept = World(), (address_record(A2),)
    world.set(dns=DnsSettings("rfc2136", "example.org"))
    world.state = replace(world.state, dns_names={"example.org": DnsName(kept, kept)})
    world.cnames[SHOP] = "example.org"
    await world.point(A2, name="example.org")
    assert world.said() == []
    world.mark()
    found = list(site_findings(world.state))
    assert "takes effect within the TTL" in shown(found, None)[0].detail
    assert "without a quorum" in shown(found, NoQuorum("n1"))[1].detail


async def test_name_that_cube_keeps_does_not_hide_one_that_the_user_must_change() -> None:
    world, kept = World(sites=("example.org", SHOP)), (address_record(A2),)
    world.set(dns=DnsSettings("rfc2136", "example.org"))
    world.state = replace(world.state, dns_names={"example.org": DnsName(kept, kept)})
    await world.point(A2, name="example.org")
    await world.point(A2)
    world.mark()
    assert world.said() == [DOWN]


async def test_cluster_of_one_has_nothing_to_report() -> None:
    world = World(mesh_facts("n2", advertise=A2))
    await world.point(A2)
    assert world.said() == []
    world.drain()
    assert world.said() == []


async def test_names_of_one_job_are_one_problem() -> None:
    world = World(sites=("*.example.com", f"{SHOP}/a", f"{SHOP}/b", "localhost", "a.localhost"))
    world.zone = {"cube-any-name.example.com": (A2,)}
    await world.point(A2)
    assert sorted(world.asked) == ["cube-any-name.example.com", SHOP]
    assert world.said() == ["*.example.com and 1 other name point to only one node"]


async def test_state_is_written_only_when_a_name_leads_to_other_nodes() -> None:
    world = World()
    for addresses, writes in (
        ((CDN,), 0),
        (("203.0.113.10",), 0),
        ((A1, A2, CDN), 1),
        ((A2, A1, "203.0.113.10"), 0),
        ((A1,), 1),
        ((), 1),
        ((A1,), 1),
    ):
        index = world.state.index
        await world.point(*addresses)
        await world.loop.step()
        assert world.state.index - index == writes, addresses
    assert len(world.asked) == 7
    world.do(c.DeleteJob("shop"))
    await world.loop.step()
    assert not world.state.lookups


async def test_change_is_proposed_again_after_a_failure() -> None:
    world = World()
    world.has_quorum = False
    await world.point(A2)
    world.has_quorum = True
    await world.loop.step()
    assert world.said() == [LONE]


async def test_many_names_take_turns() -> None:
    world = World(sites=tuple(f"s{n}.example.com" for n in range(QUERIES_PER_STEP_MAX + 3)))
    await world.point()
    assert len(world.asked) == QUERIES_PER_STEP_MAX
    await world.point()
    assert len(set(world.asked)) == QUERIES_PER_STEP_MAX + 3


@pytest.mark.parametrize("why", ["follower", "loopback", "no sites"])
async def test_nothing_is_resolved_without_a_need(why: str) -> None:
    nodes = [mesh_facts("n1", advertise="127.0.0.1")] if why == "loopback" else []
    world = World(*nodes, sites=() if why == "no sites" else (SHOP,))
    world.leads = why != "follower"
    before = world.state
    await world.point(A1)
    assert (world.asked, world.state) == ([], before)


async def test_loop_wakes_up_for_the_first_site(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(lookup_loop, "STEP_S", 0)
    world = World(sites=())
    world.zone = {SHOP: (A2,)}
    running = asyncio.create_task(world.loop.run())
    await until(lambda: world._state_changed._waiters)
    world.submit(job("blog", {"web": container(ingress=(SHOP,), ports={"http": PortSpec(80)})}))
    await until(lambda: world.said() == [LONE])
    running.cancel()


@pytest.mark.parametrize(
    ("answer", "expected"),
    [
        (
            ["192.0.2.2", "2001:DB8::1", "192.0.2.1", "192.0.2.2"],
            Answer((A1, A2, "2001:db8::1"), "cdn.net"),
        ),
        (socket.gaierror(socket.EAI_NONAME, ""), Answer()),
        (socket.gaierror(socket.EAI_NODATA, ""), Answer()),
        (UnicodeError("label too long"), Answer()),
        (socket.gaierror(socket.EAI_AGAIN, ""), None),
        (OSError(24, "too many open files"), None),
    ],
)
async def test_resolver_tells_a_missing_name_from_a_missing_answer(
    answer: list[str] | Exception, expected: object, monkeypatch: pytest.MonkeyPatch
) -> None:
    def getaddrinfo(*_: object, **__: object) -> list[object]:
        if isinstance(answer, Exception):
            raise answer
        return [(0, 0, 0, "CDN.net", (address, 0)) for address in answer]

    monkeypatch.setattr(socket, "getaddrinfo", getaddrinfo)
    assert await resolve(SHOP) == expected


async def test_problem_is_announced_once_and_is_not_resolved_by_getting_worse() -> None:
    world, damper = World(), Damper()
    url = c.OwnSecret("notify/ops", bytes(60), 10, bytes(32))
    world.do(c.AddNotifyTarget("ops", url, "json", False))

    def messages(minutes: int) -> list[str]:
        before = len(world.state.notifications.notices)
        for _ in range(6 * minutes):
            world.now_ms += 10_000
            found, known = list(site_findings(world.state)), world.state.notifications
            if due := damper.step(known, found, world.now_ms, world.now_ms, {}):
                world.do(due)
        return [
            prefix + from_record(one).summary()
            for notice in world.state.notifications.notices[before:]
            for prefix, findings in (("", notice.opened), ("resolved: ", notice.closed))
            for one in findings
        ]

    await world.point(A2)
    assert (messages(9), messages(60)) == ([], [LONE])
    world.drain()
    assert messages(2) == [AT_RISK]
    world.mark()
    assert messages(60) == [DOWN]
    await world.point(A1, A3)
    assert sorted(messages(1)) == sorted(f"resolved: {text}" for text in (LONE, AT_RISK, DOWN))


SURVIVES = "everything survives the loss of any one host"
SERVICES_SURVIVE = "every service survives the loss of any one host"


@pytest.mark.parametrize(
    ("addresses", "verdict", "line"),
    [
        ((FLOATING,), SURVIVES, ""),
        (
            (A2,),
            f"{SHOP} would be unreachable without n2",
            f"  site down   {SHOP}: n2 is the only working node that the name points to",
        ),
        (
            (A1, A2, A3),
            f"{SERVICES_SURVIVE}; {SHOP} would fail for some visitors without n1, n2 or n3",
            f"  site        {SHOP}: some visitors are still sent to n2",
        ),
    ],
)
async def test_status_and_plan_lose_foresee_the_fate_of_a_site(
    addresses: tuple[str, ...], verdict: str, line: str
) -> None:
    world = World()
    world.set(address=FLOATING)
    await world.point(*addresses)
    async with served(world) as api:
        status = (await cube(api, "status")).out
        assert ("nothing needs your attention" if verdict == SURVIVES else verdict) in status
        for words in ("plan lose", "plan lose n2"):
            done = await cube(api, words)
            assert done.code == (0 if verdict.startswith((SURVIVES, SERVICES_SURVIVE)) else 1), (
                done.out
            )
            assert line in done.out.splitlines() if line else SHOP not in done.out
        why = (await cube(api, "why shop")).out
    assert why.startswith("shop is running")
    assert [f"note: {LONE}" in out for out in (status, why)] == [addresses == (A2,)] * 2


async def test_floating_address_does_not_survive_the_loss_of_the_quorum() -> None:
    world = World()
    world.set(address=FLOATING)
    await world.point(FLOATING)
    async with served(world) as api:
        api.cluster.voters = ("n2",)
        found: Any = await api.get("/v1/forecast")
    assert f"{SHOP} would be unreachable without n2;" in found["verdict"]


async def test_app_token_learns_only_about_its_own_sites() -> None:
    world = World()
    world.submit(job("bank", {"g": container(ingress=("bank.org",), ports={"http": PortSpec(80)})}))
    world.do(c.CreateToken("0000000a", secret_hash(SECRET), TokenRole.DEPLOYER, app="shop"))
    world.do(ChangeApp("shop", AppAction.GRANT, (f"site={SHOP}",)))
    assert world.do(ChangeApp("shop", AppAction.ASSIGN, ("job=shop",))) == Done()
    await world.point(A2, name="bank.org")
    await world.point(A2)
    async with served(world, access=Access(tokens=True)) as api:
        for path in ("/v1/attention", "/v1/forecast"):
            text = str(await api.get(path, 200, **bearer("0000000a")))
            assert (SHOP in text, "bank" in text) == (True, False), text


@pytest.mark.parametrize("addresses", [(), (CDN,)])
@pytest.mark.parametrize("declared", [SHOP, "*.example.com"])
async def test_name_that_leads_to_no_node_is_unknown_until_it_is_declared_balanced(
    addresses: tuple[str, ...], declared: str
) -> None:
    world = World()
    await world.point(*addresses)
    async with served(world) as api:
        done = await cube(api, "plan lose")
        assert done.code == 1
        assert f"cannot tell whether {SHOP} would be reachable" in done.out
        assert f"cube cluster settings ingress_balanced={SHOP}" in done.out
        assert (await cube(api, f"cluster settings ingress_balanced={declared}")).code == 0
        done = await cube(api, "plan lose")
    assert (done.code, done.out.splitlines()[-1]) == (0, SURVIVES)
