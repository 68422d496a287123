"""Contract tests for DnsProvider: the fake, a real BIND, and imitations of four hosted providers."""

import asyncio
import contextlib
import socket
import subprocess
import sys
from collections.abc import Callable, Iterator
from dataclasses import dataclass
from pathlib import Path

import psutil
import pytest
from msgspec.structs import replace

from cube.model.dns import DnsError, DnsFailure, DnsSettings, Record, RecordType, Wildcard
from cube.model.published_records import removal_ms
from cube.sites.adapters.zones.provider import ProcessDnsProvider
from cube.sites.core.dns_interface import Change, DnsProvider, Listing
from cube.sites.core.records import RecordPlanner
from cube.sites.core.scratch_records import try_writes
from cube.sites.record_loop import RecordLoop
from tests.fakes.dns_cluster import DnsCluster, set_dns
from tests.fakes.dns_provider import FakeDnsProvider
from tests.support.ports import free_ports
from tests.support.programs import require
from tests.support.servers import hosted_dns
from tests.support.servers.bind import ZONE, Bind
from tests.support.servers.hosted_dns import IMITATIONS, Imitation
from tests.support.servers.powerdns import TOKEN, PowerDns
from tests.support.servers.receivers import webhook_with_private_ca
from tests.support.virtual_time import VirtualClock

SHOP, WWW, WILD = f"shop.{ZONE}", f"www.{ZONE}", f"*.{ZONE}"
A1, A2, A3 = (Record(RecordType.A, f"192.0.2.{number}") for number in (1, 2, 3))
AAAA = Record(RecordType.AAAA, "2001:db8::1")
ALIAS = Record(RecordType.CNAME, f"old.{ZONE}")
DYNAMIC, HOSTED = DnsSettings("rfc2136", ZONE, 60), DnsSettings("powerdns", ZONE, 60)


@dataclass
class Rig:
    provider: DnsProvider
    settings: DnsSettings
    add_by_hand: Callable[[str, str, str], None]

    async def read(self, *names: str) -> list[Listing]:
        found = await self.provider.read(self.settings, names)
        return [found[name] for name in names]

    async def change(self, *changes: Change) -> list[Listing]:
        found = await self.provider.change(self.settings, changes)
        return [found[change.name] for change in changes]


Imitate = Callable[[str], tuple[Rig, Imitation]]


def using(credentials: str, timeout_s: float = 120) -> ProcessDnsProvider:
    return ProcessDnsProvider({"dns/credentials": credentials.encode()}.get, timeout_s)


async def failure_of(provider: DnsProvider, settings: DnsSettings) -> DnsFailure | None:
    return (await provider.read(settings, [settings.zone]))[settings.zone].failure


@pytest.fixture
def bind(tmp_path: Path) -> Iterator[Bind]:
    require("named")
    server = Bind(tmp_path)
    yield server
    server.close()


@pytest.fixture
def powerdns() -> Iterator[PowerDns]:
    server = PowerDns()
    yield server
    server.close()


@pytest.fixture
def imitate(monkeypatch: pytest.MonkeyPatch) -> Iterator[Imitate]:
    with contextlib.ExitStack() as stack:

        def start(name: str) -> tuple[Rig, Imitation]:
            server = stack.enter_context(contextlib.closing(IMITATIONS[name]()))
            monkeypatch.setattr("cube.sites.adapters.zones.provider.MODULE", hosted_dns.__name__)
            monkeypatch.setenv("CUBE_TEST_DNS_API", server.url)
            return Rig(using(server.credentials), DnsSettings(name, ZONE), server.add), server

        yield start


@pytest.fixture(params=["fake", "bind", "powerdns", *IMITATIONS])
def rig(request: pytest.FixtureRequest, imitate: Imitate) -> Rig:
    if request.param in IMITATIONS:
        return imitate(request.param)[0]
    if request.param != "fake":
        server = request.getfixturevalue(request.param)
        settings = DYNAMIC if request.param == "bind" else HOSTED
        return Rig(using(server.credentials), settings, server.add)
    fake = FakeDnsProvider()

    def add(name: str, kind: str, value: str) -> None:
        fake.records.setdefault(name, set()).add(Record(RecordType(kind), value.strip('."')))

    return Rig(fake, DYNAMIC, add)


