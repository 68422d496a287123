"""Tests for the sites' DNS records: the real loop, scheduler and state machine, in virtual time."""

import asyncio
import functools
import random
from collections.abc import Callable, Coroutine

import pytest

from cube.model import commands as c
from cube.model.diagnostics.site_names import reaches, site_findings, site_forecasts
from cube.model.dns import DnsError, DnsFailure, Record, RecordType, TakeOverRecords
from cube.model.findings import describe
from cube.model.ids import NodeId
from cube.model.lifecycle import Health
from cube.model.network.ingress import INGRESS_JOB
from cube.model.network.lookups import Destination, Lookup, RecordLookups
from cube.model.outcome import Rejected
from cube.model.reasons import NodeReason
from cube.sites.core.record_status import name_views, record_findings
from cube.sites.core.records import RecordPlanner
from cube.statemachine.snapshot import dump, load
from tests.fakes.dns_cluster import (
    A1,
    A2,
    A3,
    ALL,
    SHOP,
    TTL_S,
    ZONE,
    DnsCluster,
    set_dns,
    submit_site,
)
from tests.support.virtual_time import run_virtual

OTHER = "203.0.113.7"
V6 = "2001:db8::1"
ALIAS = Record(RecordType.CNAME, "cdn.example.org")
DOWN = DnsFailure(DnsError.UNREACHABLE)


def virtual[**P](test: Callable[P, Coroutine[None, None, None]]) -> Callable[P, None]:
    @functools.wraps(test)
    def run(*args: P.args, **kwargs: P.kwargs) -> None:
        run_virtual(test(*args, **kwargs))

    return run


async def started(*args: list[str]) -> DnsCluster:
    world = DnsCluster(*args)
    await world.run_for(40)
    return world


def problems(world: DnsCluster) -> list[str]:
    found = [(one, describe(one)) for one in record_findings(world.state)]
    return [f"{'note' if f.is_expected else '!'} {d.summary}: {d.detail}" for f, d in found]


@virtual
async def test_each_name_in_the_zone_gets_the_public_addresses_of_the_nodes() -> None:
    inside = [ZONE, f"*.{ZONE}", SHOP]
    world = DnsCluster([A1, A2, V6], [*inside, f"{SHOP}/api", "shop.example.org", f"my{ZONE}"])
    await world.run_for(3)
    assert {name: world.addresses(name) for name in world.dns.records} == dict.fromkeys(
        inside, sorted([A1, A2, V6])
    )
    assert set(world.dns.ttls_s.values()) == {TTL_S}
    outside = [one.name for one in name_views(world.state) if one.status == "outside"]
    assert outside == [f"my{ZONE}", "shop.example.org"]
    assert load(dump(world.state)).dns_names == world.state.dns_names


@pytest.mark.parametrize(
    ("addresses", "expected"),
    [
        ([A1, "10.1.1.1", "100.64.0.9"], [A1]),
        (["10.1.1.1", "192.168.1.2"], ["10.1.1.1", "192.168.1.2"]),
        ([A1, "host.example.org"], [A1]),
        ([f"192.0.2.{n}" for n in range(10, 40)], [f"192.0.2.{n}" for n in range(10, 26)]),
    ],
)
@virtual
async def test_only_addresses_that_visitors_can_use_are_published(
    addresses: list[str], expected: list[str]
) -> None:
    world = DnsCluster(addresses)
    await world.run_for(3)
    assert world.addresses() == expected


@virtual
async def test_quiet_cluster_reads_the_zone_rarely_and_writes_nothing() -> None:
    world = await started()
    index, calls = world.state.index, world.dns.calls
    await asyncio.sleep(3600)
    assert (world.state.index, len(world.changes())) == (index, 1)
    assert world.dns.calls - calls <= 6 + 3  # the weekly test makes three


@pytest.mark.parametrize("has_new_leader", [False, True])
@virtual
async def test_address_of_a_dead_node_is_gone_within_two_seconds(has_new_leader: bool) -> None:
    names = [f"s{number}.{ZONE}" for number in range(16)]
    world = await started(ALL, names)
    if has_new_leader:
        world.elect()
    world.set_status("n1", "down")
    await world.run_for(2)
    assert [world.addresses(name) for name in names] == [[A2, A3]] * 16


