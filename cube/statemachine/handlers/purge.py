"""Remove a job together with its secrets, configs and images, in one log entry.

Nothing can therefore start to use one of them between the check and the removal, and an interrupted
client cannot leave them behind without the job that identifies them.
"""

from __future__ import annotations

from cube.model import commands as c
from cube.model.belongings import Kind, stored_belongings
from cube.model.outcome import Done, Outcome, Rejected, RejectReason
from cube.model.storage.stored_values import StoredKind
from cube.model.storage.volumes import RelocateVolume
from cube.model.volume_claims import all_volumes
from cube.model.volume_options import is_disposable
from cube.statemachine.draft import Draft
from cube.statemachine.handlers import apps, jobs, repositories, stored, volumes


def purge(draft: Draft, body: c.PurgeJob) -> Outcome:
    """Remove the job if it exists, and those of `body.keys` that only this job has a claim to."""
    job = draft.job_named(body.job)
    if (0 if job is None else job.version) != body.expected_version:
        return Rejected(
            RejectReason.REFUSED, f"job {body.job} has changed since its resources were listed"
        )
    _forget_lost_preview_data(draft, body.job)
    outcomes = [] if job is None else [jobs.delete(draft, c.DeleteJob(body.job))]
    confirmed = set(body.keys)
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


def _forget_lost_preview_data(draft: Draft, job: str) -> None:
    """Drop the records of a preview's lost volumes, for which its successor would wait forever."""
    records = (record for record in all_volumes(draft.base) if record.job == job)
    lost = {(record.name, record.node_id) for record in records if record.lost_with}
    for name, node_id in sorted(lost):
        if is_disposable(draft.base, name):
            _ = volumes.relocate(draft, RelocateVolume(name, node_id))
