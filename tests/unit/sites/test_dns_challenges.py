"""Tests for certificates that are validated through TXT records, which must never be left behind."""

import pytest

from cube.api.security.app_scope import view_for
from cube.model import commands as c
from cube.model.dns import DNS_SECRET, DnsError, DnsFailure, DnsSettings, Record, RecordType
from cube.model.network.certificates import OFF, CertificateSettings, CertificateStage
from cube.model.network.ingress import IngressSettings
from cube.model.security.apps import AppAction, ChangeApp
from cube.model.spelling import JOB_FILE
from cube.model.storage.stored_values import StoredKind
from cube.sites import certificate_loop
from cube.sites.core.certificate_status import site_view
from cube.sites.core.certificates import CLEAN_UP_INTERVAL_MS
from cube.sites.core.proxy_job import warnings
from tests.support.builders import group, job
from tests.support.scheduler.proxy_ownership import store
from tests.support.sites.dns_challenges import ALL, PROVIDER, SHOP, THEIRS, TXT, ZONE, ZonedCluster

DOWN = DnsFailure(DnsError.UNREACHABLE)


@pytest.fixture(autouse=True)
def quick(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(certificate_loop, "PROBE_TIMEOUT_S", 0)


@pytest.mark.parametrize("dies_in", range(7))
async def test_next_leader_finishes_a_wildcards_order_and_deletes_only_its_record(
    dies_in: int,
) -> None:
    cluster = ZonedCluster(ALL)
    cluster.dies_in, leader = dies_in, cluster.leader()
    await leader.step()
    if cluster.status(ALL).startswith("valid"):
        await leader.step()  # the clean-up
    cluster.dies_in = 1_000
    await cluster.settle()
    assert cluster.status(ALL).startswith("valid")
    assert cluster.dns.records[TXT] == {THEIRS}
    assert not cluster.state.certificates[ALL].txt_values


@pytest.mark.parametrize(
    "change",
    [
        c.DeleteJob("shop"),
        store(StoredKind.SECRET, f"cert/{ALL}"),
        c.ChangeSettings(certificates=CertificateSettings(acme=OFF)),
    ],
)
async def test_record_of_a_dead_leader_is_deleted_when_its_order_is_abandoned(
    change: c.Body,
) -> None:
    cluster = ZonedCluster(ALL)
    cluster.dns.after_change = lambda: setattr(cluster, "dies_in", 0)
    await cluster.leader().step()
    assert len(cluster.dns.records[TXT]) == 2
    cluster.dns.after_change, cluster.dies_in = lambda: None, 1_000
    cluster.do(change)
    await cluster.settle()
    assert cluster.dns.records[TXT] == {THEIRS}


async def test_record_of_a_refused_order_is_deleted_once_the_provider_is_back() -> None:
    cluster = ZonedCluster(ALL)
    cluster.authority.txt_values = lambda _name: []
    leader = cluster.leader()
    await leader.step()
    assert cluster.state.certificates[ALL].stage is CertificateStage.FAILED
    cluster.dns.failure = DOWN
    await cluster.settle(leader)
    cluster.dns.failure = None
    cluster.now_ms += CLEAN_UP_INTERVAL_MS
    await cluster.settle(leader)
    assert cluster.dns.records[TXT] == {THEIRS}


async def test_wildcard_waits_for_the_record_of_its_domain_to_leave_the_caches() -> None:
    cluster = ZonedCluster(ALL, ZONE)
    cluster.is_private = True
    await cluster.settle()
    assert len(cluster.authority.orders) == 1
    cluster.now_ms += DnsSettings().ttl_s * 1000
    await cluster.settle()
    assert [cluster.status(name)[:5] for name in (ALL, ZONE)] == ["valid", "valid"]
    assert cluster.dns.records[TXT] == {THEIRS}


@pytest.mark.parametrize(
    ("name", "leads_here", "is_private", "failure", "method"),
    [
        (SHOP, True, False, None, "http"),
        (SHOP, True, False, DOWN, "http"),
        (SHOP, True, True, None, "dns"),
        (SHOP, False, False, None, "dns"),
        (SHOP, True, True, DOWN, ""),
        ("shop.other.test", True, True, None, "http"),
        ("shop.other.test", False, False, None, ""),
    ],
)
async def test_name_in_the_zone_uses_dns_if_the_authority_could_not_reach_it(
    name: str, leads_here: bool, is_private: bool, failure: DnsFailure | None, method: str
) -> None:
    cluster = ZonedCluster(name)
    cluster.leads_here, cluster.is_private, cluster.dns.failure = leads_here, is_private, failure
    await cluster.settle()
    assert cluster.status(name).startswith("valid" if method else "waiting")
    assert bool(cluster.dns.changes) == (method == "dns")


async def test_name_whose_dns_validation_failed_is_tried_over_http() -> None:
    cluster = ZonedCluster(SHOP)
    cluster.is_private, cluster.authority.txt_values = True, lambda _name: []
    await cluster.settle()
    cluster.now_ms = cluster.state.certificates[SHOP].retry_at_ms
    await cluster.settle()
    assert cluster.status(SHOP).startswith("valid")


async def test_wildcard_without_a_provider_says_so_and_is_ordered_once_there_is_one() -> None:
    cluster = ZonedCluster(ALL)
    cluster.do(c.ChangeSettings(ingress=IngressSettings()))
    leader, spec = cluster.leader(), job("shop", {"web": group(ingress=(ALL,))})
    await cluster.settle(leader)
    assert "dns_provider" in cluster.status(ALL)
    assert "dns_provider" in warnings(cluster.state, spec, JOB_FILE)[0]
    assert not cluster.authority.orders
    cluster.do(PROVIDER)
    await leader.step()
    assert cluster.status(ALL).startswith("valid")
    assert not warnings(cluster.state, spec, JOB_FILE)


@pytest.mark.parametrize(
    ("name", "records", "why"),
    [
        ("*.other.test", set(), "outside the dns_zone"),
        (ALL, {Record(RecordType.CNAME, "elsewhere.test")}, "CNAME"),
    ],
)
async def test_wildcard_whose_record_cannot_be_created_is_not_ordered(
    name: str, records: set[Record], why: str
) -> None:
    cluster = ZonedCluster(name)
    cluster.dns.records[TXT] = records
    await cluster.settle()
    assert why in cluster.status(name)
    assert not cluster.authority.orders and not cluster.dns.changes


@pytest.mark.parametrize(
    ("name", "is_ordered"), [(SHOP, False), (f"*.{SHOP}", False), (ALL, True), (ZONE, True)]
)
async def test_challenge_is_not_created_where_it_would_hide_a_wildcard_record(
    name: str, is_ordered: bool
) -> None:
    cluster = ZonedCluster(name)
    cluster.leads_here = False
    cluster.dns.records = {ALL: {Record(RecordType.CNAME, "cdn.example.org")}}
    await cluster.settle()
    assert bool(cluster.dns.changes) == is_ordered
    assert (f"wildcard record {ALL}" in cluster.status(name)) != is_ordered


async def test_order_that_the_provider_refused_is_retried_with_new_credentials() -> None:
    cluster = ZonedCluster(ALL)
    cluster.dns.after_change = lambda: setattr(cluster.dns, "failure", DnsFailure(DnsError.DENIED))
    await cluster.settle()
    assert "credentials" in cluster.status(ALL)
    cluster.dns.after_change, cluster.dns.failure = lambda: None, None
    cluster.now_ms += 1_000
    cluster.do(store(StoredKind.SECRET, DNS_SECRET))
    await cluster.settle()
    assert cluster.status(ALL).startswith("valid")


async def test_application_sees_the_state_of_its_own_certificates_only() -> None:
    cluster = ZonedCluster(ALL, "other.test")
    await cluster.settle()
    cluster.do(ChangeApp("shop", AppAction.GRANT, (f"site={ALL}",)))
    view = view_for(cluster.state, "shop")
    assert site_view(view, ALL, cluster.now_ms).state == "valid"
    assert [one.name for one in view.stored.values()] == [f"cert/{ALL}"]