@virtual
async def test_nodes_that_fail_together_are_removed_although_their_tasks_stay() -> None:
    world = await started()
    for node in ("n1", "n2"):
        world.set_status(node, "suspect", NodeReason.BRAKED)
    await world.run_for(2)
    assert world.addresses() == [A3]


@virtual
async def test_suspect_node_and_briefly_unhealthy_proxy_change_nothing() -> None:
    world = await started()
    world.set_status("n1", "suspect")
    (proxy,) = (t for t in world.state.tasks_of_node(NodeId("id-n2")) if t.job == INGRESS_JOB)
    world.report(proxy, "running", health=Health.UNHEALTHY)
    await asyncio.sleep(10)
    assert world.addresses() == ALL
    await asyncio.sleep(10)
    assert world.addresses() == [A1, A3]


@virtual
async def test_flapping_node_returns_only_after_a_steady_minute() -> None:
    world = await started()
    for round_ in range(5):
        world.set_status("n1", "down")
        await world.run_for(5)
        world.set_status("n1", "ready")
        if round_ == 2:
            world.elect()
        await world.run_for(50)
    assert (world.addresses(), len(world.changes())) == ([A2, A3], 2)
    await world.run_for(15)
    assert world.addresses() == ALL


@virtual
async def test_node_that_has_just_returned_is_added_if_no_other_serves() -> None:
    world = await started([A1, A2])
    world.set_status("n1", "down")
    await world.run_for(5)
    world.set_status("n1", "ready")
    world.set_status("n2", "down")
    await world.run_for(3)
    assert world.addresses() == [A1]


@pytest.mark.parametrize(
    ("addresses", "dead", "expected"),
    [
        ([A1], ["n1"], [A1]),
        (ALL, ["n1", "n2", "n3"], ALL),
        ([A1, A2, V6], ["n1", "n3"], [A2, V6]),
        ([A1, V6, "2001:db8::2"], ["n1", "n3"], [A1, V6]),
        ([A1, A1, A2], ["n1"], [A1, A2]),  # two nodes behind one router
    ],
)
@virtual
async def test_last_address_of_each_type_stays(
    addresses: list[str], dead: list[str], expected: list[str]
) -> None:
    world = await started(addresses)
    for node in dead:
        world.set_status(node, "down")
    await world.run_for(60)
    assert world.addresses() == expected


@virtual
async def test_records_stay_when_all_proxies_are_stopped() -> None:
    world = await started()
    world.do(c.StopJob(INGRESS_JOB))
    await world.run_for(60)
    assert world.addresses() == ALL


@virtual
async def test_addresses_that_no_node_has_any_more_are_replaced() -> None:
    world = await started([A1, A2, V6])
    world.join(1, OTHER)
    world.set_status("n3", "down")
    world.do(c.RemoveNode(NodeId("id-n3")))
    await world.run_for(3)
    assert world.addresses() == [A2, OTHER]


@virtual
async def test_records_of_a_removed_site_are_deleted_after_five_minutes_unless_it_returns() -> None:
    world = await started()
    world.do(c.DeleteJob("shop"))
    await world.run_for(200)
    submit_site(world, SHOP)
    await world.run_for(200)
    world.add_by_hand(OTHER)
    world.do(c.DeleteJob("shop"))
    await world.run_for(290)
    assert world.addresses() == [*ALL, OTHER]
    await world.run_for(15)
    assert (world.addresses(), world.state.dns_names) == ([OTHER], {})


@pytest.mark.parametrize("existing", [[OTHER], [A1], [A1, OTHER, V6], [ALIAS]], ids=str)
@virtual
async def test_existing_records_stay_until_an_operator_hands_them_over(
    existing: list[Record | str],
) -> None:
    world, text = DnsCluster(), Record(RecordType.TXT, "v=spf1 -all")
    world.add_by_hand(*existing, text)
    await world.run_for(700)
    assert not world.changes()
    assert problems(world) == [
        f"{'!' if A1 in existing else 'note'} {SHOP} has DNS records that Cube does not manage: "
        "they will not change when a node fails"
    ]
    world.take_over()
    world.elect()
    await world.run_for(3)
    assert (world.addresses(), problems(world)) == ([*ALL, text.value], [])
    assert world.dns.ttls_s[SHOP] == TTL_S


