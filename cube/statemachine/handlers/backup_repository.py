"""Track the backup repository: who may initialise it, check results and password exposure."""

from __future__ import annotations

import msgspec

from cube.model.outcome import Done, Outcome, Rejected, RejectReason
from cube.model.storage.operations import (
    CLAIM_MS,
    DETAIL_CHARS_MAX,
    EXPOSED_REPOSITORIES_MAX,
    ClaimRepository,
    FailureCode,
    OperationKind,
    RecordRepositoryCheck,
    RepositoryCheck,
    RepositoryClaim,
    VolumeFailure,
)
from cube.model.storage.repository import PASSWORD_SECRET
from cube.model.storage.stored_values import StoredKind, StoredRef
from cube.statemachine.actors import announce
from cube.statemachine.draft import Draft
from cube.statemachine.handlers import volume_operations
from cube.statemachine.handlers.volume_copies import drop_backups


def change(draft: Draft, body: ClaimRepository | RecordRepositoryCheck) -> Outcome:
    return _claim(draft, body) if isinstance(body, ClaimRepository) else _record(draft, body)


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
    failure, previous = body.failure, draft.storage.check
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
    announce(draft, kind, body.volume, "" if failure is None else failure.code.value)
    return Done()


def expose_repository(draft: Draft) -> None:
    """Mark the repository's password, and therefore its master key, as possibly stolen."""
    id_, known = draft.settings.volumes.repository_id, draft.storage.exposed_repository_ids
    if id_ and id_ not in known:
        ids = (*known, id_)[-EXPOSED_REPOSITORIES_MAX:]
        draft.storage = msgspec.structs.replace(draft.storage, exposed_repository_ids=ids)
    if password := draft.stored(StoredRef(StoredKind.SECRET, PASSWORD_SECRET).key):
        versions = tuple(msgspec.structs.replace(one, is_exposed=True) for one in password.versions)
        draft.put_stored(msgspec.structs.replace(password, versions=versions))


def forget_backups(draft: Draft) -> None:
    """Drop what is known about the previous repository, so that all backups are due again."""
    for operation in draft.storage.active():
        if operation.request.kind is OperationKind.BACKUP:
            volume_operations.fail(draft, operation, VolumeFailure(FailureCode.CANCELLED))
    data = {
        key: msgspec.structs.replace(
            one, backup=None, backup_failure=None, backup_failures=0, backup_tried_at_ms=0
        )
        for key, one in draft.storage.data.items()
    }
    draft.storage = msgspec.structs.replace(draft.storage, data=data, check=None)