async def test_change_adds_and_removes_only_the_given_records(rig: Rig) -> None:
    text = Record(RecordType.TXT, "v=spf1 -all")
    rig.add_by_hand(ZONE, "TXT", f'"{text.value}"')
    assert await rig.change(Change(ZONE, (A1, A2, AAAA)), Change(SHOP, (A1,), ttl_s=70)) == [
        Listing((A1, A2, AAAA, text), 60),
        Listing((A1,), 70),
    ]
    swap = Change(ZONE, (A2, A3), (A1, AAAA))
    for _ in range(2):
        assert await rig.change(swap) == [Listing((A2, A3, text), 60)]
    assert await rig.change(Change(SHOP, remove=(A1,))) == [Listing()]


async def test_challenges_of_one_name_are_added_and_removed_separately(rig: Rig) -> None:
    name, one, two = f"_acme-challenge.{SHOP}", *(Record(RecordType.TXT, t) for t in ("a-B", "c_D"))
    assert await rig.change(Change(name, (one, two))) == [Listing((one, two))]
    assert await rig.change(Change(name, remove=(one,))) == [Listing((two,))]


@pytest.mark.parametrize("record", [A1, AAAA, ALIAS], ids=str)
async def test_name_without_records_lists_the_wildcard_that_covers_it(
    rig: Rig, record: Record
) -> None:
    await rig.change(Change(WILD, (record,)))
    covered = Listing(wildcard=Wildcard(WILD, (record,)))
    found = await rig.read(WILD, ZONE, SHOP, f"a.{SHOP}", f"*.{SHOP}")
    assert found == [Listing((record,), 60), Listing(), covered, covered, covered]
    assert await rig.change(Change(SHOP, (A2,))) == [Listing((A2,), 60)]
    assert await rig.read(f"a.{SHOP}", WWW) == [Listing(), covered]
    assert await rig.change(Change(SHOP, remove=(A2,))) == [covered]


async def test_closest_wildcard_counts_and_a_challenge_does_not_conceal_it(rig: Rig) -> None:
    text, inner = Record(RecordType.TXT, "a"), f"*.{WWW}"
    added = {WILD: A1, inner: A2, f"_acme-challenge.{SHOP}": text, f"mail.{ZONE}": text}
    await rig.change(*(Change(name, (record,)) for name, record in added.items()))
    found = [one.wildcard for one in await rig.read(f"a.{WWW}", SHOP, f"mail.{ZONE}")]
    assert found == [Wildcard(inner, (A2,)), Wildcard(WILD, (A1,)), None]


async def test_alias_is_listed_without_its_target_and_can_be_replaced(rig: Rig) -> None:
    rig.add_by_hand(ALIAS.value, "A", A3.value)
    rig.add_by_hand(WWW, "CNAME", f"{ALIAS.value}.")
    assert await rig.read(WWW) == [Listing((ALIAS,), 300)]
    assert await rig.change(Change(WWW, (A1,), (ALIAS,))) == [Listing((A1,), 60)]


async def test_names_outside_the_zone_are_refused_and_do_not_block_others(rig: Rig) -> None:
    refused = Listing(failure=DnsFailure(DnsError.NO_ZONE))
    changes = (Change(name, (A1,)) for name in ("example.org", f"not{ZONE}", SHOP))
    assert await rig.change(*changes) == [refused, refused, Listing((A1,), 60)]


async def test_nothing_is_changed_without_a_provider(rig: Rig) -> None:
    found = await rig.provider.change(replace(rig.settings, provider=""), [Change(SHOP, (A1,))])
    assert found == {SHOP: Listing(failure=DnsFailure(DnsError.NO_PROVIDER))}
    assert await rig.read(SHOP) == [Listing()]


async def test_unknown_zone_is_reported(rig: Rig) -> None:
    failure = await failure_of(rig.provider, replace(rig.settings, zone="other.test"))
    # Cloudflare shows a token only the zones that it may use.
    assert failure is not None and failure.error is (
        DnsError.DENIED if rig.settings.provider == "cloudflare" else DnsError.NO_ZONE
    )


@pytest.mark.parametrize("rig", ["bind", "powerdns", *IMITATIONS], indirect=True)
async def test_delegated_name_is_reported_and_not_written(rig: Rig) -> None:
    rig.add_by_hand(f"team.{ZONE}", "NS", "ns.example.org.")
    rig.add_by_hand(WILD, "A", A1.value)
    failures = [one.failure for one in await rig.read(f"shop.team.{ZONE}", SHOP)]
    assert failures == [DnsFailure(DnsError.DELEGATED), None]


