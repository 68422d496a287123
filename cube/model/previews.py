"""Decide what is a preview, and keep previews from affecting production.

A *preview* is a job of an application with a `previews` grant, together with its cron runs and
one-offs, which have its name. Every other job is *production*. The application owns the name, so a
removed preview is still one. The copy in a restore test is a preview too.
"""

from collections.abc import Mapping

from msgspec.structs import asdict

from cube.model.cluster import ClusterState, Job, without_ports
from cube.model.derived import once_per_change
from cube.model.ids import JobId
from cube.model.security.apps import App, NameKind
from cube.model.storage.copy_names import is_test_copy

PREVIEW_PRIORITY = 0  # below any that a file can give


def is_preview(apps: dict[str, App], job: str) -> bool:
    return NameKind.JOB.of(job) in _preview_names(apps) or is_test_copy(job)


@once_per_change
def _preview_names(apps: dict[str, App]) -> frozenset[str]:
    return frozenset(name for app in apps.values() if app.previews for name in app.owned)


def preview_ids(state: ClusterState) -> frozenset[JobId]:
    """Return the ids of the previews' jobs, including deleted jobs that still have tasks."""
    ids = _app_preview_ids(state.apps, state.jobs)
    records = state.storage.verifications.values()
    tests = (test for one in records for test in one.tests)
    copies = [test.copy_id for test in tests if test.copy_id in state.jobs]
    return ids.union(copies) if copies else ids


@once_per_change
def _app_preview_ids(apps: dict[str, App], jobs: Mapping[JobId, Job]) -> frozenset[JobId]:
    if not _preview_names(apps):
        return frozenset()
    return frozenset(job.id for job in jobs.values() if is_preview(apps, job.name))


def is_preview_site(apps: dict[str, App], host: str) -> bool:
    return any(app.is_preview_site(host) for app in apps.values())


def priority_of(state: ClusterState, job: Job) -> int:
    return PREVIEW_PRIORITY if is_preview(state.apps, job.name) else job.spec.priority


class _ProductionState(ClusterState, frozen=True):
    """The result of `without_preview_load`, or a changed copy, which must not be reduced again."""


@once_per_change
def without_preview_load(state: ClusterState) -> ClusterState:
    """Return the state with the previews' resources and host ports free.

    Use it to ask whether production has room. The scheduler stops the previews when it places the
    tasks (see cube.scheduler.placement.preempt).
    """
    job_ids = preview_ids(state)
    if not job_ids or isinstance(state, _ProductionState):
        return state
    reserved = state.reserved
    tasks = (state.tasks[id_] for job_id in job_ids for id_ in state.ids_of_job(job_id))
    holders = [task for task in tasks if not task.released]
    for task in holders:
        if task.node_id in reserved:
            reserved = reserved.set(task.node_id, reserved[task.node_id] - task.resources)
    fields = asdict(without_ports(state, holders))
    fields["reserved"] = reserved
    return _ProductionState(**fields)


def room_for(state: ClusterState, *jobs: Job) -> ClusterState:
    """Return the state in which to look for room for the tasks of these jobs."""
    has_preview = any(is_preview(state.apps, job.name) for job in jobs)
    return state if has_preview else without_preview_load(state)
