"""Assign and end standbys, and record their rounds. See cube.model.storage.standbys.

Every change goes through _store, which discards exactly those Docker volumes that the standbys no
longer refer to and that have become neither current nor set aside.
"""

from collections.abc import Collection, Iterable

import msgspec

from cube.data.protection.freeze_budget import after_round
from cube.data.protection.set_plans import protection_of
from cube.data.protection.standby_tasks import reusable_copies
from cube.data.volumes.contents import after_emptying, has_unchecked_writer
from cube.data.volumes.sets import set_of, standby_limit
from cube.model.cluster import TIME_OFF_MS
from cube.model.ids import NodeId
from cube.model.images.references import REFERENCE_CHARS_MAX
from cube.model.levels import LEVEL_0_7, LEVEL_0_8
from cube.model.lifecycle import NodeStatus
from cube.model.outcome import Done, Outcome, Rejected, RejectReason
from cube.model.storage.operations import (
    DETAIL_CHARS_MAX,
    ID_PATTERN,
    Contents,
    FailureCode,
    SetAsideCopy,
    SetAsideReason,
    VolumeData,
    VolumeFailure,
    id_from_seed,
)
from cube.model.storage.requests import (
    OperationKind,
    StartFailover,
    StartVolumeOperation,
    set_aside_source,
)
from cube.model.storage.standbys import (
    DISCARDED_MAX,
    FAILOVER_ATTEMPTS_MAX,
    PATH_CHARS_MAX,
    AssignStandby,
    DiscardedCopy,
    EndStandby,
    RecordStandbyProgress,
    RecordStandbyRound,
    Standby,
    StandbyCopy,
    log_id,
    standby_copy_id,
)
from cube.model.storage.streams import Stream
from cube.statemachine.actors import announce, failure_detail
from cube.statemachine.draft import Draft
from cube.statemachine.handlers import removals
from cube.statemachine.handlers.failover_records import follow_series
from cube.statemachine.handlers.volume_copies import end_reuse, put_data, set_aside


def change(
    draft: Draft, body: AssignStandby | EndStandby | RecordStandbyRound | RecordStandbyProgress
) -> Outcome:
    if isinstance(body, AssignStandby):
        return _assign(draft, body)
    standby = draft.storage.standby(body.id)
    if standby is None:
        return Rejected(RejectReason.NOT_FOUND, f"there is no standby {body.id}")
    if isinstance(body, RecordStandbyProgress):
        return _record_progress(draft, standby, body)
    return _end(draft, standby) if isinstance(body, EndStandby) else _record(draft, standby, body)


def _record_progress(draft: Draft, standby: Standby, body: RecordStandbyProgress) -> Outcome:
    if body.round != standby.round + 1:
        return Done(changed=False)
    file = body.arriving
    arriving = file and msgspec.structs.replace(file, path=file.path[-PATH_CHARS_MAX:])
    after = msgspec.structs.replace(standby, arriving=arriving)
    standbys = tuple(after if one is standby else one for one in draft.storage.standbys)
    draft.storage = msgspec.structs.replace(draft.storage, standbys=standbys)
    return Done()


