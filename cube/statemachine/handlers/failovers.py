"""Fence and acknowledge failovers. They start and finish like other operations (volume_operations)."""

import msgspec

from cube.data.protection.failovers import (
    are_streams_in_sync,
    copy_age_ms,
    given_up_at_ms,
    lacks_last_copy,
    leases_of_set,
    usable_copy,
)
from cube.data.protection.set_plans import protection_of
from cube.data.recovery.abandoned_copies import abandoned_copies, find_unsalvaged
from cube.data.volumes.sets import VolumeSet, set_of
from cube.model.cluster import ClusterState
from cube.model.outcome import Done, Outcome, Rejected, RejectReason, stale_term
from cube.model.storage.operations import FailureCode, OperationStep, VolumeFailure
from cube.model.storage.requests import StartFailover
from cube.model.storage.standbys import AcknowledgeFailover, FenceFailover, RecordSalvage
from cube.model.units import plural
from cube.statemachine.actors import announce
from cube.statemachine.draft import Draft
from cube.statemachine.handlers.failover_records import acknowledge, set_abandoned
from cube.statemachine.handlers.volume_operations import fail, late_failure, set_step


def change(draft: Draft, body: FenceFailover | AcknowledgeFailover | RecordSalvage) -> Outcome:
    match body:
        case FenceFailover():
            return _fence(draft, body)
        case AcknowledgeFailover():
            return _acknowledge(draft, body)
        case RecordSalvage():
            return _record_salvage(draft, body)


def _fence(draft: Draft, body: FenceFailover) -> Outcome:
    if body.term != draft.term:
        return stale_term(body.term, draft.term)
    operation = draft.storage.operation(body.id)
    if operation is None or not isinstance(operation.request, StartFailover):
        return Rejected(RejectReason.NOT_FOUND, f"there is no failover {body.id}")
    if operation.step is not OperationStep.COPYING:
        return Done(changed=False)
    state = draft.base
    request = operation.request
    if failure := late_failure(state, request):
        fail(draft, operation, failure)
        return Done()
    volume_set = set_of(state, *request.key)
    assert volume_set is not None, "checked by late_failure"
    leases = leases_of_set(state, volume_set)
    if body.silent_ms < leases.wait_ms:
        return Rejected(RejectReason.REFUSED, "a lease on the old node may not have expired yet")
    # The entry was stamped after the silence was measured, so this is never too early.
    last_seen_ms = max(0, draft.now_ms - body.silent_ms)
    last_seen_ms = state.trust.removed_nodes.get(request.source, last_seen_ms)
    stopped_by_ms = last_seen_ms + leases.wait_ms if leases.wait_ms else draft.now_ms
    if leases.unleased or request.source not in state.nodes:
        stopped_by_ms = 0  # the records of a removed node's tasks are gone, leased or not
    copy = usable_copy(state, volume_set)
    if copy is not None and (given_up_ms := given_up_at_ms(state, volume_set)) is not None:
        last_seen_ms = stopped_by_ms = max(given_up_ms, copy.at_ms)
    shutdown = state.nodes[request.source].shutdown if request.source in state.nodes else None
    if shutdown is not None and copy is not None and shutdown.is_complete_copy(copy.at_ms):
        last_seen_ms = copy.at_ms
        stopped_by_ms = shutdown.stopped_by_ms
    is_lossless = copy is not None and copy.in_sync
    is_allowed = is_lossless or _is_allowed(state, volume_set, last_seen_ms, stopped_by_ms)
    if request.is_automatic and not is_allowed:
        fail(draft, operation, VolumeFailure(FailureCode.NEEDS_CONSENT))
        return Done()
    fenced = msgspec.structs.replace(
        operation, last_seen_ms=last_seen_ms, stopped_by_ms=stopped_by_ms, is_lossless=is_lossless
    )
    set_step(draft, fenced, OperationStep.HOLDING)
    return Done()


def _is_allowed(
    state: ClusterState, volume_set: VolumeSet, last_seen_ms: int, stopped_by_ms: int
) -> bool:
    """Return True if the old tasks have certainly stopped, and the loss is within `max_loss`."""
    copy = usable_copy(state, volume_set)
    protection = protection_of(state, volume_set)
    if copy is None or not protection.is_automatic or not stopped_by_ms:
        return False
    if not are_streams_in_sync(state, volume_set):
        return False
    is_recent = copy_age_ms(state, copy, last_seen_ms) <= protection.max_loss_ms
    return is_recent and not lacks_last_copy(state, volume_set.node_id, copy)


def _acknowledge(draft: Draft, body: AcknowledgeFailover) -> Outcome:
    failover = next((one for one in draft.storage.failovers if one.id == body.id), None)
    if failover is None:
        return Rejected(RejectReason.NOT_FOUND, f"there is no failover {body.id}")
    volumes = set(zip(failover.names, failover.series, strict=False))
    # Skip copies whose files have not been counted yet, so that they are still reported later.
    reported = [
        copy
        for copy in abandoned_copies(draft.base)
        if copy.needs_attention and (copy.old.name, copy.old.series) in volumes
    ]
    for copy in reported:
        set_abandoned(draft, copy.old, msgspec.structs.replace(copy.status, is_acknowledged=True))
    if failover.is_acknowledged:
        return Done(changed=bool(reported))
    acknowledge(draft, failover)
    return Done()


def _record_salvage(draft: Draft, body: RecordSalvage) -> Outcome:
    if body.files < 0:
        return Rejected(RejectReason.INVALID, "the number of files cannot be negative")
    if (copy := find_unsalvaged(draft.base, body.node_id, body.engine_name)) is None:
        return Done(changed=False)
    remaining = 0 if body.is_done else body.files
    status = msgspec.structs.replace(copy.status, files=remaining, is_closed=body.is_done)
    set_abandoned(draft, copy.old, status)
    kind = "volume_files_salvaged" if body.is_done else "volume_files_counted"
    detail = f"{plural(body.files, 'file')} from {draft.base.name_of_node(body.node_id)}"
    announce(draft, kind, copy.old.name, detail)
    return Done()
