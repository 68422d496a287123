"""Tests for ordering certificates when the leader can die at any point."""

import asyncio
import contextlib

import msgspec
import pytest
from cryptography import x509

from cube.model import commands as c
from cube.model.network.certificates import CertificateStage
from cube.model.outcome import Done
from cube.model.security.rotation import CaRotation, RotationPhase
from cube.model.storage.stored_values import StoredKind
from cube.ports.cluster import Proposed
from cube.sites import certificate_loop, terms
from cube.sites.adapters.site_certificates import X509SiteCertificates, expiry_ms
from cube.sites.certificate_loop import (
    CertificateOrderer,
    keep_certificates,
)
from cube.sites.core.certificate_status import site_view
from cube.sites.core.certificates import OrderNext, SleepUntil, decide
from tests.support.sites.certificate_loop import SEAL, SHOP, Cluster

# An order takes six proposals: name probe, start, account, order, challenge and certificate.
STEPS = 6


@pytest.mark.parametrize("dies_in", range(STEPS + 1))
async def test_next_leader_finishes_certificate_order_after_crash_at_any_step(dies_in: int) -> None:
    cluster = Cluster()
    cluster.dies_in = dies_in
    await cluster.leader().step()
    assert (cluster.stage() is CertificateStage.VALID) is (dies_in == STEPS)
    if dies_in < STEPS:
        cluster.dies_in = 1_000
        await cluster.leader().step()
    assert cluster.stage() is CertificateStage.VALID
    certificate = cluster.kept(f"cert/{SHOP}")
    assert certificate is not None and certificate.startswith(b"key")
    # If the leader dies after the CA creates the order but before the order is stored, a second
    # order is needed.
    assert len(cluster.authority.orders) == (2 if dies_in == 3 else 1)
    assert len(cluster.authority.accounts) == 1


