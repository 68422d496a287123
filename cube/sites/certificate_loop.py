"""On the leader: every site has a public certificate, ordered by one node for all.

What an order needs on its way is in the cluster's state before the authority hears of it, so whoever leads
next goes on with the very same order.
"""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Callable, Mapping
from typing import NamedTuple, Protocol

import msgspec

from cube.asyncutil.timeouts import within
from cube.cluster.proposer import Propose
from cube.cluster.state_feed import States
from cube.model.commands import AdvanceCertificate, Body, ForgetCertificates, OwnSecret
from cube.model.errors import OutcomeUnknown, Unavailable
from cube.model.network.certificates import ACCOUNT, ORDER, CertificateSettings, SiteCertificate
from cube.model.outcome import Rejected
from cube.model.storage.stored_values import CERT, StoredKind, StoredRef
from cube.ports.clock import Clock
from cube.sites.core import certificates as machine
from cube.sites.core.acme_interface import (
    CertificateAuthority,
    CertificateOrder,
    NameLooks,
    OrderRefused,
    Reached,
    Revocation,
)
from cube.sites.core.certified_names import certified_names

TICK_S = 0.5  # whether this node still leads
TOGETHER_S = 1.0  # between two decisions: jobs may change all the time
REST_S = 60.0  # the longest: a leader's clock may be set
# For a name to answer what the state has: before an order, and within one.
PROBE_S, ANSWERS_S, LOOK_AGAIN_S = 3.0, 20.0, 0.25
PROBE_LEFT_MS = 60_000  # the look's own challenge lasts at least this much longer

_log = logging.getLogger(__name__)


class Secrets(Protocol):
    """cube.trust.stored_values.StoredValues."""

    def seal(self, name: str, value: bytes) -> tuple[bytes, bytes]: ...

    def kept(self, name: str) -> bytes | None: ...


class _KeptOrder(msgspec.Struct, frozen=True):
    """The secret `acme/order`."""

    name: str
    directory: str
    url: str
    key: str


class _Astray(Unavailable):
    """In the middle of an order, its name leads elsewhere: the authority is not to ask now."""


class Means(NamedTuple):
    """What orders need. `now_ms`: the leader's clock. `new_token`: random, for nobody to guess."""

    states: States
    propose: Propose
    secrets: Secrets
    authority: CertificateAuthority
    names: NameLooks
    now_ms: Callable[[], int]
    clock: Clock
    new_token: Callable[[], str]


async def keep_certificates(means: Means, term: Callable[[], int | None]) -> None:
    """For ever, on every node. `term`: in which this node leads, and has all that was committed before;
    None: it does not. An order ends with the term, so that no two leaders are at it."""
    while True:
        present = term()
        if present is None:
            await asyncio.sleep(TICK_S)
            continue
        working = asyncio.create_task(_lead(means, present), name="certificates of a term")
        try:
            while term() == present and not working.done():
                await asyncio.wait({working}, timeout=TICK_S)
        finally:
            working.cancel()
            await asyncio.wait({working})
        if not working.cancelled():
            working.result()  # a bug, for whoever keeps this running


async def _lead(means: Means, term: int) -> None:
    leading = Leading(means, term)
    while True:
        await leading.step()
        await asyncio.sleep(TOGETHER_S)


