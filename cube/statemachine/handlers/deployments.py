"""Start deployments, and apply user actions and the leader's success or failure decisions.

Each new version of a service or system job starts a deployment and supersedes any deployment in
progress. The leader's decisions are part of its plans. A decision is ignored if the job's version
has since changed.

A rollback creates a new version with the old version's spec and generation, so tasks of the old
version keep running. A restart creates a version with the same spec and a new generation. The ten
newest versions are kept, along with the rollback target and any version that a task still uses.
"""

import msgspec

from cube.data.deploys.database_outsiders import routes_of
from cube.data.deploys.image_choice import rolled_back_after
from cube.data.deploys.reruns import restarted_groups
from cube.data.recovery.migrations import migration_ranks
from cube.model import commands as c
from cube.model.cluster import Job, JobVersion
from cube.model.deployment import (
    DEPLOYMENTS_MAX,
    Deployment,
    DeploymentAction,
    DeploymentStatus,
    DeploymentStep,
)
from cube.model.ids import JobId
from cube.model.job import VERSIONS_MAX, JobType, is_reconfigured
from cube.model.levels import LEVEL_0_7, LEVEL_0_8
from cube.model.outcome import Done, Outcome, Rejected, RejectReason
from cube.statemachine import specs
from cube.statemachine.draft import Draft
from cube.statemachine.handlers import apps, autoscaling, images, network, volumes
from cube.statemachine.handlers.schedules import sync_schedules


def add_version(
    draft: Draft,
    job: Job,
    wanted: JobVersion,
    *,
    rolls_back: int = 0,
    may_restore_groups: bool = False,
    is_rollback: bool = False,
    may_go_back: bool = True,
) -> Job:
    """Return a copy of the job with `wanted` as its newest version. The copy is not stored yet.

    A stopped job is started again, and a deployment begins if the job's type supports deployments.
    In addition to the newest versions, the job keeps the rollback target and any version that a
    task still uses. `may_go_back` is False if the earlier versions cannot read the job's data any
    more.
    """
    job, wanted = _settle(draft, job), autoscaling.with_current_counts(job, wanted)
    if routes_of(job.spec) != routes_of(wanted.spec):
        volumes.mark_outsiders(draft, job)
    if not may_go_back:
        unstable = (msgspec.structs.replace(item, stable=False) for item in job.versions)
        job = msgspec.structs.replace(job, versions=tuple(unstable))
    from_version = last_stable(job)
    in_use = {task.version for task in draft.tasks_of_job(job.id) if not task.released}
    in_use.add(from_version)
    in_use |= {copy.job_version for copy in draft.storage.set_aside if copy.job_id == job.id}
    if apps.revoked(draft, job.spec_of(from_version)):
        # no rollback target, because the stable version uses names that the application may no
        # longer use
        from_version = 0
    kept = [
        *(item for item in job.versions[: 1 - VERSIONS_MAX] if item.version in in_use),
        *job.versions[1 - VERSIONS_MAX :],
    ]
    kept = _trim_to_size_limit(draft, job, wanted, kept, in_use)
    if draft.level < LEVEL_0_7:
        wanted = images.with_pins(wanted, wanted.pins)
    entry = msgspec.structs.replace(
        wanted,
        version=job.version + 1,
        created_at_ms=draft.now_ms,
        stable=False,
        is_rollback=is_rollback and wanted.stable,
        looked_up=images.looked_up(draft, wanted.pins),
    )
    if draft.level >= LEVEL_0_8 and not is_rollback:
        entry = _with_restarts(job, entry)
    if draft.level >= LEVEL_0_7:
        entry = msgspec.structs.replace(entry, migration_ranks=migration_ranks(job, entry))
    after = msgspec.structs.replace(job, versions=(*kept, entry), stopped=False)
    after = images.with_inherited_digests(autoscaling.without_stale_decisions(after))
    if draft.level >= LEVEL_0_7:
        rolled_back = rolled_back_after(job, after.versions[-1], is_rollback=is_rollback)
        after = msgspec.structs.replace(after, rolled_back=rolled_back)
    after = network.with_addresses(draft, after, entry.spec)
    return begin(draft, after, from_version, rolls_back, may_restore_groups)