@pytest.mark.parametrize("inherited", [OTHER, A1])
@pytest.mark.parametrize("way_back", ["by hand", "site removed"])
@virtual
async def test_name_under_a_foreign_wildcard_needs_a_take_over_each_time(
    inherited: str, way_back: str
) -> None:
    world, wildcard = DnsCluster(), f"*.{ZONE}"
    world.add_by_hand(inherited, name=wildcard)
    await world.run_for(100)
    assert not world.changes()
    assert f"{SHOP} (wildcard record {wildcard})" in problems(world)[0]
    world.take_over()
    world.elect()
    await world.run_for(3)
    assert (world.addresses(), problems(world)) == (ALL, [])
    if way_back == "by hand":
        del world.dns.records[SHOP]
    else:
        world.do(c.DeleteJob("shop"))
        await world.run_for(310)
        assert not world.state.dns_names
        submit_site(world, SHOP)
    await world.run_for(700)
    assert (world.addresses(), world.addresses(wildcard)) == ([], [inherited])


@virtual
async def test_take_over_does_not_cover_a_wildcard_that_has_changed_since() -> None:
    world = DnsCluster()
    world.add_by_hand(OTHER, name=f"*.{ZONE}")
    await world.run_for(3)
    world.add_by_hand(V6, name=f"*.{ZONE}")
    world.take_over()
    await world.run_for(100)
    assert not world.changes()


@virtual
async def test_name_under_a_wildcard_that_cube_keeps_gets_records_without_asking() -> None:
    world = await started(ALL, [f"*.{ZONE}"])
    submit_site(world, f"*.{ZONE}", SHOP)
    await world.run_for(3)
    assert (world.addresses(), problems(world)) == (ALL, [])


@virtual
async def test_take_over_covers_only_the_records_that_the_operator_saw() -> None:
    world = DnsCluster()
    world.add_by_hand(OTHER)
    await world.run_for(3)
    shown = world.state.dns_names[SHOP].foreign
    world.add_by_hand(V6)
    await world.run_for(60)
    assert isinstance(world.do(TakeOverRecords({SHOP: shown})), Rejected)
    world.add_by_hand("203.0.113.8")
    world.take_over()
    await world.run_for(5)
    assert world.addresses() == [*ALL, "203.0.113.8"]


@virtual
async def test_record_added_by_hand_stays_and_keeps_its_ttl_while_the_others_follow() -> None:
    world = await started()
    world.add_by_hand(OTHER)
    world.dns.ttls_s[SHOP] = 900
    world.set_status("n1", "down")
    await world.run_for(2)
    assert (world.addresses(), world.dns.ttls_s[SHOP]) == ([A2, A3, OTHER], 900)


@virtual
async def test_name_that_was_pointed_elsewhere_by_hand_is_left_alone() -> None:
    world = await started()
    world.dns.records.clear()
    world.add_by_hand(OTHER)
    world.set_status("n1", "down")
    await world.run_for(700)
    assert world.addresses() == [OTHER]


@virtual
async def test_records_deleted_by_hand_and_a_new_ttl_are_applied() -> None:
    world = await started()
    world.dns.records.clear()
    await world.run_for(600)
    assert world.addresses() == ALL
    set_dns(world, ttl_s=5)
    await world.run_for(2)
    assert world.dns.ttls_s[SHOP] == 5


@virtual
async def test_ttl_that_the_provider_does_not_lower_is_reported() -> None:
    world = DnsCluster()
    world.dns.after_change = lambda: world.dns.ttls_s.update({SHOP: 3600})
    await world.run_for(100)
    assert "the TTL is 3600 s instead of 30 s" in problems(world)[0]
    assert len(world.changes()) <= 2


@virtual
async def test_records_are_still_cubes_if_the_leader_dies_right_after_creating_them() -> None:
    world = DnsCluster()
    world.dns.after_change = world.elect
    await world.run_for(0.5)
    assert world.addresses() == ALL and not world.state.dns_names[SHOP].seen
    world.dns.after_change = lambda: None
    world.set_status("n1", "down")
    await world.run_for(2)
    assert (world.addresses(), problems(world)) == ([A2, A3], [])


@virtual
async def test_leader_without_a_quorum_changes_nothing() -> None:
    world = await started()
    world.set_status("n1", "down")
    world.has_quorum = False
    await world.run_for(120)
    assert world.addresses() == ALL