def _assign(draft: Draft, body: AssignStandby) -> Outcome:
    if rejection := _refusal(draft, body):
        return rejection
    names = set(body.names)
    others: list[Standby | None] = []
    copies: list[StandbyCopy] = []
    for old in draft.storage.standbys:
        is_replaced = old.source == body.source and not names.isdisjoint(old.names)
        if is_replaced:
            _keep_untouched(draft, old)
        others.append(_narrowed(old, set(old.names) - names) if is_replaced else old)
        if is_replaced and (part := _narrowed(old, names)) and part.copy is not None:
            # Commits wait for the old standby only until the primary has heard of the new one.
            copies.append(out_of_sync(part.copy, draft.now_ms))
    standby = Standby(
        id=body.id,
        source=body.source,
        target=body.target,
        names=body.names,
        source_copy_ids=tuple(
            draft.storage.data_of(body.source, name).copy_id for name in body.names
        ),
        assigned_at_ms=draft.now_ms,
        # Copies of sets that have been joined are of different instants, so only one can be used.
        copy=max(copies, key=lambda copy: (len(copy.names), copy.at_ms), default=None),
    )
    unused = [copy for copy in copies if copy is not standby.copy]
    volume_set = set_of(draft.base, *body.key)
    if volume_set is not None and body.key.name in protection_of(draft.base, volume_set).streamed:
        standby = _streaming(draft, standby, draft.storage.standby_of(*body.key))
    else:
        standby = _extending(draft, standby, unused)
    for copy in unused:
        _keep_until_superseded(draft, body.source, copy)
    _store(draft, [*filter(None, others), standby])
    _announce(draft, standby, "assigned", f"on {draft.base.name_of_node(body.target)}")
    return Done()


def _as_set_aside(copy: StandbyCopy, name: str, by: OperationKind) -> SetAsideCopy:
    return SetAsideCopy(
        node_id=copy.node_id,
        name=name,
        copy_id=copy.copy_id,
        replaced_by=by,
        at_ms=copy.at_ms,
        reason=SetAsideReason.STANDBY,
    )


def _keep_until_superseded(draft: Draft, source: NodeId, copy: StandbyCopy) -> None:
    for name in copy.names:
        aside = _as_set_aside(copy, name, OperationKind.RESTORE)
        series = draft.storage.data_of(source, name).series
        set_aside(draft, msgspec.structs.replace(aside, stands_in_for=series))


def _keep_untouched(draft: Draft, replaced: Standby) -> None:
    """Keep the old primary's copy that this standby was going to rewind.

    Until the next standby is in sync, no other host has a second copy of the database.
    """
    if (copy := _untouched(draft, replaced)) is None:
        return
    if draft.storage.missing(replaced.source, replaced.names):
        _set_aside(draft, copy, ())
    elif draft.level >= LEVEL_0_7:
        _keep_until_superseded(draft, replaced.source, copy)


def _discard_superseded(draft: Draft, standby: Standby) -> None:
    """Discard the copies that were kept only until this standby had a complete one."""
    storage = draft.storage
    volumes = {(name, storage.data_of(standby.source, name).series) for name in standby.names}
    superseded = [copy for copy in storage.set_aside if (copy.name, copy.stands_in_for) in volumes]
    if not superseded or any(set_aside_source(operation.request) for operation in storage.active()):
        return  # such an operation may be reading one of them
    discarded = tuple(
        DiscardedCopy(node_id=copy.node_id, name=copy.name, copy_id=copy.copy_id)
        for copy in superseded
    )
    draft.storage = msgspec.structs.replace(
        storage,
        set_aside=tuple(copy for copy in storage.set_aside if copy not in superseded),
        discarded=(storage.discarded + discarded)[-DISCARDED_MAX:],
    )


def _extending(draft: Draft, standby: Standby, unused: Iterable[StandbyCopy]) -> Standby:
    """Return the new standby as a continuation of an old standby for a subset of its volumes.

    This avoids sending those volumes again. Return `standby` unchanged if no old standby qualifies.
    `unused` holds the other copies of its volumes, which are about to be set aside.
    """
    storage = draft.storage
    old = storage.standby_of(standby.source, standby.copy.names[0]) if standby.copy else None
    if old is None or old.stream or old.target != standby.target:
        return standby
    taken = {copy.copy_id for copy in storage.copies()} | {
        copy.copy_id for copy in storage.discarded
    }
    if draft.level >= LEVEL_0_7:  # a volume that left the set may have kept its copy
        taken |= {copy.copy_id for copy in unused}
    if not (set(old.names) < set(standby.names) and taken.isdisjoint(old.copy_ids)):
        return standby
    # Skipping a number rejects the round in progress, which lacks the new volumes.
    return msgspec.structs.replace(standby, id=old.id, round=old.round + 1, freezes=old.freezes)


