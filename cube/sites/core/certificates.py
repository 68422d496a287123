"""Pure functions that choose the next certificate to order and track each order's state.

Only one order runs at a time. Orders count against the authority's rate limits. An order therefore
starts only if the host name points to this cluster, and a failed order is retried with backoff.
"""

from collections.abc import Mapping, Sequence

import msgspec

from cube.model.cluster import ClusterState
from cube.model.dns import DNS_SECRET
from cube.model.network.certificates import (
    OFF,
    CertificateSettings,
    CertificateStage,
    SiteCertificate,
)
from cube.model.network.ingress import is_wildcard, wildcard_of
from cube.model.previews import is_preview_site
from cube.model.storage.stored_values import CERT, Stored, StoredKind, StoredRef
from cube.sites.core.preview_certificates import is_recent

# delay before retrying a rejected order; doubles with each rejection
RETRY_MS = 3_600_000
RETRY_MS_MAX = 86_400_000
RETRY_AFTER_MS_MAX = 7 * 86_400_000  # cap on the retry delay that an authority can request
# Bounds on the interval between checks of a host name that does not point to this cluster. The
# interval is a quarter of the time spent waiting so far.
CHECK_INTERVAL_MS_MIN = 5_000
CHECK_INTERVAL_MS_MAX = 600_000
# A name that is unreachable from this host may work from the internet, so order anyway after this
# long.
UNANSWERED_MS = 600_000
RECORD_WAIT_MS = 600_000  # an order waits this long for its TXT record to reach all name servers
CLEAN_UP_INTERVAL_MS = 60_000  # between attempts to delete a name's TXT records
ORDERING_MS_MAX = 3_600_000  # an order fails after this long, so that other orders can proceed


class OrderNext(msgspec.Struct, frozen=True):
    """A decision to order a certificate for `name`.

    `goes_on` is True if an order already exists, possibly from another leader.
    """

    name: str
    goes_on: bool = False


class ForgetNames(msgspec.Struct, frozen=True):
    names: tuple[str, ...]


class CleanUp(msgspec.Struct, frozen=True):
    """A decision to delete the TXT records of an order that has ended or was abandoned."""

    name: str


class SleepUntil(msgspec.Struct, frozen=True):
    """A decision to wait until `at_ms`, or until the cluster state changes if `at_ms` is None."""

    at_ms: int | None


Decision = OrderNext | CleanUp | ForgetNames | SleepUntil


def decide(
    state: ClusterState,
    names: Sequence[str],
    now_ms: int,
    checked_at_ms: Mapping[str, int],
    cleaned_at_ms: Mapping[str, int] | None = None,
    advised_at_ms: Mapping[str, int] | None = None,
) -> Decision:
    """Return the next action: order a certificate, delete records, forget unused names, or wait.

    `names` is the sorted list of all host names that need a certificate. `checked_at_ms` records
    when this leader last checked each name or tried to order a certificate for it, and
    `cleaned_at_ms` when it last failed to delete its records. `advised_at_ms` is when the authority
    wants it renewed.
    """
    for name in _with_leftovers(state, names):
        tried_at_ms = (cleaned_at_ms or {}).get(name)
        if tried_at_ms is None or now_ms - tried_at_ms >= CLEAN_UP_INTERVAL_MS:
            return CleanUp(name)
    obsolete = _obsolete_names(state, names, now_ms)
    if obsolete:
        return ForgetNames(obsolete)
    if state.settings.certificates.acme == OFF:
        return SleepUntil(None)
    due: list[tuple[bool, bool, int, str]] = []
    for name in names:
        if users_secret(state, name) is not None:
            continue
        certificate = state.certificates.get(name)
        is_ordering = certificate is not None and certificate.stage is CertificateStage.ORDERING
        at_ms = _due_ms(state, name, certificate, now_ms, checked_at_ms.get(name))
        if advised_at_ms and is_renewable(state, name):
            at_ms = min(at_ms, advised_at_ms.get(name, at_ms))
        if not is_ordering:
            at_ms = max(at_ms, _uncached_ms(state, name))
        due.append(
            (not is_ordering, certificate is not None and bool(certificate.until_ms), at_ms, name)
        )
    ready = min([certificate for certificate in due if certificate[2] <= now_ms], default=None)
    if ready is not None and not (ready[0] and _is_busy(due)):
        return OrderNext(ready[3], goes_on=not ready[0])
    return SleepUntil(
        min([certificate[2] for certificate in due if certificate[2] > now_ms], default=None)
    )


