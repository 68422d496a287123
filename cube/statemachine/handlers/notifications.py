"""Add and remove notification targets, and record what is to be sent and what was sent."""

from typing import assert_never

from msgspec.structs import replace

from cube.model import commands as c
from cube.model.finding_records import FindingCode
from cube.model.notifications import (
    ATTEMPTS_MAX,
    CHANGES_MAX,
    NO_NOTIFICATIONS,
    NOTICES_MAX,
    OPEN_MAX,
    TARGET_NAME,
    TARGET_NAME_ACCEPTED,
    TARGETS_MAX,
    Notice,
    NotifyTarget,
    secret_name,
)
from cube.model.outcome import Done, Outcome, Rejected, RejectReason
from cube.model.storage.stored_values import StoredKind, StoredRef
from cube.statemachine.actors import announce
from cube.statemachine.draft import Draft
from cube.statemachine.handlers.stored import store_managed_secret


def change(draft: Draft, body: c.NotifyCommand) -> Outcome:
    match body:
        case c.AddNotifyTarget():
            return _add(draft, body)
        case c.RemoveNotifyTarget():
            return _remove(draft, body.name)
        case c.RecordFindings():
            return _record_findings(draft, body)
        case c.RecordDelivery():
            return _record_delivery(draft, body)
        case _:
            assert_never(body)


def _put(draft: Draft, name: str, target: NotifyTarget) -> None:
    targets = dict(sorted({**draft.notifications.targets, name: target}.items()))
    draft.notifications = replace(draft.notifications, targets=targets)


def _add(draft: Draft, body: c.AddNotifyTarget) -> Outcome:
    name = body.name
    known = draft.notifications
    if not TARGET_NAME.fullmatch(name) or body.url.name != secret_name(name):
        return Rejected(RejectReason.INVALID, f"invalid target name; use {TARGET_NAME_ACCEPTED}")
    if name in known.targets:
        return Rejected(
            RejectReason.REFUSED,
            f"notification target {name} already exists; to change it, run cube notify rm {name} "
            "first",
        )
    if len(known.targets) >= TARGETS_MAX:
        return Rejected(
            RejectReason.LIMIT,
            f"the cluster has reached the limit of {TARGETS_MAX} notification targets",
        )
    if rejection := store_managed_secret(draft, body.url):
        return rejection
    target = NotifyTarget(
        service=body.service,
        is_heartbeat=body.is_heartbeat,
        added_at_ms=draft.now_ms,
        through=known.newest,
    )
    _put(draft, name, target)
    announce(draft, "notify_added", name)
    return Done()


def _remove(draft: Draft, name: str) -> Outcome:
    targets = dict(draft.notifications.targets)
    if targets.pop(name, None) is None:
        return Rejected(RejectReason.NOT_FOUND, "there is no such notification target")
    draft.drop_stored(StoredRef(StoredKind.SECRET, secret_name(name)).key)
    has_readers = any(not target.is_heartbeat for target in targets.values())
    draft.notifications = replace(
        draft.notifications if has_readers else NO_NOTIFICATIONS, targets=targets
    )
    announce(draft, "notify_removed", name)
    return Done()


def _record_findings(draft: Draft, body: c.RecordFindings) -> Outcome:
    """Append a notice. Changes that are already recorded, perhaps by another leader, are ignored."""
    known = draft.notifications
    if all(target.is_heartbeat for target in known.targets.values()):
        return Done(changed=False)
    still_open = dict(known.open)
    closed = [still_open.pop(key) for key in body.closed[:CHANGES_MAX] if key in still_open]
    opened = []
    for finding in body.opened[:CHANGES_MAX]:
        if finding.key not in still_open and len(still_open) < OPEN_MAX:
            still_open[finding.key] = finding
            opened.append(finding)
    if not opened and not closed:
        return Done(changed=False)
    # A failover is an event, so the end of its notice is no news. Nor is that of a replaced record.
    closed = [
        finding
        for finding in closed
        if finding.code is not FindingCode.FAILED_OVER and finding.key not in still_open
    ]
    if not opened and not closed:
        draft.notifications = replace(known, open=still_open)
        return Done()
    notice = Notice(known.newest + 1, draft.now_ms, tuple(opened), tuple(closed))
    notices = (*known.notices, notice)[-NOTICES_MAX:]
    draft.notifications = replace(known, open=dict(sorted(still_open.items())), notices=notices)
    for name, target in known.targets.items():
        lost = notices[0].number - 1 - target.through
        if lost > 0 and not target.is_heartbeat:
            through = target.through + lost
            dropped = target.dropped + lost
            _put(draft, name, replace(target, through=through, dropped=dropped))
    return Done()


def _record_delivery(draft: Draft, body: c.RecordDelivery) -> Outcome:
    target = draft.notifications.targets.get(body.name)
    if target is None:
        return Done(changed=False)
    through = max(target.through, min(body.through, draft.notifications.newest))
    if body.failure is None:
        target = replace(
            target, through=through, attempts=0, sent_at_ms=draft.now_ms, is_failing=False
        )
    else:
        target = replace(
            target,
            attempts=target.attempts + 1,
            failure=body.failure,
            failed_at_ms=draft.now_ms,
            is_failing=True,
        )
        if target.attempts >= ATTEMPTS_MAX:
            dropped = target.dropped + through - target.through
            target = replace(target, through=through, attempts=0, dropped=dropped)
    _put(draft, body.name, target)
    return Done()