def out_of_sync(copy: StandbyCopy, good_until_ms: int) -> StandbyCopy:
    """Return the copy as it is once commits no longer wait for it."""
    changed = msgspec.structs.replace(copy, in_sync=False, at_ms=max(copy.at_ms, good_until_ms))
    return changed if copy.in_sync else copy


def _streaming(draft: Draft, standby: Standby, earlier: Standby | None) -> Standby:
    """Return the new standby with a stream, and mark its volume as replicated."""
    name = standby.volume
    stream = Stream(copy_id=standby_copy_id(standby.id), since_ms=draft.now_ms)
    if earlier is not None and earlier.stream is not None and not earlier.in_sync:
        stream = msgspec.structs.replace(stream, since_ms=earlier.stream.since_ms)
    if earlier is not None and earlier.stream is not None and standby.copy is not None:
        stream = msgspec.structs.replace(stream, database=earlier.stream.database)
    data = draft.storage.data_of(standby.source, name)
    # A database whose WAL is being archived must keep its timeline, or the archive starts anew.
    keeps_timeline = data.is_replicated or (bool(data.timeline) and draft.level >= LEVEL_0_8)
    timeline = data.timeline if keeps_timeline else standby.id
    put_data(draft, msgspec.structs.replace(data, is_replicated=True, timeline=timeline))
    if earlier is None and (old := reusable_copies(draft.storage, data).get(standby.target)):
        stream = msgspec.structs.replace(stream, since_ms=old.at_ms)
    if stream.database is not None:
        stream = take_old_copy(draft, standby, stream)
    return msgspec.structs.replace(standby, stream=stream)


def take_old_copy(draft: Draft, standby: Standby, stream: Stream) -> Stream:
    """Return a new stream that starts from its node's old copy, if that may be overwritten.

    Call this only once a server has run on the current copy, which could turn out not to start.
    """
    data = draft.storage.data_of(*standby.key)
    if (old := reusable_copies(draft.storage, data).get(standby.target)) is None:
        return stream
    assert isinstance(old.copy_id, str), "an adopted copy is never reused"
    others = tuple(one for one in draft.storage.set_aside if one is not old)
    draft.storage = msgspec.structs.replace(draft.storage, set_aside=others)
    return msgspec.structs.replace(stream, copy_id=old.copy_id, is_reused=True)


def swap_roles(draft: Draft, request: StartVolumeOperation) -> None:
    """Make a move's source the standby of its target, which has just promoted its own."""
    standby = Standby(
        id=request.id,
        source=request.target,
        target=request.source,
        names=request.names,
        source_copy_ids=(draft.storage.data_of(request.target, request.volume).copy_id,),
        assigned_at_ms=draft.now_ms,
    )
    standby = _streaming(draft, standby, None)
    _store(draft, [*draft.storage.standbys, standby])
    _announce(draft, standby, "assigned", f"on {draft.base.name_of_node(request.source)}")


def replace_standby(draft: Draft, before: Standby, after: Standby) -> None:
    is_catching_up = after.has_own_copy and not (before.has_own_copy or after.in_sync)
    if draft.level >= LEVEL_0_8 and is_catching_up and before.copy is not None:
        _keep_until_superseded(draft, before.source, before.copy)
    _store(draft, [after if one is before else one for one in draft.storage.standbys])
    if after.in_sync:
        _discard_superseded(draft, after)