def _with_restarts(job: Job, entry: JobVersion) -> JobVersion:
    """Return the job's next version, with a restart of each group that follows a replaced one."""
    after = msgspec.structs.replace(job, versions=(*job.versions, entry))
    restarted = dict.fromkeys(restarted_groups(after, job.version), entry.version)
    restarts = dict(sorted((entry.group_restarts | restarted).items()))
    return msgspec.structs.replace(entry, group_restarts=restarts)


def _trim_to_size_limit(
    draft: Draft, job: Job, wanted: JobVersion, kept: list[JobVersion], in_use: set[int]
) -> list[JobVersion]:
    """Drop the job's oldest unused versions if the new one would exceed the total spec size limit.

    apply() checks afterwards whether that was enough.
    """
    excess_bytes = draft.specs_bytes + specs.size_of(wanted.spec) - specs.BYTES_MAX
    if excess_bytes <= 0:
        return kept
    excess_bytes += specs.growth(job.versions, kept)
    found: list[JobVersion] = []
    for item in kept:
        if excess_bytes > 0 and item.version not in in_use:
            excess_bytes -= specs.size_of(item.spec)
        else:
            found.append(item)
    return found


def _settle(draft: Draft, job: Job) -> Job:
    """Mark a superseded deployment as successful if all of its tasks are serving.

    Its version becomes a rollback target even if min_healthy has not passed, because the user who
    submits the next version has seen it working. Unpromoted canaries do not qualify, even if their
    number equals the group's task count.
    """
    deployment = job.deployment
    if deployment is None or deployment.status is not DeploymentStatus.RUNNING:
        return job
    if any(job.is_gated(name) for name in job.spec.groups):
        return job
    live = [task for task in draft.tasks_of_job(job.id) if task.live]
    serving = {
        (task.group, task.slot)
        for task in live
        if task.serving and job.same_container(task.group, task.version, job.version)
    }
    wanted: set[tuple[str, int]] = set()
    for name, group in job.spec.groups.items():
        # The group must have a serving task in each of its slots, and a group that runs on every
        # node must have at least one.
        if group.everywhere:
            slots = {task.slot for task in live if task.group == name} or {0}
        elif group.count > len(serving):
            return job  # decided without listing the slots, because the count can be huge
        else:
            slots = set(range(group.count))
        wanted.update((name, slot) for slot in slots)
    if job.spec.type is JobType.SYSTEM or not wanted <= serving:
        return job
    job = _with_status(draft, job, deployment, DeploymentStatus.SUCCESSFUL, "")
    return _succeeded(draft, job, deployment)


def last_stable(job: Job) -> int:
    """Return the newest retained version whose tasks were all healthy, or 0 if there is none."""
    return max([item.version for item in job.versions if item.stable], default=0)


def begin(
    draft: Draft,
    job: Job,
    from_version: int = 0,
    rolls_back: int = 0,
    may_restore_groups: bool = False,
) -> Job:
    """Return the job with a new deployment of its newest version.

    Any deployment in progress is superseded.
    """
    if job.spec.type not in (JobType.SERVICE, JobType.SYSTEM):
        return job
    job = close(draft, job, f"replaced by v{job.version}")
    deployment = Deployment(
        version=job.version,
        from_version=from_version,
        replaces=from_version > 0 and _replaces(job, from_version, may_restore_groups),
        rolls_back=rolls_back,
        created_at_ms=draft.now_ms,
        status_at_ms=draft.now_ms,
        clock_at_ms=draft.now_ms,
        cause=job.versions[-1].reason,
        reconfigures=draft.level >= LEVEL_0_8 and _reconfigures(job, from_version),
    )
    kept = job.deployments[-(DEPLOYMENTS_MAX - 1) :]
    return msgspec.structs.replace(job, deployments=(*kept, deployment))


