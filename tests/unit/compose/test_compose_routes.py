"""Routes for Traefik, caddy-docker-proxy and nginx-proxy become sites, but never lose a login."""

import re
from typing import Any

import pytest

from cube.compose.routes.withdraw import SiteRights
from cube.jobfile.read import parse_tree
from cube.jobfile.render import render
from cube.model.security.apps import App
from tests.support.compose.routes import (
    ADMIN,
    CLEARS_USER,
    HOST,
    PORT,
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

LOGIN = "traefik.http.middlewares.login.basicauth.users=ann:x"
CADDY = ["caddy=a.org", "caddy.reverse_proxy={{upstreams 80}}"]


@pytest.mark.parametrize(
    ("rule", "sites"),
    [
        ('Host("A.org")', ["a.org"]),
        ("Host(`a.org`, `b.org`)", ["a.org", "b.org"]),
        ("Host(`a.org`) || Host(`b.org`) && PathPrefix(`/x/`)", ["a.org", "b.org/x"]),
        ("(Host(`a.org`) || Host(`b.org`)) && PathPrefix(`/x`)", ["a.org/x", "b.org/x"]),
        ("Host(`a.org`) && (PathPrefix(`/x`) || PathPrefix(`/y`))", ["a.org/x", "a.org/y"]),
        ("PathPrefix(`/`) && Host(`app.localhost`)", ["app.localhost"]),
    ],
)
def test_rule_becomes_sites(rule: str, sites: list[str]) -> None:
    found = project(web=labelled(*router(rule=rule)))
    assert served(found) == dict.fromkeys(sites, "web:80")
    assert not found.warnings
    assert all(f"https://{site}" in found.conversions[0] for site in sites)


@pytest.mark.parametrize(
    "web",
    [
        {"deploy": {"labels": [PORT, *router()]}},
        {
            "deploy": {"labels": {"traefik.enable": True, "traefik.http.routers.r.rule": HOST}},
            "expose": [80],
        },
        {"labels": router(), "ports": ["8080:80", "53:53/udp"]},
        labelled(*router(), ports=["127.0.0.1:8080:80", "2222:22"]),
        labelled(*router(entryPoints="websecure", tls_certResolver="le", service="s@docker")),
        labelled(*router(tls="true", middlewares="up@docker"), REDIRECT),
        labelled(*router(tls="true"), *router("p", entrypoints="web", middlewares="up@file")),
        labelled(*router(tls="true"), *router("p", "HostRegexp(`.+`)", middlewares="up"), REDIRECT),
        {"labels": ["traefik.frontend.rule=Host:a.org", "traefik.port=80"]},
        {"labels": ["traefik.ui.frontend.rule=Host: a.org;PathPrefix:/", "traefik.ui.port=80"]},
        {"labels": CADDY},
        {"labels": {"caddy_1": "https://a.org", "caddy_1.reverse_proxy": "{{ upstreams }}"}},
        {"environment": {"VIRTUAL_HOST": "a.org"}},
        {"labels": router(), "expose": [443, 80]},
        {"environment": {"VIRTUAL_HOST": "a.org", "VIRTUAL_PORT": 80}, "expose": [9000]},
    ],
)
def test_each_way_to_write_a_route_becomes_a_site(web: dict[str, Any]) -> None:
    found = project(web=web)
    assert served(found) == {"a.org": "web:80"}
    assert not found.warnings


@pytest.mark.parametrize(
    ("web", "why"),
    [
        (labelled(*router(middlewares="login"), LOGIN), "middleware"),
        (labelled(*router(middlewares="up@file"), REDIRECT), "middleware"),
        (labelled(*router(middlewares="up,elsewhere"), REDIRECT), "middleware"),
        (labelled(*router(), "traefik.http.routers.r.middlewares[0]=login"), "middleware"),
        (
            labelled(*router(middlewares="c"), "traefik.http.middlewares.c.chain.middlewares=c"),
            "middleware",
        ),
        (labelled(*router(), "traefik.http.routers.other.middlewares=login"), "middleware"),
        (
            labelled(*router(tls="true", middlewares="login"), *router("p", entrypoints="web")),
            "middleware",
        ),
        (labelled(*router(), deploy={"labels": router(middlewares="login")}), "middleware"),
        (labelled(*router(tls_options="mtls@file")), "tls.options"),
        (labelled(*router(entrypoints="vpn")), "may be private"),
        (labelled(*router(entrypoints="")), "may be private"),
        (labelled(*router(), "traefik.constraint-label=traefik-internal"), "may be private"),
        (labelled(*router(service="api@internal")), "api@internal"),
        (
            labelled(*router(entrypoints="web", middlewares="up"), REDIRECT),
            "no label defines a routing rule",
        ),
        (labelled(*router(rule=f"{HOST} && ClientIP(`10.0.0.0/8`)")), "only on host name"),
        (labelled(*router(rule=f"{HOST} && !PathPrefix(`/admin`)")), "only on host name"),
        (labelled(*router(rule=f"{HOST} && Path(`/x`)")), "only on host name"),
        (labelled(*router(rule="(" * 2000)), "only on host name"),
        (labelled(*router(rule="Host(`a.org`")), "only on host name"),
        (labelled(*router(rule="Host(`app.${UNSET}`)")), "variable"),
        (labelled(*router(rule="Host(``)")), "variable"),
        (labelled(*router(rule="Host(`10.0.0.1`)")), "not a valid site name"),
        (labelled(*router(), f"{SCHEME}=fastcgi"), "only HTTP"),
        (using("headers.accesscontrolalloworiginlist=*"), "middleware"),
        (using("headers.framedeny=true", "headers.allowedhosts=a.org"), "middleware"),
        (using("compress=true", "basicauth.users=ann:x"), "middleware"),
        (using("forwardauth.address=http://sso"), "middleware"),
        (using("headers.customresponseheaders.a={env.HOME}"), "middleware"),
        (using("headers.customrequestheaders.{file./key}=a"), "middleware"),
        (using("headers.customrequestheaders.connection=upgrade"), "middleware"),
        (using("stripprefix.prefixes=/{env.HOME}"), "middleware"),
        (using("redirectregex.regex=a", "redirectregex.replacement={file./key}"), "middleware"),
        (using("redirectregex.regex=(?!a)", "redirectregex.replacement=b"), "middleware"),
        (using("redirectregex.regex=a"), "middleware"),
        (labelled(*router(), network_mode="host"), "network_mode"),
        (labelled(*router(), ports=[{"name": "http", "target": 81}]), "named http"),
        (labelled(*router(), ports=["443:8443"]), "port 443"),
        ({"labels": [*router(), f"{PORT}x"]}, "valid port"),
        ({"labels": ["traefik.tcp.routers.r.rule=HostSNI(`*`)"]}, "tcp router"),
        ({"labels": [*V1, "traefik.frontend.auth.basic.users=ann:x"]}, "bcrypt"),
        ({"labels": [*V1, "traefik.frontend.whiteList.useXForwardedFor=true"]}, "whitelist"),
        ({"labels": [*V1, "traefik.ui.frontend.auth.basic.users=ann:x"]}, "bcrypt"),
        ({"labels": [*V1, "traefik.ui.frontend.entryPoints=vpn"]}, "may be private"),
        ({"labels": [*CADDY, "caddy.basicauth.ann=x"]}, "basicauth"),
        ({"labels": [*CADDY, "caddy.tls.client_auth.mode=require"]}, "client_auth"),
        (
            {"environment": {"VIRTUAL_HOST": "a.org", "NETWORK_ACCESS": "office"}},
            "NETWORK_ACCESS",
        ),
        ({"environment": {"VIRTUAL_HOST": "a.org", "VIRTUAL_PROTO": "fastcgi"}}, "only HTTP"),
    ],
)
def test_route_that_a_site_cannot_replace_is_reported(web: dict[str, Any], why: str) -> None:
    found = project(web=web)
    assert not served(found)
    assert not found.conversions
    assert why in "\n".join(found.warnings)


@pytest.mark.parametrize(
    "rule",
    [
        f"{HOST} && PathPrefix(`/admin`)",
        f"{HOST} && Path(`/wp-login.php`)",
        f"{HOST} && PathRegexp(`^/a`)",
        "PathPrefix(`/a`)",
        "HostRegexp(`.+`) && PathPrefix(`/admin`)",
    ],
)
def test_site_does_not_expose_a_protected_path(rule: str) -> None:
    protected = router("admin", rule, middlewares="login")
    assert not served(project(web=labelled(*router(), *protected)))
    assert not served(project(web=labelled(*router()), admin=labelled(*protected)))


def test_site_does_not_expose_a_path_whose_traefik_service_has_a_middleware() -> None:
    web = labelled(
        *router(service="s"),
        *router("admin", f"{HOST} && PathPrefix(`/admin`)", service="locked"),
        "traefik.http.services.locked.loadbalancer.server.port=80",
        "traefik.http.services.locked.middlewares=login",
    )
    assert not served(project(web=web))


def test_open_path_below_a_protected_host_is_served_only_if_it_comes_first() -> None:
    hook = router("hook", f"{HOST} && PathPrefix(`/hook`)")
    found = project(web=labelled(*hook, *router(middlewares="login")))
    assert served(found) == {"a.org/hook": "web:80"}
    assert not served(project(web=labelled(*hook, *router(middlewares="login", priority="99"))))


def test_path_without_its_final_slash_is_redirected_only_if_it_is_protected() -> None:
    hook = router("hook", f"{HOST} && PathPrefix(`/hook/`)")
    assert not project(web=labelled(*hook, *router())).spec.groups["web"].middlewares
    found = project(web=labelled(*hook, *router(middlewares="login")))
    [step] = found.spec.groups["web"].middlewares
    assert re.search(step.redirect_from, "https://a.org/hook?a")
    assert not re.search(step.redirect_from, "https://a.org/hook/")


def test_paths_of_one_host_lead_to_different_services() -> None:
    api = labelled(*router("api", f"{HOST} && PathPrefix(`/api`)"))
    found = project(web=labelled(*router()), api=api)
    assert served(found) == {"a.org": "web:80", "a.org/api": "api:80"}
    assert served(project(web=labelled(*router(priority="99")), api=api)) == {"a.org": "web:80"}


def test_caddy_login_on_one_service_protects_the_whole_host() -> None:
    api = {"labels": ["caddy=a.org", "caddy.reverse_proxy=/api/* {{upstreams 80}}"]}
    assert served(project(api=api)) == {"a.org/api": "api:80"}
    assert not served(project(api=api, web={"labels": [*CADDY, "caddy.basic_auth.ann=x"]}))


def test_two_services_with_the_same_route_are_accepted_without_a_site() -> None:
    same = {"environment": {"VIRTUAL_HOST": "a.org"}}
    found = project(web=same, db=same)
    assert not served(found)
    assert found.warnings


@pytest.mark.parametrize(
    "proxy",
    [
        {"image": "traefik:v3", "ports": ["8000:80"]},
        {"image": "nginxproxy/nginx-proxy"},
        {"volumes": ["/srv/htpasswd:/etc/nginx/htpasswd"]},
        {"profiles": ["x"], "command": ["--entrypoints.web.http.middlewares=login@file"]},
    ],
)
def test_project_with_its_own_proxy_gets_no_sites(proxy: dict[str, Any]) -> None:
    found = project(web=labelled(*router()), proxy=proxy)
    assert not served(found)
    assert "not converted" in found.warnings[0]


@pytest.mark.parametrize(
    ("more", "sites"),
    [
        ({"x-cube": {"ingress": []}}, {}),
        ({"x-cube": {"ingress": "b.org"}, "expose": [81]}, {"b.org": "web:81"}),
        ({"deploy": {"labels": ["traefik.enable=false"]}}, {}),
    ],
)
def test_explicit_setting_replaces_routes(more: dict[str, Any], sites: dict[str, str]) -> None:
    found = project(web=labelled(*router(), **more))
    assert served(found) == sites
    assert not found.warnings


@pytest.mark.parametrize("labels", ["text", [1, None, {}], {"traefik.enable": [1]}])
def test_malformed_deploy_labels_are_accepted(labels: object) -> None:
    assert not served(project(web={"deploy": {"labels": labels}}))


def test_converted_site_of_another_job_is_dropped_with_its_port() -> None:
    found = project(web=labelled(*router()))
    assert without_refused(found, SiteRights({"a.org": "shop"})) == (found, [])
    found, warnings = without_refused(found, SiteRights({"a.org": "blog"}))
    assert not served(found)
    assert not found.spec.groups["web"].ports
    assert "job blog" in warnings[0]


@pytest.mark.parametrize("labels", [router(), V1[:1]])
def test_route_without_a_port_leads_to_the_port_of_the_image(labels: list[str]) -> None:
    found = project(web={"labels": labels})
    web = found.spec.groups["web"]
    assert (web.ingress, web.ingress_image_port, web.ports) == (("a.org",), True, {})
    assert not found.warnings


@pytest.mark.parametrize(
    "web",
    [
        labelled(*router(), f"{SCHEME}=https"),
        {"labels": [*V1, "traefik.protocol=https"]},
        {"environment": {"VIRTUAL_HOST": "a.org", "VIRTUAL_PROTO": "https"}},
    ],
)
def test_service_that_expects_https_gets_it(web: dict[str, Any]) -> None:
    found = project(web=web)
    assert served(found) == {"a.org": "web:80"}
    assert found.spec.groups["web"].ingress_tls


def test_middleware_applies_only_to_the_sites_of_its_router() -> None:
    api = router("api", f"{HOST} && PathPrefix(`/api`)", middlewares="m")
    found = project(web=labelled(*router(), *api, *middleware("m", "stripprefix.prefixes=/api")))
    [step] = found.spec.groups["web"].middlewares
    assert (step.sites, step.strip_prefixes) == (("a.org/api",), ("/api",))
    assert list(served(found)) == ["a.org", "a.org/api"]
    assert parse_tree(render(found.spec)) == found.spec


def test_middleware_with_two_definitions_is_not_converted() -> None:
    other = {"labels": middleware("m", "basicauth.users=ann:x")}
    assert not served(project(web=using("compress=true"), other=other))


def test_site_does_not_bypass_a_middleware_that_may_restrict_access() -> None:
    assert "a.org" not in served(project(web=labelled(*router(), *ADMIN, *CLEARS_USER)))
    both = router("admin", f"{HOST} && PathPrefix(`/admin`)", middlewares="up,m")
    assert "a.org" not in served(project(web=labelled(*router(), *both, REDIRECT, *CLEARS_USER)))
    exact = router("admin", f"{HOST} && Path(`/admin`)", middlewares="m")
    assert not served(project(web=labelled(*router(), *exact, *CLEARS_USER)))


def test_dropping_a_restricted_site_also_drops_the_site_around_it() -> None:
    found = project(web=labelled(*router()), admin=labelled(*ADMIN, *CLEARS_USER))
    assert len(served(found)) == 2
    assert not served(without_refused(found, SiteRights({"a.org/admin": "blog"}))[0])


@pytest.mark.parametrize(
    ("rights", "why"),
    [
        (SiteRights({}, False, "shop"), "cube app grant shop site=a.org"),
        (SiteRights({}, False, "shop", App(granted=("site=a.org",))), ""),
        (SiteRights({"a.org": "blog"}, False, "shop", App(granted=("site=a.org",))), "another job"),
        (SiteRights({"a.org/x": "blog"}, False), "belongs to job blog"),
        (SiteRights({"a.org/x": "blog"}), ""),
    ],
)
def test_converted_site_that_the_caller_may_not_have_is_dropped(
    rights: SiteRights, why: str
) -> None:
    found, warnings = without_refused(project(web=using("compress=true")), rights)
    assert bool(served(found)) != bool(why)
    assert why in "".join(warnings)
    assert parse_tree(render(found.spec)) == found.spec
