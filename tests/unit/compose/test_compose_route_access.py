"""Logins, allow lists, h2c and sticky sessions in labels become settings of sites."""

from typing import Any

import msgspec
import pytest

from cube.api.security.viewer_scope import hidden_spec
from cube.compose.routes.withdraw import SiteRights
from cube.compose.surroundings import ProjectInputs
from cube.jobfile.read import parse_tree
from cube.jobfile.render import render
from cube.model.middlewares import BasicAuth
from tests.support.compose.routes import (
    ADMIN,
    HOST,
    REDIRECT,
    SCHEME,
    V1,
    labelled,
    middleware,
    project,
    router,
    served,
    using,
    without_refused,
)
from tests.support.logins import ANN, BOB, MD5, in_label
from tests.unit.compose.composing import composed

USERS = f"basicauth.users={in_label(ANN, BOB)}"
LOGIN = middleware("m", USERS)
STICKY = "traefik.http.services.s.loadbalancer.sticky"


@pytest.mark.parametrize(
    ("web", "secret"),
    [
        (using(USERS, "basicauth.realm=Staff"), "shop.m.users"),
        (using(*(f"basicauth.users[{n}]={in_label(u)}" for n, u in enumerate((ANN, BOB)))), "shop.m.users"),
        ({"labels": [*V1, f"traefik.frontend.auth.{USERS.replace('basicauth', 'basic')}"]},
         "shop.web.frontend.users"),
    ],
)  # fmt: skip
def test_users_in_labels_are_stored_as_a_secret_that_viewers_cannot_see(
    web: dict[str, Any], secret: str
) -> None:
    found = project(web=web)
    [step], [value] = found.spec.groups["web"].middlewares, found.to_store
    assert step.basic_auth == BasicAuth(secret)
    assert (value.ref.key, value.data.decode().split()) == (f"secret/{secret}", [ANN, BOB])
    assert "https://a.org (protected)" in found.conversions[0]
    assert not found.warnings
    assert parse_tree(render(found.spec)) == found.spec
    assert ANN[-20:].encode() not in msgspec.json.encode(hidden_spec(found.spec))


def test_login_can_pass_on_the_name_instead_of_the_password() -> None:
    found = project(web=using(USERS, "basicauth.headerField=X-User", "basicauth.removeHeader=true"))
    [step] = found.spec.groups["web"].middlewares
    assert step.basic_auth == BasicAuth("shop.m.users", "X-User")
    assert step.request_headers == {"authorization": ""}


def test_usersfile_is_served_once_its_secret_is_stored() -> None:
    found = project(web=labelled(*router(), *ADMIN, *middleware("m", "basicauth.usersfile=/users")))
    assert (found.to_store, found.spec.external) == ((), ("secret/shop.m.usersfile",))
    assert without_refused(found, SiteRights({}, stored=found.spec.external)) == (found, [])
    found, warnings = without_refused(found, SiteRights({}))
    assert not served(found)
    assert "cube secret set shop.m.usersfile FILE" in "".join(warnings)


def test_users_in_a_file_that_is_sent_to_the_api_close_the_route() -> None:
    found = composed(
        {"services": {"web": {"image": "a", **using(USERS)}}}, ProjectInputs(project="a")
    )
    assert not served(found)
    assert "cube run" in found.warnings[0]


@pytest.mark.parametrize(
    ("web", "why"),
    [
        (using(f"basicauth.users={in_label(BOB, MD5)}"), "user 2 has no bcrypt hash; create one"),
        (using(f"basicauth.users={ANN}"), "escape each $ as $$"),
        (using("basicauth.users=${UNSET}"), "0 users"),
        (using("basicauth.realm=Staff"), "0 users"),
        (using(USERS, "basicauth.usersfile=/users"), "both users and usersfile are set"),
        (using(USERS, "basicauth.headerfield={a}"), "middleware"),
        (using(USERS, "ipallowlist.sourcerange=10.0.0.1"), "middleware"),
        (using(f"digestauth.users={in_label(ANN)}"), "middleware"),
        (using("ipallowlist.sourcerange=${UNSET}"), "middleware"),
        (using("ipallowlist.sourcerange=::1/128"), "middleware"),
        (using("ipallowlist.sourcerange=10.0.0.1,office"), "middleware"),
        (using("ipallowlist.rejectstatuscode=404"), "middleware"),
        (using("ipallowlist.sourcerange=10.0.0.1", "ipallowlist.ipstrategy.depth=1"), "middleware"),
    ],
)  # fmt: skip
def test_protection_that_a_site_cannot_reproduce_closes_the_route(
    web: dict[str, Any], why: str
) -> None:
    found = project(web=web)
    assert (served(found), found.to_store) == ({}, ())
    assert why in "\n".join(found.warnings)