@pytest.mark.parametrize(
    ("line", "expected"),
    [
        ("key_secret=c2VjcmV0", DnsFailure(DnsError.DENIED, "wrong key_secret")),
        ("key_name=other", DnsFailure(DnsError.DENIED, "unknown key_name or key_algorithm")),
        ("key_name=reader", DnsFailure(DnsError.DENIED, "REFUSED")),
        ("server=127.0.0.1:1", DnsFailure(DnsError.UNREACHABLE)),
        *(
            (line, DnsFailure(DnsError.BAD_SECRET, "server, key_name, key_secret, key_algorithm"))
            for line in ("key_algorithm=rot13", "key_secret=abcde", "server=a:b", "hunter2=x")
        ),
    ],
)
async def test_wrong_credentials_for_bind_are_explained(
    bind: Bind, line: str, expected: DnsFailure
) -> None:
    assert await failure_of(using(bind.credentials + line), DYNAMIC) == expected


async def test_adding_existing_records_again_gives_them_the_new_ttl(bind: Bind) -> None:
    bind.add(SHOP, "A", A1.value, 3600)
    await using(bind.credentials).change(DYNAMIC, [Change(SHOP, (A1,))])
    assert (bind.lookup(SHOP), bind.ttl_s(SHOP)) == ([A1.value], 60)


async def test_site_under_a_users_wildcard_gets_records_only_after_a_take_over(bind: Bind) -> None:
    world, cdn = DnsCluster([A1.value]), A3.value
    loop = RecordLoop(world, world._propose, using(bind.credentials), VirtualClock())
    bind.add(WILD, "A", cdn)
    await loop._step(world.term, RecordPlanner(0))
    assert bind.lookup(SHOP) == [cdn]
    world.take_over()
    await loop._step(world.term, RecordPlanner(0))
    assert (bind.lookup(SHOP), bind.lookup(WWW)) == ([A1.value], [cdn])


async def test_name_in_a_subzone_on_the_same_server_is_reported(tmp_path: Path) -> None:
    require("named")
    child = "www CNAME ns.example.test.\nshop A 192.0.2.1"
    with contextlib.closing(Bind(tmp_path, records="team NS ns", subzone=("team", child))) as bind:
        rig = Rig(using(bind.credentials), DYNAMIC, bind.add)
        found = await rig.read(*(f"{label}.team.{ZONE}" for label in ("www", "shop", "new")))
    assert found == [Listing(failure=DnsFailure(DnsError.DELEGATED))] * 3


async def test_change_that_bind_silently_ignores_is_reported(bind: Bind) -> None:
    bind.add(WWW, "CNAME", "example.org.")
    found = await using(bind.credentials).change(DYNAMIC, [Change(WWW, (A1,))])
    assert found[WWW].failure == DnsFailure(DnsError.NOT_APPLIED)


_OPTIONS = "auth_token, pdns_server, pdns_server_id, pdns_disable_notify"


@pytest.mark.parametrize(
    ("provider", "line", "expected"),
    [
        ("powerdns", "auth_token=hunter2", DnsFailure(DnsError.DENIED, "HTTP 401")),
        ("powerdns", "pdns_server=http://127.0.0.1:1", DnsFailure(DnsError.UNREACHABLE)),
        ("powerdns", "hunter2=x", DnsFailure(DnsError.BAD_SECRET, _OPTIONS)),
        ("powredns", "", DnsFailure(DnsError.UNKNOWN_PROVIDER, "did you mean powerdns?")),
        ("softlayer", "", DnsFailure(DnsError.NO_LIBRARY, "SoftLayer")),
        ("localzone", "", DnsFailure(DnsError.UNKNOWN_PROVIDER)),
    ],
)
async def test_wrong_settings_for_hosted_provider_are_explained_without_the_credentials(
    powerdns: PowerDns,
    capfd: pytest.CaptureFixture[str],
    provider: str,
    line: str,
    expected: DnsFailure,
) -> None:
    settings = replace(HOSTED, provider=provider)
    assert await failure_of(using(powerdns.credentials + line), settings) == expected
    assert capfd.readouterr() == ("", "")


async def test_hosted_provider_may_have_a_home_made_ca(tmp_path: Path) -> None:
    with webhook_with_private_ca(tmp_path) as server:
        server.refusal = 401
        provider = using(f"pdns_server=https://127.0.0.1:{server.port}\nauth_token={TOKEN}")
        assert await failure_of(provider, HOSTED) == DnsFailure(DnsError.DENIED, "HTTP 401")


async def test_hosted_name_has_an_address_after_every_step_of_a_change(powerdns: PowerDns) -> None:
    powerdns.add(SHOP, "A", A1.value)
    await using(powerdns.credentials).change(HOSTED, [Change(SHOP, (A2,), (A1,))])
    steps = [sets[f"{SHOP}.", "A"]["records"] for sets in powerdns.history]
    assert [sorted(one["content"] for one in step) for step in steps] == [
        [A1.value, A2.value],
        [A2.value],
    ]