def _refusal(draft: Draft, body: AssignStandby) -> Rejected | None:
    if not ID_PATTERN.fullmatch(body.id) or not body.names or body.source == body.target:
        return Rejected(RejectReason.INVALID, "a standby needs an id, a volume and another node")
    if draft.node(body.target) is None:
        return Rejected(RejectReason.NOT_FOUND, f"there is no node {body.target}")
    if rejection := _refusal_without_source(draft, body.source):
        return rejection
    volume_set = set_of(draft.base, *body.key)
    if volume_set is None or body.names not in protection_of(draft.base, volume_set).standbys:
        return Rejected(RejectReason.REFUSED, "no set needs a standby of exactly these volumes")
    if draft.storage.promotion_of(*body.key):
        return Rejected(RejectReason.REFUSED, "the standby is being promoted")
    if problem := standby_limit(draft.base, volume_set, body.names):
        return Rejected(RejectReason.LIMIT, problem)
    storage = draft.storage
    used = [one.copy_id for one in (*storage.copies(), *_docker_volumes(storage.standbys))]
    used += [one.copy_id for one in storage.discarded]
    if storage.standby(body.id) or standby_copy_id(body.id) in used:
        return Rejected(RejectReason.REFUSED, f"standby {body.id} already exists")
    return None


def _is_ready(draft: Draft, node_id: NodeId) -> bool:
    node = draft.node(node_id)
    return node is not None and node.status is NodeStatus.READY


def _refusal_without_source(draft: Draft, source: NodeId) -> Rejected | None:
    """Reject a change while the standby's copy may be the newest data that can be reached."""
    if _is_ready(draft, source):
        return None
    return Rejected(RejectReason.REFUSED, f"node {draft.base.name_of_node(source)} is not ready")


def _end(draft: Draft, standby: Standby) -> Outcome:
    if rejection := _refusal_without_source(draft, standby.source):
        return rejection
    if draft.storage.promotion_of(*standby.key):
        return Rejected(RejectReason.REFUSED, "the standby is being promoted")
    is_missing = draft.storage.missing(standby.source, standby.names)
    remove(draft, standby, keeps_copy=bool(is_missing or standby.fault))
    return Done()


def set_copy_aside(
    draft: Draft, node_id: NodeId, name: str, by: OperationKind = OperationKind.RESTORE
) -> None:
    """End the volume's standby, but keep its last good copy. The node then asks for a new one."""
    end_reuse(draft, name)
    if standby := draft.storage.standby_of(node_id, name):
        remove(draft, standby, keeps_copy=True, by=by)


def start_over(draft: Draft, node_id: NodeId, name: str) -> None:
    """Set the standby's copy aside, and assign a new standby at once, which a deployment waits for."""
    old = draft.storage.standby_of(node_id, name)
    if old is None or draft.storage.promotion_of(node_id, name):
        return
    copy = old.copy and out_of_sync(old.copy, draft.now_ms)
    replace_standby(draft, old, msgspec.structs.replace(old, copy=copy))
    set_copy_aside(draft, node_id, name)
    id_ = id_from_seed(f"{old.id}/{draft.index}")
    _assign(draft, AssignStandby(id=id_, source=node_id, target=old.target, names=old.names))


def put_data_keeping_copies(
    draft: Draft, data: VolumeData, *, spares_standby: bool = False
) -> None:
    """Store a volume's record, set its standby's copy aside, and begin a new series of backups.

    The volume may come to hold a new database, which must not displace the old one's copies.
    """
    before = draft.storage.data_of(data.node_id, data.name)
    if data.emptied_at_ms != before.emptied_at_ms:
        where = f"on {draft.base.name_of_node(data.node_id)}"
        announce(draft, "volume_left_empty", data.name, where)
    if not spares_standby:
        set_copy_aside(draft, data.node_id, data.name)
    if data.backup is not None:
        data = msgspec.structs.replace(data, series=f"{data.node_id}.{draft.index}", backup=None)
    put_data(draft, data)
    follow_series(draft, before)


