"""No request gets past a restriction through Cube's proxy unless it also does through Traefik.

Both proxies are real. They get the same labels, and forward to a server that reports what it got.
"""

import asyncio
import contextlib
import itertools
import json
import posixpath
import random
import re
import subprocess
from collections.abc import AsyncIterator, Callable, Iterator
from pathlib import Path
from typing import Any, NamedTuple
from urllib.parse import unquote

import pytest

from cube.compose.project import Composed
from cube.model.logins import Users, parse_users
from cube.model.network.ingress import sites_of
from cube.sites.core.proxy_config import Site
from tests.support.logins import ANN, BOB, MD5, authorization, in_label
from tests.support.ports import free_ports
from tests.support.programs import find_program, require
from tests.support.sites.site_paths import Client, backends
from tests.support.sites.site_proxy import CaddyProcess
from tests.unit.compose.composing import composed

__all__ = ["backends"]  # fixtures

pytestmark = pytest.mark.promise("P1")

MIDDLEWARES: dict[str, Any] = {
    "login": {"basicauth": {"users": ANN}},
    "office": {"ipallowlist": {"sourcerange": "127.0.1.0/24"}},
    "both": {"chain": {"middlewares": "office,login"}},
    "named": {
        "basicauth": {"users": f"{ANN},{BOB}", "headerfield": "X-User", "removeheader": "true"}
    },
    "weak": {"basicauth": {"users": MD5}},
    "sso": {"forwardauth": {"address": "http://127.0.0.1:9"}},
    "chained": {"chain": {"middlewares": "login"}},
    "strip": {"stripprefix": {"prefixes": "/hook"}},
    "hide": {"redirectregex": {"regex": "^https://[^/]+/admin", "replacement": "https://b.org/"}},
}


class Router(NamedTuple):
    rule: str  # HOST stands for the layout's host
    middleware: str = ""
    service: str = "web"
    priority: int = 0


def prefix(path: str) -> str:
    return f"Host(`HOST`) && PathPrefix(`{path}`)"


ALL, HOOK, ADMIN = "Host(`HOST`)", prefix("/hook"), prefix("/admin")
# The routers of each host, and a path that must stay open, if there is one.
LAYOUTS: dict[str, tuple[list[Router], str]] = {
    "login.org": ([Router(ALL, "login"), Router(HOOK)], "/hook/a%2Fb//c?d=/../"),
    "slash.org": ([Router(ALL, "office"), Router(prefix("/hook/"))], "/hook/"),
    "deep.org": ([Router(ALL, "sso"), Router(prefix("/hook/a"))], "/hook/a/..b/.c"),
    "beside.org": ([Router(ADMIN, "chained"), Router(HOOK)], "/hook?a"),
    "strip.org": ([Router(ALL, "login@file"), Router(HOOK, "strip")], "/hook/a"),
    "other.org": ([Router(ALL, "login"), Router(HOOK, service="api")], "/hook"),
    "hide.org": ([Router(ALL, "hide")], "/a//b%2Fadmin"),
    "below.org": ([Router(HOOK), Router(prefix("/hook/admin"), "login", "api")], ""),
    "first.org": ([Router(HOOK), Router(ALL, "login", priority=99)], ""),
    "exact.org": ([Router(ALL), Router(f"{ALL} && Path(`/admin`)", "login")], ""),
    "dot.org": ([Router(ALL), Router("Host(`HOST.`) && PathPrefix(`/admin`)", "login")], ""),
    "around.org": ([Router(ALL), Router(ADMIN, "login")], "/hook/admin"),
    "fenced.org": ([Router(ALL), Router(ADMIN, "both", "api")], "/a"),
    "inner.org": ([Router(ALL), Router(prefix("/hook/admin/"), "office")], "/hook/a"),
    "named.org": ([Router(ALL, "named")], ""),
    "weak.org": ([Router(ALL, "weak"), Router(HOOK)], "/hook"),
    "plain.org": ([Router(ALL)], "/@a%2fb/..%2F/c//d;e"),
}


def routers(*hosts: str) -> Iterator[tuple[str, Router]]:
    for host in hosts:
        for number, router in enumerate(LAYOUTS[host][0]):
            name = f"{host.removesuffix('.org')}{number}"
            yield name, router._replace(rule=router.rule.replace("HOST", host))


