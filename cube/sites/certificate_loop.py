"""The leader's loop that orders a public certificate for every site.

An order's intermediate data is stored in the cluster state before it is sent to the authority, so
the next leader can resume the same order.
"""

import asyncio
import functools
import logging
from collections.abc import Callable, Mapping, Sequence
from typing import NamedTuple, Protocol

import msgspec

from cube.asyncutil.timeouts import within
from cube.cluster.proposer import Propose
from cube.cluster.state_feed import States
from cube.model.cluster import ClusterState
from cube.model.commands import (
    AdvanceCertificate,
    Body,
    ForgetCertificates,
    NoteExpiry,
    NoteTxtRecords,
    OwnSecret,
)
from cube.model.derived import are_same
from cube.model.dns import Record, RecordType
from cube.model.errors import OutcomeUnknown, Unavailable
from cube.model.levels import LEVEL_0_7
from cube.model.network.certificates import ACCOUNT, ORDER, CertificateSettings, SiteCertificate
from cube.model.network.ingress import is_wildcard
from cube.model.outcome import Rejected
from cube.model.storage.stored_values import CERT, StoredKind, StoredRef
from cube.ports.clock import Clock
from cube.sites.core import certificates as machine
from cube.sites.core.acme_interface import (
    AuthorityBusy,
    CertificateAuthority,
    CertificateOrder,
    NameChecker,
    NameCheckResult,
    OrderRefused,
    Revocation,
    challenge_name,
)
from cube.sites.core.certified_names import certified_names
from cube.sites.core.dns_challenges import listing_problem, prefers_dns, wildcard_problem
from cube.sites.core.dns_interface import Change, DnsProvider, Listing
from cube.sites.core.preview_certificates import preview_problem
from cube.sites.renewal_advice import RenewalAdvice
from cube.sites.terms import lead

# pause between checks for certificates to order, because jobs may change constantly
DECISION_INTERVAL_S = 1.0
SLEEP_MAX_S = 60.0  # maximum time to sleep, in case the leader's clock is adjusted meanwhile
# How long to wait for a host name to serve Cube's own test challenge (before an order) and the
# authority's challenge (during an order), and the polling interval.
PROBE_TIMEOUT_S = 3.0
CHALLENGE_TIMEOUT_S = 20.0
POLL_INTERVAL_S = 0.25
# Cube's own test challenge is published again if it has less than this time left before it expires.
PROBE_LEFT_MS = 60_000

_log = logging.getLogger(__name__)


class Secrets(Protocol):
    """The subset of cube.trust.stored_values.StoredValues that this loop uses."""

    def seal(self, name: str, value: bytes) -> tuple[bytes, bytes]: ...

    def kept(self, name: str) -> bytes | None: ...


class _StoredOrder(msgspec.Struct, frozen=True):
    """A certificate order in progress, as stored in the secret `acme/order`."""

    name: str
    directory: str
    url: str
    key: str


class _PointsElsewhereError(Unavailable):
    """Raised when a host name stops pointing to this cluster during an order.

    Validation must then be postponed.
    """


class CertificateDependencies(NamedTuple):
    """The dependencies of the certificate loop.

    `now_ms` reads the leader's clock. `new_token` returns an unguessable random token.
    `expiry_ms` returns when the certificate in a PEM file expires, or 0 if it cannot be read.
    """

    states: States
    propose: Propose
    secrets: Secrets
    authority: CertificateAuthority
    names: NameChecker
    now_ms: Callable[[], int]
    clock: Clock
    new_token: Callable[[], str]
    dns: DnsProvider
    expiry_ms: Callable[[bytes], int] = lambda _pem: 0


async def keep_certificates(deps: CertificateDependencies, term: Callable[[], int | None]) -> None:
    """Order certificates whenever this node is the leader. Runs forever on every node.

    `term` returns the current term if this node is the leader and has applied all earlier commits,
    and None otherwise. An order is cancelled when the term ends, so that two leaders never work on
    it at once.
    """
    while True:
        await lead(term, functools.partial(_lead, deps), "certificates")


async def _lead(deps: CertificateDependencies, term: int) -> None:
    orderer = CertificateOrderer(deps, term)
    while True:
        await orderer.step()
        await asyncio.sleep(DECISION_INTERVAL_S)


