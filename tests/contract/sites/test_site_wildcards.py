"""Tests that the real Caddy gives a wildcard only its own requests and handshakes."""

import asyncio
import contextlib
import ssl
import time

import pytest
from cryptography import x509
from msgspec.structs import replace

from cube.model.ids import NodeId
from cube.model.middlewares import Middleware
from cube.sites.adapters.site_certificates import X509SiteCertificates
from cube.sites.core.proxy_config import SitePlanner
from tests.fakes.mesh_cluster import MeshCluster
from tests.support.builders import job
from tests.support.scheduler.proxy_ownership import with_sites
from tests.support.sites import site_paths
from tests.support.sites.proxy_config import web
from tests.support.sites.site_paths import Client
from tests.support.sites.site_proxy import CaddyProcess, caddy

__all__ = ["caddy"]  # fixtures

pytestmark = pytest.mark.promise("P1")
backends = site_paths.backends

# Caddy matches long lists of names and policies in another way than short ones.
MANY = [f"n{number}.a.org/x" for number in range(101)]
JOBS = {
    "web": ("*.a.org", "own.a.org/x", "plain.org"),
    "api": ("*.a.org/api", "admin.a.org", "part.a.org/x", *MANY),
}
# A request's Host header and path, and the job that must get it.
REQUESTS = [
    ("b.a.org", "/", "web"),
    ("B-_1.A.org:443", "/", "web"),
    ("b.a.org", "/api/a", "api"),
    ("a.org", "/", ""),
    ("c.b.a.org", "/", ""),
    ("admin.a.org", "/", "api"),
    ("ADMIN.a.org:1", "/", "api"),
    ("own.a.org", "/y", "web"),
    ("own.a.org", "/api", "web"),
    ("part.a.org", "/x", "api"),
    ("part.a.org", "/y", ""),
    ("Part.a.org", "/y", ""),
    ("N100.a.org", "/y", ""),
    ("N100.a.org", "/y/../x", ""),
    ("x,admin.a.org", "/", ""),
    ("%61dmin.a.org", "/", ""),
    ("b.a.org:,admin.a.org", "/", ""),
    (".a.org", "/", ""),
    ("*.a.org", "/", ""),
    ("b.a.org", "/a/../api", ""),
]


async def certified_name(port: int, name: str, authority: str) -> str:
    """Connect as a client that verifies the name, and return the name in the certificate."""
    tls = ssl.create_default_context(cadata=authority)
    _, writer = await asyncio.open_connection("127.0.0.1", port, ssl=tls, server_hostname=name)
    found = writer.get_extra_info("ssl_object").getpeercert(binary_form=True)
    writer.transport.abort()
    return x509.load_der_x509_certificate(found).subject.rfc4514_string().removeprefix("CN=")


async def test_wildcard_gets_only_the_names_that_no_other_site_has(
    caddy: CaddyProcess, backends: dict[str, str]
) -> None:
    cluster = MeshCluster("a")
    for name, names in JOBS.items():
        cluster.do(with_sites(name, *names))
    planned = SitePlanner(NodeId("id-a")).plan(cluster.state)
    sites = [replace(site, upstreams=(backends[site.job],)) for site in planned]
    now_ms = int(time.time() * 1000)
    made = {s.host: X509SiteCertificates().make(b"k" * 32, s.host, now_ms) for s in sites}
    await caddy.load(caddy.document(*sites, certificates=made))
    client = Client(caddy.ports[1])
    try:
        got = [(h, path, "".join((await client.reach(h, path))[:1])) for h, path, _ in REQUESTS]
        assert got == REQUESTS
        assert (await client.reach("admin.a.org.", "/"))[:1] != ("web",)
    finally:
        client.close()
    authority = made["*.a.org"].chain
    for name, expected in (("b.a.org", "*.a.org"), ("ADMIN.a.org", "admin.a.org")):
        assert await certified_name(caddy.ports[1], name, authority) == expected
    assert caddy.ask("/", "b.a.org")[0] == 308


async def test_wildcard_gets_no_spelling_of_a_guarded_site_of_the_same_service(
    caddy: CaddyProcess, backends: dict[str, str]
) -> None:
    guard = Middleware(sites=("admin.a.org", "b.a.org/admin"), allow=("192.0.2.0/24",))
    cluster = MeshCluster("a")
    group = web("*.a.org", "plain.org", *guard.sites, middlewares=(guard,))
    cluster.submit(job("web", {"web": group}))
    planned = SitePlanner(NodeId("id-a")).plan(cluster.state)
    sites = [replace(site, upstreams=(backends["web"],)) for site in planned]
    await caddy.load(caddy.document(*sites))
    hosts = ("admin.a.org", "Admin.a.org:1", "admin.a.org.", "x,admin.a.org", "%61dmin.a.org")
    paths = ("/admin", "/Admin", "/admin.php", "//admin", "/x/../admin", "/%61dmin")
    requests = [*((host, "/") for host in hosts), *(("b.a.org", path) for path in paths)]
    with contextlib.closing(Client(caddy.ports[1])) as client:
        assert await client.reach("b.a.org", "/")
        assert not [request for request in requests if await client.reach(*request)]
