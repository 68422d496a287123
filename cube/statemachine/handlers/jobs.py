"""Handlers for the commands that users run on jobs, one function per command."""

import msgspec

from cube.data.deploys.previews import as_preview
from cube.data.deploys.replica_volumes import with_sharing
from cube.model import commands as c
from cube.model.cluster import JOBS_MAX, Job, JobVersion
from cube.model.job import COUNT_MAX, JobSpec, JobType
from cube.model.levels import LEVEL_0_8
from cube.model.lifecycle import Desired
from cube.model.network.ingress import INGRESS_JOB
from cube.model.outcome import Done, JobAccepted, Outcome, Rejected, RejectReason
from cube.model.previews import is_preview
from cube.model.reasons import StopReason
from cube.model.storage.copy_names import is_test_copy
from cube.statemachine.draft import Draft
from cube.statemachine.handlers import (
    cycles,
    deployments,
    images,
    major_upgrades,
    network,
    one_offs,
    project_operations,
    removals,
    runs,
    sites,
    stored,
    versions,
)
from cube.statemachine.handlers.autoscaling import with_current_counts
from cube.statemachine.handlers.schedules import sync_schedules
from cube.statemachine.handlers.tasks import set_desired
from cube.statemachine.handlers.volumes import (
    follow_spec,
    foreign_data,
    keep_accounts,
    mark_external,
    mark_outsiders,
    retire,
)


def submit(draft: Draft, body: c.SubmitJob) -> Outcome:
    """Create or update the job with the given spec, and start the job if it was stopped."""
    job = draft.job_named(body.spec.name)
    refusal = _version_refusal(body.spec.name, job, body.expected_version)
    if refusal is not None:
        return refusal
    if is_test_copy(body.spec.name):
        return Rejected(RejectReason.REFUSED, "this name is reserved for Cube's restore tests")
    if is_preview(draft.apps, body.spec.name):
        body = msgspec.structs.replace(body, spec=as_preview(body.spec))
    _take_ports(draft, body.spec)
    spelling = body.spec.spelling(body.format)
    refusal = (
        stored.refusal(draft, body.spec)
        or sites.port_refusal(draft, body.spec, spelling)
        or network.refusal(draft, body.spec, spelling)
        or sites.refusal(draft, body.spec, spelling)
        or project_operations.job_refusal(draft.base, body.spec)
        or images.missing_build(draft, body)
        or foreign_data(draft, body.spec, spelling)
    )
    if refusal is not None:
        return refusal
    newest = None if job is None else job.versions[-1]
    wanted = JobVersion(
        1,
        body.spec,
        draft.now_ms,
        draft.actor,
        uses=stored.uses_of(draft, body.spec),
        format=body.format,
        origin=body.origin,
        commit=body.commit,
        notes=body.notes,
        platforms=images.platforms(body, newest),
        checkout=body.checkout,
        level=draft.level if draft.level >= LEVEL_0_8 else 0,
    )
    wanted = images.of_submission(draft, job, body, wanted)
    if job is None:
        if draft.job_count() >= JOBS_MAX:
            return Rejected(
                RejectReason.LIMIT, f"the cluster has reached the limit of {JOBS_MAX} jobs"
            )
        if draft.job(body.new_id) is not None:
            return Rejected(RejectReason.INVALID, f"job id {body.new_id} is in use")
        cycle = cycles.refusal(draft, body.spec)
        if cycle is not None:
            return cycle
        job = Job(
            id=body.new_id,
            name=body.spec.name,
            versions=(wanted,),
            created_at_ms=draft.now_ms,
        )
        job = network.with_addresses(draft, job, body.spec)
        draft.put_job(deployments.begin(draft, sync_schedules(draft, None, job)), "submitted")
        follow_spec(draft, job)
        return JobAccepted(job.id, job.name, 1, changed=True, created=True)
    restarts = job.versions[-1].group_restarts
    wanted = msgspec.structs.replace(
        with_current_counts(job, wanted),
        generation=job.versions[-1].generation,
        group_restarts={name: restarts[name] for name in restarts if name in body.spec.groups},
        edits=body.edits,
    )
    if (
        versions.is_same(wanted, job.versions[-1])
        and wanted.platforms != job.versions[-1].platforms
    ):
        learned = msgspec.structs.replace(job.versions[-1], platforms=wanted.platforms)
        job = msgspec.structs.replace(job, versions=(*job.versions[:-1], learned))
        draft.put_job(job, "platforms_found")  # the event wakes the scheduler
    job = _with_new_checkout(draft, job, wanted)
    if versions.is_repeated(draft, job, wanted) and not job.stopped:
        job = _confirm_rollback(draft, job)
        unchanged = JobAccepted(job.id, job.name, job.version, changed=False, created=False)
        return major_upgrades.supersede(draft, job) or unchanged
    if job.spec.type is not body.spec.type:
        return Rejected(
            RejectReason.REFUSED,
            f"job {job.name} cannot change its type from {job.spec.type} to {body.spec.type}; "
            f"remove the job first: cube rm {job.name}",
        )
    return _new_version(
        draft,
        job,
        wanted,
        "submitted",
        may_restore_groups=True,
        new_major=body.new_major,
        trusted_roles=body.trusted_roles,
    )


