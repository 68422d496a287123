"""Check and store a new version of an existing job."""

import msgspec

from cube.data.deploys.reruns import has_failed
from cube.model.cluster import Job, JobVersion
from cube.model.levels import LEVEL_0_8
from cube.model.outcome import JobAccepted, Rejected
from cube.statemachine.draft import Draft
from cube.statemachine.handlers import (
    cycles,
    deployments,
    network,
    repositories,
    sites,
)
from cube.statemachine.handlers.schedules import sync_schedules
from cube.statemachine.handlers.volumes import follow_spec, moved_volumes


def is_same(entry: JobVersion, other: JobVersion) -> bool:
    """Return True if both job versions would run identical tasks."""
    return entry.pins == other.pins and (
        (entry.spec, entry.generation, entry.uses) == (other.spec, other.generation, other.uses)
        and entry.group_restarts == other.group_restarts
    )


def is_repeated(draft: Draft, job: Job, wanted: JobVersion) -> bool:
    """Return True if `wanted` needs no new version, as it is the newest and nothing has failed."""
    if not is_same(wanted, job.versions[-1]):
        return False
    return draft.level < LEVEL_0_8 or not has_failed(job, draft.tasks_of_job(job.id))


def refusal(draft: Draft, job: Job, wanted: JobVersion) -> Rejected | None:
    """Return why `wanted` cannot become the job's newest version, or None if it can."""
    spec = wanted.spec
    spelling = spec.spelling(wanted.format)
    return (
        cycles.refusal(draft, spec)
        or network.refusal(draft, spec, spelling)
        or sites.refusal(draft, spec, spelling)
        or moved_volumes(draft, job, spec, deployments.last_stable(job))
    )


def commit(
    draft: Draft,
    job: Job,
    wanted: JobVersion,
    kind: str,
    *,
    may_restore_groups: bool = False,
    is_rollback: bool = False,
    may_go_back: bool = True,
) -> JobAccepted:
    """Make `wanted` the job's newest version, start the job, and emit an event of this kind."""
    before = job
    if is_repeated(draft, job, wanted):
        job = deployments.reopen(draft, msgspec.structs.replace(job, stopped=False))
    else:
        job = deployments.add_version(
            draft,
            job,
            msgspec.structs.replace(wanted, reason=""),
            may_restore_groups=may_restore_groups,
            is_rollback=is_rollback,
            may_go_back=may_go_back,
        )
    draft.put_job(sync_schedules(draft, before, job), kind)
    follow_spec(draft, job)
    repositories.remove_old_bundles(draft, job.name)
    return JobAccepted(job.id, job.name, job.version, changed=True, created=False)
