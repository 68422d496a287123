"""Tests for renewing node certificates halfway through their lifetime and retrying failed renewals."""

import asyncio

import msgspec
import pytest

from cube.model.errors import BadPacket, Unavailable
from cube.model.ids import ClusterId, NodeId
from cube.model.security.trust import BACKDATE_MS, NODE_CERTIFICATE_MS, NodeCertificate, NodeRole
from cube.trust.joining import certificates
from cube.trust.joining.certificates import Renewal
from tests.support.virtual_time import VirtualClock, run_virtual

DAY_S = 86_400


@pytest.fixture
def _long_check_interval(monkeypatch: pytest.MonkeyPatch) -> None:
    """Poll less often, because these tests simulate months."""
    monkeypatch.setattr(certificates, "RENEW_CHECK_INTERVAL_S", 600.0)


class Node:
    def __init__(self, clock: VirtualClock) -> None:
        self.clock = clock
        self.renewed_ms: list[int] = []
        self.failures: list[Exception] = []
        self.tries = 0
        self.certificate = self.issued()

    def issued(self) -> NodeCertificate:
        now_ms = self.clock.now_ms()
        return NodeCertificate(
            cluster_id=ClusterId("c"),
            node_id=NodeId("n"),
            role=NodeRole.NODE,
            serial=1,
            fingerprint="",
            not_before_ms=now_ms - BACKDATE_MS,
            not_after_ms=now_ms + NODE_CERTIFICATE_MS,
        )

    def renew(self) -> None:
        self.tries += 1
        if self.failures:
            raise self.failures.pop()
        self.renewed_ms.append(self.clock.now_ms())
        self.certificate = self.issued()


async def run_renewal(node: Node, days: float) -> None:
    task = asyncio.create_task(
        Renewal(clock=node.clock, present=lambda: node.certificate, renew=node.renew).run()
    )
    await asyncio.sleep(days * DAY_S)
    assert not task.done()
    task.cancel()
    with pytest.raises(asyncio.CancelledError):
        await task


@pytest.mark.usefixtures("_long_check_interval")
def test_certificate_is_renewed_halfway_through_its_lifetime() -> None:
    async def main() -> None:
        node = Node(VirtualClock())
        issued_ms = node.clock.now_ms()
        await run_renewal(node, 44.9)
        assert node.renewed_ms == []
        await run_renewal(node, 0.2)
        assert len(node.renewed_ms) == 1
        assert abs(node.renewed_ms[0] - issued_ms - 45 * DAY_S * 1000) < 60_000 * 10
        await run_renewal(node, 46)
        assert len(node.renewed_ms) == 2

    run_virtual(main())


def test_certificate_dated_in_the_future_is_renewed_immediately() -> None:
    """A certificate that was issued while the clock was ahead may not be valid yet. It also expires
    too late.
    """

    async def main() -> None:
        node = Node(VirtualClock())
        for days in (2, 73 * 365):
            future = node.clock.now_ms() + days * DAY_S * 1000
            node.certificate = msgspec.structs.replace(
                node.issued(), not_after_ms=future + NODE_CERTIFICATE_MS
            )
            node.renewed_ms.clear()
            await run_renewal(node, 1 / 1440)
            assert len(node.renewed_ms) == 1

    run_virtual(main())


def test_good_certificate_is_not_replaced_when_local_clock_is_behind() -> None:
    """The other nodes would consider a newly issued certificate to be expired."""

    async def main() -> None:
        node, is_synced = Node(VirtualClock()), False
        future_ms = node.clock.now_ms() + 300 * DAY_S * 1000
        good = msgspec.structs.replace(node.issued(), not_after_ms=future_ms + NODE_CERTIFICATE_MS)
        node.certificate = good
        renewal = Renewal(
            clock=node.clock,
            present=lambda: node.certificate,
            renew=node.renew,
            is_synced=lambda: is_synced,
        )
        runs = asyncio.create_task(renewal.run())
        await asyncio.sleep(60)
        assert node.certificate == good and not runs.done()
        # other nodes confirm this node's clock, so the certificate's dates must be wrong
        is_synced = True
        await asyncio.sleep(60)
        assert len(node.renewed_ms) == 1

    run_virtual(main())


@pytest.mark.usefixtures("_long_check_interval")
def test_failed_certificate_renewal_is_retried() -> None:
    async def main() -> None:
        node = Node(VirtualClock())
        node.failures = [Unavailable("no quorum"), BadPacket("nonsense"), Unavailable("no")]
        await run_renewal(node, 46)
        assert (node.tries, len(node.renewed_ms)) == (4, 1)

    run_virtual(main())


@pytest.mark.usefixtures("_long_check_interval")
def test_renewal_does_not_busy_loop_when_it_fails_to_obtain_a_fresh_certificate() -> None:
    async def main() -> None:
        node = Node(VirtualClock())

        def nothing_new() -> None:
            node.tries += 1

        node.certificate = node.issued()
        task = asyncio.create_task(
            Renewal(clock=node.clock, present=lambda: node.certificate, renew=nothing_new).run()
        )
        await asyncio.sleep(46 * DAY_S)
        assert node.tries <= DAY_S / 60 + 1
        task.cancel()
        await asyncio.wait([task])

    run_virtual(main())


def test_certificate_for_another_address_is_renewed_immediately() -> None:
    async def main() -> None:
        node = Node(VirtualClock())
        renewal = Renewal(
            clock=node.clock,
            present=lambda: node.certificate,
            renew=node.renew,
            fits=lambda: bool(node.renewed_ms),
        )
        task = asyncio.create_task(renewal.run())
        await asyncio.sleep(DAY_S)
        task.cancel()
        assert len(node.renewed_ms) == 1

    run_virtual(main())