async def test_domain_that_points_elsewhere_is_reported_and_no_certificate_is_ordered(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(certificate_loop, "PROBE_TIMEOUT_S", 0)
    cluster = Cluster()
    cluster.leads_here = False
    leader = cluster.leader()
    await leader.step()
    certificate, index = cluster.state.certificates[SHOP], cluster.state.index
    assert (certificate.stage, certificate.message) == (
        CertificateStage.WAITING,
        f"{SHOP} leads elsewhere",
    )
    cluster.now_ms += 10_000
    await leader.step()
    assert cluster.state.index == index, "the log has nothing of a look that found the same"
    assert not cluster.authority.orders
    cluster.leads_here = True
    cluster.now_ms += 10_000
    await leader.step()
    assert cluster.stage() is CertificateStage.VALID


async def test_certificate_order_is_reused_when_domain_temporarily_points_elsewhere(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(certificate_loop, "CHALLENGE_TIMEOUT_S", 0)
    cluster = Cluster()
    leader, keep_order = cluster.leader(), certificate_loop._ClusterOrderStore.keep_order

    async def keep_order_then_repoint_name(
        self: certificate_loop._ClusterOrderStore, url: str, key_pem: str
    ) -> None:
        await keep_order(self, url, key_pem)
        cluster.leads_here = False

    monkeypatch.setattr(
        certificate_loop._ClusterOrderStore, "keep_order", keep_order_then_repoint_name
    )
    await leader.step()
    assert cluster.stage() is CertificateStage.WAITING
    cluster.leads_here = True
    cluster.now_ms += 10_000
    await leader.step()
    assert cluster.stage() is CertificateStage.VALID
    assert len(cluster.authority.orders) == 1


async def test_rejection_by_the_ca_delays_the_next_attempt_but_an_unreachable_ca_does_not() -> None:
    cluster = Cluster()
    cluster.authority.is_away = True
    leader = cluster.leader()
    await leader.step()
    certificate = cluster.state.certificates[SHOP]
    assert (certificate.stage, certificate.message) == (
        CertificateStage.ORDERING,
        "cannot reach the authority",
    )
    cluster.authority.is_away = False
    cluster.authority._fetch_challenge = lambda _name, _token: None
    cluster.now_ms += 10_000
    await leader.step()
    certificate = cluster.state.certificates[SHOP]
    assert certificate.stage is CertificateStage.FAILED
    assert certificate.retry_at_ms == cluster.now_ms + 3_600_000
    assert cluster.kept("acme/order") is None


async def test_certificate_order_is_cancelled_when_leadership_ends(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(terms, "TICK_S", 0.001)
    cluster, started, ended = Cluster(), asyncio.Event(), asyncio.Event()
    term: int | None = None

    async def order(*_: object) -> None:
        started.set()
        try:
            await asyncio.Event().wait()
        finally:
            ended.set()

    monkeypatch.setattr(cluster.authority, "order", order)
    running = asyncio.create_task(keep_certificates(cluster.means(), lambda: term))
    await asyncio.sleep(0.01)
    assert cluster.stage() is None, "another node leads"
    term = cluster.term
    async with asyncio.timeout(30):
        await started.wait()
        term = None
        await ended.wait()
    running.cancel()
    with contextlib.suppress(asyncio.CancelledError):
        await running


def end_rotation(cluster: Cluster, *, compromised: bool = True) -> None:
    """Apply the last step of a CA rotation."""
    rotation = CaRotation(
        phase=RotationPhase.CERTIFY,
        ca_certificate_pem="new ca",
        ca_key_sealed=b"key",
        cluster_key_id="",  # This id matches the encrypted values that Cluster.seal produces.
        compromised=compromised,
    )
    trust = msgspec.structs.replace(cluster.state.trust, rotation=rotation)
    cluster.state = msgspec.structs.replace(cluster.state, trust=trust)
    assert cluster.do(c.EndRotationPhase("", RotationPhase.CERTIFY)) == Done()


async def test_compromised_certificate_is_served_until_replaced_and_then_revoked() -> None:
    cluster = Cluster()
    leader = cluster.leader()
    await leader.step()
    old, account = cluster.kept(f"cert/{SHOP}") or b"", cluster.kept("acme/account") or b""
    end_rotation(cluster, compromised=False)
    assert isinstance(decide(cluster.state, [SHOP], cluster.now_ms, {}), SleepUntil)
    end_rotation(cluster)
    assert isinstance(decide(cluster.state, [SHOP], cluster.now_ms, {}), OrderNext)
    cluster.authority.is_away = True
    await leader.step()
    assert cluster.kept(f"cert/{SHOP}") == old
    assert "may have been stolen" in site_view(cluster.state, SHOP, cluster.now_ms).certificate
    cluster.authority.is_away = False
    await cluster.leader().step()
    assert cluster.kept(f"cert/{SHOP}") not in (None, old)
    assert cluster.kept("acme/account") not in (None, account)
    assert cluster.authority.revoked == {old.decode()}
    assert cluster.authority.deactivated == {account.decode()}
    assert isinstance(decide(cluster.state, [SHOP], cluster.now_ms, {}), SleepUntil)


async def test_order_started_before_key_compromise_yields_no_certificate(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    cluster = Cluster()
    keep_order = certificate_loop._ClusterOrderStore.keep_order

    async def keep_order_then_compromise(
        self: certificate_loop._ClusterOrderStore, url: str, key_pem: str
    ) -> None:
        await keep_order(self, url, key_pem)
        end_rotation(cluster)

    async def propose(body: c.Body, *, actor: str = "") -> Proposed:
        return Proposed(cluster.do(body, actor=actor), cluster.state.index)

    # This replacement tolerates rejected commands, which the test expects.
    monkeypatch.setattr(cluster, "propose", propose)
    leader = cluster.leader()
    with monkeypatch.context() as patch:
        patch.setattr(certificate_loop._ClusterOrderStore, "keep_order", keep_order_then_compromise)
        await leader.step()
    assert cluster.kept(f"cert/{SHOP}") is None
    await cluster.leader().step()
    assert (cluster.kept(f"cert/{SHOP}") or b"").startswith(b"key 2")


async def test_leader_records_when_a_users_certificate_expires() -> None:
    cluster = Cluster()
    made = X509SiteCertificates().make(b"key", SHOP, cluster.now_ms)
    pem = (made.chain + made.key).encode()
    cluster.do(c.StoreVersion(StoredKind.SECRET, f"cert/{SHOP}", SEAL + pem, len(pem), bytes(32)))
    cluster.term += 1
    leader = CertificateOrderer(cluster.means()._replace(expiry_ms=expiry_ms), cluster.term)
    await leader._note_expiries(cluster.state)
    expected = x509.load_pem_x509_certificate(pem).not_valid_after_utc
    assert (
        f"valid until {expected:%Y-%m-%d}"
        in site_view(cluster.state, SHOP, cluster.now_ms).certificate
    )
