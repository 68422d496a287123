"""Apply the leader's decisions about autoscaled groups.

The count of such a group is changed within the job's newest version. No version is created, so no
task is touched and the rollback history stays as it is.
"""

from msgspec.structs import replace

from cube.model import commands as c
from cube.model.autoscaling import ScaleReason, describe
from cube.model.cluster import ClusterState, Job, JobVersion
from cube.model.events import JobEvent
from cube.model.outcome import Done, Outcome, Rejected, RejectReason, stale_term
from cube.statemachine.draft import Draft
from cube.statemachine.handlers import apps

# The reasons for keeping a count that a user has to act on, and that therefore cause an event.
_LIMITS = (ScaleReason.AT_MAX, ScaleReason.REVOKED)


def autoscale(draft: Draft, body: c.AutoscaleGroup) -> Outcome:
    """Record the decision and set the count, unless the job has changed since it was made."""
    if body.term != draft.term:
        return stale_term(body.term, draft.term)
    job = draft.job(body.job_id)
    name = body.group
    decision = replace(body.decision, at_ms=draft.now_ms)
    group = None if job is None or job.stopped else job.spec.groups.get(name)
    if (
        job is None
        or group is None
        or group.autoscale is None
        or (job.version, group.count) != (body.version, decision.before)
        or group.autoscale.clamp(decision.count) != decision.count
        or (decision.count > group.count and not may_grow(draft.base, job))
    ):
        return Rejected(RejectReason.CONFLICT, "the job has changed since the decision")
    changes = [known for known in job.scaling.get(name, ()) if known.is_change]
    kept = (decision,) if decision.is_change else (*changes, decision)
    job = replace(job, scaling={**job.scaling, name: kept})
    if decision.is_change:
        # Until a rollout is promoted, new slots get the version that it started from.
        live = {job.version, job.deployment.from_version if job.deployment else 0}
        versions = tuple(
            _with_counts(entry, {name: decision.count}) if entry.version in live else entry
            for entry in job.versions
        )
        job = replace(job, versions=versions)
    draft.put_job(job, "")
    if decision.is_change or decision.reason in _LIMITS:
        kind = "autoscaled" if decision.is_change else "scale_limited"
        message = f"{name} {describe(decision, group.autoscale)}"
        draft.events.append(JobEvent(job.id, job.name, kind, job.version, message=message))
    return Done()


def may_grow(state: ClusterState, job: Job) -> bool:
    """Return False if the job needs a grant that was revoked, which also rules out `cube scale`."""
    if not state.apps:
        return True
    draft = Draft(state, state.index, state.term, state.now_ms)
    is_open = job.deployment is not None and job.deployment.is_open
    base = job.spec_of(job.deployment.from_version) if job.deployment and is_open else None
    return not (apps.revoked(draft, job.spec) or apps.revoked(draft, base))


def with_current_counts(job: Job, wanted: JobVersion) -> JobVersion:
    """Return `wanted` with the job's present counts in its autoscaled groups, within their limits."""
    counts = {name: group.count for name, group in job.spec.groups.items() if not group.everywhere}
    return _with_counts(wanted, counts)


def without_stale_decisions(job: Job) -> Job:
    """Return the job without the decisions about groups that are no longer autoscaled."""
    autoscaled = {name for name, group in job.spec.groups.items() if group.autoscale}
    if job.scaling.keys() <= autoscaled:
        return job
    return replace(job, scaling={k: v for k, v in job.scaling.items() if k in autoscaled})


def _with_counts(entry: JobVersion, counts: dict[str, int]) -> JobVersion:
    changed = {
        name: replace(group, count=group.autoscale.clamp(counts[name]))
        for name, group in entry.spec.groups.items()
        if group.autoscale is not None and name in counts
    }
    if not changed:
        return entry
    return replace(entry, spec=replace(entry.spec, groups={**entry.spec.groups, **changed}))
