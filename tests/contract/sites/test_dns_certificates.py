"""Tests of DNS-01 certificates with a real authority (Pebble), name server (BIND) and proxy."""

import asyncio
import contextlib
import ssl
import time
from collections.abc import Iterator
from pathlib import Path

import dns.resolver
import pytest

from cube.model import commands as c
from cube.model.dns import DnsSettings
from cube.model.network.certificates import CertificateSettings
from cube.model.network.ingress import IngressSettings
from cube.sites.adapters.acme import authority, propagation
from cube.sites.adapters.acme.propagation import Server, await_record, name_servers
from cube.sites.adapters.site_certificates import X509SiteCertificates
from cube.sites.adapters.zones.provider import ProcessDnsProvider
from cube.sites.certificate_loop import CertificateDependencies
from cube.sites.core.proxy_config import Site
from tests.support.ports import free_port
from tests.support.programs import require
from tests.support.servers import acme_with_bind
from tests.support.servers.bind import Bind
from tests.support.servers.pebble import HOST, Pebble
from tests.support.sites import site_proxy
from tests.support.sites.dns_challenges import ALL, TXT, ZONE, ZonedCluster
from tests.support.sites.site_proxy import CaddyProcess

caddy = site_proxy.caddy


@pytest.fixture
def bind(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[Bind]:
    require("named")
    records = '_acme-challenge TXT "theirs"\n* A 192.0.2.1'
    with contextlib.closing(Bind(tmp_path, records=records)) as made:
        monkeypatch.setattr(authority, "MODULE", acme_with_bind.__name__)
        monkeypatch.setenv(acme_with_bind.VARIABLE, str(made.port))
        monkeypatch.setattr(dns.resolver, "default_resolver", acme_with_bind.resolver_at(made.port))
        yield made


@pytest.fixture
def pebble(tmp_path: Path, bind: Bind) -> Iterator[Pebble]:
    require("pebble")
    made = Pebble(tmp_path, HOST, free_port(), resolver=f"{bind.host}:{bind.port}")
    with contextlib.closing(made):
        yield made


class RealCluster(ZonedCluster):
    """A cluster whose leader uses the real adapters. Nothing answers its HTTP challenges."""

    def __init__(self, bind: Bind, pebble: Pebble) -> None:
        super().__init__(ALL, ZONE)
        self.now_ms, self.is_private = int(time.time() * 1000), True
        self._provider = ProcessDnsProvider(lambda _name: bind.credentials.encode())
        acme = CertificateSettings(acme=pebble.url, acme_ca=pebble.ca_pem)
        ingress = IngressSettings(dns=DnsSettings("rfc2136", ZONE, ttl_s=1))
        self.do(c.ChangeSettings(certificates=acme, ingress=ingress))

    def means(self) -> CertificateDependencies:
        return super().means()._replace(authority=authority.AcmeAuthority(), dns=self._provider)


async def verified_serial(cluster: RealCluster, caddy: CaddyProcess, root: str, name: str) -> str:
    """Serve the cluster's certificates, and return the serial that a verifying client sees."""
    read = X509SiteCertificates().read
    found = {host: read(cluster.kept(f"cert/{host}") or b"", host) for host in (ZONE, ALL)}
    sites = [Site(host, "", "shop", "web", ("127.0.0.1:9",)) for host in found]
    await caddy.load(caddy.document(*sites, certificates=found))
    tls = ssl.create_default_context(cadata=root)
    _, writer = await asyncio.open_connection(HOST, caddy.ports[1], ssl=tls, server_hostname=name)
    serial = str(writer.get_extra_info("peercert")["serialNumber"])
    writer.transport.abort()
    return serial


async def test_wildcard_and_its_private_domain_are_certified_and_renewed_through_dns(
    bind: Bind, pebble: Pebble, caddy: CaddyProcess
) -> None:
    cluster, root = RealCluster(bind, pebble), pebble.root()
    cluster.dies_in = 4  # after it has created the record
    await cluster.leader().step()
    assert len(bind.lookup(TXT, "TXT")) == 2
    cluster.dies_in = 1_000
    await cluster.settle()
    cluster.now_ms += 1_000
    await cluster.settle()
    assert [cluster.status(name)[:5] for name in (ALL, ZONE)] == ["valid"] * 2, pebble.log
    assert (pebble.orders, bind.lookup(TXT, "TXT")) == (2, ["theirs"])
    first = await verified_serial(cluster, caddy, root, f"any.{ZONE}")
    assert await verified_serial(cluster, caddy, root, ZONE) != first
    cluster.now_ms = cluster.state.certificates[ALL].until_ms - 1
    leader = cluster.leader()
    await leader.step()
    await leader.step()
    assert (pebble.orders, bind.lookup(TXT, "TXT")) == (3, ["theirs"])
    assert await verified_serial(cluster, caddy, root, f"any.{ZONE}") != first


def test_order_waits_for_every_name_server_that_answers(
    bind: Bind, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(propagation, "QUERY_TIMEOUT_S", 1.0)
    [primary] = name_servers(ZONE)
    assert primary == (f"ns.{ZONE}", *bind.address)
    (tmp_path / "second").mkdir()
    with contextlib.closing(Bind(tmp_path / "second")) as late:
        servers = [primary, Server("late", *late.address)]
        assert await_record(servers, TXT, "theirs", limit_s=0) == "late"
        monkeypatch.setattr(time, "sleep", lambda _: late.add(TXT, "TXT", "theirs"))
        assert await_record([*servers, Server("silent", HOST, free_port())], TXT, "theirs") == ""
        monkeypatch.undo()
