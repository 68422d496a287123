"""cube.sites.core.acme_interface.CertificateAuthority: the fake of the tests, and ACME with a
real server."""

from __future__ import annotations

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
from cube.sites.adapters.acme.preflight import HttpNameLooks
from cube.sites.core.acme_interface import (
    CertificateAuthority,
    CertificateOrder,
    Issued,
    OrderRefused,
    Revocation,
)
from tests.fakes.authority import FakeAuthority
from tests.support import pebble
from tests.support.pebble import HOST, Site
from tests.support.ports import free_port

NAME = "shop.example.com"


class Rig(Protocol):
    """`answers`: token → what every name says to it."""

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
    if not pebble.is_there():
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


class Desk:
    """`dies_at`: the cluster does not agree to this step any more. `leads_here`: names answer."""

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


async def ordered(rig: Rig, desk: Desk, order: CertificateOrder | None = None) -> Issued:
    return await rig.authority.order(order or rig.order, desk)


async def test_what_another_leader_needs_is_kept_before_the_authority_asks(rig: Rig) -> None:
    desk = Desk(rig)
    issued = await ordered(rig, desk)
    assert desk.steps == ["account", "order", "answer"]
    assert issued.key == desk.order.certificate_key
    assert issued.from_ms <= time.time() * 1000 < issued.until_ms


@pytest.mark.parametrize("dies_at", ["answer", ""])
async def test_an_order_goes_on_under_another_leader(rig: Rig, dies_at: str) -> None:
    """Where the first died in the middle of it, and where it had only not told yet."""
    first, before = Desk(rig, dies_at), rig.orders
    issued = None
    if dies_at:
        with pytest.raises(Unavailable):
            await ordered(rig, first)
    else:
        issued = await ordered(rig, first)
    second = Desk(rig)
    again = await ordered(rig, second, first.order)
    assert again.key == first.order.certificate_key
    assert issued is None or again.chain == issued.chain
    assert rig.orders == before + 1
    assert "account" not in second.steps and "order" not in second.steps


async def test_an_order_that_the_authority_has_forgotten_is_made_again(rig: Rig) -> None:
    first = Desk(rig)
    await ordered(rig, first)
    second = Desk(rig)
    stale = msgspec.structs.replace(first.order, order_url=f"{first.order.order_url}x")
    assert (await ordered(rig, second, stale)).key == second.order.certificate_key
    assert "order" in second.steps


async def test_a_name_that_does_not_answer_is_refused_with_the_reason(rig: Rig) -> None:
    desk = Desk(rig, leads_here=False)
    with pytest.raises(OrderRefused, match=f"http://{NAME}"):
        await ordered(rig, desk)
    with pytest.raises(OrderRefused, match=f"http://{NAME}"):  # also who asks for it later
        await ordered(rig, Desk(rig), desk.order)


# What only the real one can do wrong


async def refusal(rig: AcmeRig, **changes: str) -> str:
    with pytest.raises(Unavailable) as caught:
        await ordered(rig, Desk(rig), msgspec.structs.replace(rig.order, **changes))
    return str(caught.value)


async def test_an_authority_that_cannot_be_asked_is_named_with_the_reason(acme: AcmeRig) -> None:
    assert "its CA is not trusted" in await refusal(acme, ca_pem="")
    away = f"https://127.0.0.1:{free_port()}/dir"
    assert await refusal(acme, directory=away) == f"cannot reach {away}: Connection refused"
    wrong = f"{acme.order.directory}x"
    assert await refusal(acme, directory=wrong) == (f"{wrong} is not an ACME server: HTTP 404")


async def test_an_authority_whose_accounts_are_made_elsewhere_is_refused(tmp_path: Path) -> None:
    if not pebble.is_there():
        pytest.skip("pebble is missing: apt-get install pebble")
    closed = pebble.Pebble(
        tmp_path, HOST, free_port(), externalAccountBindingRequired=True,
        externalAccountMACKeys={"kid-1": "zWNDZM6eQGHWpSRTPal5eIUYFTu7EajVIoguysqZ9wG44nMEtx3MUAs"},
    )  # fmt: skip
    order = CertificateOrder(name=NAME, directory=closed.url, ca_pem=closed.ca_pem)
    rig = FakeRig()
    try:
        with pytest.raises(OrderRefused, match="external account binding"):
            await AcmeAuthority().order(order, Desk(rig))
    finally:
        closed.close()


