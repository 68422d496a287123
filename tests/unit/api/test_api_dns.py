"""Tests for the DNS settings, the credentials and `cube dns`, through the API and the command line."""

from pathlib import Path

import pytest

from cube.api.security.app_scope import view_for
from cube.cli.exits import CONFLICT, NOT_FOUND, OK, TIMED_OUT, USAGE
from cube.model import commands as c
from cube.model.dns import (
    DNS_SECRET,
    DnsError,
    DnsFailure,
    DnsReport,
    DnsSettings,
    RecordDnsNames,
    Wildcard,
    address_record,
    parse_options,
)
from cube.model.job import SecretRef
from cube.model.outcome import Rejected
from cube.model.security.apps import AppAction, ChangeApp
from cube.model.security.trust import TokenRole
from cube.model.spelling import JOB_FILE
from cube.model.storage.stored_values import StoredKind
from cube.sites.core.record_status import name_views, record_findings, warnings
from tests.fakes.dns_cluster import SHOP, ZONE, set_dns, submit_site, with_foreign_record
from tests.fakes.dns_provider import FakeDnsProvider
from tests.fakes.served import served
from tests.support.api.auth import IDS
from tests.support.builders import World, group, job, node_facts
from tests.support.command_line import cube
from tests.unit.api.passing import create_token

SETTINGS = f"cluster settings dns_provider=rfc2136 dns_zone={ZONE}"
STORE = c.StoreVersion(StoredKind.SECRET, DNS_SECRET, b"sealed value", 5, bytes(32))


async def test_settings_are_checked_with_the_provider_and_name_the_sites_outside_the_zone() -> None:
    async with served() as api:
        assert isinstance(api.shared.dns, FakeDnsProvider)
        submit_site(api.world, SHOP, "example.org")
        api.shared.dns.failure = DnsFailure(DnsError.DENIED, "HTTP 403")
        done = await cube(api, f"{SETTINGS} rebalance=on")
        assert "does not accept the credentials for this zone (HTTP 403)" in done.err
        assert "cube secret set dns/credentials" in done.err
        assert done.code != OK and not api.world.state.settings.rebalance

        api.shared.dns.failure = None
        done = await cube(api, f"{SETTINGS.replace(ZONE, ZONE.upper())}. dns_ttl=30")
        assert api.world.state.settings.ingress.dns == DnsSettings("rfc2136", ZONE, 30)
        assert f"warning: example.org: it is not in the zone {ZONE}" in done.err
        (warning,) = warnings(api.world.state, api.world.state.job_named("shop").spec, JOB_FILE)  # type: ignore[union-attr]
        assert warning.startswith("groups.web.ingress: example.org: it is not in the zone")
        assert "does not have this zone" in (await cube(api, "cluster settings dns_zone=a.org")).err

        api.shared.dns.failure = DnsFailure(DnsError.TIMEOUT)
        assert (await cube(api, "cluster settings dns_provider=off")).code == OK
        assert api.world.state.settings.ingress.dns == DnsSettings("", ZONE, 30)


async def test_new_credentials_are_tested_with_the_provider(tmp_path: Path) -> None:
    (file := tmp_path / "credentials").write_text("key=wrong\n")
    async with served() as api:
        assert isinstance(api.shared.dns, FakeDnsProvider)
        await cube(api, SETTINGS)
        api.shared.dns.failure = DnsFailure(DnsError.DENIED)
        done = await cube(api, f"secret set {DNS_SECRET} {file}")
        assert f"warning: cannot use the zone {ZONE}" in done.err


@pytest.mark.parametrize(
    "change",
    [
        "dns_provider=rfc2136",
        "dns_provider=../os",
        "dns_zone=*.example.com",
        "dns_zone=a.org,b.org",
        "dns_ttl=0",
        "dns_ttl=1500ms",
        "dns_ttl=1h",
    ],
)
async def test_invalid_dns_setting_is_refused(change: str) -> None:
    async with served() as api:
        done = await cube(api, f"cluster settings {change}")
        assert (done.code, api.world.state.settings.ingress.dns) == (USAGE, DnsSettings())


def test_credentials_are_lines_of_options() -> None:
    text = b'# mine\nAuth-Token = "a=b"\r\n\nkey_secret=c2VjcmV0==\n'
    assert parse_options(text) == {"auth_token": "a=b", "key_secret": "c2VjcmV0=="}


@pytest.mark.parametrize("value", ["hunter2", "hunter2==", "a b=hunter2", "a=hunter2\0"])
async def test_malformed_credentials_are_refused_without_being_quoted(value: str) -> None:
    async with served() as api:
        done = await cube(api, "secret", "set", DNS_SECRET, stdin=value)
        assert done.code == USAGE
        assert "line 1 is not OPTION=VALUE" in done.err and "hunter2" not in done.err


@pytest.mark.promise("P3")
def test_only_an_operator_can_change_the_credentials_and_no_job_can_use_them() -> None:
    world, deployer = World(), f"token:{IDS[TokenRole.DEPLOYER]}"
    for role in (TokenRole.OPERATOR, TokenRole.DEPLOYER):
        world.do(create_token(role))
    assert isinstance(world.do(STORE, actor=deployer), Rejected)
    assert not isinstance(world.do(STORE, actor=f"token:{IDS[TokenRole.OPERATOR]}"), Rejected)
    removal = c.RemoveStored(StoredKind.SECRET, DNS_SECRET)
    assert isinstance(world.do(removal, actor=deployer), Rejected)
    thief = job("thief", {"web": group(env={"KEY": SecretRef(DNS_SECRET)})})
    assert isinstance(world.submit(thief), Rejected)


