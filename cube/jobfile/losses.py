"""Describe what replacing a job would lose. The command line and the dashboard ask about it."""

from collections.abc import Container, Iterable, Mapping

from cube.data.deploys.mount_changes import storage_changes
from cube.data.specs.anonymous_volumes import abandoned_data
from cube.jobfile.update import reverted_edits
from cube.model.job import JobSpec
from cube.model.origin import describe_origin, origins_differ
from cube.model.site_guards import removals
from cube.model.spelling import Spelling
from cube.model.units import plural
from cube.model.views.dry_runs import PreparedJob
from cube.model.views.jobs import JobView


def is_finished(job: JobView) -> bool:
    return job.type == "batch" and job.status in ("completed", "failed")


def removed_groups(job: JobView, groups: Mapping[str, object]) -> list[str]:
    """Return the job's groups that have tasks or a schedule and are missing from `groups`."""
    missing = sorted(job.groups.keys() - groups.keys())
    return [name for name in missing if job.groups[name].count or name in job.schedules]


def _signs_of_unrelated_job(job: JobView, origin: str, groups: Mapping[str, object]) -> list[str]:
    """Return any evidence that a submission with this origin and these groups is another job."""
    signs = []
    if origins_differ(job.origin, origin):
        signs.append(
            f"v{job.version} was deployed from {describe_origin(job.origin)}, but you are deploying from "
            f"{describe_origin(origin)}"
        )
    each = [
        f"{name} ({plural(running, 'running task')})" if running else name
        for name, running in ((one, job.groups[one].running) for one in removed_groups(job, groups))
    ]
    if each:
        signs.append(
            f"this run removes {'group' if len(each) == 1 else 'groups'} {', '.join(each)}"
        )
    return signs


def prepare(
    job: JobView,
    old: JobSpec,
    new: JobSpec,
    spelling: Spelling,
    origin: str,
    anonymous: Iterable[tuple[str, str, str]] = (),
    *,
    inputs_changed: bool = False,
    unchanged: Container[str] = (),
) -> PreparedJob:
    """Return the reasons to ask before `new` replaces the job, whose spec is `old`.

    `anonymous` holds the group, the path and the name of each of the job's anonymous volumes.
    `inputs_changed` is True if the job's secrets, configs or images change too. `unchanged` names the
    volumes that hold only the project's files.
    """
    is_harmless = (old == new and not inputs_changed) or is_finished(job)
    unscheduled = [name for name in job.schedules if name in new.groups and not new.cron_of(name)]
    return PreparedJob(
        job=job,
        signs_of_other_job=()
        if is_harmless
        else tuple(_signs_of_unrelated_job(job, origin, new.groups)),
        losses=(
            *removals(old, new, spelling, only_whole=True),
            *(f"{name} would lose its schedule" for name in unscheduled),
            *reverted_edits(job.edits, old, new, spelling),
            *storage_changes(old, new, unchanged),
            *abandoned_data(old, new, anonymous),
        ),
    )