def converted(host: str, backends: dict[str, str]) -> Composed:
    labels = {name: {"traefik.http.services.s.loadbalancer.server.port": "80"} for name in backends}
    for name, kinds in MIDDLEWARES.items():
        [(kind, options)] = kinds.items()
        for key, value in options.items():
            labels["web"][f"traefik.http.middlewares.{name}.{kind}.{key}"] = in_label(value)
    for name, router in routers(host):
        options = {"rule": router.rule, "tls": "true", "priority": str(router.priority)}
        for key, value in (options | {"middlewares": router.middleware}).items():
            labels[router.service][f"traefik.http.routers.{name}.{key}"] = value
    services = {name: {"image": "app", "labels": found} for name, found in labels.items()}
    return composed({"services": services})


def cube_document(caddy: CaddyProcess, backends: dict[str, str]) -> bytes:
    sites, users = [], dict[str, Users]()
    for host in LAYOUTS:  # one project could not have so many sites
        project = converted(host, backends)
        users |= {value.ref.name: parse_users(value.data) for value in project.to_store}
        for site, name in sorted(
            sites_of(project.spec).items(), key=lambda item: -len(item[0].path)
        ):
            own = project.spec.groups[name].middlewares
            steps = tuple(step for step in own if step.applies_to(str(site)))
            sites.append(Site(site.host, site.path, "shop", name, (backends[name],), False, steps))
    return caddy.document(*sites, users={"shop": users})


def traefik_config(backends: dict[str, str]) -> dict[str, object]:
    return {
        "middlewares": MIDDLEWARES,
        "services": {
            name: {"loadBalancer": {"servers": [{"url": f"http://{address}"}]}}
            for name, address in backends.items()
        },
        "routers": {
            name: {"rule": one.rule, "service": one.service, "priority": one.priority, "tls": {}}
            | ({"middlewares": [one.middleware]} if one.middleware else {})
            for name, one in routers(*LAYOUTS)
        },
    }


@pytest.fixture
async def traefik(tmp_path: Path, backends: dict[str, str]) -> AsyncIterator[Client]:
    program = find_program("traefik")
    if not program:
        pytest.skip("needs traefik: run scripts/tools/conda-programs")
    [port], file = free_ports(1), tmp_path / "routes.yaml"
    file.write_text(json.dumps({"http": traefik_config(backends)}))
    process = await asyncio.create_subprocess_exec(
        program,
        f"--entrypoints.websecure.address=127.0.0.1:{port}",
        f"--providers.file.filename={file}",
        "--global.checknewversion=false",
        stdout=subprocess.DEVNULL,
    )
    client = Client(port)
    try:
        async with asyncio.timeout(60):
            while True:
                with contextlib.suppress(OSError, asyncio.IncompleteReadError):
                    if await client.reach("plain.org", "/"):
                        break
                client.close()
                await asyncio.sleep(0.05)
        yield client
    finally:
        client.close()
        process.kill()
        await process.wait()


@pytest.fixture
async def cube(tmp_path: Path, backends: dict[str, str]) -> AsyncIterator[Client]:
    require("caddy")
    caddy = CaddyProcess(tmp_path / "caddy")
    client = Client(caddy.ports[1])
    try:
        await caddy.start()
        await caddy.load(cube_document(caddy, backends))
        yield client
    finally:
        client.close()
        caddy.kill()
        caddy.disk.close()


WORDS = [
    "hook",
    "admin",
    "a",
    "HOOK",
    "%68ook",
    "%61dmin",
    "hookx",
    "hook;a",
    "hook%3Ba",
    "",
    "adminx",
]
DOTS = ["..", ".", "%2e%2e", ".%2E", "%252e%252e", "..;", "..;a", "..%00", "..#", '.."']
SLASHES = ["//", "%2f", "%2F", "%252f", "\\", "%5c", "%255C"]


