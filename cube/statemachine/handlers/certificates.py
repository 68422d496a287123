"""Record the progress of site certificate orders and their open ACME challenges."""

import msgspec

from cube.model import commands as c
from cube.model.cluster import MESSAGE_CHARS_MAX
from cube.model.events import SecretEvent
from cube.model.network.certificates import (
    ACCOUNT,
    ANSWER_CHARS_MAX,
    CERTIFICATES_MAX,
    CHALLENGE_LIFETIME_MS,
    CHALLENGES_MAX,
    NAME_CHARS_MAX,
    ORDER,
    TOKEN_CHARS_MAX,
    TXT_VALUES_MAX,
    CertificateStage,
    Challenge,
)
from cube.model.outcome import Done, Outcome, Rejected, RejectReason, stale_term
from cube.model.storage.stored_values import CERT, StoredKind, StoredRef
from cube.statemachine.draft import Draft
from cube.statemachine.handlers import stored

_OPEN = (CertificateStage.WAITING, CertificateStage.ORDERING)


def change(
    draft: Draft,
    body: c.AdvanceCertificate | c.NoteTxtRecords | c.NoteExpiry | c.ForgetCertificates,
) -> Outcome:
    """Apply one of the leader's commands about certificates, unless its term has ended."""
    if body.term != draft.term:
        return stale_term(body.term, draft.term)
    if isinstance(body, c.ForgetCertificates):
        return _forget(draft, body.names)
    if isinstance(body, c.NoteTxtRecords):
        return _note_records(draft, body)
    if isinstance(body, c.NoteExpiry):
        return _note_expiry(draft, body)
    return _advance(draft, body)


def _note_expiry(draft: Draft, body: c.NoteExpiry) -> Outcome:
    secret = draft.stored(_key(body.secret))
    if secret is None or secret.newest.version != body.version:
        return Done(changed=False)
    newest = msgspec.structs.replace(secret.newest, expires_at_ms=body.expires_at_ms)
    draft.put_stored(msgspec.structs.replace(secret, versions=(*secret.versions[:-1], newest)))
    return Done()


def _note_records(draft: Draft, body: c.NoteTxtRecords) -> Outcome:
    known = draft.certificates.get(body.name)
    values = body.values[-TXT_VALUES_MAX:]
    if known is None:
        return Rejected(RejectReason.NOT_FOUND, f"{body.name} has no certificate order")
    if any([not 0 < len(value) <= ANSWER_CHARS_MAX for value in values]):
        return Rejected(RejectReason.INVALID, "not a challenge")
    draft.certificates[body.name] = msgspec.structs.replace(known, txt_values=values)
    return Done()


def _advance(draft: Draft, body: c.AdvanceCertificate) -> Outcome:
    after = body.certificate
    invalid = _validate(draft, body)
    if invalid is not None:
        return invalid
    for secret in body.secrets:
        rejection = stored.store_managed_secret(draft, secret)
        if rejection is not None:
            return rejection
        if secret.name.startswith(CERT):
            draft.events.append(SecretEvent(secret.name, "set", _newest(draft, secret.name)))
    known = draft.certificates.get(after.name)
    draft.certificates[after.name] = msgspec.structs.replace(
        after,
        message=after.message[:MESSAGE_CHARS_MAX],
        txt_values=known.txt_values if known else (),
    )
    if after.stage not in _OPEN:
        draft.drop_stored(_key(ORDER))
        for entry in _challenges(draft):
            draft.challenges.discard(entry.token)
    _store_challenges(draft, body.challenges)
    return Done()


def _validate(draft: Draft, body: c.AdvanceCertificate) -> Rejected | None:
    name = body.certificate.name
    if not 0 < len(name) <= NAME_CHARS_MAX:
        return Rejected(RejectReason.INVALID, "not a host name")
    secret = draft.stored(_key(f"{CERT}{name}"))
    if secret is not None and secret.is_user_provided:
        return Rejected(
            RejectReason.CONFLICT,
            f"secret {CERT}{name} was set by a user and will not be overwritten",
        )
    known = draft.certificates.get(name)
    if known is not None and known.thefts != body.certificate.thefts:
        return Rejected(RejectReason.CONFLICT, "the keys of this order may have been stolen")
    if name not in draft.certificates and len(draft.certificates) >= CERTIFICATES_MAX:
        return Rejected(
            RejectReason.LIMIT,
            f"the cluster has reached the limit of {CERTIFICATES_MAX} certificates",
        )
    own = (ACCOUNT, ORDER, f"{CERT}{name}")
    if any([entry.name not in own for entry in body.secrets]):
        return Rejected(RejectReason.INVALID, "not a secret of this certificate")
    sizes = [(len(token), len(answer)) for token, answer in body.challenges]
    if any([not 0 < t <= TOKEN_CHARS_MAX or not 0 < a <= ANSWER_CHARS_MAX for t, a in sizes]):
        return Rejected(RejectReason.INVALID, "not a challenge")
    return None


def _store_challenges(draft: Draft, challenges: tuple[tuple[str, str], ...]) -> None:
    """Store new challenges and drop expired ones. Drop the oldest if there are too many."""
    until_ms = draft.now_ms + CHALLENGE_LIFETIME_MS
    for token, answer in challenges:
        draft.challenges[token] = Challenge(token, answer, until_ms)
    known = _challenges(draft)
    for place, entry in enumerate(reversed(known)):
        if entry.until_ms <= draft.now_ms or place >= CHALLENGES_MAX:
            draft.challenges.discard(entry.token)


def _challenges(draft: Draft) -> list[Challenge]:
    """Return the open challenges, oldest first."""
    return sorted(
        draft.challenges.values(), key=lambda challenge: (challenge.until_ms, challenge.token)
    )


def _forget(draft: Draft, names: tuple[str, ...]) -> Outcome:
    for name in names:
        entry = draft.certificates.get(name)
        if entry is not None and entry.stage is CertificateStage.ORDERING:
            draft.drop_stored(_key(ORDER))
        draft.certificates.discard(name)
        secret = draft.stored(_key(f"{CERT}{name}"))
        if secret is not None and not secret.is_user_provided:
            draft.drop_stored(secret.ref.key)
            draft.events.append(SecretEvent(secret.name, "removed", secret.newest.version))
    return Done()


def reset_failures(draft: Draft) -> None:
    """Clear earlier certificate order failures after the certificate or DNS settings have changed.

    Existing certificates are marked as valid again, because they may not need renewing.
    """
    for certificate in sorted(
        draft.certificates.values(), key=lambda certificate: certificate.name
    ):
        if (
            certificate.stage in (CertificateStage.WAITING, CertificateStage.FAILED)
            and certificate.until_ms
        ):
            after = msgspec.structs.replace(certificate, stage=CertificateStage.VALID, message="")
        elif certificate.stage is CertificateStage.FAILED:
            after = certificate
        else:
            continue
        draft.certificates[certificate.name] = msgspec.structs.replace(
            after, failures=0, retry_at_ms=0
        )


def _newest(draft: Draft, name: str) -> int:
    secret = draft.stored(_key(name))
    return 0 if secret is None else secret.newest.version


def _key(name: str) -> str:
    return StoredRef(StoredKind.SECRET, name).key