def is_renewable(state: ClusterState, name: str) -> bool:
    """Return True if the name's certificate is from the current authority, with no order pending."""
    certificate = state.certificates.get(name)
    if certificate is None or certificate.stage is not CertificateStage.VALID:
        return False
    is_current = certificate.authority == state.settings.certificates.acme
    return is_current and users_secret(state, name) is None


def _with_leftovers(state: ClusterState, names: Sequence[str]) -> list[str]:
    """Return the names that have TXT records, but no order that may still need them."""
    is_on = state.settings.certificates.acme != OFF
    return sorted(
        name
        for name, certificate in state.certificates.items()
        if certificate.txt_values
        and not (
            is_on
            and certificate.stage is CertificateStage.ORDERING
            and name in names
            and users_secret(state, name) is None
        )
    )


def _uncached_ms(state: ClusterState, name: str) -> int:
    """Return when the TXT record of the name's twin expires from the authority's cache.

    `example.com` and `*.example.com` have their challenges at the same name.
    """
    twin = state.certificates.get(name[2:] if is_wildcard(name) else f"*.{name}")
    if twin is None or not twin.by_dns or twin.stage is CertificateStage.WAITING:
        return 0
    return twin.since_ms + state.settings.ingress.dns.ttl_s * 1000


def _is_busy(due: list[tuple[bool, bool, int, str]]) -> bool:
    """Return True if an order is in progress, even if its next step is not due yet."""
    return any([not is_free for is_free, *_ in due])


def _obsolete_names(state: ClusterState, names: Sequence[str], now_ms: int) -> tuple[str, ...]:
    """Return the unused host names whose certificates have expired.

    Valid certificates are kept so that a recreated job can reuse its certificate. Those of previews
    are kept only while they count towards their limit, or they would fill the cluster's.
    """
    wanted = set(names)

    def is_kept(certificate: SiteCertificate) -> bool:
        is_needed = is_recent(certificate, now_ms) or not is_preview_site(
            state.apps, certificate.name
        )
        return bool(certificate.txt_values) or (certificate.until_ms > now_ms and is_needed)

    return tuple(
        sorted(
            certificate.name
            for certificate in state.certificates.values()
            if certificate.name not in wanted and not is_kept(certificate)
        )
    )


def _due_ms(
    state: ClusterState,
    name: str,
    certificate: SiteCertificate | None,
    now_ms: int,
    checked_at_ms: int | None,
) -> int:
    # If the host name was already checked but has no certificate record, the cluster must have
    # rejected the command to store that record.
    if certificate is None:
        return 0 if checked_at_ms is None else checked_at_ms + CHECK_INTERVAL_MS_MAX
    if certificate.stage in (CertificateStage.WAITING, CertificateStage.ORDERING):
        return (
            0 if checked_at_ms is None else checked_at_ms + pause_ms(now_ms - certificate.since_ms)
        )
    if certificate.stage is CertificateStage.FAILED:
        credentials = dns_secret(state) if certificate.by_dns else None
        is_mended = credentials and credentials.newest.created_at_ms > certificate.since_ms
        return 0 if is_mended else certificate.retry_at_ms
    is_other = certificate.authority != state.settings.certificates.acme
    secret = secret_of(state, name)
    if is_other or secret is None or secret.newest.is_exposed:
        return 0
    return certificate.from_ms + (certificate.until_ms - certificate.from_ms) * 2 // 3