def _confirm_rollback(draft: Draft, job: Job) -> Job:
    """Record that the user wants what a rollback has restored, and return the job."""
    if job.deployment and job.deployment.rolls_back and not job.deployment.is_confirmed:
        confirmed = msgspec.structs.replace(job.deployment, is_confirmed=True)
        job = msgspec.structs.replace(job, deployments=(*job.deployments[:-1], confirmed))
        draft.put_job(job, "")
    return job


def _take_ports(draft: Draft, spec: JobSpec) -> None:
    """Remove the previews and the unused proxy that hold the spec's ports. Stopping keeps them."""
    if sites.is_proxy_in_the_way(draft, spec):
        delete(draft, c.DeleteJob(INGRESS_JOB))
    for name in network.previews_in_the_way(draft, spec):
        delete(draft, c.DeleteJob(name))


def _with_new_checkout(draft: Draft, job: Job, wanted: JobVersion) -> Job:
    """Record the checkout in the newest version if nothing else has changed, and return the job."""
    newest = job.versions[-1]
    if wanted.checkout not in (None, newest.checkout) and versions.is_same(wanted, newest):
        newest = msgspec.structs.replace(newest, checkout=wanted.checkout)
        job = msgspec.structs.replace(job, versions=(*job.versions[:-1], newest))
        draft.put_job(job, "")
    return job


def _new_version(
    draft: Draft,
    job: Job,
    wanted: JobVersion,
    kind: str,
    *,
    may_restore_groups: bool = False,
    is_rollback: bool = False,
    new_major: c.NewMajor = c.NewMajor.REFUSE,
    trusted_roles: tuple[str, ...] = (),
) -> Outcome:
    if refusal := versions.refusal(draft, job, wanted) or major_upgrades.supersede(draft, job):
        return refusal
    wanted = msgspec.structs.replace(wanted, actor=draft.actor, is_rollback=is_rollback)
    if new_major is not c.NewMajor.IGNORE:
        may_upgrade = new_major is c.NewMajor.UPGRADE
        if outcome := major_upgrades.begin(
            draft, job, wanted, trusted_roles, may_upgrade=may_upgrade
        ):
            return outcome
    return versions.commit(
        draft, job, wanted, kind, may_restore_groups=may_restore_groups, is_rollback=is_rollback
    )


def _version_refusal(name: str, job: Job | None, expected: int | None) -> Rejected | None:
    present = 0 if job is None else job.version
    if expected is None or expected == present:
        return None
    if expected == 0:
        return Rejected(RejectReason.CONFLICT, f"job {name} already exists, at version {present}")
    if present == 0:
        return Rejected(RejectReason.CONFLICT, f"there is no job {name}")
    return Rejected(RejectReason.CONFLICT, f"job {name} is at version {present}, not {expected}")


def _missing(name: str) -> Rejected:
    return Rejected(RejectReason.NOT_FOUND, f"there is no job {name}")