@pytest.mark.parametrize("fault", ["refused", "ignored"])
async def test_old_records_stay_if_hosted_provider_does_not_add_the_new_ones(
    powerdns: PowerDns, fault: str
) -> None:
    powerdns.add(SHOP, "AAAA", "2001:DB8:0::1")
    powerdns.add(WWW, "CNAME", f"{ALIAS.value}.")
    setattr(powerdns, fault, "A")
    rig = Rig(using(powerdns.credentials), HOSTED, powerdns.add)
    changed = await rig.change(Change(SHOP, (A1,), (AAAA,)), Change(WWW, (A1,), (ALIAS,)))
    assert all(listing.failure for listing in changed)
    assert [listing.records for listing in await rig.read(SHOP, WWW)] == [(AAAA,), (ALIAS,)]


async def test_scratch_record_is_created_changed_and_deleted(rig: Rig) -> None:
    assert await try_writes(rig.provider, rig.settings, WWW) is None
    assert await rig.read(WWW) == [Listing()]


@pytest.mark.parametrize("rig", ["fake", "bind", *IMITATIONS], indirect=True)
async def test_records_that_stay_get_the_new_ttl(rig: Rig) -> None:
    rig.add_by_hand(SHOP, "A", A1.value)
    assert await rig.change(Change(SHOP, (A1, A2))) == [Listing((A1, A2), 60)]


@pytest.mark.parametrize("name", [SHOP, ZONE])
@pytest.mark.parametrize("provider", IMITATIONS)
async def test_take_over_with_another_ttl_never_leaves_the_name_without_an_address(
    imitate: Imitate, provider: str, name: str
) -> None:
    rig, server = imitate(provider)
    server.add(name, "A", A1.value)
    server.add(name, "AAAA", AAAA.value)
    assert await rig.change(Change(name, (A2, A3), (A1, AAAA))) == [Listing((A2, A3), 60)]
    assert all(any(one.type == "A" for one in step) for step in server.history)


@pytest.mark.parametrize(
    ("owner", "old"), [(SHOP, A1), (SHOP, AAAA), (SHOP, ALIAS), (WILD, A1)], ids=str
)
async def test_name_stays_behind_cloudflares_proxy(
    imitate: Imitate, owner: str, old: Record
) -> None:
    rig, server = imitate("cloudflare")
    server.add(owner, old.type, old.value, is_proxied=True)
    text = Record(RecordType.TXT, "a")
    assert await rig.change(Change(SHOP, (A2, A3), (old,))) == [Listing((A2, A3))]
    assert await rig.change(Change(SHOP, (A1, A3), (A2,))) == [Listing((A1, A3))]
    assert all(step and all(one.is_proxied for one in step) for step in server.history)
    assert await rig.change(Change(SHOP, (text,))) == [Listing((A1, A3, text))]


@pytest.mark.parametrize("provider", IMITATIONS)
async def test_alias_is_restored_if_its_replacement_is_refused(
    imitate: Imitate, provider: str
) -> None:
    rig, server = imitate(provider)
    server.add(WWW, "CNAME", ALIAS.value)
    [listing] = await rig.change(Change(WWW, (A1,), (ALIAS,), ttl_s=2))
    assert listing.failure
    assert await rig.read(WWW) == [Listing((ALIAS,), 300)]


@pytest.mark.parametrize("provider", IMITATIONS)
async def test_token_that_cannot_write_fails_the_test(imitate: Imitate, provider: str) -> None:
    rig, server = imitate(provider)
    server.is_read_only = True
    assert await rig.read(SHOP) == [Listing()]
    failure = await try_writes(rig.provider, rig.settings, WWW)
    assert failure == DnsFailure(DnsError.DENIED, "HTTP 403")


@pytest.mark.parametrize("count", [1, 10, 16])
async def test_dead_host_leaves_all_names_at_hetzner_within_the_forecast(
    imitate: Imitate, count: int
) -> None:
    rig, server = imitate("hetzner")
    world = DnsCluster(names=[f"site{number}.{ZONE}" for number in range(count)])
    set_dns(world, provider="hetzner", ttl_s=60)
    loop = RecordLoop(world, world._propose, rig.provider, VirtualClock())

    async def settle() -> None:
        while await loop._step(world.term, planner):
            pass

    planner = RecordPlanner(VirtualClock().monotonic_ms())
    await settle()
    assert len(server.entries) == 3 * count
    server.durations_s = iter(hosted_dns.HETZNER_ACTIONS_S)  # the failover gets the worst
    began_s, forecast_ms = server.now_s, removal_ms(world.state)
    world.set_status("n1", "down")
    await settle()
    assert sorted(one.value for one in server.entries.values()) == sorted(
        [A2.value, A3.value] * count
    )
    assert 17 <= server.now_s - began_s <= forecast_ms / 1000