def pause_ms(age_ms: int) -> int:
    return min(max(age_ms // 4, CHECK_INTERVAL_MS_MIN), CHECK_INTERVAL_MS_MAX)


def secret_of(state: ClusterState, name: str) -> Stored | None:
    return state.stored.get(StoredRef(StoredKind.SECRET, f"{CERT}{name}").key)


def dns_secret(state: ClusterState) -> Stored | None:
    return state.stored.get(StoredRef(StoredKind.SECRET, DNS_SECRET).key)


def users_secret(state: ClusterState, name: str) -> Stored | None:
    """Return the certificate that a user supplied for the name, or else for its wildcard."""
    secrets = (secret_of(state, name), secret_of(state, wildcard_of(name)))
    return next((one for one in secrets if one is not None and one.is_user_provided), None)


def served_secret(state: ClusterState, name: str) -> Stored | None:
    """Return the secret with the name's certificate, falling back to its wildcard's."""
    return (
        users_secret(state, name) or secret_of(state, name) or secret_of(state, wildcard_of(name))
    )


# State transitions of a certificate


def may_order(
    certificate: SiteCertificate, now_ms: int, *, leads_here: bool, is_answered: bool
) -> bool:
    """Return True if a certificate may be ordered for a host name that is in the waiting stage.

    If the name stays unreachable from this host for long enough, the order starts anyway, and the
    certificate authority's own validation determines the result.
    """
    return leads_here or (not is_answered and now_ms - certificate.since_ms >= UNANSWERED_MS)


def waiting(
    certificate: SiteCertificate | None, name: str, message: str, now_ms: int
) -> SiteCertificate:
    """Return a copy of the certificate record with its stage set to waiting.

    `since_ms` is unchanged if the record was already in that stage.
    """
    known = certificate or _new(name)
    is_new = known.stage is not CertificateStage.WAITING or not known.since_ms
    return msgspec.structs.replace(
        known,
        stage=CertificateStage.WAITING,
        message=message,
        since_ms=now_ms if is_new else known.since_ms,
    )


def ordering(
    certificate: SiteCertificate | None, name: str, now_ms: int, *, by_dns: bool = False
) -> SiteCertificate:
    known = certificate or _new(name)
    if known.stage is CertificateStage.ORDERING:
        return known
    return msgspec.structs.replace(
        known, stage=CertificateStage.ORDERING, message="", since_ms=now_ms, by_dns=by_dns
    )


def after_transient_error(
    certificate: SiteCertificate, message: str, now_ms: int
) -> SiteCertificate:
    """Return the updated certificate record after a transient error.

    The order is marked as failed if it has taken too long.
    """
    if now_ms - certificate.since_ms >= ORDERING_MS_MAX:
        return failed(certificate, message, 0, now_ms)
    return msgspec.structs.replace(certificate, message=message)


def failed(
    certificate: SiteCertificate, message: str, retry_after_ms: int, now_ms: int
) -> SiteCertificate:
    """Return the updated certificate record after a failed order.

    `retry_after_ms` is the delay that the certificate authority requested.
    """
    doublings = min(certificate.failures, 16)  # 16 doublings already far exceed the maximum delay
    wait_ms = max(min(RETRY_MS << doublings, RETRY_MS_MAX), min(retry_after_ms, RETRY_AFTER_MS_MAX))
    return msgspec.structs.replace(
        certificate,
        stage=CertificateStage.FAILED,
        message=message,
        since_ms=now_ms,
        failures=certificate.failures + 1,
        retry_at_ms=now_ms + wait_ms,
    )


def valid(
    certificate: SiteCertificate,
    from_ms: int,
    until_ms: int,
    settings: CertificateSettings,
    now_ms: int,
) -> SiteCertificate:
    """Return the record for a newly issued certificate, with earlier failures cleared."""
    return SiteCertificate(
        name=certificate.name,
        stage=CertificateStage.VALID,
        since_ms=now_ms,
        from_ms=from_ms,
        until_ms=until_ms,
        authority=settings.acme,
        thefts=certificate.thefts,
        by_dns=certificate.by_dns,
    )


def _new(name: str) -> SiteCertificate:
    return SiteCertificate(name=name, stage=CertificateStage.WAITING)
