"""Contract tests for cube.sites.core.acme_interface.CertificateAuthority.

They run against both the fake authority and a real ACME server.
"""

import asyncio
import contextlib
import subprocess
import sys
import time
from collections.abc import Iterator
from pathlib import Path
from typing import Protocol

import msgspec
import psutil
import pytest
from cryptography import x509
from cryptography.hazmat.primitives import serialization

from cube.model.errors import Unavailable
from cube.sites.adapters.acme.authority import MODULE, AcmeAuthority
from cube.sites.adapters.acme.preflight import HttpNameChecker
from cube.sites.core.acme_interface import (
    CertificateAuthority,
    CertificateOrder,
    Issued,
    OrderRefused,
    RenewalQuery,
    Revocation,
)
from tests.fakes.authority import FakeAuthority
from tests.support.ports import free_port
from tests.support.servers import pebble
from tests.support.servers.pebble import HOST, Site

NAME = "shop.example.com"


class Rig(Protocol):
    """A certificate authority under test. `answers` maps challenge tokens to responses."""

    authority: CertificateAuthority
    answers: dict[str, str]
    order: CertificateOrder

    @property
    def orders(self) -> int: ...


class FakeRig:
    def __init__(self) -> None:
        self.answers: dict[str, str] = {}
        self.fake = FakeAuthority(
            lambda _, token: self.answers.get(token), lambda: int(time.time() * 1000)
        )
        self.authority: CertificateAuthority = self.fake
        self.order = CertificateOrder(name=NAME, directory="https://fake")

    @property
    def orders(self) -> int:
        return len(self.fake.orders)


class AcmeRig:
    def __init__(self, directory: Path) -> None:
        self.answers: dict[str, str] = {}
        self.site = Site(self.answers.get, HOST, free_port())
        self.pebble = pebble.Pebble(directory, HOST, self.site.port)
        self.authority: CertificateAuthority = AcmeAuthority()
        self.order = CertificateOrder(
            name=NAME, directory=self.pebble.url, ca_pem=self.pebble.ca_pem, email="a@example.com"
        )

    @property
    def orders(self) -> int:
        return self.pebble.orders

    def close(self) -> None:
        self.pebble.close()
        self.site.close()


@pytest.fixture(scope="module")
def acme(tmp_path_factory: pytest.TempPathFactory) -> Iterator[AcmeRig]:
    if not pebble.is_installed():
        pytest.skip("pebble is missing: apt-get install pebble")
    rig = AcmeRig(tmp_path_factory.mktemp("pebble"))
    try:
        yield rig
    finally:
        rig.close()


@pytest.fixture(params=["fake", "acme"])
def rig(request: pytest.FixtureRequest) -> Rig:
    if request.param == "fake":
        return FakeRig()
    found: AcmeRig = request.getfixturevalue("acme")
    found.answers.clear()
    return found


class FakeOrderHost:
    """A fake of the cluster's side of a certificate order.

    The fake records each step of the order. The step named by `dies_at` fails as if the node had
    lost leadership. If `leads_here` is true, the domain points to this cluster and the domain's
    ACME challenges are answered.
    """

    def __init__(self, rig: Rig, dies_at: str = "", *, leads_here: bool = True) -> None:
        self._leads_here = leads_here
        self._answers = rig.answers
        self._dies_at = dies_at
        self.order = rig.order
        self.steps: list[str] = []

    def _step(self, name: str) -> None:
        self.steps.append(name)
        if name == self._dies_at:
            raise Unavailable("another node leads")

    async def keep_account(self, key_pem: str) -> None:
        self._step("account")
        self.order = msgspec.structs.replace(self.order, account_key=key_pem)

    async def keep_order(self, url: str, key_pem: str) -> None:
        self._step("order")
        self.order = msgspec.structs.replace(self.order, order_url=url, certificate_key=key_pem)

    async def answer(self, token: str, answer: str) -> None:
        self._step("answer")
        if self._leads_here:
            self._answers[token] = answer


async def place_order(
    rig: Rig, order_host: FakeOrderHost, order: CertificateOrder | None = None
) -> Issued:
    return await rig.authority.order(order or rig.order, order_host)