@pytest.mark.parametrize(
    "web",
    [
        using("ipAllowList.sourceRange=10.0.0.0/8, 192.0.2.7, fd00::/8"),
        using("ipwhitelist.sourcerange[0]=10.0.0.0/8", "ipwhitelist.sourcerange[1]=192.0.2.7"),
        {"labels": [*V1, "traefik.frontend.whiteList.sourceRange=10.0.0.0/8,192.0.2.7"]},
    ],
)
def test_allow_list_keeps_its_ipv4_ranges(web: dict[str, Any]) -> None:
    found = project(web=web)
    [step] = found.spec.groups["web"].middlewares
    assert step.allow == ("10.0.0.0/8", "192.0.2.7/32")
    assert ("IPv6" in found.conversions[0]) == ("fd00" in str(web))


def test_internal_host_of_nginx_proxy_admits_only_private_addresses() -> None:
    found = project(web={"environment": {"VIRTUAL_HOST": "a.org", "NETWORK_ACCESS": "internal"}})
    [step] = found.spec.groups["web"].middlewares
    assert set(step.allow) == {"127.0.0.0/8", "10.0.0.0/8", "172.16.0.0/12", "192.168.0.0/16"}


def test_open_site_is_served_around_a_path_with_a_login() -> None:
    found = project(web=labelled(*router(), *ADMIN, *LOGIN))
    assert list(served(found)) == ["a.org", "a.org/admin"]
    assert [step.sites for step in found.spec.groups["web"].middlewares] == [("a.org/admin",)]


@pytest.mark.parametrize(
    "protected",
    [
        router("admin", f"{HOST} && Path(`/admin`)", middlewares="m"),
        router("admin", f"{HOST} && Path(`/admin`)", middlewares="m", priority="1"),
        router("admin", f"{HOST} && PathPrefix(`/admin`)", middlewares="m", priority="1"),
        router("admin", "PathPrefix(`/admin`)", middlewares="m"),
        router("admin", HOST, middlewares="m"),
        ["traefik.http.routers.admin.middlewares=m"],
    ],
)
def test_login_that_does_not_become_a_site_holds_back_the_open_one(protected: list[str]) -> None:
    assert not served(project(web=labelled(*router(), *protected, *LOGIN)))


def test_login_on_a_router_that_also_redirects_is_kept() -> None:
    admin = router(
        "admin", f"{HOST} && PathPrefix(`/admin`)", entrypoints="web", middlewares="m,up"
    )
    found = project(web=labelled(*router(entrypoints="web"), *admin, *LOGIN, REDIRECT))
    assert [step.sites for step in found.spec.groups["web"].middlewares] == [("a.org/admin",)]


@pytest.mark.parametrize(
    "web",
    [
        labelled(*router(), f"{SCHEME}=h2c"),
        {"labels": [*V1, "traefik.protocol=h2c"]},
        {"labels": ["caddy=a.org", "caddy.reverse_proxy={{upstreams h2c 80}}"]},
        {"environment": {"VIRTUAL_HOST": "a.org", "VIRTUAL_PROTO": "grpc"}},
    ],
)
def test_service_that_expects_h2c_gets_it(web: dict[str, Any]) -> None:
    found = project(web=web)
    assert served(found) == {"a.org": "web:80"}
    assert (found.spec.groups["web"].ingress_h2c, found.warnings) == (True, ())


@pytest.mark.parametrize(
    ("labels", "start"),
    [
        ([*router(), f"{STICKY}=true"], "cube_"),
        ([*router(), f"{STICKY}.cookie=true"], "cube_"),
        ([*router(), f"{STICKY}.cookie.httpOnly=true"], "cube_"),
        ([*router(), f"{STICKY}.cookie.name=Stay"], "Stay"),
        ([*router(), f"{STICKY}.cookie=false"], ""),
        (router(), ""),
        ([*V1, "traefik.backend.loadbalancer.sticky=true"], "cube_"),
        ([*V1, "traefik.backend.loadbalancer.stickiness.cookieName=Stay"], "Stay"),
        ([*V1, "traefik.backend.loadbalancer.stickiness=false"], ""),
    ],
)
def test_sticky_service_gets_a_cookie(labels: list[str], start: str) -> None:
    found = project(web=labelled(*labels, deploy={"replicas": 2}))
    assert served(found) == {"a.org": "web:80"}
    assert found.spec.groups["web"].ingress_sticky_cookie[:5] == start


def test_sticky_services_of_one_host_get_different_cookies() -> None:
    api = labelled(*router("api", f"{HOST} && PathPrefix(`/api`)"), f"{STICKY}=true")
    found = project(web=labelled(*router(), f"{STICKY}=true"), api=api)
    assert len({group.ingress_sticky_cookie for group in found.spec.groups.values()}) == 2
