"""Decide whose rules apply to a volume set that several jobs use.

A job that mounts another job's volume is a *guest* in that set. If the set's other jobs protect it
with their `max_loss`, a guest accepts their rules: its tasks get the lease, and follow a failover.
"""

from __future__ import annotations

from collections.abc import Iterable

from cube.data.projects import is_joined_volume
from cube.data.volume_sets import VolumeSet, app_of, jobs_of_set
from cube.model.cluster import ClusterState, Job
from cube.model.ids import JobId
from cube.model.security.apps import NameKind
from cube.model.storage.volumes import Volume


def protecting_jobs(state: ClusterState, volume_set: VolumeSet) -> list[Job]:
    """Return the set's jobs other than its guests, or [] unless each has joined data in it."""
    jobs = jobs_of_set(state, volume_set)
    guests = _guest_ids(state, volume_set) if len(jobs) > 1 else set()
    owners = [job for job in jobs if job.id not in guests]
    return owners if all(has_joined_data(job, volume_set) for job in owners) else []


def has_joined_data(job: Job, volume_set: VolumeSet) -> bool:
    own = (record for record in volume_set.records if record.job_id == job.id)
    return any(is_joined_volume(job, record) for record in own)


def is_protected_guest(state: ClusterState, volume_set: VolumeSet, job_id: JobId) -> bool:
    """Return True if other jobs protect the set. The job need not have used the set yet."""
    owners = protecting_jobs(state, volume_set)
    return bool(owners) and all(owner.id != job_id for owner in owners)


def _guest_ids(state: ClusterState, volume_set: VolumeSet) -> set[JobId]:
    """Return the jobs that mount a volume to which another job has a better claim."""

    def claim(record: Volume) -> tuple[bool, bool, int]:
        is_borrowed = bool(borrowed_volumes(state, record.job, [record.name]))
        return is_borrowed, record.is_external, record.created_at_ms

    records = [record for record in volume_set.records if record.job_id in state.jobs]
    owners: dict[str, JobId] = {}
    for record in sorted(records, key=claim):
        owners.setdefault(record.name, record.job_id)
    return {record.job_id for record in records if record.job_id != owners[record.name]}


def borrowed_volumes(state: ClusterState, job: str, names: Iterable[str]) -> list[str]:
    """Return the volumes among `names` that the job's application may use but does not own."""
    app = app_of(state.apps, NameKind.JOB.of(job))
    granted = state.apps[app].granted if app else ()
    return [name for name in names if NameKind.VOLUME.of(name) in granted]