def test_an_authority_says_in_words_how_long_it_wants_to_be_left_alone() -> None:
    """In a process of its own, as it is used: the library stays out of this one."""
    code = """
import datetime
from acme.messages import Error
from cube.sites.adapters.acme.ordering import _judged
at = datetime.datetime.now(datetime.UTC) + datetime.timedelta(hours=5)
detail = f"too many certificates (5) already issued, retry after {at:%Y-%m-%d %H:%M:%S} UTC: see"
refused = _judged(Error.with_code("rateLimited", detail=detail))
assert refused.message == detail
assert 17_900_000 < refused.retry_after_ms <= 18_000_000, refused
assert _judged(Error.with_code("rejectedIdentifier", detail="no")).retry_after_ms == 0
assert type(_judged(Error.with_code("serverInternal", detail="later"))).__name__ == "Disturbed"
"""
    subprocess.run([sys.executable, "-c", code], check=True)


def children() -> list[psutil.Process]:
    """Return the processes that work on orders. Earlier tests of this worker may have left zombies."""
    found = []
    for child in psutil.Process().children():
        with contextlib.suppress(psutil.NoSuchProcess):  # includes ZombieProcess
            if MODULE in child.cmdline():
                found.append(child)
    return found


@pytest.mark.parametrize("how", ["cancelled", "too slow"])
async def test_nothing_is_left_of_an_order_that_is_given_up(
    acme: AcmeRig, how: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("TMPDIR", str(tmp_path))

    class Slow(Desk):
        async def answer(self, token: str, answer: str) -> None:
            asked.set()
            await asyncio.Event().wait()

    asked = asyncio.Event()
    authority = AcmeAuthority(timeout_s=5 if how == "too slow" else 60)
    working = asyncio.create_task(authority.order(acme.order, Slow(acme)))
    asking = asyncio.create_task(asked.wait())
    await asyncio.wait({asking, working}, return_when=asyncio.FIRST_COMPLETED)
    assert asking.done(), working.exception()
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


async def test_the_certificate_is_the_names_and_fits_its_key(acme: AcmeRig) -> None:
    issued = await ordered(acme, Desk(acme))
    certificate = x509.load_pem_x509_certificates(issued.chain.encode())[0]
    names = certificate.extensions.get_extension_for_class(x509.SubjectAlternativeName).value
    assert names.get_values_for_type(x509.DNSName) == [NAME]
    key = serialization.load_pem_private_key(issued.key.encode(), None)
    assert certificate.public_key() == key.public_key()


def test_the_agent_never_loads_the_library() -> None:
    code = "import sys, cube.agent.run; print([n for n in ('acme', 'josepy') if n in sys.modules])"
    done = subprocess.run([sys.executable, "-c", code], capture_output=True, text=True, check=True)
    assert done.stdout.strip() == "[]"


# Looking at a name first


async def test_a_look_at_a_name_says_what_an_authority_would_find() -> None:
    answers = {"token": "answer"}
    site = Site(answers.get, HOST, free_port())
    try:
        looks = HttpNameLooks(site.port)
        assert (await looks.look("localhost", "token", "answer")).leads_here
        other = await looks.look("localhost", "token", "another")
        assert other.message.endswith("does not lead to a node of this cluster")
        unknown = await looks.look("no-such-name.invalid", "token", "answer")
        assert unknown.message == (
            "no-such-name.invalid has no address; point its DNS record to a node"
        )
        assert other.is_answered and unknown.is_answered
    finally:
        site.close()
    silent = await HttpNameLooks(free_port()).look("localhost", "token", "answer")
    assert not silent.leads_here and not silent.is_answered


async def test_stolen_account_is_deactivated_and_stolen_certificate_revoked(rig: Rig) -> None:
    first = Desk(rig)
    old = await ordered(rig, first)
    stolen = first.order.account_key
    for _ in range(2):  # the next leader may repeat it
        second = Desk(rig)
        await ordered(rig, second, msgspec.structs.replace(rig.order, stolen_account_key=stolen))
        assert second.order.account_key not in ("", stolen)
        await rig.authority.revoke(
            Revocation(
                directory=rig.order.directory, ca_pem=rig.order.ca_pem, pem=old.key + old.chain
            )
        )
    with pytest.raises(OrderRefused, match="deactivated"):
        await ordered(rig, Desk(rig), msgspec.structs.replace(rig.order, account_key=stolen))
    if isinstance(rig, AcmeRig):
        serial = x509.load_pem_x509_certificate(old.chain.encode()).serial_number
        assert rig.pebble.status(serial) == "Revoked"