class CertificateOrderer:
    """An object that orders certificates for the duration of one leadership term."""

    def __init__(self, deps: CertificateDependencies, term: int) -> None:
        self._deps = deps
        self._term = term
        self._checked_at_ms: dict[str, int] = {}
        self._cleaned_at_ms: dict[str, int] = {}
        self._advice = RenewalAdvice(deps.authority, self._secret_text, deps.now_ms())
        self._inputs: tuple[object, ...] = ()
        self._dns_inputs: tuple[object, ...] = ()
        self._names: tuple[str, ...] = ()
        self._dated: object = None  # the secrets in which all certificates have been read
        # Cube's own probe challenge. If a host name returns it, the name points to this cluster.
        self._probe = (f"cube-{deps.new_token()}", deps.new_token())

    async def step(self) -> None:
        """Process one certificate order, or sleep until an order may be due."""
        state = self._deps.states.state
        now_ms = self._deps.now_ms()
        if not are_same(inputs := (state.jobs, state.settings), self._inputs):
            self._inputs, self._names = inputs, certified_names(state)
            wanted = set(self._names)
            self._checked_at_ms = {n: at for n, at in self._checked_at_ms.items() if n in wanted}
        if (
            dns_inputs := (state.settings.ingress.dns, machine.dns_secret(state))
        ) != self._dns_inputs:
            self._dns_inputs, self._checked_at_ms = dns_inputs, {}  # the change may be the remedy
        advised_at_ms = self._advice.renew_at_ms
        decision = machine.decide(
            state, self._names, now_ms, self._checked_at_ms, self._cleaned_at_ms, advised_at_ms
        )
        try:
            await self._note_expiries(state)
            match decision:
                case machine.SleepUntil(at_ms=at_ms):
                    if not await self._advice.refresh(state, self._names, now_ms):
                        await self._sleep(state.index, at_ms)
                case machine.ForgetNames(names=names):
                    await self._commit(ForgetCertificates(self._term, names))
                case machine.OrderNext(name=name, goes_on=goes_on):
                    self._checked_at_ms[name] = now_ms
                    await (self._order(name) if goes_on else self._start(name))
                case machine.CleanUp(name=name):
                    await self._clean_up(name)
        except Unavailable as error:
            _log.info("certificate_waits cause=%s", error)

    async def _note_expiries(self, state: ClusterState) -> None:
        """Record when the users' certificates expire, which reports cannot read from a secret."""
        if state.stored is self._dated or state.level < LEVEL_0_7:
            return
        for secret in state.stored.values():
            is_certificate = secret.kind is StoredKind.SECRET and secret.name.startswith(CERT)
            if not is_certificate or not secret.is_user_provided or secret.newest.expires_at_ms:
                continue
            if at_ms := self._deps.expiry_ms(self._deps.secrets.kept(secret.name) or b""):
                await self._commit(
                    NoteExpiry(self._term, secret.name, secret.newest.version, at_ms)
                )
        self._dated = state.stored

    async def _sleep(self, index: int, at_ms: int | None) -> None:
        """Sleep until the state advances past `index` or the time `at_ms` is reached."""
        wait_s = SLEEP_MAX_S if at_ms is None else (at_ms - self._deps.now_ms()) / 1000
        await within(max(0, min(wait_s, SLEEP_MAX_S)), self._deps.states.changed(index))

    # Access to the cluster state

    def _known(self, name: str) -> SiteCertificate | None:
        return self._deps.states.state.certificates.get(name)

    def _secret_text(self, name: str) -> str:
        return (self._deps.secrets.kept(name) or b"").decode()

    def _stolen(self, name: str) -> str:
        """Return the secret's value if it is marked as possibly stolen, or else an empty string."""
        secret = self._deps.states.state.stored.get(StoredRef(StoredKind.SECRET, name).key)
        return self._secret_text(name) if secret is not None and secret.newest.is_exposed else ""

    async def advance(
        self,
        certificate: SiteCertificate,
        secrets: Mapping[str, str] | None = None,
        challenges: tuple[tuple[str, str], ...] = (),
    ) -> None:
        """Commit a certificate's new state, secrets and challenges to the cluster.

        Raise Unavailable if the command fails or is rejected.
        """
        sealed = []
        for name, text in (secrets or {}).items():
            value = text.encode()
            data, fingerprint = self._deps.secrets.seal(name, value)
            sealed.append(OwnSecret(name, data, len(value), fingerprint))
        await self._commit(AdvanceCertificate(self._term, certificate, tuple(sealed), challenges))

    async def _commit(self, body: Body) -> None:
        try:
            outcome = (await self._deps.propose(body, actor="leader")).outcome
        except OutcomeUnknown as error:
            raise Unavailable(str(error)) from error
        if isinstance(outcome, Rejected):
            raise Unavailable(outcome.message)

    # Ordering a certificate for one name

    async def _start(self, name: str) -> None:
        """Order a certificate if the name can be validated now, or else record the reason."""
        now_ms = self._deps.now_ms()
        state = self._deps.states.state
        before = self._known(name)
        certificate = machine.waiting(
            before, name, "" if before is None else before.message, now_ms
        )
        if why := preview_problem(state, name, now_ms):
            await self._wait(name, why)
            return
        if is_wildcard(name):
            if why := wildcard_problem(state.settings.ingress.dns, name) or await self._no_dns(
                name
            ):
                await self._wait(name, why)
            else:
                await self._order(name, by_dns=True)
            return
        known = state.acme_challenges.get(self._probe[0])
        if certificate != before or known is None or known.until_ms - now_ms < PROBE_LEFT_MS:
            await self.advance(certificate, challenges=(self._probe,))
        reached = await self._until_answered(name, *self._probe, limit_s=PROBE_TIMEOUT_S)
        may_use_http = machine.may_order(
            certificate,
            self._deps.now_ms(),
            leads_here=reached.leads_here,
            is_answered=reached.is_answered,
        )
        why = reached.message
        if state.settings.ingress.dns.covers(name) and prefers_dns(certificate, reached):
            if not (why := await self._no_dns(name)):
                await self._order(name, by_dns=True)
                return
            may_use_http = may_use_http and not reached.is_private
            why = "; ".join(filter(None, (reached.message, why)))
        await (self._order(name) if may_use_http else self._wait(name, why))

    async def _wait(self, name: str, why: str) -> None:
        before = self._known(name)
        after = machine.waiting(before, name, why, self._deps.now_ms())
        if after != before:
            _log.info("certificate_waits name=%s cause=%s", name, why)
            await self.advance(after)

    async def _until_answered(
        self, name: str, token: str, answer: str, *, limit_s: float
    ) -> NameCheckResult:
        """Poll the host name until it returns the challenge response or `limit_s` has passed.

        Proxies receive a new challenge shortly after it is committed, and some nodes are slower
        than others.
        """
        clock = self._deps.clock
        give_up_at_ms = clock.monotonic_ms() + int(limit_s * 1000)
        while True:
            reached = await self._deps.names.check(name, token, answer)
            if reached.leads_here or clock.monotonic_ms() >= give_up_at_ms:
                return reached
            await asyncio.sleep(POLL_INTERVAL_S)

    async def _order(self, name: str, *, by_dns: bool = False) -> None:
        """Start an order, or resume it with the method of validation that it began with."""
        deps = self._deps
        settings = self._deps.states.state.settings.certificates
        before = self._known(name)
        certificate = machine.ordering(before, name, deps.now_ms(), by_dns=by_dns)
        if certificate != before:
            await self.advance(certificate)
        order = self._build_order(name, settings)
        if certificate.by_dns:
            order = msgspec.structs.replace(
                order,
                dns_zone=deps.states.state.settings.ingress.dns.zone or name,
                is_overdue=deps.now_ms() - certificate.since_ms >= machine.RECORD_WAIT_MS,
            )
        _log.info("certificate_ordering name=%s goes_on=%s", name, bool(order.order_url))
        secrets = {}
        stolen = self._stolen(f"{CERT}{name}")
        try:
            issued = await deps.authority.order(
                order, _ClusterOrderStore(self, certificate, settings.acme)
            )
        except OrderRefused as refusal:
            after = machine.failed(certificate, str(refusal), refusal.retry_after_ms, deps.now_ms())
            _log.warning("certificate_failed name=%s cause=%s", name, refusal)
        # keep the order, to resume it when the name points to this cluster again
        except _PointsElsewhereError as error:
            after = machine.waiting(certificate, name, str(error), deps.now_ms())
            _log.warning("certificate_waits name=%s cause=%s", name, error)
        except Unavailable as error:
            if isinstance(error, AuthorityBusy):
                self._checked_at_ms[name] = deps.now_ms() + error.retry_after_ms
            after = machine.after_transient_error(certificate, str(error), deps.now_ms())
            _log.warning("certificate_disturbed name=%s cause=%s", name, error)
        else:
            after = machine.valid(
                certificate, issued.from_ms, issued.until_ms, settings, deps.now_ms()
            )
            secrets = {f"{CERT}{name}": issued.key + issued.chain}
            self._advice.renew_at_ms.pop(name, None)
            _log.info("certificate_valid name=%s", name)
        if after != certificate:
            await self.advance(after, secrets)
        if secrets and stolen:
            revocation = Revocation(
                directory=certificate.authority, ca_pem=settings.acme_ca, pem=stolen
            )
            await self._revoke(name, revocation)

    async def _revoke(self, name: str, revocation: Revocation) -> None:
        """Try once to revoke a certificate that has been replaced."""
        try:
            await self._deps.authority.revoke(revocation)
        except (OrderRefused, Unavailable) as error:
            _log.warning("certificate_not_revoked name=%s cause=%s", name, error)
        else:
            _log.info("certificate_revoked name=%s", name)

    def _build_order(self, name: str, settings: CertificateSettings) -> CertificateOrder:
        """Build the order for a host name. If a leader has already started an order, resume it."""
        order = CertificateOrder(
            name=name,
            directory=settings.acme,
            email=settings.email,
            ca_pem=settings.acme_ca,
            account_key=self._secret_text(ACCOUNT),
        )
        if stolen := self._stolen(ACCOUNT):
            return msgspec.structs.replace(order, account_key="", stolen_account_key=stolen)
        try:
            stored = msgspec.json.decode(self._secret_text(ORDER), type=_StoredOrder)
        except msgspec.DecodeError:  # no order is stored
            return order
        if (stored.name, stored.directory) != (name, settings.acme):
            return order
        return msgspec.structs.replace(order, order_url=stored.url, certificate_key=stored.key)

    async def answer(self, certificate: SiteCertificate, token: str, answer: str) -> None:
        """Publish a challenge response and wait until it can be fetched from the host name.

        Raise Unavailable if a wrong response is returned. Getting no response is not an error.
        """
        if certificate.by_dns:
            await self._create_record(certificate.name, answer)
            return
        await self.advance(certificate, challenges=((token, answer),))
        reached = await self._until_answered(
            certificate.name, token, answer, limit_s=CHALLENGE_TIMEOUT_S
        )
        if reached.is_answered and not reached.leads_here:
            raise _PointsElsewhereError(reached.message)

    # The TXT records of challenges

    async def _change_records(
        self, name: str, add: Sequence[str] = (), remove: Sequence[str] = ()
    ) -> Listing:
        added, removed = (
            tuple(Record(RecordType.TXT, one) for one in some) for some in (add, remove)
        )
        change = Change(challenge_name(name), added, removed)
        settings = self._deps.states.state.settings.ingress.dns
        return (await self._deps.dns.change(settings, [change]))[change.name]

    async def _no_dns(self, name: str) -> str:
        """Return the reason why the name cannot be validated through DNS now, or ""."""
        settings = self._deps.states.state.settings.ingress.dns
        place = challenge_name(name)
        return listing_problem(name, (await self._deps.dns.read(settings, [place]))[place])

    async def _create_record(self, name: str, value: str) -> None:
        known = self._known(name)
        others = [one for one in (known.txt_values if known else ()) if one != value]
        # This commit also proves that no other leader has taken over.
        await self._commit(NoteTxtRecords(self._term, name, (*others, value)))
        if why := listing_problem(name, await self._change_records(name, add=[value])):
            raise OrderRefused(why)

    async def _clean_up(self, name: str) -> None:
        """Delete the name's TXT records, or forget them if Cube no longer manages their zone."""
        state = self._deps.states.state
        self._cleaned_at_ms[name] = self._deps.now_ms()
        listing = await self._change_records(name, remove=state.certificates[name].txt_values)
        if listing.failure:
            _log.warning("txt_record_left name=%s cause=%s", challenge_name(name), listing.failure)
        if not listing.failure or not state.settings.ingress.dns.covers(name):
            await self._commit(NoteTxtRecords(self._term, name, ()))
            del self._cleaned_at_ms[name]


class _ClusterOrderStore:
    """The cluster-backed implementation of cube.sites.core.acme_interface.OrderStore."""

    def __init__(
        self, orderer: CertificateOrderer, certificate: SiteCertificate, directory: str
    ) -> None:
        self._orderer = orderer
        self._certificate = certificate
        self._directory = directory

    async def keep_account(self, key_pem: str) -> None:
        await self._orderer.advance(self._certificate, {ACCOUNT: key_pem})

    async def keep_order(self, url: str, key_pem: str) -> None:
        stored = _StoredOrder(self._certificate.name, self._directory, url, key_pem)
        await self._orderer.advance(
            self._certificate, {ORDER: msgspec.json.encode(stored).decode()}
        )

    async def answer(self, token: str, answer: str) -> None:
        await self._orderer.answer(self._certificate, token, answer)
