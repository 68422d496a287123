"""Tests of how the certificate loop follows the authority's limits and advice."""

import pytest
from msgspec.structs import replace

from cube.model import commands as c
from cube.model.job import DriverName
from cube.model.network.certificates import CertificateSettings, CertificateStage
from cube.model.outcome import Rejected
from cube.model.security.apps import App
from cube.sites import certificate_loop
from cube.sites.certificate_loop import CertificateOrderer
from cube.sites.core.certificate_status import site_view
from tests.support.builders import group, job
from tests.support.sites.certificate_loop import SHOP, Cluster
from tests.support.sites.certificate_orders import DAY, HOUR


@pytest.fixture(autouse=True)
def no_sleep(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(certificate_loop, "SLEEP_MAX_S", 0)


class IdleCluster(Cluster):
    async def changed(self, _index: int) -> None: ...

    async def work(self, leader: CertificateOrderer, steps: int = 3, after_ms: int = 0) -> None:
        self.now_ms += after_ms
        for _ in range(steps):
            await leader.step()

    def add_sites(self, name: str, hosts: list[str]) -> None:
        outcome = self.submit(
            job(name, {"web": group(driver=DriverName.DOCKER, image="nginx", ingress=tuple(hosts))})
        )
        assert not isinstance(outcome, Rejected), outcome

    def add_previews(self, count: int, domain: str = "example.com") -> list[str]:
        app = App(granted=(f"previews=pr-*.{domain}",), owned=(f"job=pr-{domain[0]}",))
        self.state = replace(self.state, apps=self.state.apps | {f"pr-{domain[0]}": app})
        hosts = [f"pr-{number}.{domain}" for number in range(count)]
        self.add_sites(f"pr-{domain[0]}", hosts)
        return hosts

    def certified(self, hosts: list[str]) -> int:
        return sum(self.kept(f"cert/{host}") is not None for host in hosts)


async def test_busy_authority_is_asked_again_soon_but_not_before_it_allows() -> None:
    cluster = IdleCluster()
    leader = cluster.leader()
    cluster.authority.busy_ms = 7_000
    await cluster.work(leader)
    cluster.authority.busy_ms = 0
    await cluster.work(leader, after_ms=6_000)
    assert cluster.stage() is CertificateStage.ORDERING
    await cluster.work(leader, after_ms=10_000)
    assert cluster.stage() is CertificateStage.VALID


async def test_recalled_certificate_is_renewed_within_six_hours_and_only_once() -> None:
    cluster = IdleCluster()
    leader = cluster.leader()
    await cluster.work(leader)
    await cluster.work(leader, after_ms=DAY)
    recalled = cluster.kept(f"cert/{SHOP}")
    cluster.authority.recalled.add(recalled.decode())
    for _ in range(3):
        await cluster.work(leader, after_ms=6 * HOUR)
        assert cluster.kept(f"cert/{SHOP}") != recalled
    assert len(cluster.authority.orders) == 2


async def test_previews_leave_production_half_of_a_weeks_certificates() -> None:
    cluster = IdleCluster()
    leader = cluster.leader()
    previews, others = cluster.add_previews(60), cluster.add_previews(1, "other.org")
    await cluster.work(leader, 100)
    assert (cluster.certified(previews), cluster.certified(others)) == (25, 1)
    assert "cert/*.example.com" in site_view(cluster.state, "pr-9.example.com", 0).certificate
    production = ["pr-help.example.com", *(f"site{number}.example.com" for number in range(23))]
    cluster.add_sites("sites", production)
    await cluster.work(leader, 100)
    assert cluster.certified([SHOP, *production]) == 25
    await cluster.work(leader, 100, after_ms=7 * DAY)
    assert cluster.certified(previews) == 50


async def test_removed_previews_count_for_a_week_and_are_then_forgotten() -> None:
    cluster = IdleCluster()
    leader = cluster.leader()
    removed = cluster.add_previews(25)
    await cluster.work(leader, 30)
    cluster.add_sites("pr-e", late := ["pr-late.example.com"])
    await cluster.work(leader, after_ms=6 * DAY)
    assert (cluster.certified(removed), cluster.certified(late)) == (25, 0)
    await cluster.work(leader, after_ms=DAY)
    assert (cluster.certified(removed), cluster.certified(late)) == (0, 1)


async def test_private_authority_gives_every_preview_a_certificate() -> None:
    cluster = IdleCluster()
    cluster.do(c.ChangeSettings(certificates=CertificateSettings(acme="https://ca.lan/acme")))
    previews = cluster.add_previews(30)
    await cluster.work(cluster.leader(), 40)
    assert cluster.certified(previews) == 30
