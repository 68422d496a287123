"""Find the named volumes that a job's groups have exchanged for others."""

from collections.abc import Iterable

from cube.data.specs.plan import asks_for_stream, streamed_volume
from cube.model.cluster import ClusterState, Job
from cube.model.storage.volumes import Volume, shared_by, volumes_of


def replaced_volumes(job: Job, records: Iterable[Volume]) -> list[Volume]:
    """Return the job's records of the named volumes that its groups have exchanged for others.

    They are retired once the newest version is stable, so that they leave their slots' sets.
    """
    named = [record for record in records if not record.is_anonymous]
    of_slots = [record for record in named if _is_replaced(job, record)]
    still_shared = {name for group in job.spec.groups.values() for name in shared_by(group)}
    unshared = {record.name for record in of_slots} - still_shared
    return of_slots + [record for record in named if record.is_for_all and record.name in unshared]


def _is_replaced(job: Job, record: Volume) -> bool:
    """Return True if the group now mounts other volumes, and never mounted this one beside them."""
    group = job.spec.groups.get(record.group)
    mounted = set(volumes_of(group)) if group else set[str]()
    if record.is_for_all or record.name in mounted:
        return False
    if asks_for_stream(job, record.name) or streamed_volume(job, record.group):
        return True  # the record would tie a project's database to other volumes
    if not mounted:
        return False
    # A rollback needs the volumes of its version on one node, so those keep moving together.
    earlier = filter(None, (entry.spec.groups.get(record.group) for entry in job.versions))
    mounted_with_it = (names for names in map(volumes_of, earlier) if record.name in names)
    return not any(mounted.intersection(names) for names in mounted_with_it)


def is_being_given_up(state: ClusterState, record: Volume) -> bool:
    """Return True if the volume will leave its slot when the deployment in progress succeeds."""
    job = state.jobs.get(record.job_id)
    if not (job and job.deployment and job.deployment.is_open):
        return False
    return record.unmounted_in == job.version if record.is_anonymous else _is_replaced(job, record)
