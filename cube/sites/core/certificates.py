"""Which certificate is ordered next, and what becomes of each order. Pure.

One order at a time. What it costs is the authority's patience, so a name must lead to this cluster before
one begins, and one that failed waits.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence

import msgspec

from cube.model.cluster import ClusterState
from cube.model.network.certificates import (
    OFF,
    CertificateSettings,
    CertificateStage,
    SiteCertificate,
)
from cube.model.storage.stored_values import CERT, Stored, StoredKind, StoredRef

RETRY_MS, RETRY_MS_MAX = 3_600_000, 86_400_000  # after a refusal; doubles
ASKED_MS_MAX = 7 * 86_400_000  # an authority that asks for a longer pause is asked again after this
# Between looks at a name that does not lead here: a quarter of the time for which it has not.
LOOK_MS_MIN, LOOK_MS_MAX = 5_000, 600_000
# A name at which nobody answers this host may do so from outside: after this the authority decides.
UNANSWERED_MS = 600_000
ORDERING_MS_MAX = 3_600_000  # an order that goes on for longer gives way to others


class OrderNext(msgspec.Struct, frozen=True):
    """`goes_on`: there is an order already, perhaps of another leader."""

    name: str
    goes_on: bool = False


class ForgetNames(msgspec.Struct, frozen=True):
    names: tuple[str, ...]


class RestUntil(msgspec.Struct, frozen=True):
    """Nothing is due before. None: until the state is another one."""

    at_ms: int | None


Decision = OrderNext | ForgetNames | RestUntil


def decide(
    state: ClusterState, names: Sequence[str], now_ms: int, looked_ms: Mapping[str, int]
) -> Decision:
    """`names`: all that are to have one, sorted. `looked_ms`: when this leader last looked at a name, or
    tried to order for it."""
    gone = _forgotten(state, names, now_ms)
    if gone:
        return ForgetNames(gone)
    if state.settings.certificates.acme == OFF:
        return RestUntil(None)
    due: list[tuple[bool, bool, int, str]] = []
    for name in names:
        secret = secret_of(state, name)
        if secret is not None and secret.is_users:
            continue
        one = state.certificates.get(name)
        is_ordering = one is not None and one.stage is CertificateStage.ORDERING
        at_ms = _due_ms(state, name, one, now_ms, looked_ms.get(name))
        due.append((not is_ordering, one is not None and bool(one.until_ms), at_ms, name))
    ready = min([one for one in due if one[2] <= now_ms], default=None)
    if ready is not None and not (ready[0] and _is_busy(due)):
        return OrderNext(ready[3], goes_on=not ready[0])
    return RestUntil(min([one[2] for one in due if one[2] > now_ms], default=None))


def _is_busy(due: list[tuple[bool, bool, int, str]]) -> bool:
    """An order is under way, though nothing of it is due now."""
    return any([not is_free for is_free, *_ in due])


def _forgotten(state: ClusterState, names: Sequence[str], now_ms: int) -> tuple[str, ...]:
    """No job has these names, and their certificates are over: a job that comes back finds its own."""
    wanted = set(names)
    return tuple(
        sorted(
            one.name
            for one in state.certificates.values()
            if one.name not in wanted and one.until_ms <= now_ms
        )
    )


def _due_ms(
    state: ClusterState, name: str, one: SiteCertificate | None, now_ms: int, looked_ms: int | None
) -> int:
    if one is None:  # where it was looked at, the cluster has refused to note it
        return 0 if looked_ms is None else looked_ms + LOOK_MS_MAX
    if one.stage in (CertificateStage.WAITING, CertificateStage.ORDERING):
        return 0 if looked_ms is None else looked_ms + pause_ms(now_ms - one.since_ms)
    if one.stage is CertificateStage.FAILED:
        return one.retry_at_ms
    is_other = one.authority != state.settings.certificates.acme
    secret = secret_of(state, name)
    if is_other or secret is None or secret.newest.is_exposed:
        return 0
    return one.from_ms + (one.until_ms - one.from_ms) * 2 // 3


def pause_ms(age_ms: int) -> int:
    return min(max(age_ms // 4, LOOK_MS_MIN), LOOK_MS_MAX)


def secret_of(state: ClusterState, name: str) -> Stored | None:
    return state.stored.get(StoredRef(StoredKind.SECRET, f"{CERT}{name}").key)


# What becomes of it


def may_order(one: SiteCertificate, now_ms: int, *, leads_here: bool, is_answered: bool) -> bool:
    """Of a name that waits. Where nobody answers this host, the authority decides in the end."""
    return leads_here or (not is_answered and now_ms - one.since_ms >= UNANSWERED_MS)


def waiting(one: SiteCertificate | None, name: str, message: str, now_ms: int) -> SiteCertificate:
    """The same as before while nothing has changed but the time."""
    known = one or _new(name)
    is_new = known.stage is not CertificateStage.WAITING or not known.since_ms
    return msgspec.structs.replace(
        known,
        stage=CertificateStage.WAITING,
        message=message,
        since_ms=now_ms if is_new else known.since_ms,
    )


def ordering(one: SiteCertificate | None, name: str, now_ms: int) -> SiteCertificate:
    known = one or _new(name)
    if known.stage is CertificateStage.ORDERING:
        return known
    return msgspec.structs.replace(
        known, stage=CertificateStage.ORDERING, message="", since_ms=now_ms
    )


def disturbed(one: SiteCertificate, message: str, now_ms: int) -> SiteCertificate:
    """The authority could not be asked. The order goes on, but not for ever."""
    if now_ms - one.since_ms >= ORDERING_MS_MAX:
        return failed(one, message, 0, now_ms)
    return msgspec.structs.replace(one, message=message)


def failed(one: SiteCertificate, message: str, asked_ms: int, now_ms: int) -> SiteCertificate:
    """`asked_ms`: the pause that the authority asks for."""
    doublings = min(one.failures, 16)  # far beyond the longest pause
    wait_ms = max(min(RETRY_MS << doublings, RETRY_MS_MAX), min(asked_ms, ASKED_MS_MAX))
    return msgspec.structs.replace(
        one,
        stage=CertificateStage.FAILED,
        message=message,
        since_ms=now_ms,
        failures=one.failures + 1,
        retry_at_ms=now_ms + wait_ms,
    )


def valid(
    one: SiteCertificate, from_ms: int, until_ms: int, settings: CertificateSettings, now_ms: int
) -> SiteCertificate:
    """Return the record of a certificate that was just issued, without the earlier failures."""
    return SiteCertificate(
        name=one.name,
        stage=CertificateStage.VALID,
        since_ms=now_ms,
        from_ms=from_ms,
        until_ms=until_ms,
        authority=settings.acme,
        thefts=one.thefts,
    )


def _new(name: str) -> SiteCertificate:
    return SiteCertificate(name=name, stage=CertificateStage.WAITING)