def _scheduled(job: Job, group: str, verb: str) -> Rejected:
    name = f"{job.name}/{group}"
    return Rejected(
        RejectReason.REFUSED,
        f"{name} runs on a schedule and cannot be {verb}; to run it now: cube job trigger {name}",
    )


def _at_version(draft: Draft, name: str, expected: int | None) -> Job | Rejected:
    """Return the named job, or a rejection if it is missing or not at the expected version."""
    job = draft.job_named(name)
    if job is None:
        return _missing(name)
    return _version_refusal(name, job, expected) or job


def scale(draft: Draft, body: c.ScaleJob) -> Outcome:
    """Create a job version with new task counts for the named groups."""
    job = _at_version(draft, body.job, body.expected_version)
    if isinstance(job, Rejected):
        return job
    if job.spec.type is JobType.SYSTEM:
        return Rejected(
            RejectReason.REFUSED, f"{job.name} runs one task on each node and cannot be scaled"
        )
    groups = dict(job.spec.groups)
    for group, count in sorted(body.counts.items()):
        if group not in groups:
            known = ", ".join(sorted(groups))
            return Rejected(
                RejectReason.NOT_FOUND, f"job {job.name} has no group {group}; it has {known}"
            )
        if not 0 <= count <= COUNT_MAX:
            return Rejected(RejectReason.INVALID, f"count must be between 0 and {COUNT_MAX}")
        if groups[group].cron:
            return _scheduled(job, group, "scaled")
        if groups[group].everywhere:
            return Rejected(
                RejectReason.REFUSED,
                f"{job.name}/{group} runs one task on each node and cannot be scaled",
            )
        if (policy := groups[group].autoscale) is not None:
            name = f"{job.name}/{group}"
            return Rejected(
                RejectReason.REFUSED,
                f"{name} is autoscaled between {policy.min} and {policy.max} tasks; change the "
                f"limits with `cube update {name} --min N --max N`, or remove autoscale from its file",
            )
        if groups[group].at_most_one and count > 1:
            return Rejected(
                RejectReason.REFUSED,
                f"{job.name}/{group} cannot have more than one task, because at_most_one is set",
            )
        groups[group] = msgspec.structs.replace(groups[group], count=count)
    spec = msgspec.structs.replace(job.spec, groups=groups)
    if spec == job.spec and not job.stopped:
        return JobAccepted(job.id, job.name, job.version, changed=False, created=False)
    newest = job.versions[-1]
    spec = with_sharing(draft.base, spec, newest.format, newest.checkout)
    wanted = msgspec.structs.replace(newest, spec=spec)
    return _new_version(draft, job, wanted, "scaled")


def restart(draft: Draft, body: c.RestartJob) -> Outcome:
    """Create a job version with the same spec, so that its containers are replaced."""
    job = _at_version(draft, body.job, body.expected_version)
    if isinstance(job, Rejected):
        return job
    if job.spec.type is JobType.CRON:
        return Rejected(RejectReason.REFUSED, f"{job.name} is a cron job; start a run instead")
    if body.group:
        return _restart_group(draft, job, body.group)
    newest = job.versions[-1]
    generation = max(entry.generation for entry in job.versions) + 1
    wanted = msgspec.structs.replace(images.for_restart(draft, newest), generation=generation)
    return _new_version(draft, job, wanted, "restarted")


def _restart_group(draft: Draft, job: Job, group: str) -> Outcome:
    if group not in job.spec.groups:
        return Rejected(
            RejectReason.NOT_FOUND,
            f"job {job.name} has no group {group}; see `cube status {job.name}`",
        )
    if job.spec.groups[group].cron:
        return _scheduled(job, group, "restarted")
    # A new version starts a stopped job and continues a halted rollout, in the other groups too.
    if job.stopped:
        return Rejected(RejectReason.REFUSED, f"{job.name} is stopped; run `cube start {job.name}`")
    is_halted = job.deployment is not None and job.deployment.holds
    if is_halted and any(
        task.live and not job.same_container(task.group, task.version, job.version)
        for task in draft.tasks_of_job(job.id)
        if task.group != group
    ):
        return Rejected(
            RejectReason.REFUSED,
            f"this would continue the unfinished rollout of {job.name} in its other groups; "
            "restart single tasks instead",
        )
    newest = job.versions[-1]
    restarts = dict(sorted({**newest.group_restarts, group: job.version + 1}.items()))
    wanted = msgspec.structs.replace(newest, group_restarts=restarts)
    return _new_version(draft, job, wanted, "restarted")