def _emptied_below_top(
    draft: Draft, standby: Standby, body: RecordStandbyRound
) -> list[VolumeData]:
    """Return the volumes in which a round has found no files, because their tasks left none.

    The primary does not report this if directories remain, as they do in a mail queue.
    """
    if body.failure is None or body.failure.code is not FailureCode.NO_DATA or body.deleted:
        return []
    volumes = [draft.storage.data_of(standby.source, name) for name in standby.names]
    if any(data.is_missing for data in volumes):
        return []
    return [
        after_emptying(msgspec.structs.replace(data, contents_at_ms=0), draft.now_ms)
        for data in volumes
        if data.contents is Contents.FILLED and not data.may_be_empty
        if has_unchecked_writer(draft.base, data)
    ]


def remove(
    draft: Draft, standby: Standby, *, keeps_copy: bool, by: OperationKind = OperationKind.RESTORE
) -> None:
    for copy in filter(None, (standby.copy, _untouched(draft, standby)) if keeps_copy else ()):
        _set_aside(draft, copy, (), by)
    _store(draft, [one for one in draft.storage.standbys if one is not standby])
    _announce(draft, standby, "ended")


def _record(draft: Draft, standby: Standby, body: RecordStandbyRound) -> Outcome:
    if rejection := _round_refusal(draft, standby, body):
        return rejection
    if emptied := _emptied_below_top(draft, standby, body):
        for data in emptied:
            put_data_keeping_copies(draft, data)
        return Done()
    image = body.missing_image[:REFERENCE_CHARS_MAX]
    after = msgspec.structs.replace(
        standby,
        round=body.round,
        missing_image=image,
        image_differs=body.image_differs,
        is_source_full=body.is_source_full,
        lacks_watches=body.lacks_watches,
        arriving=None,
    )
    if body.copy is not None and (missing := draft.storage.missing(standby.source, standby.names)):
        failure = VolumeFailure(FailureCode.NO_DATA, missing[0])
        body = msgspec.structs.replace(body, copy=None, failure=failure)
    if body.failure is not None:
        failure = VolumeFailure(body.failure.code, body.failure.detail[:DETAIL_CHARS_MAX])
        after = msgspec.structs.replace(after, failure=failure, failures=standby.failures + 1)
        if body.deleted and standby.has_own_copy:
            after = _without_copies(after, body.deleted)
        if standby.failure is None:
            _announce(draft, standby, "failed", failure_detail(failure))
    elif body.copy is not None:
        at_ms = _good_until_ms(standby, body.copy.at_ms, draft.now_ms - body.age_ms)
        changed_at_ms = (
            standby.copy.changed_at_ms if standby.copy and not body.copy.sent_bytes else at_ms
        )
        copy = msgspec.structs.replace(
            body.copy,
            at_ms=at_ms,
            names=standby.names,
            round=body.round,
            changed_at_ms=changed_at_ms,
        )
        after = msgspec.structs.replace(
            after, copy=copy, failure=None, failures=0, failed_failovers=0, was_deleted=False
        )
        freezes = after_round(standby, copy, body.age_ms, body.busy_file)
        after = msgspec.structs.replace(after, freezes=freezes)
        _discard_superseded(draft, after)
        if standby.failure is not None or not standby.has_own_copy:
            _announce(draft, standby, "ready", f"on {draft.base.name_of_node(standby.target)}")
    standbys = tuple(after if one is standby else one for one in draft.storage.standbys)
    if standby.has_own_copy:  # the usual round, which cannot discard anything
        draft.storage = msgspec.structs.replace(draft.storage, standbys=standbys)
    else:
        _store(draft, standbys)
    return Done()


def _good_until_ms(standby: Standby, claimed_ms: int, latest_ms: int) -> int:
    """Return the time of a new copy, which cannot be after `latest_ms`.

    A much later claim comes from a node that has missed a correction of the time. `latest_ms` is
    too late by the record's delay, so all that is known then is that the copy is newer than the last.
    """
    if claimed_ms > latest_ms + TIME_OFF_MS:
        claimed_ms = standby.assigned_at_ms if standby.copy is None else standby.copy.at_ms
    return max(0, min(claimed_ms, latest_ms))


