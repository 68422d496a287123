"""Helpers for unit/sites/test_certificate_loop.py, which other tests use too."""

from cube.model import commands as c
from cube.model.errors import Unavailable
from cube.model.network.certificates import CertificateStage
from cube.model.outcome import Rejected
from cube.model.storage.stored_values import StoredKind, StoredRef
from cube.ports.cluster import Proposed
from cube.sites.certificate_loop import (
    CertificateDependencies,
    CertificateOrderer,
)
from cube.sites.core.acme_interface import NameCheckResult
from tests.fakes.authority import FakeAuthority
from tests.fakes.clock import FakeClock
from tests.fakes.dns_provider import FakeDnsProvider
from tests.support.builders import Machine, group, job

SHOP = "shop.example.com"
SEAL = b"sealed "


class Cluster(Machine):
    """A cluster state shared by successive leaders. The current leader dies after `dies_in` proposals."""

    def __init__(self) -> None:
        super().__init__()
        self.submit(job("shop", {"web": group(ingress=(SHOP,))}))
        self.leads_here = True
        self.dies_in = 1_000
        self.authority = FakeAuthority(self.ask, lambda: self.now_ms)
        self.dns = FakeDnsProvider()
        self.authority.txt_values = self.dns.values

    async def propose(self, body: c.Body, *, actor: str = "") -> Proposed:
        if not self.dies_in:
            raise Unavailable("this leader is dead")
        self.dies_in -= 1
        outcome = self.do(body, actor=actor)
        assert not isinstance(outcome, Rejected), outcome
        return Proposed(outcome, self.state.index)

    def seal(self, name: str, value: bytes) -> tuple[bytes, bytes]:
        return SEAL + value, b"f" * 32

    def kept(self, name: str) -> bytes | None:
        stored = self.state.stored.get(StoredRef(StoredKind.SECRET, name).key)
        return None if stored is None else stored.newest.data.removeprefix(SEAL)

    def ask(self, _name: str, token: str) -> str | None:
        known = self.state.acme_challenges.get(token)
        return known.answer if known is not None and self.leads_here else None

    async def check(self, name: str, token: str, answer: str) -> NameCheckResult:
        return NameCheckResult(self.ask(name, token) == answer, f"{name} leads elsewhere")

    def means(self) -> CertificateDependencies:
        clock = FakeClock()
        return CertificateDependencies(
            self,
            self.propose,
            self,
            self.authority,
            self,
            lambda: self.now_ms,
            clock,
            lambda: "random",
            self.dns,
        )

    def leader(self) -> CertificateOrderer:
        self.term += 1
        return CertificateOrderer(self.means(), self.term)

    def stage(self) -> CertificateStage | None:
        certificate = self.state.certificates.get(SHOP)
        return None if certificate is None else certificate.stage