def roll_back(draft: Draft, body: c.RollBackJob) -> Outcome:
    """Restore an older version's spec, secrets and configs as the job's newest version."""
    job = _at_version(draft, body.job, body.expected_version)
    if isinstance(job, Rejected):
        return job
    entry = job.rollback_target
    if entry is None:
        return Rejected(
            RejectReason.REFUSED,
            f"job {job.name} has only one version; there is nothing to roll back to",
        )
    if body.version is not None:
        known = job.entry_of(body.version)
        if known is None:
            available = ", ".join(str(version.version) for version in job.versions)
            return Rejected(
                RejectReason.NOT_FOUND,
                f"job {job.name} no longer has v{body.version}; it has {available}",
            )
        entry = known
    if entry is job.versions[-1] and not job.stopped:
        return JobAccepted(job.id, job.name, job.version, changed=False, created=False)
    missing = stored.lost(draft, entry.uses)
    if missing:
        return Rejected(
            RejectReason.REFUSED,
            f"{job.name} v{entry.version} uses {missing}, which has been removed",
        )
    _take_ports(draft, entry.spec)
    wanted = msgspec.structs.replace(
        with_current_counts(job, entry), format=job.versions[-1].format
    )
    return _new_version(draft, job, wanted, "rolled_back", is_rollback=True)


def stop(draft: Draft, body: c.StopJob) -> Outcome:
    """Stop all of the job's tasks, but keep its spec."""
    job = draft.job_named(body.job)
    if job is None:
        return _missing(body.job)
    had_one_offs = one_offs.stop_all(draft, job)
    if job.stopped:
        return Done(changed=had_one_offs)
    job = deployments.close(draft, runs.stop_all(draft, job), "the job was stopped")
    draft.put_job(msgspec.structs.replace(job, stopped=True), "stopped")
    for task in draft.tasks_of_job(job.id):
        set_desired(draft, task, Desired.STOP, StopReason.JOB_STOPPED)
    return Done()


def start(draft: Draft, body: c.StartJob) -> Outcome:
    """Start a stopped job, so that the scheduler places its missing tasks.

    A service gets a new version if its secrets or configs have changed in the meantime.
    """
    job = draft.job_named(body.job)
    if job is None:
        return _missing(body.job)
    if not job.stopped:
        return Done(changed=False)
    newest = job.versions[-1]
    uses = stored.uses_of(draft, job.spec)
    if uses != newest.uses and job.spec.type in (JobType.SERVICE, JobType.SYSTEM):
        reason = "secrets have changed"
        wanted = msgspec.structs.replace(newest, uses=uses, actor=draft.actor, reason=reason)
        started = deployments.add_version(draft, job, wanted)
    else:
        started = deployments.reopen(draft, msgspec.structs.replace(job, stopped=False))
    draft.put_job(sync_schedules(draft, job, started), "started")
    return Done()


def delete(draft: Draft, body: c.DeleteJob) -> Outcome:
    """Delete the job and free its name.

    The job's data is removed from the nodes, and its records are dropped as the nodes confirm the
    removal.
    """
    job = draft.job_named(body.job)
    if job is None:
        return _missing(body.job)
    draft.put_job(msgspec.structs.replace(job, deleted=True, stopped=True), "deleted")
    mark_external(draft, job)
    mark_outsiders(draft, job)
    keep_accounts(draft, job)
    images.keep_with_volumes(draft, job)
    stored.disown_external(draft, job)
    retire(draft, draft.volumes_under(job.id))
    runs.forget_all(draft, job)
    one_offs.forget_all(draft, job)
    removals.remove_tasks(draft, job)
    return Done()
