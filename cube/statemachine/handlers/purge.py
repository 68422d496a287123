"""Remove a job together with its secrets, configs and images, in one log entry.

Nothing can therefore start to use one of them between the check and the removal, and an interrupted
client cannot leave them behind without the job that identifies them.

Volumes can be deleted only after the tasks have stopped, so the client does that. This entry ends
whatever else uses them. A node that is away deletes its volumes by itself when it returns.
"""

from msgspec.structs import replace

from cube.data.deploys.belongings import Kind, data_belongings, is_away, stored_belongings
from cube.data.protection.set_plans import is_disposable
from cube.data.volumes.claims import all_volumes, records_named
from cube.model import commands as c
from cube.model.ids import NodeId
from cube.model.outcome import Done, Outcome, Rejected, RejectReason
from cube.model.proxy_trust import is_operator
from cube.model.storage.operations import FailureCode, SetAsideCopy, VolumeFailure
from cube.model.storage.requests import OperationKind, StartRestore
from cube.model.storage.stored_values import StoredKind
from cube.model.storage.volumes import RelocateVolume, Volume
from cube.statemachine.draft import Draft
from cube.statemachine.handlers import (
    apps,
    failover_records,
    jobs,
    repositories,
    standbys,
    stored,
    volume_copies,
    volume_operations,
    volumes,
)

_Place = tuple[NodeId, str]  # a node and the name of a volume


def purge(draft: Draft, body: c.PurgeJob) -> Outcome:
    """Remove the job if it exists, and those of `body.keys` that only this job has a claim to."""
    job = draft.job_named(body.job)
    if (0 if job is None else job.version) != body.expected_version:
        return Rejected(
            RejectReason.REFUSED, f"job {body.job} has changed since its resources were listed"
        )
    _forget_lost_preview_data(draft, body.job)
    confirmed = set(body.keys)
    _give_up_volumes(draft, body.job, confirmed)
    outcomes = [] if job is None else [jobs.delete(draft, c.DeleteJob(body.job))]
    images: dict[str, list[str]] = {}
    for item in stored_belongings(draft.base, body.job):
        if item.kept is not None or item.key not in confirmed:
            continue
        if item.kind is Kind.IMAGE:
            repository, _, digest = item.name.partition("@")
            images.setdefault(repository, []).append(digest)
        else:
            kind = StoredKind(item.kind.value)
            outcomes.append(stored.remove(draft, c.RemoveStored(kind, item.name)))
    if images and (outcome := repositories.remove_unused(draft, images)).changed:
        outcomes.append(outcome)
    apps.release_purged_previews(draft, body.job)
    return Done(changed=any(isinstance(outcome, Done) for outcome in outcomes))


def _give_up_volumes(draft: Draft, job: str, confirmed: set[str]) -> None:
    """Prepare the deletion of those of the job's confirmed volumes that the actor may delete."""
    state = draft.base
    copies = {(copy.node_id, copy.reference): copy for copy in state.storage.set_aside}
    places: set[_Place] = set()
    for item in data_belongings(state, job):
        copy = copies.get((item.node_id, item.name))
        name = item.name if copy is None else copy.name
        is_allowed = is_operator(state.trust, draft.actor) or is_disposable(state, name)
        if item.kind is Kind.VOLUME and item.key in confirmed and is_allowed and not item.kept:
            if copy is None:
                places.add((item.node_id, name))
            elif is_away(state, item.node_id):
                _mark_copy(draft, copy)
    _end_uses(draft, places)
    for node_id, name in sorted(places):
        records = [record for record in records_named(state, name) if record.node_id == node_id]
        for record in records:
            draft.put_volume(replace(record, is_purged=True))
        if is_away(state, node_id):
            _leave_to_node(draft, node_id, name, records)
    volumes.prune_copies(draft)


def _end_uses(draft: Draft, places: set[_Place]) -> None:
    """Cancel the operations that use these volumes, and end their standbys."""
    for request in (operation.request for operation in draft.storage.active()):
        reads_only_backup = isinstance(request, StartRestore) and request.as_name
        if reads_only_backup or places.isdisjoint((request.source, name) for name in request.names):
            continue
        operation = draft.storage.operation(request.id)
        if operation and operation.is_active:  # the parts of a project's operation fail together
            volume_operations.fail(draft, operation, VolumeFailure(FailureCode.CANCELLED))
    for standby in draft.storage.standbys:
        if places.issuperset((standby.source, name) for name in standby.names):
            standbys.remove(draft, standby, keeps_copy=False)


def _mark_copy(draft: Draft, copy: SetAsideCopy) -> None:
    marked = replace(copy, is_purged=True, is_reusable=False, abandoned=None)
    copies = tuple(marked if other is copy else other for other in draft.storage.set_aside)
    draft.storage = replace(draft.storage, set_aside=copies)


def _leave_to_node(draft: Draft, node_id: NodeId, name: str, records: list[Volume]) -> None:
    """Set the volume aside for its node to delete, so that a new job of this name starts afresh."""
    data = draft.storage.data_of(node_id, name)
    for record in records:
        draft.drop_volume(record)
    failover_records.detach_volume(draft, name, data.series)
    copy = SetAsideCopy(
        node_id=node_id,
        name=name,
        copy_id=data.copy_id,
        replaced_by=OperationKind.MOVE,
        at_ms=draft.now_ms,
        is_purged=True,
    )
    volume_copies.set_aside(draft, copy)
    volume_copies.put_placeholder(draft, node_id, name, f"{draft.index}")


def _forget_lost_preview_data(draft: Draft, job: str) -> None:
    """Drop the records of a preview's lost volumes, for which its successor would wait forever."""
    records = (record for record in all_volumes(draft.base) if record.job == job)
    lost = {(record.name, record.node_id) for record in records if record.lost_with}
    for name, node_id in sorted(lost):
        if is_disposable(draft.base, name):
            _ = volumes.relocate(draft, RelocateVolume(name, node_id))