def requests(host: str) -> Iterator[tuple[str, str]]:
    """Yield Host headers and targets: first the systematic ones, and then random mixtures."""
    for word in WORDS:
        yield from ((host, f"{start}{word}{end}") for start in ("/", "//") for end in ("", "/a"))
    for dots in DOTS:
        yield from ((host, f"/{a}/{dots}/{b}") for a, b in itertools.permutations(WORDS[:2]))
    for slash in SLASHES:
        yield from ((host, f"/hook{slash}{end}") for end in ("a", "admin", f"..{slash}admin"))
    for path in ("/admin", "/admin/../hook"):
        for name in (host.upper(), f"{host}:443", f"{host}.", f"{host}.:1"):
            yield from ((name, path), ("plain.org", f"https://{name}{path}"))
        yield from ((host, f"{start}{path}") for start in ("https:", "a:hook", "//plain.org"))
    chance = random.Random(host)
    for _ in range(100):
        segments = chance.choices(WORDS[:3] * 5 + WORDS + DOTS, k=chance.randint(1, 4))
        rest = "".join(chance.choice(["/"] * 14 + SLASHES) + segment for segment in segments)
        yield host, chance.choice(["/", "/hook", "/hook/a", "/a"]) + rest


def _resolved(path: str) -> str:
    return posixpath.normpath(re.sub("/+", "/", path)) + "/" * path.endswith("/")


# The ways in which servers read a path.
READINGS: dict[str, Callable[[str], str]] = {
    "as written": str,
    "decoded": unquote,
    "resolved": lambda path: _resolved(unquote(path)),
    "decoded twice": lambda path: _resolved(unquote(unquote(path))),
    "with backslashes": lambda path: _resolved(unquote(path).replace("\\", "/")),
    "without parameters": lambda path: _resolved(unquote(re.sub(";[^/]*", "", path))),
}


def protected_handlers(host: str, reached: tuple[str, ...]) -> set[tuple[str, str]]:
    """Return the service with each reading of the path that no open router is meant for."""
    if not reached:
        return set()
    service, target = reached
    protected = {
        "slash.org": "(?!/hook/)",
        "deep.org": "(?!/hook/a)",
        "strip.org": "/admin",
        "hide.org": "/admin",
        "below.org": "(?!/hook)|/hook/admin",
        "first.org": "",
        "exact.org": "/admin$",
        "dot.org": "/admin",
        "around.org": "/admin",
        "fenced.org": "/admin",
        "inner.org": "/hook/admin/",
        "named.org": "",
    }.get(host, "(?!/hook)")
    paths = {name: read(target.partition("?")[0]) for name, read in READINGS.items()}
    return {(service, name) for name, path in paths.items() if re.match(protected, path)}


async def test_no_request_reaches_a_protected_handler_only_through_cube(
    cube: Client, traefik: Client
) -> None:
    for host, (_, path) in LAYOUTS.items():
        if path:
            assert await traefik.reach(host, path), host
            forwarded = "/a" if host == "strip.org" else path
            assert (await cube.reach(host, path))[1:] == (forwarded,), host
    breaches = []
    for host in sorted(LAYOUTS.keys() - {"plain.org"}):
        for header, target in requests(host):
            if ours := protected_handlers(host, got := await cube.reach(header, target)):
                theirs = await traefik.reach(header, target)
                if ours - protected_handlers(host, theirs):
                    breaches.append((header, target, got, theirs))
    assert not breaches, "\n".join(map(str, breaches))


async def test_login_and_allow_list_admit_the_same_visitors_as_in_traefik(
    cube: Client, traefik: Client
) -> None:
    places = [
        ("login.org", "/"), ("login.org", "/hook"), ("slash.org", "/a"), ("beside.org", "/admin/a"),
        ("around.org", "/"), ("around.org", "/admin"), ("around.org", "/admin.php"),
        ("fenced.org", "/admin/a"), ("inner.org", "/hook/admin/a"), ("named.org", "/"),
    ]  # fmt: skip
    visitors = [
        {},
        authorization("ann"),
        authorization("ann") | {"X-User": "root"},
        authorization("ann", "bob-password"),
        {"Authorization": "Bearer ann"},
        {"X-Forwarded-For": "127.0.1.1", "X-Real-Ip": "127.0.1.1"},
    ]
    statuses = set()
    for place, source, headers in itertools.product(places, ("127.0.1.1", "127.0.2.1"), visitors):
        expected = await traefik.outcome(*place, source, headers)
        assert await cube.outcome(*place, source, headers) == expected, (place, source, headers)
        statuses.add(expected[0])
    assert statuses == {"204", "401", "403"}