@pytest.mark.promise("P3")
def test_application_sees_only_the_records_of_its_own_sites() -> None:
    world = World()
    with_foreign_record(world, SHOP, "shop")
    with_foreign_record(world, f"secret.{ZONE}", "other")
    world.do(ChangeApp("shop", AppAction.GRANT, (f"site={SHOP}",)))
    world.do(ChangeApp("shop", AppAction.ASSIGN, ("job=shop",)))
    state = view_for(world.state, "shop")
    assert [one.name for one in name_views(state)] == [SHOP]
    assert [finding.summary() for finding in record_findings(state)] == [
        f"{SHOP} has DNS records that Cube does not manage"
    ]


async def test_foreign_records_are_shown_and_taken_over_after_confirmation() -> None:
    async with served() as api:
        with_foreign_record(api.world, SHOP, "shop")
        submit_site(api.world, "example.org", job="other")
        assert "foreign: Cube did not create A 203.0.113.7" in (await cube(api, "dns ls")).out
        for command in ("status", "why shop"):
            assert f"try: cube dns take-over {SHOP}" in (await cube(api, command)).out
        assert "take-over" not in (await cube(api, "why other")).out

        done = await cube(api, f"dns take-over {SHOP}")
        assert done.code == USAGE and f"{SHOP}: A 203.0.113.7" in done.err
        assert f"take over the DNS records of {SHOP}" in done.err
        assert (await cube(api, f"dns take-over --yes {SHOP} nix.{ZONE}")).code == NOT_FOUND
        assert (await cube(api, f"dns take-over --yes {SHOP} example.org")).code == CONFLICT
        assert not api.world.state.dns_names[SHOP].own
        for _ in range(2):
            assert (await cube(api, f"dns take-over --yes {SHOP.upper()}")).code == OK
        assert api.world.state.dns_names[SHOP].kept == (address_record("203.0.113.7"),)


async def test_take_over_says_which_names_a_wildcard_record_will_stop_covering() -> None:
    async with served() as api:
        world, name = api.world, f"*.{SHOP}"
        set_dns(world, provider="rfc2136", zone=ZONE)
        submit_site(world, name)
        report = DnsReport(name, wildcard=Wildcard(f"*.{ZONE}", (address_record("203.0.113.7"),)))
        world.do(RecordDnsNames(world.term, world.state.settings.ingress.dns, (report,)))
        assert f"A 203.0.113.7 (wildcard record *.{ZONE})" in (await cube(api, "dns ls")).out
        done = await cube(api, f"dns take-over {name}")
        assert done.code == USAGE and f"no longer cover {SHOP} or any name below it" in done.err
        assert (await cube(api, f"dns take-over --yes {name}")).code == OK
        assert not world.state.dns_names[name].foreign and not world.state.dns_names[name].own


async def test_provider_without_its_library_is_refused_with_a_way_out() -> None:
    async with served() as api:
        assert isinstance(api.shared.dns, FakeDnsProvider)
        api.shared.dns.failure = DnsFailure(DnsError.NO_LIBRARY, "boto3")
        done = await cube(api, f"cluster settings dns_provider=route53 dns_zone={ZONE}")
        assert "(boto3)" in done.err and "dns-lexicon[full]" in done.err
        assert done.code != OK and api.world.state.settings.ingress.dns == DnsSettings()


async def test_drain_command_waits_for_dns_and_warns_of_an_address_that_stays() -> None:
    world = World(*(node_facts(f"n{n}", n, public=f"192.0.2.{n}") for n in (1, 2, 3)))
    set_dns(world, provider="rfc2136", zone=ZONE)
    records = tuple(address_record(f"192.0.2.{number}") for number in (2, 3))
    for seen in (records, records[1:]):
        report = DnsReport(SHOP, seen, 60, claimed=records)
        world.do(RecordDnsNames(world.term, world.state.settings.ingress.dns, (report,)))
    async with served(world) as api:
        done = await cube(api, "node drain n2 --timeout 200ms")
        assert done.code == TIMED_OUT and "for the DNS records of n2 to expire" in done.err
        world.now_ms += 65_000
        assert (await cube(api, "node drain n2")).code == OK
        done = await cube(api, "node drain n3")
        assert done.code == OK and "still point to n3: no other node" in done.err


async def test_provider_is_refused_if_it_cannot_write_or_would_reject_the_ttl() -> None:
    async with served() as api:
        assert isinstance(api.shared.dns, FakeDnsProvider)
        api.shared.dns.is_read_only = True
        assert f"cannot change the test record cube-test.{ZONE}" in (await cube(api, SETTINGS)).err
        api.shared.dns.is_read_only = False
        hetzner = SETTINGS.replace("rfc2136", "hetzner")
        assert "try: add dns_ttl=60s" in (await cube(api, f"{hetzner} dns_ttl=30s")).err
        assert not api.world.state.settings.ingress.dns.provider
        assert (await cube(api, f"{hetzner} dns_ttl=60s")).code == OK
        assert len(api.shared.dns.changes) == 3 and not any(api.shared.dns.records.values())