def _replaces(job: Job, from_version: int, may_restore_groups: bool) -> bool:
    """Return True if the newest version replaces any tasks of `from_version`.

    If `may_restore_groups` is True, a renamed group also counts as replaced. Merely removing groups
    does not count, because a version that adds nothing new cannot fail.
    """
    base = job.spec_of(from_version)
    assert base is not None, "it is among the versions"
    old = base.groups.keys()
    new = job.spec.groups.keys()
    if may_restore_groups and old - new and new - old:
        return True
    return any(
        name in base.groups and not job.same_container(name, from_version, job.version)
        for name in job.spec.groups
    )


def _reconfigures(job: Job, from_version: int) -> bool:
    base = job.spec_of(from_version)
    return base is not None and any(
        is_reconfigured(base.groups.get(name), group) for name, group in job.spec.groups.items()
    )


def close(draft: Draft, job: Job, message: str) -> Job:
    """Return the job with its newest deployment marked as failed, if it was still in progress."""
    newest = job.deployments[-1] if job.deployments else None
    if newest is None or not newest.is_open:
        return job
    return _with_status(draft, job, newest, DeploymentStatus.FAILED, message)


def reopen(draft: Draft, job: Job) -> Job:
    """Resume the deployment that was interrupted when the job was stopped."""
    newest = job.deployment
    if newest is None or newest.status is not DeploymentStatus.FAILED:
        return job
    fresh = msgspec.structs.replace(newest, clock_at_ms=draft.now_ms)
    return _with_status(draft, job, fresh, DeploymentStatus.RUNNING, "")


def _with_status(
    draft: Draft,
    job: Job,
    deployment: Deployment,
    status: DeploymentStatus,
    message: str,
    *,
    resumes: bool = False,
) -> Job:
    """Return the job with the deployment's status and message updated."""
    after = msgspec.structs.replace(
        deployment, status=status, message=message, status_at_ms=draft.now_ms, resumes=resumes
    )
    return msgspec.structs.replace(
        job,
        deployments=tuple(
            after if item.version == deployment.version else item for item in job.deployments
        ),
    )


def step(draft: Draft, item: DeploymentStep) -> bool:
    """Apply the leader's decision that a deployment has succeeded, failed, paused or resumed.

    Do nothing if the job or its deployment has changed since the decision.
    """
    job = draft.job(JobId(item.job_id))
    if job is None or job.deleted or job.stopped:
        return False
    deployment = job.deployment
    if (
        deployment is None
        or deployment.version != item.version
        or not deployment.may_be_decided
        or deployment.status is item.status
    ):
        return False
    if item.status is DeploymentStatus.RUNNING:
        deployment = msgspec.structs.replace(deployment, clock_at_ms=draft.now_ms)
    job = _with_status(draft, job, deployment, item.status, item.message, resumes=item.resumes)
    if item.status is DeploymentStatus.SUCCESSFUL:
        job = _succeeded(draft, job, deployment)
    kind = ""
    if item.status is DeploymentStatus.FAILED and item.roll_back:
        rolled = _roll_back(draft, job, deployment)
        kind, job = ("rolled_back", rolled) if rolled is not None else ("", job)
    draft.put_job(job, kind)
    return True


def _succeeded(draft: Draft, job: Job, deployment: Deployment) -> Job:
    """Mark the deployment's version as stable.

    If this deployment reverts an earlier one, mark the earlier one as rolled back.
    """
    versions = tuple(
        msgspec.structs.replace(item, stable=True) if item.version == deployment.version else item
        for item in job.versions
    )
    job = msgspec.structs.replace(job, versions=versions)
    volumes.drop_unmounted(draft, job)
    volumes.retire_replaced(draft, job)
    for item in job.deployments:
        if item.version == deployment.rolls_back and item.status is DeploymentStatus.FAILED:
            job = _with_status(draft, job, item, DeploymentStatus.ROLLED_BACK, item.message)
    return job