@pytest.mark.parametrize("provider", IMITATIONS)
async def test_refused_change_does_not_affect_the_others_in_its_call(
    imitate: Imitate, provider: str
) -> None:
    rig, server = imitate(provider)
    server.add(WWW, "CNAME", ALIAS.value)
    server.add(WILD, "A", A1.value)
    server.add(WILD, "A", A2.value)
    removal, refused = Change(WILD, remove=(A1, A2)), Change(SHOP, (A1,), ttl_s=2)
    found = await rig.change(removal, refused, Change(WWW, (A1,), (ALIAS,)), Change(ZONE, (A2,)))
    assert [bool(one.failure) for one in found] == [False, True, False, False]
    assert [one.records for one in found] == [(), (), (A1,), (A2,)]


@pytest.mark.parametrize("allowed", [0, 2])
@pytest.mark.parametrize("provider", IMITATIONS)
async def test_no_request_follows_a_rate_limit(
    imitate: Imitate, provider: str, allowed: int
) -> None:
    rig, server = imitate(provider)
    server.requests_max = allowed
    listings = await rig.change(*(Change(name, (A1,)) for name in (SHOP, WWW, ZONE)))
    assert {one.retry_after_s for one in listings} == {10 if provider == "hetzner" else 120}
    assert server.requests == allowed + 1


async def test_missing_secret_is_reported() -> None:
    failure = await failure_of(ProcessDnsProvider(lambda _: None), DYNAMIC)
    assert failure == DnsFailure(DnsError.NO_SECRET)


@pytest.mark.parametrize("end", ["timeout", "cancellation"])
async def test_call_to_silent_provider_hides_credentials_and_leaves_no_process(end: str) -> None:
    earlier = set(psutil.Process().children())  # other tests may have left zombies

    def children() -> set[psutil.Process]:
        return set(psutil.Process().children()) - earlier

    with socket.create_server(("127.0.0.1", *free_ports(1))) as silent:
        credentials = f"pdns_server=http://127.0.0.1:{silent.getsockname()[1]}\nauth_token={TOKEN}"
        provider = using(credentials, 0.1 if end == "timeout" else 120)
        calling = asyncio.create_task(failure_of(provider, HOSTED))
        if end == "timeout":
            assert await calling == DnsFailure(DnsError.TIMEOUT)
        else:
            silent.setblocking(False)
            with (await asyncio.get_running_loop().sock_accept(silent))[0]:
                (child,) = children()
                assert TOKEN not in repr((child.cmdline(), child.environ()))
                calling.cancel()
                await asyncio.wait({calling})
    assert not children()


def test_hosted_providers_find_a_public_suffix_without_the_network_or_files(tmp_path: Path) -> None:
    script = """
import sys, tldextract
from cube.sites.adapters.zones.hosted import DnsSettings, HostedZone
try:
    HostedZone(DnsSettings("godaddy", "example.co.uk"), {"unknown": "option"})
except Exception:
    pass
sys.addaudithook(lambda event, _: event.startswith("socket.") and sys.exit(event))
print(tldextract.extract("shop.example.co.uk").suffix)
"""
    home = {"HOME": str(tmp_path)}
    done = subprocess.run([sys.executable, "-c", script], env=home, capture_output=True, check=True)
    assert (done.stdout, list(tmp_path.iterdir())) == (b"co.uk\n", [])


@pytest.mark.parametrize("provider", ["namecheap", "namesilo", "plesk", "zonomi"])
def test_provider_that_speaks_xml_is_refused_without_a_parser(provider: str) -> None:
    script = f"""
import sys
sys.modules["pyexpat"] = None
from cube.sites.adapters.zones.hosted import DnsSettings, HostedZone, ZoneError
try:
    HostedZone(DnsSettings("{provider}", "{ZONE}"), {{"unknown": "option"}})
except ZoneError as error:
    print(error.failure.error, error.failure.detail)
"""
    done = subprocess.run([sys.executable, "-c", script], capture_output=True, check=True)
    assert done.stdout == b"no_library pyexpat\n"


def test_agent_imports_no_dns_library() -> None:
    code = "import sys, cube.agent.agent; sys.exit(len({'dns', 'lexicon'} & sys.modules.keys()))"
    subprocess.run([sys.executable, "-c", code], check=True)