def _round_refusal(draft: Draft, standby: Standby, body: RecordStandbyRound) -> Rejected | None:
    copy = body.copy
    if body.age_ms < 0 or (copy is not None and body.failure is not None):
        return Rejected(
            RejectReason.INVALID, "a round must report either a copy and its age, or a failure"
        )
    if standby.stream is not None:
        return Rejected(RejectReason.REFUSED, "a streaming standby has no rounds")
    if body.round != standby.round + 1:
        return Rejected(RejectReason.REFUSED, f"the next round is {standby.round + 1}")
    if copy is not None and (copy.node_id, copy.copy_id) != (standby.target, standby.copy_id):
        return Rejected(RejectReason.REFUSED, "a round must fill the standby's own copy")
    if draft.storage.failover_of(standby) is not None:
        return Rejected(RejectReason.REFUSED, "a failover is in progress")
    return None


def count_failed_failover(draft: Draft, request: StartFailover, failure: VolumeFailure) -> None:
    """Count a failed attempt to fail over. Some failures rule out further automatic attempts."""
    standby = draft.storage.standby_of_any(request.source, request.names)
    if standby is None:
        return
    count = standby.failed_failovers + request.is_automatic
    if failure.code in (FailureCode.CANCELLED, FailureCode.NEEDS_CONSENT):
        count = FAILOVER_ATTEMPTS_MAX
    after = msgspec.structs.replace(standby, failed_failovers=count)
    standbys = [after if other is standby else other for other in draft.storage.standbys]
    if failure.code is FailureCode.NO_DATA:
        holder = draft.storage.standby_of(request.source, failure.detail) or standby
        at = draft.storage.standbys.index(holder)
        standbys[at] = _without_copies(standbys[at], (failure.detail,))
    _store(draft, standbys)


def _without_copies(standby: Standby, deleted: Collection[str]) -> Standby:
    """Stop offering copies that were deleted by hand as a reason to give up the primary."""
    if (copy := standby.copy) is None:
        return standby
    names = tuple(name for name in copy.names if name not in deleted)
    return msgspec.structs.replace(
        standby,
        copy=msgspec.structs.replace(copy, names=names) if names else None,
        was_deleted=not standby.stream,
    )


def prune(draft: Draft, recorded: Collection[tuple[NodeId, str]]) -> None:
    """Remove from the standbys the volumes that were replaced or removed, and the removed nodes.

    `recorded` holds the node and name of every Volume record. If a volume is replaced while its
    node is not ready, lacks the data or cannot run its server, the last good copy may be its best,
    so it is set aside.
    """
    storage = draft.storage
    standbys = []
    for standby in storage.standbys:
        unchanged = {
            name
            for name, copy_id in zip(standby.names, standby.source_copy_ids, strict=True)
            if (standby.source, name) in recorded
            and storage.data_of(standby.source, name).copy_id == copy_id
        }
        was_missing = draft.base.storage.missing(standby.source, standby.names)
        if was_missing or standby.fault or not _is_ready(draft, standby.source):
            copies = standby.copy, _untouched(draft, standby)
            for copy in filter(None, copies):
                _set_aside(draft, copy, unchanged)
        if kept := _on_remaining_nodes(draft, _narrowed(standby, unchanged)):
            standbys.append(kept)
        else:
            _announce(draft, standby, "ended")
    is_stale = any(draft.node(one.node_id) is None for one in storage.discarded)
    if is_stale or tuple(standbys) != storage.standbys:
        _store(draft, standbys)


def _untouched(draft: Draft, standby: Standby) -> StandbyCopy | None:
    """Return the earlier primary's copy that a streaming standby has taken, but not yet changed."""
    stream = standby.stream
    if stream is None or stream.fills or standby.has_own_copy or not draft.node(standby.target):
        return None
    if not stream.is_reused:
        return None
    return StandbyCopy(
        node_id=standby.target, copy_id=stream.copy_id, at_ms=stream.since_ms, names=standby.names
    )


