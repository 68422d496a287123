"""Helpers for unit/sites/test_dns_challenges.py, which other tests use too."""

from msgspec.structs import replace

from cube.model import commands as c
from cube.model.dns import DnsSettings, Record, RecordType
from cube.model.network.ingress import IngressSettings
from cube.sites.certificate_loop import CertificateOrderer
from cube.sites.core.acme_interface import NameCheckResult
from cube.sites.core.certificate_status import site_view
from cube.sites.core.certificates import SleepUntil, decide
from cube.sites.core.certified_names import certified_names
from tests.support.builders import group, job
from tests.support.sites.certificate_loop import Cluster

ZONE, ALL, SHOP = "example.test", "*.example.test", "shop.example.test"
TXT = f"_acme-challenge.{ZONE}"
THEIRS = Record(RecordType.TXT, "another client's challenge")
PROVIDER = c.ChangeSettings(ingress=IngressSettings(dns=DnsSettings("rfc2136", ZONE)))


class ZonedCluster(Cluster):
    """A cluster with a DNS provider, whose zone already has a TXT record of someone else's."""

    def __init__(self, *sites: str) -> None:
        super().__init__()
        self.submit(job("shop", {"web": group(ingress=sites)}))
        self.do(PROVIDER)
        self.dns.records[TXT] = {THEIRS}
        self.is_private = False

    async def check(self, name: str, token: str, answer: str) -> NameCheckResult:
        return replace(await super().check(name, token, answer), is_private=self.is_private)

    async def settle(self, leader: CertificateOrderer | None = None) -> None:
        """Let a leader, by default a new one, take every step that is due."""
        leader = leader or self.leader()
        for _ in range(20):
            names, times = (
                certified_names(self.state),
                (leader._checked_at_ms, leader._cleaned_at_ms),
            )
            if isinstance(decide(self.state, names, self.now_ms, *times), SleepUntil):
                return
            await leader.step()
        raise AssertionError("the leader never rests")

    def status(self, name: str) -> str:
        return site_view(self.state, name, self.now_ms).certificate