def _roll_back(draft: Draft, job: Job, deployment: Deployment) -> Job | None:
    """Return the job rolled back to the deployment's base version, or None if that is impossible."""
    entry = job.entry_of(deployment.from_version) if deployment.may_go_back else None
    if entry is None or not entry.stable or apps.revoked(draft, entry.spec):
        return None
    wanted = msgspec.structs.replace(
        entry,
        format=job.versions[-1].format,
        # An actor counts towards the state's digest, so every release must spell it alike.
        actor=f"rollback of version {deployment.version}",
        reason="",
    )
    after = add_version(draft, job, wanted, rolls_back=deployment.version, is_rollback=True)
    return sync_schedules(draft, job, after)


def steer(draft: Draft, body: c.SteerDeployment) -> Outcome:
    """Promote, pause, resume or fail the job's newest deployment."""
    job = draft.job_named(body.job)
    if job is None:
        return Rejected(RejectReason.NOT_FOUND, f"there is no job {body.job}")
    deployment = next((item for item in job.deployments if item.version == body.version), None)
    if deployment is None:
        return Rejected(
            RejectReason.NOT_FOUND, f"job {body.job} has no deployment of version {body.version}"
        )
    name = f"{job.name}.v{deployment.version}"
    if not deployment.is_open:
        if body.action is DeploymentAction.PROMOTE and deployment.promoted:
            return Done(changed=False)
        return Rejected(RejectReason.REFUSED, f"{name} has already ended ({deployment.status})")
    status = deployment.status
    match body.action:
        case DeploymentAction.PROMOTE:
            return _promote(draft, job, deployment, name)
        case DeploymentAction.PAUSE if status is DeploymentStatus.PAUSED and not deployment.resumes:
            return Done(changed=False)
        case DeploymentAction.PAUSE:
            job = _with_status(draft, job, deployment, DeploymentStatus.PAUSED, "paused manually")
        case DeploymentAction.RESUME if status is DeploymentStatus.RUNNING:
            return Done(changed=False)
        case DeploymentAction.RESUME:
            resumed = msgspec.structs.replace(deployment, clock_at_ms=draft.now_ms)
            job = _with_status(draft, job, resumed, DeploymentStatus.RUNNING, "")
        case DeploymentAction.FAIL:
            failed = msgspec.structs.replace(deployment, is_given_up=draft.level >= LEVEL_0_8)
            job = _with_status(draft, job, failed, DeploymentStatus.FAILED, "failed manually")
            job = _roll_back(draft, job, deployment) or job
    draft.put_job(job, "")
    return Done()


def _promote(draft: Draft, job: Job, deployment: Deployment, name: str) -> Outcome:
    if deployment.promoted:
        return Done(changed=False)
    groups = [group for group in sorted(job.spec.groups) if job.is_gated(group)]
    if not groups:
        return Rejected(RejectReason.REFUSED, f"{name} has no canaries")
    live = [task for task in draft.tasks_of_job(job.id) if task.live]
    serving = {
        (task.group, task.slot)
        for task in live
        if task.serving and task.version == deployment.version
    }
    for group in groups:
        count = job.spec.groups[group].canaries
        slots = list(range(count))
        if job.spec.groups[group].everywhere:  # the canaries are the lowest-numbered slots in use
            slots = sorted({task.slot for task in live if task.group == group})[:count]
            count = len(slots)
        healthy = sum((group, slot) in serving for slot in slots)
        if healthy < count:
            return Rejected(
                RejectReason.REFUSED,
                f"only {healthy} of {count} canaries in group {group} are healthy",
            )
    promoted = msgspec.structs.replace(deployment, promoted=True, clock_at_ms=draft.now_ms)
    draft.put_job(_with_status(draft, job, promoted, deployment.status, deployment.message), "")
    return Done()