async def test_acme_account_and_order_are_saved_before_challenge_is_answered(rig: Rig) -> None:
    order_host = FakeOrderHost(rig)
    issued = await place_order(rig, order_host)
    assert order_host.steps == ["account", "order", "answer"]
    assert issued.key == order_host.order.certificate_key
    assert issued.from_ms <= time.time() * 1000 < issued.until_ms


@pytest.mark.parametrize("dies_at", ["answer", ""])
async def test_certificate_order_resumes_under_new_leader(rig: Rig, dies_at: str) -> None:
    """The first leader dies either during the order or just before it reports the result."""
    first, before = FakeOrderHost(rig, dies_at), rig.orders
    issued = None
    if dies_at:
        with pytest.raises(Unavailable):
            await place_order(rig, first)
    else:
        issued = await place_order(rig, first)
    second = FakeOrderHost(rig)
    again = await place_order(rig, second, first.order)
    assert again.key == first.order.certificate_key
    assert issued is None or again.chain == issued.chain
    assert rig.orders == before + 1
    assert "account" not in second.steps and "order" not in second.steps


async def test_new_order_is_placed_if_the_saved_acme_order_is_not_found(
    rig: Rig,
) -> None:
    first = FakeOrderHost(rig)
    await place_order(rig, first)
    second = FakeOrderHost(rig)
    stale = msgspec.structs.replace(first.order, order_url=f"{first.order.order_url}x")
    assert (await place_order(rig, second, stale)).key == second.order.certificate_key
    assert "order" in second.steps


async def test_order_is_rejected_with_reason_when_challenge_is_not_answered(rig: Rig) -> None:
    order_host = FakeOrderHost(rig, leads_here=False)
    with pytest.raises(OrderRefused, match=f"http://{NAME}"):
        await place_order(rig, order_host)
    with pytest.raises(OrderRefused, match=f"http://{NAME}"):  # Resuming the order later fails too.
        await place_order(rig, FakeOrderHost(rig), order_host.order)


# Failures specific to a real ACME server


async def error_message(rig: AcmeRig, **changes: str) -> str:
    with pytest.raises(Unavailable) as caught:
        await place_order(rig, FakeOrderHost(rig), msgspec.structs.replace(rig.order, **changes))
    return str(caught.value)


async def test_error_explains_why_the_acme_server_cannot_be_used(acme: AcmeRig) -> None:
    assert "its CA is not trusted" in await error_message(acme, ca_pem="")
    unreachable = f"https://127.0.0.1:{free_port()}/dir"
    assert (
        await error_message(acme, directory=unreachable)
        == f"cannot reach {unreachable}: Connection refused"
    )
    wrong = f"{acme.order.directory}x"
    assert await error_message(acme, directory=wrong) == (
        f"{wrong} is not an ACME server: HTTP 404"
    )


async def test_order_fails_when_authority_requires_external_account_binding(tmp_path: Path) -> None:
    if not pebble.is_installed():
        pytest.skip("pebble is missing: apt-get install pebble")
    closed = pebble.Pebble(
        tmp_path,
        HOST,
        free_port(),
        externalAccountBindingRequired=True,
        externalAccountMACKeys={"kid-1": "zWNDZM6eQGHWpSRTPal5eIUYFTu7EajVIoguysqZ9wG44nMEtx3MUAs"},
    )
    order = CertificateOrder(name=NAME, directory=closed.url, ca_pem=closed.ca_pem)
    rig = FakeRig()
    try:
        with pytest.raises(OrderRefused, match="external account binding"):
            await AcmeAuthority().order(order, FakeOrderHost(rig))
    finally:
        closed.close()


async def test_new_certificate_need_not_be_renewed(rig: Rig) -> None:
    issued = await place_order(rig, FakeOrderHost(rig))
    pems = {NAME: issued.key + issued.chain}
    query = RenewalQuery(directory=rig.order.directory, ca_pem=rig.order.ca_pem, pems=pems)
    assert (await rig.authority.renewal_times_ms(query)).get(NAME, issued.until_ms) > (
        time.time() * 1000
    )


def children() -> list[psutil.Process]:
    """Return the subprocesses that handle certificate orders, ignoring zombies from earlier tests."""
    found = []
    for child in psutil.Process().children():
        with contextlib.suppress(psutil.NoSuchProcess):  # This also catches ZombieProcess.
            if MODULE in child.cmdline():
                found.append(child)
    return found


