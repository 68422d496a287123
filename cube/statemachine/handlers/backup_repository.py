"""Track the backup repository: who may initialise it, check results and password exposure."""

import msgspec

from cube.model.outcome import Done, Outcome, Rejected, RejectReason
from cube.model.storage.operations import (
    CLAIM_MS,
    DETAIL_CHARS_MAX,
    SAFE_REPOSITORIES_MAX,
    ClaimRepository,
    FailureCode,
    RecordNewRepository,
    RecordRepositoryCheck,
    RecordUnchanged,
    RepositoryCheck,
    RepositoryClaim,
    VolumeFailure,
)
from cube.model.storage.repository import PASSWORD_SECRET
from cube.model.storage.requests import OperationKind
from cube.model.storage.stored_values import StoredKind, StoredRef
from cube.statemachine.actors import announce, failure_detail
from cube.statemachine.draft import Draft
from cube.statemachine.handlers import volume_operations
from cube.statemachine.handlers.volume_copies import drop_backups, put_data

_PASSWORD_KEY = StoredRef(StoredKind.SECRET, PASSWORD_SECRET).key


def change(
    draft: Draft,
    body: ClaimRepository | RecordNewRepository | RecordRepositoryCheck | RecordUnchanged,
) -> Outcome:
    """Apply a command about the repository or the backups in it."""
    match body:
        case ClaimRepository():
            return _claim(draft, body)
        case RecordNewRepository():
            return _record_new(draft, body)
        case RecordRepositoryCheck():
            return _record(draft, body)
        case RecordUnchanged():
            return _record_unchanged(draft, body)


def _claim(draft: Draft, body: ClaimRepository) -> Outcome:
    held = draft.storage.claim
    if (
        held is not None
        and held.repository == body.repository
        and held.node_id != body.node_id
        and draft.now_ms < held.at_ms + CLAIM_MS
    ):
        return Rejected(RejectReason.REFUSED, "another node is initialising the repository")
    claim = RepositoryClaim(repository=body.repository, node_id=body.node_id, at_ms=draft.now_ms)
    draft.storage = msgspec.structs.replace(draft.storage, claim=claim)
    return Done()


def _record(draft: Draft, body: RecordRepositoryCheck) -> Outcome:
    if body.repository != draft.settings.volumes.repository:
        return Done(changed=False)
    failure = body.failure
    previous = draft.storage.check
    passed_at_ms = draft.now_ms
    if failure is not None:
        failure = VolumeFailure(failure.code, failure.detail[:DETAIL_CHARS_MAX])
        passed_at_ms = 0 if previous is None else previous.passed_at_ms
        if failure.code is FailureCode.REPOSITORY_GONE:
            drop_backups(draft)
        elif failure.code is FailureCode.NO_DATA:
            drop_backups(draft, failure.detail)
    check = RepositoryCheck(
        at_ms=draft.now_ms,
        passed_at_ms=passed_at_ms,
        stage=body.stage,
        volume=body.volume,
        failure=failure,
    )
    draft.storage = msgspec.structs.replace(draft.storage, check=check)
    kind = "repository_check_done" if failure is None else "repository_check_failed"
    announce(draft, kind, body.volume, failure_detail(failure))
    return Done()


def _record_unchanged(draft: Draft, body: RecordUnchanged) -> Outcome:
    at_ms = min(draft.now_ms, draft.storage.clock_jumps.reported_ms(body.at_ms, draft.now_ms))
    before = draft.storage
    for name, snapshot in sorted(body.snapshots.items()):
        data = draft.storage.data_of(body.node_id, name)
        if data.backup is not None and data.backup.snapshot == snapshot:
            backup = msgspec.structs.replace(data.backup, unchanged_at_ms=at_ms)
            put_data(draft, msgspec.structs.replace(data, backup=backup))
    return Done(changed=draft.storage != before)


def _record_new(draft: Draft, body: RecordNewRepository) -> Outcome:
    """Record the repository as safe, unless it was initialised with an exposed password."""
    safe = draft.storage.safe_repository_ids
    password = draft.stored(_PASSWORD_KEY)
    if safe is None or body.repository_id in safe or password is None:
        return Done(changed=False)
    newest = password.newest
    if newest.is_exposed or not newest.has_fingerprint(body.password_fingerprint):
        return Done(changed=False)
    safe = (*safe, body.repository_id)[-SAFE_REPOSITORIES_MAX:]
    draft.storage = msgspec.structs.replace(draft.storage, safe_repository_ids=safe)
    return Done()


def expose_reused_password(draft: Draft) -> None:
    """Treat it as another theft if the password has just been set to an exposed value again.

    The repository may now have a key file that the stolen password opens.
    """
    if password := draft.stored(_PASSWORD_KEY):
        *older, newest = password.versions
        if any(one.is_exposed and one.has_fingerprint(newest.fingerprint) for one in older):
            expose_repository(draft)


def expose_repository(draft: Draft) -> None:
    """Mark the password, and the master key of every existing repository, as possibly stolen."""
    draft.storage = msgspec.structs.replace(draft.storage, safe_repository_ids=())
    if password := draft.stored(_PASSWORD_KEY):
        versions = tuple(msgspec.structs.replace(one, is_exposed=True) for one in password.versions)
        draft.put_stored(msgspec.structs.replace(password, versions=versions))


def forget_backups(draft: Draft) -> None:
    """Drop what is known about the previous repository, so that all backups are due again."""
    for operation in draft.storage.active():
        if operation.request.kind is OperationKind.BACKUP:
            volume_operations.fail(draft, operation, VolumeFailure(FailureCode.CANCELLED))
    data = {
        key: msgspec.structs.replace(
            one,
            backup=None,
            backup_failure=None,
            backup_failures=0,
            backup_tried_at_ms=0,
            archive_failure=None,
        )
        for key, one in draft.storage.data.items()
    }
    draft.storage = msgspec.structs.replace(draft.storage, data=data, check=None)