def _set_aside(
    draft: Draft,
    copy: StandbyCopy,
    unchanged: Collection[str],
    by: OperationKind = OperationKind.RESTORE,
) -> None:
    for name in copy.names:
        is_current = draft.storage.data_of(copy.node_id, name).copy_id == copy.copy_id
        if name not in unchanged and not is_current:
            set_aside(draft, _as_set_aside(copy, name, by))


def _narrowed(standby: Standby, names: Collection[str]) -> Standby | None:
    """Return the standby with only those of its volumes that are in `names`, or None if none is."""
    pairs = zip(standby.names, standby.source_copy_ids, strict=True)
    kept = {name: copy_id for name, copy_id in pairs if name in names}
    if not kept:
        return None
    copy = standby.copy
    if copy is not None:
        copied = tuple(name for name in copy.names if name in kept)
        copy = msgspec.structs.replace(copy, names=copied) if copied else None
    return msgspec.structs.replace(
        standby, names=tuple(kept), source_copy_ids=tuple(kept.values()), copy=copy
    )


def _on_remaining_nodes(draft: Draft, standby: Standby | None) -> Standby | None:
    """Return the standby without its references to a removed target, or None if nothing remains."""
    if standby is None:
        return None
    copy = standby.copy if standby.copy and draft.node(standby.copy.node_id) else None
    if draft.node(standby.target) is not None:
        return msgspec.structs.replace(standby, copy=copy)
    if copy is None:
        return None
    stream = standby.stream and msgspec.structs.replace(standby.stream, copy_id=copy.copy_id)
    return msgspec.structs.replace(standby, target=copy.node_id, stream=stream)


def _docker_volumes(standbys: Iterable[Standby]) -> list[DiscardedCopy]:
    found = []
    for standby in standbys:
        for node_id, name, copy_id in standby.docker_volumes():
            is_log = copy_id == log_id(standby.copy_id) and name in standby.own_names
            log_of = standby.copy if is_log else None
            found.append(DiscardedCopy(node_id=node_id, name=name, copy_id=copy_id, log_of=log_of))
    return found


def _store(draft: Draft, standbys: Collection[Standby]) -> None:
    storage = draft.storage
    needed = {
        (one.node_id, one.name, one.copy_id)
        for one in (*storage.copies(), *_docker_volumes(standbys))
    }
    discarded = tuple(
        one
        for one in (*storage.discarded, *_docker_volumes(storage.standbys))
        if (one.node_id, one.name, one.copy_id) not in needed and draft.node(one.node_id)
    )
    draft.storage = msgspec.structs.replace(
        storage, standbys=tuple(standbys), discarded=discarded[-DISCARDED_MAX:]
    )
    kept = {one.stream.task_id for one in standbys if one.stream}
    for one in storage.standbys:
        if _has_found_no_postgres(draft, one) and not any(
            other.stream and other.source == one.source and one.volume in other.names
            for other in standbys
        ):
            data = draft.storage.data_of(*one.key)
            put_data(draft, msgspec.structs.replace(data, is_replicated=False, timeline=""))
        if (
            one.stream
            and one.stream.task_id not in kept
            and (task := draft.task(one.stream.task_id))
        ):
            removals.forget_run(draft, task.job_id)


def _has_found_no_postgres(draft: Draft, standby: Standby) -> bool:
    """Return True if PostgreSQL was never found in the volume, so there is nothing to undo."""
    stream = standby.stream
    if stream is None or stream.database is not None or stream.refusal is None:
        return False
    is_first = draft.storage.data_of(*standby.key).timeline == standby.id
    return is_first and stream.refusal.code is FailureCode.NOT_POSTGRES


def _announce(draft: Draft, standby: Standby, what: str, detail: str = "") -> None:
    announce(draft, f"volume_standby_{what}", ", ".join(standby.names), detail)