@pytest.mark.parametrize("how", ["cancelled", "too slow"])
async def test_abandoned_order_leaves_no_process_or_temporary_files(
    acme: AcmeRig, how: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("TMPDIR", str(tmp_path))

    class Slow(FakeOrderHost):
        async def answer(self, token: str, answer: str) -> None:
            challenged.set()
            await asyncio.Event().wait()

    challenged = asyncio.Event()
    authority = AcmeAuthority(timeout_s=5 if how == "too slow" else 60)
    working = asyncio.create_task(authority.order(acme.order, Slow(acme)))
    challenge_wait = asyncio.create_task(challenged.wait())
    await asyncio.wait({challenge_wait, working}, return_when=asyncio.FIRST_COMPLETED)
    assert challenge_wait.done(), working.exception()
    assert len(children()) == 1
    if how == "cancelled":
        working.cancel()
        with pytest.raises(asyncio.CancelledError):
            await working
    else:
        with pytest.raises(Unavailable, match="was not ready within 5s"):
            await working
    assert children() == []
    assert list(tmp_path.iterdir()) == []


async def test_issued_certificate_matches_domain_and_private_key(acme: AcmeRig) -> None:
    issued = await place_order(acme, FakeOrderHost(acme))
    certificate = x509.load_pem_x509_certificates(issued.chain.encode())[0]
    names = certificate.extensions.get_extension_for_class(x509.SubjectAlternativeName).value
    assert names.get_values_for_type(x509.DNSName) == [NAME]
    key = serialization.load_pem_private_key(issued.key.encode(), None)
    assert certificate.public_key() == key.public_key()


def test_agent_does_not_import_acme_library() -> None:
    code = "import sys, cube.agent.run; print([n for n in ('acme', 'josepy') if n in sys.modules])"
    done = subprocess.run([sys.executable, "-c", code], capture_output=True, text=True, check=True)
    assert done.stdout.strip() == "[]"


# Tests for the domain check that precedes a certificate order


async def test_domain_check_passes_only_if_domain_serves_expected_acme_challenge_response() -> None:
    answers = {"token": "answer"}
    site = Site(answers.get, HOST, free_port())
    try:
        checker = HttpNameChecker(site.port)
        assert (await checker.check("localhost", "token", "answer")).leads_here
        other = await checker.check("localhost", "token", "another")
        assert other.message.endswith("does not point to a node of this cluster")
        unknown = await checker.check("no-such-name.invalid", "token", "answer")
        assert unknown.message == (
            "no-such-name.invalid has no address; point its DNS record to a node"
        )
        assert other.is_answered and unknown.is_answered
    finally:
        site.close()
    silent = await HttpNameChecker(free_port()).check("localhost", "token", "answer")
    assert not silent.leads_here and not silent.is_answered


async def test_domain_check_reaches_the_nodes_own_public_address_at_its_local_one() -> None:
    site = Site({"token": "answer"}.get, "127.0.0.3", free_port())
    try:
        for own, leads_here in ((["127.0.0.1"], True), (["127.0.0.2"], False)):
            checker = HttpNameChecker(site.port, own=[*own, "::1"], local="127.0.0.3")
            assert (await checker.check("localhost", "token", "answer")).leads_here is leads_here
    finally:
        site.close()


async def test_stolen_account_is_deactivated_and_stolen_certificate_revoked(rig: Rig) -> None:
    first = FakeOrderHost(rig)
    old = await place_order(rig, first)
    stolen = first.order.account_key
    for _ in range(2):  # The next leader may repeat these steps.
        second = FakeOrderHost(rig)
        await place_order(
            rig, second, msgspec.structs.replace(rig.order, stolen_account_key=stolen)
        )
        assert second.order.account_key not in ("", stolen)
        await rig.authority.revoke(
            Revocation(
                directory=rig.order.directory, ca_pem=rig.order.ca_pem, pem=old.key + old.chain
            )
        )
    with pytest.raises(OrderRefused, match="deactivated"):
        await place_order(
            rig, FakeOrderHost(rig), msgspec.structs.replace(rig.order, account_key=stolen)
        )
    if isinstance(rig, AcmeRig):
        serial = x509.load_pem_x509_certificate(old.chain.encode()).serial_number
        assert rig.pebble.status(serial) == "Revoked"
