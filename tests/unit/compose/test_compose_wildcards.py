"""Traefik's host patterns become wildcard sites, which never take a protected route's requests."""

import pytest

from cube.compose.routes.withdraw import SiteRights
from tests.support.compose.routes import (
    CLEARS_USER,
    labelled,
    project,
    router,
    served,
    without_refused,
)

ALL = r"HostRegexp(`^.+\.a\.org$$`)"
SSO = "sso@file"


@pytest.mark.parametrize(
    ("rule", "sites"),
    [
        (ALL, ["*.a.org"]),
        (r"HostRegexp(`.+\.a\.org`)", ["*.a.org"]),
        (r"HostRegexp(`^.*.a.org$$`)", ["*.a.org"]),
        (r"HostRegexp(`(?i)^[a-z0-9-]+\.A\.org$$`)", ["*.a.org"]),
        (r"HostRegexp(`^(?P<name>[^.]+)\.a\.org$$`)", ["*.a.org"]),
        (r"HostRegexp(`^(.+\.)?a\.org$$`)", ["*.a.org", "a.org"]),
        (f"Host(`a.org`) || {ALL} && PathPrefix(`/x`)", ["*.a.org/x", "a.org"]),
        ("HostRegexp(`{name:[a-z]+}.a.org`)", ["*.a.org"]),
        ("HostRegexp(`{name}.a.org`)", ["*.a.org"]),
        ("HostRegexp(`a.org`, `{name:.+}.a.org`)", ["*.a.org", "a.org"]),
        ("Host(`*.a.org`)", ["*.a.org"]),
        (r"HostRegexp(`^[0-9]+\.a\.org$$`)", []),
        (r"HostRegexp(`^pr-.+\.a\.org$$`)", []),
        (r"HostRegexp(`^(b|c)\.a\.org$$`)", []),
        (r"HostRegexp(`^.+\.org$$`)", []),
        ("HostRegexp(`{name:(b|c)}.a.org`)", []),
        ("HostRegexp(`.+`)", []),
        (f"{ALL} && !Host(`admin.a.org`)", []),
        (f"{ALL} && Host(`b.a.org`)", []),
    ],
)
def test_usual_host_pattern_becomes_a_wildcard(rule: str, sites: list[str]) -> None:
    found = project(web=labelled(*router(rule=rule)))
    assert sorted(served(found)) == sites
    assert bool(found.warnings) != bool(sites)


DOMAINS = {"tls_domains[0]_main": "a.org", "tls_domains[0]_sans": "*.a.org"}


@pytest.mark.parametrize("rule", ["HostRegexp(`.+`)", "HostRegexp(`{a:.*}`)", "PathPrefix(`/`)"])
def test_route_for_any_host_gets_the_names_of_its_certificate(rule: str) -> None:
    labels = *router("r", rule, **DOMAINS), *router("plain", rule, entrypoints="web")
    assert sorted(served(project(web=labelled(*labels)))) == ["*.a.org", "a.org"]
    locked = labelled(*router("r", rule, middlewares=SSO, priority="99", **DOMAINS))
    assert not served(project(web=locked, blog=labelled(*router("b", "Host(`b.org`)"))))


def test_wildcard_in_tls_domains_adds_no_site_to_a_route_for_one_host() -> None:
    found = project(web=labelled(*router("r", "Host(`b.a.org`)", **DOMAINS)))
    assert list(served(found)) == ["b.a.org"]
    assert "its own certificate" in found.conversions[0]


LOW = {"priority": "1"}


@pytest.mark.parametrize(
    ("wildcard", "host", "exact", "sites"),
    [
        (LOW, "b.a.org", {}, ["*.a.org", "b.a.org"]),
        ({}, "b.a.org", {}, ["*.a.org"]),  # Traefik prefers the longer rule
        ({}, "b.org", {}, ["*.a.org", "b.org"]),
        (LOW, "b.a.org", {"middlewares": SSO}, []),
        (LOW, "b.a.org", {"service": "api@internal"}, []),
        (LOW, "c.b.a.org", {"middlewares": SSO}, ["*.a.org"]),
        ({"middlewares": SSO}, "b.a.org", {}, []),
        ({"middlewares": SSO}, "c.b.a.org", {}, []),
        ({"middlewares": SSO}, "a.org", {}, ["a.org"]),
        (LOW | {"middlewares": SSO}, "b.a.org", {}, ["b.a.org"]),
        ({"middlewares": SSO, "rule": r"HostRegexp(`.+\.a\.org`)"}, "b.a.org.uk", {}, []),
        ({"middlewares": SSO, "rule": "HostRegexp(`^.+.a.org$$`)"}, "pizza.org", {}, []),
        ({"rule": f"{ALL} && PathPrefix(`/x`)"}, "b.a.org", {}, ["*.a.org/x"]),
    ],
)
def test_site_gets_no_request_that_traefik_would_check_or_send_elsewhere(
    wildcard: dict[str, str], host: str, exact: dict[str, str], sites: list[str]
) -> None:
    web = labelled(*router("r", **{"rule": ALL} | wildcard))
    found = project(web=web, other=labelled(*router("o", f"Host(`{host}`)", **exact)))
    assert sorted(served(found)) == sites


def test_dropping_a_restricted_name_also_drops_the_wildcard_that_covers_it() -> None:
    admin = labelled(*router("o", "Host(`b.a.org`)", middlewares="m"), *CLEARS_USER)
    found = project(web=labelled(*router("r", ALL, **LOW)), admin=admin)
    assert len(served(found)) == 2
    assert not served(without_refused(found, SiteRights({"b.a.org": "blog"}))[0])


def test_converted_site_that_the_cluster_would_refuse_is_dropped() -> None:
    rule = "Host(`b.a.org`)"
    rights = SiteRights({"*.a.org": "blog"}, False)
    found, warnings = without_refused(project(web=labelled(*router(rule=rule))), rights)
    assert not served(found)
    assert "belongs to job blog" in warnings[0]