@virtual
async def test_late_change_by_the_previous_leader_leaves_an_address_and_is_corrected() -> None:
    world = await started([A1, A2])
    world.dns.delay_s = 20
    world.set_status("n1", "down")
    await world.run_for(2)
    world.dns.delay_s = 0
    world.set_status("n1", "ready")
    world.set_status("n2", "down")
    world.elect()
    await world.run_for(20)
    assert world.addresses() == [A2]
    await world.run_for(12)
    assert world.addresses() == [A1]


@pytest.mark.parametrize("change", [{"provider": ""}, {"zone": "example.org"}])
@virtual
async def test_records_stay_as_they_are_when_the_settings_no_longer_cover_them(
    change: dict[str, str],
) -> None:
    world = await started()
    world.set_status("n1", "down")
    await asyncio.sleep(0.1)
    set_dns(world, **change)
    await world.run_for(700)
    assert (world.addresses(), problems(world)) == (ALL, [])


@virtual
async def test_failing_provider_is_reported_and_retried_less_and_less_often() -> None:
    world = await started()
    world.dns.failure, calls = DOWN, world.dns.calls
    world.set_status("n1", "down")
    await world.run_for(600)
    assert problems(world) == [
        f"! the DNS records of {SHOP} cannot be updated: the DNS provider cannot be reached"
    ]
    assert world.addresses() == ALL
    assert world.dns.calls - calls <= 15
    world.dns.failure = None
    await world.run_for(62)
    assert (world.addresses(), problems(world)) == ([A2, A3], [])


@virtual
async def test_drain_keeps_the_proxy_until_the_removed_address_has_expired() -> None:
    world = await started()
    world.set_drain("n1")
    await world.run_for(2)
    assert world.addresses() == [A2, A3]
    await world.run_for(TTL_S)
    assert world.has_proxy("n1")
    await world.run_for(5)
    assert not world.has_proxy("n1")
    world.set_drain("n1", None)
    await world.run_for(3)
    assert world.addresses() == ALL


@virtual
async def test_drain_waits_a_bounded_time_for_a_provider_that_is_down() -> None:
    world = await started()
    world.dns.failure = DOWN
    for _ in range(2):  # repeating the command does not extend the wait
        world.set_drain("n1")
        await world.run_for(75)
    assert world.has_proxy("n1")
    await world.run_for(10)
    assert not world.has_proxy("n1")


@pytest.mark.parametrize("addresses", [[A1], [A1, A1], [A1, V6]])
@virtual
async def test_drain_does_not_wait_for_an_address_that_stays(addresses: list[str]) -> None:
    world = await started(addresses)
    world.set_drain("n1")
    await world.run_for(2)
    assert A1 in world.addresses() and not world.has_proxy("n1")


@virtual
async def test_deeper_site_does_not_hide_a_name_from_a_wildcard_site() -> None:
    world = await started(ALL, [f"*.{ZONE}", f"a.b.c.{ZONE}"])
    assert (world.addresses(f"c.{ZONE}"), world.addresses(f"b.c.{ZONE}")) == (ALL, [])
    assert {one.status for one in name_views(world.state)} == {"kept"}


@virtual
async def test_failure_of_the_provider_is_another_problem_than_that_of_one_name() -> None:
    world = await started()
    keys = []
    for error in (DnsError.DELEGATED, DnsError.DENIED):
        world.dns.failure = DnsFailure(error)
        await world.run_for(700)
        keys += [one.problem for one in record_findings(world.state)]
    assert len(set(keys)) == 2


@virtual
async def test_deleted_records_return_as_soon_as_the_name_stops_resolving() -> None:
    world = await started()
    leads_to = tuple(Destination(one, NodeId(f"id-n{n}")) for n, one in enumerate(ALL, 1))
    world.do(RecordLookups((Lookup(SHOP, leads_to),)))
    await world.run_for(5)
    del world.dns.records[SHOP]
    world.do(RecordLookups((Lookup(SHOP),)))
    await world.run_for(3)
    assert world.addresses() == ALL