class Leading:
    """The orders of one term."""

    def __init__(self, means: Means, term: int) -> None:
        self._means = means
        self._term = term
        self._looked_ms: dict[str, int] = {}
        self._jobs: object = None
        self._names: tuple[str, ...] = ()
        # No authority's challenge: a name that answers it leads here.
        self._probe = (f"cube-{means.new_token()}", means.new_token())

    async def step(self) -> None:
        """One order, or a rest."""
        state, now_ms = self._means.states.state, self._means.now_ms()
        if state.jobs is not self._jobs:
            self._jobs, self._names = state.jobs, certified_names(state.jobs)
            wanted = set(self._names)
            self._looked_ms = {n: at for n, at in self._looked_ms.items() if n in wanted}
        decision = machine.decide(state, self._names, now_ms, self._looked_ms)
        try:
            match decision:
                case machine.RestUntil(at_ms=at_ms):
                    await self._rest(state.index, at_ms)
                case machine.ForgetNames(names=names):
                    await self._agree(ForgetCertificates(self._term, names))
                case machine.OrderNext(name=name, goes_on=goes_on):
                    self._looked_ms[name] = now_ms
                    if goes_on or await self._leads_here(name):
                        await self._order(name)
        except Unavailable as error:
            _log.info("certificate_waits cause=%s", error)

    async def _rest(self, index: int, at_ms: int | None) -> None:
        """Until the state has moved past `index`, or the time has come."""
        wait_s = REST_S if at_ms is None else (at_ms - self._means.now_ms()) / 1000
        await within(max(0, min(wait_s, REST_S)), self._means.states.changed(index))

    # The cluster

    def _known(self, name: str) -> SiteCertificate | None:
        return self._means.states.state.certificates.get(name)

    def _kept(self, name: str) -> str:
        return (self._means.secrets.kept(name) or b"").decode()

    def _stolen(self, name: str) -> str:
        """Return the value of a secret that is marked as exposed, or an empty string."""
        secret = self._means.states.state.stored.get(StoredRef(StoredKind.SECRET, name).key)
        return self._kept(name) if secret is not None and secret.newest.is_exposed else ""

    async def advance(
        self,
        certificate: SiteCertificate,
        secrets: Mapping[str, str] | None = None,
        challenges: tuple[tuple[str, str], ...] = (),
    ) -> None:
        """The cluster has agreed. Raises Unavailable, also when it refuses."""
        sealed = []
        for name, text in (secrets or {}).items():
            value = text.encode()
            data, fingerprint = self._means.secrets.seal(name, value)
            sealed.append(OwnSecret(name, data, len(value), fingerprint))
        await self._agree(AdvanceCertificate(self._term, certificate, tuple(sealed), challenges))

    async def _agree(self, body: Body) -> None:
        try:
            outcome = (await self._means.propose(body, actor="leader")).outcome
        except OutcomeUnknown as error:
            raise Unavailable(str(error)) from error
        if isinstance(outcome, Rejected):
            raise Unavailable(outcome.message)

    # One name

    async def _leads_here(self, name: str) -> bool:
        """Whether an order may begin. If not, the state says why."""
        now_ms, state = self._means.now_ms(), self._means.states.state
        before = self._known(name)
        one = machine.waiting(before, name, "" if before is None else before.message, now_ms)
        known = state.acme_challenges.get(self._probe[0])
        if one != before or known is None or known.until_ms - now_ms < PROBE_LEFT_MS:
            await self.advance(one, challenges=(self._probe,))
        reached = await self._until_answered(name, *self._probe, limit_s=PROBE_S)
        now_ms = self._means.now_ms()
        if machine.may_order(
            one, now_ms, leads_here=reached.leads_here, is_answered=reached.is_answered
        ):
            return True
        after = machine.waiting(one, name, reached.message, now_ms)
        if after != one:
            _log.info("certificate_waits name=%s cause=%s", name, reached.message)
            await self.advance(after)
        return False

    async def _until_answered(
        self, name: str, token: str, answer: str, *, limit_s: float
    ) -> Reached:
        """Proxies have a new challenge a moment after the state, on the slowest node too."""
        clock = self._means.clock
        give_up_at_ms = clock.monotonic_ms() + int(limit_s * 1000)
        while True:
            reached = await self._means.names.look(name, token, answer)
            if reached.leads_here or clock.monotonic_ms() >= give_up_at_ms:
                return reached
            await asyncio.sleep(LOOK_AGAIN_S)

    async def _order(self, name: str) -> None:
        means, settings = self._means, self._means.states.state.settings.certificates
        before = self._known(name)
        one = machine.ordering(before, name, means.now_ms())
        if one != before:
            await self.advance(one)
        order = self._what_to_order(name, settings)
        _log.info("certificate_ordering name=%s goes_on=%s", name, bool(order.order_url))
        secrets, stolen = {}, self._stolen(f"{CERT}{name}")
        try:
            issued = await means.authority.order(order, _Desk(self, one, settings.acme))
        except OrderRefused as refusal:
            after = machine.failed(one, str(refusal), refusal.retry_after_ms, means.now_ms())
            _log.warning("certificate_failed name=%s cause=%s", name, refusal)
        except _Astray as error:  # the order stays as it is, for when the name leads here again
            after = machine.waiting(one, name, str(error), means.now_ms())
            _log.warning("certificate_waits name=%s cause=%s", name, error)
        except Unavailable as error:
            after = machine.disturbed(one, str(error), means.now_ms())
            _log.warning("certificate_disturbed name=%s cause=%s", name, error)
        else:
            after = machine.valid(one, issued.from_ms, issued.until_ms, settings, means.now_ms())
            secrets = {f"{CERT}{name}": issued.key + issued.chain}
            _log.info("certificate_valid name=%s", name)
        if after != one:
            await self.advance(after, secrets)
        if secrets and stolen:
            revocation = Revocation(directory=one.authority, ca_pem=settings.acme_ca, pem=stolen)
            await self._revoke(name, revocation)

    async def _revoke(self, name: str, revocation: Revocation) -> None:
        """Try once to revoke a certificate that has been replaced."""
        try:
            await self._means.authority.revoke(revocation)
        except (OrderRefused, Unavailable) as error:
            _log.warning("certificate_not_revoked name=%s cause=%s", name, error)
        else:
            _log.info("certificate_revoked name=%s", name)

    def _what_to_order(self, name: str, settings: CertificateSettings) -> CertificateOrder:
        """With what an order for this name has come to, under whichever leader."""
        order = CertificateOrder(
            name=name,
            directory=settings.acme,
            email=settings.email,
            ca_pem=settings.acme_ca,
            account_key=self._kept(ACCOUNT),
        )
        if stolen := self._stolen(ACCOUNT):
            return msgspec.structs.replace(order, account_key="", stolen_account_key=stolen)
        try:
            kept = msgspec.json.decode(self._kept(ORDER), type=_KeptOrder)
        except msgspec.DecodeError:  # there is none
            return order
        if (kept.name, kept.directory) != (name, settings.acme):
            return order
        return msgspec.structs.replace(order, order_url=kept.url, certificate_key=kept.key)

    async def answer(self, one: SiteCertificate, token: str, answer: str) -> None:
        """The name answers so, or nobody does who could say that it does not. Raises Unavailable."""
        await self.advance(one, challenges=((token, answer),))
        reached = await self._until_answered(one.name, token, answer, limit_s=ANSWERS_S)
        if reached.is_answered and not reached.leads_here:
            raise _Astray(reached.message)


class _Desk:
    """cube.sites.core.acme_interface.OrderStore."""

    def __init__(self, leading: Leading, one: SiteCertificate, directory: str) -> None:
        self._leading = leading
        self._one = one
        self._directory = directory

    async def keep_account(self, key_pem: str) -> None:
        await self._leading.advance(self._one, {ACCOUNT: key_pem})

    async def keep_order(self, url: str, key_pem: str) -> None:
        kept = _KeptOrder(self._one.name, self._directory, url, key_pem)
        await self._leading.advance(self._one, {ORDER: msgspec.json.encode(kept).decode()})

    async def answer(self, token: str, answer: str) -> None:
        await self._leading.answer(self._one, token, answer)