@virtual
async def test_reports_count_on_the_records_following_unless_they_cannot() -> None:
    world = await started()
    leads_to = tuple(Destination(one, NodeId(f"id-n{n}")) for n, one in enumerate(ALL, 1))
    world.do(RecordLookups((Lookup(SHOP, leads_to),)))

    def if_n2_dies(*, keeps_quorum: bool = True) -> list[str]:
        (sites,), node = reaches(world.state).values(), world.state.nodes[NodeId("id-n2")]
        return [one.reason for one in site_forecasts(sites, node, keeps_quorum=keeps_quorum)]

    assert if_n2_dies() == []
    assert "without a quorum" in if_n2_dies(keeps_quorum=False)[0]
    world.set_drain("n1")
    assert all(one.is_expected or one.is_hidden for one in site_findings(world.state))
    world.set_status("n1", "down")
    assert "takes effect within the TTL" in next(site_findings(world.state)).detail
    world.dns.failure = DOWN
    await world.run_for(2)
    assert "get no response" in next(site_findings(world.state)).detail
    assert if_n2_dies() == ["some visitors are still sent to n2"]


@pytest.mark.parametrize("seed", range(8))
@virtual
async def test_rules_hold_under_random_faults_and_the_records_converge(seed: int) -> None:
    chance, mixed, theirs = random.Random(seed), f"mixed.{ZONE}", f"theirs.{ZONE}"
    addresses = {"n1": A1, "n2": A2, "n3": A3, "n4": V6}
    world = DnsCluster(list(addresses.values()), [SHOP, mixed, theirs])
    world.add_by_hand(A1, name=theirs)
    await world.run_for(3)
    world.add_by_hand(OTHER, name=mixed)

    def check() -> None:
        assert world.addresses(theirs) == [A1]
        assert OTHER in world.addresses(mixed)
        for name in (SHOP, mixed):
            assert V6 in world.addresses(name) and set(ALL) & set(world.addresses(name))
        if chance.random() < 0.2:
            world.elect()

    world.dns.after_change = check
    for _ in range(60):
        node = chance.choice(list(addresses))
        match chance.randrange(7):
            case 0 | 1 | 2:
                world.set_status(node, chance.choice(["ready", "ready", "suspect", "down"]))
            case 3:
                world.set_drain(node, chance.choice([None, None, 0]))
            case 4:
                world.dns.failure = chance.choice([None, None, DOWN])
                world.has_quorum = chance.random() < 0.8
            case 5:
                world.dns.delay_s = chance.choice([0.1, 2, 20])
            case _:
                world.elect()
        await world.run_for(chance.choice([0.1, 0.3, 0.7, 3, 30]))
    world.dns.failure, world.has_quorum, world.dns.delay_s = None, True, 0.1
    for node in addresses:
        world.set_status(node, "down" if node == "n2" else "ready")
        world.set_drain(node, None)
    await world.run_for(200)
    assert world.addresses() == [A1, A3, V6]
    assert world.addresses(mixed) == [A1, A3, V6, OTHER]


@virtual
async def test_credentials_that_can_no_longer_write_are_a_problem_before_a_host_dies() -> None:
    world = await started()
    await asyncio.sleep(3600)
    assert len(world.dns.changes) - len(world.changes()) == 3
    assert not world.dns.values(f"cube-weekly-test.{ZONE}")
    world.dns.is_read_only = True
    world.elect()
    await asyncio.sleep(700)
    assert problems(world) == []  # one failure may be bad luck
    await asyncio.sleep(300)
    [problem] = problems(world)
    assert f"records of {ZONE} cannot be updated: the DNS provider does not accept" in problem
    assert not any(site.spares for sites in reaches(world.state).values() for site in sites)
    world.dns.is_read_only = False
    await asyncio.sleep(310)
    assert problems(world) == []


def test_provider_is_tested_again_after_a_week() -> None:
    planner = RecordPlanner(0)
    planner.finish_test(None, 0)
    assert [planner.is_test_due(days * 86_400_000) for days in (6, 7)] == [False, True]


@virtual
async def test_no_call_is_made_until_a_rate_limit_has_passed() -> None:
    world = await started()
    world.dns.failure, world.dns.retry_after_s = DnsFailure(DnsError.REJECTED, "HTTP 429"), 120
    world.set_status("n1", "down")
    await world.run_for(2)
    world.dns.failure, calls = None, world.dns.calls
    world.set_drain("n2")
    await world.run_for(110)
    assert world.dns.calls == calls
    await world.run_for(15)
    assert world.addresses() == [A3]
